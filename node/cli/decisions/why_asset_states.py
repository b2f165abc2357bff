"""Derives the data for the summary line of `comity why`: the relevant intent, its state, and what was withheld."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, auto
from typing import TYPE_CHECKING, Final

from comity.node.cli.decisions.intent_output import (
    OUTCOME_ORDER,
    get_declared_columns,
    is_decisive_cause,
    is_start_blocked,
)
from comity.node.cli.terminal.formatting import format_asset_partition, format_reason
from comity.node.client.problems import GAVE_UP_WAITING
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.bodies.engine_media_types import format_withheld_columns
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.decision_inputs.value_obligations import (
    REPLACEMENT_LABELS,
    ROW_FILTERS,
    resolve_obligation_columns,
)
from comity.protocol.serialization.name_escaping import unescape_column_name

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import (
        BridgeRefusal,
        ExplainedIntent,
        WhyResponse,
        WorkRecord,
        WrittenVersion,
    )
    from comity.node.client.responses import IntentDetails, PermittedPart, ReasonEntry, VoteCause
    from comity.node.client.step_schemas import OutcomeName

DROPPED: Final = "dropped"
STRICTER_POLICY_NOTE: Final = "A stricter policy is now active, so rematerialize the asset."
_ROW_FILTERS: Final = frozenset({*ROW_FILTERS, "min_count", "min_group_rows"})
_CLASS_ORIGIN_SUFFIX: Final = re.compile(r" \([^()]*\)\Z")
"""Matches the suffix of a cause's message that lists classes and their origin. The summary line omits the suffix,
because the lines below it show the same information.
"""


class AssetState(IntEnum):
    """The state of an asset as reported by `comity why`, ordered from worst to best."""

    REFUSED = auto()
    FAILED = auto()
    STOPPED = auto()
    INVALIDATED = auto()
    DEFERRED = auto()
    HELD = auto()
    UNASKED = auto()
    ASKING = auto()
    SEEN = auto()
    BARRED = auto()
    EXPIRED = auto()
    SERVED_ELSEWHERE = auto()
    WITHDRAWN = auto()
    LAPSED = auto()
    PERMITTED = auto()
    BEGUN = auto()
    TAINTED = auto()
    WRITTEN = auto()
    SERVED = auto()
    OFFERED = auto()
    RECORDED = auto()
    AUDITED = auto()
    UNKNOWN = auto()
    UNGOVERNED = auto()


_UNDECIDED_STATES: Final = {
    state.name.lower(): state
    for state in (
        AssetState.DEFERRED,
        AssetState.HELD,
        AssetState.ASKING,
        AssetState.SEEN,
        AssetState.EXPIRED,
        AssetState.WITHDRAWN,
    )
}


@dataclass(frozen=True, slots=True)
class PermitEffect:
    """One change that a permit makes to a table, such as dropping or masking a column.

    If the change affects the whole table, `column` is empty. In that case, `action` is a phrase such as "with
    restrictions", which completes a sentence in the `comity why` summary.
    """

    action: str
    column: str
    reasons: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class AssetSummary:
    """The state of one asset in one coalition, as summarized by `comity why`.

    Attributes:
        label: the asset's display name, including its partition.
        at, run, step: the time of the intent to write the asset, and the run and step that submitted the intent.
        generation: the version number that the intent would write, or 0 if there is no intent.
        declared: the columns that the intent declares.
        is_listed: whether the declared columns are an export's allowlist.
        columns: the columns listed in the materialization record.
        is_checked: whether the step wrote its table directly, so that Comity could only check the table.
        is_adoption: whether the intent is for recording existing data instead of writing it.
        notes: additional sentences to display.
        copies: `(column, sentence)` pairs about output columns that are copies of input columns. Each sentence mentions
            both columns, and is listed once under each.
        withheld: the withheld columns, according to the materialization record or else the permit.
        absent_disallowed: the columns that the permit does not allow, but that the step's table didn't contain anyway.
        unnamed_count: the number of withheld columns whose names weren't recorded, or `None` if the materialization
            record doesn't say what the step returned.
    """

    asset: str
    label: str
    state: AssetState
    at: int = 0
    run: str = ""
    step: str = ""
    reasons: tuple[str, ...] = ()
    effects: tuple[PermitEffect, ...] = ()
    declared: tuple[str, ...] = ()
    is_listed: bool = False
    columns: tuple[str, ...] = ()
    is_checked: bool = False
    notes: tuple[str, ...] = ()
    generation: int = 0
    copies: tuple[tuple[str, str], ...] = ()
    withheld: tuple[str, ...] = ()
    absent_disallowed: tuple[str, ...] = ()
    unnamed_count: int | None = None
    is_adoption: bool = False


def merge_asset_summaries(summaries: Iterable[AssetSummary]) -> AssetSummary:
    """Merge the summaries that several coalitions give of one asset into a single summary for `comity why`.

    Only the summaries of the newest request to write the asset are used. The result has the worst of their states, such
    as "refused", and all of their restrictions.
    """
    parts = list(summaries)
    newest = max(parts, key=lambda summary: (summary.at, summary.generation, -summary.state))
    # A run can submit two requests, and only some coalitions may have decided on the second.
    same = [part for part in parts if part.run == newest.run and not 0 < part.generation < newest.generation]
    worst = min(same, key=lambda summary: summary.state)
    # A withheld column that one coalition's record only counts may be listed by name in another's.
    unnamed_count = min((part.unnamed_count for part in same if part.unnamed_count is not None), default=None)
    superseded_effects = {
        _describe_unnamed_columns(part.unnamed_count)
        for part in same
        if part.unnamed_count and part.unnamed_count != unnamed_count
    }
    return replace(
        worst,
        unnamed_count=unnamed_count,
        withheld=tuple(name for part in same for name in part.withheld),
        reasons=tuple(reason for part in same if part.state is worst.state for reason in part.reasons),
        effects=tuple(
            effect for part in same for effect in part.effects if effect.action not in superseded_effects
        ),
        notes=tuple(dict.fromkeys(note for part in same for note in part.notes)),
    )


def iter_asset_summaries(explanation: WhyResponse) -> Iterator[AssetSummary]:
    """Yield a summary of each asset in a run or an intent. If a step made several requests, use the newest."""
    newest: dict[tuple[str, str], AssetSummary] = {}
    for request in sorted(explanation["intents"], key=_get_recency_key):
        for asset in dict.fromkeys(row["asset"] for row in request["intent"]["assets"]):
            summary = _summarize_requested_asset(explanation, narrow_intent_to_asset(request, asset), asset)
            before = newest.get((asset, summary.step), summary)
            # A second intent also lists the outputs that were staged under the first.
            is_done = (before.state, before.generation) == (AssetState.WRITTEN, summary.generation)
            newest[asset, summary.step] = before if is_done else summary
    yield from newest.values()
    for step in explanation["unasked"]:
        reasons = _format_reasons(step["causes"])
        for asset in (row["asset"] for row in step["assets"]):
            yield AssetSummary(
                asset, asset, AssetState.UNASKED, step["at"], step["run"], step["step"], reasons
            )


def summarize_asset(explanation: WhyResponse, *, use_current_version: bool = False) -> AssetSummary:
    """Summarize the newest request for an asset or, if `use_current_version` is true, the asset's current version."""
    from comity.protocol.pooling.records import is_site_response_asset

    asset = explanation["name"]
    invalid_version = explanation["wrong"]
    label = format_asset_partition(asset, explanation["partition"] or "")
    if explanation["observed"]:
        return AssetSummary(asset, label, AssetState.AUDITED, explanation["now"])
    requests = select_relevant_intents(explanation)
    source_requests = [
        row for row in requests if any(v["actuation"] == explanation["actuation"] for v in row["written"])
    ]
    if use_current_version and source_requests:
        return _summarize_requested_asset(explanation, source_requests[0], asset)
    if requests:
        summary = _summarize_requested_asset(explanation, requests[0], asset)
    elif explanation["actuation"]:
        # The version's intent was pruned, or is not stored on this node.
        summary = AssetSummary(
            asset, label, AssetState.INVALIDATED if invalid_version else AssetState.RECORDED
        )
    else:
        summary = AssetSummary(
            asset, label, AssetState.UNKNOWN if explanation["governed"] else AssetState.UNGOVERNED
        )
    failures = [refusal for refusal in explanation["refused"] if is_step_failure(refusal)]
    if failures and (failures[0]["run"] != summary.run or summary.state > AssetState.WITHDRAWN):
        last = failures[0]
        summary = AssetSummary(
            asset,
            label,
            AssetState.STOPPED,
            last["at"],
            last["run"],
            reasons=(_shorten_refusal_message(last),),
        )
    notes = [*summary.notes, *_list_latest_version_notes(explanation, summary.state)]
    if is_outdated(explanation):
        notes.append(STRICTER_POLICY_NOTE)
    if explanation["unvouched"]:
        notes.append("The asset has no valid voucher.")
    if (
        explanation["actuation"]
        and not explanation["governed"]
        and not any(map(_reads_governed_data, requests))
    ):
        notes.append("No policy currently covers the asset, so new writes are not recorded.")
    if copy_refusals := list(filter(is_copy_refusal, explanation["refused"])):
        has_copy = all(refusal.get("has_copy") for refusal in copy_refusals)
        uncopied = (
            "The response has not been sent."
            if is_site_response_asset(asset)
            else "A copy was withheld from partners."
        )
        notes.append("Partners will not receive any more copies or keys." if has_copy else uncopied)
    return replace(summary, notes=tuple(notes))


def is_outdated(explanation: WhyResponse) -> bool:
    return any(mark["kind"] == "epoch" for mark in explanation["marks"])


def _list_latest_version_notes(explanation: WhyResponse, state: AssetState) -> list[str]:
    """Return notes for `comity why` about an asset's latest version, for example that steps can't read it.

    `state` is the status that `comity why` already reports for the newest intent to write the asset. Notes that would
    only repeat this status are omitted.
    """
    invalid_version = explanation["wrong"]
    is_barred = bool(explanation["barred"])
    is_earlier = (
        bool(explanation["actuation"]) and state < AssetState.TAINTED and state is not AssetState.INVALIDATED
    )
    if invalid_version is None and is_barred:
        return ["Steps are currently blocked from reading the latest version."]
    if not is_earlier:
        return []
    if invalid_version is not None and is_barred and invalid_version["actuation"] == explanation["actuation"]:
        return [
            (
                f"An earlier version (generation {invalid_version['generation']}) was invalidated, so steps cannot"
                " read it."
            )
        ]
    return ["The latest recorded version comes from an earlier request."]


def _reads_governed_data(request: ExplainedIntent) -> bool:
    """Check whether an intent reads governed data, which makes its outputs governed even if no policy lists them."""
    groups = request["intent"]["body"]["classes"]
    return bool(request["intent"]["inputs"]) or any(
        group.get("crossings") or group.get("parents") for group in groups
    )


def select_relevant_intents(explanation: WhyResponse) -> list[ExplainedIntent]:
    """Return the intents that explain an asset's current state, each narrowed to the parts about that asset.

    The list contains whichever of the following intents exist, in this order:

    1. The newest intent that asks to write a version newer than the current one.
    2. The intent that wrote an invalidated or tainted version.
    3. The intent that wrote the current version.
    """
    asset = explanation["name"]
    invalid_version = explanation["wrong"]
    requests = [narrow_intent_to_asset(request, asset) for request in explanation["intents"]]
    source_requests = [
        request
        for version in (invalid_version["actuation"] if invalid_version else "", explanation["actuation"])
        for request in requests
        if any(row["actuation"] == version for row in request["written"])
    ]
    last = max(explanation["generation"], invalid_version["generation"] if invalid_version else 0)
    since = max((request["intent"]["at"] for request in source_requests), default=0)

    def is_newer_request(intent: IntentDetails) -> bool:
        if intent["realm"] != explanation["realm"] and last:
            return False
        # Timestamps have a resolution of one second, so use the generation to order requests within a second.
        generations = (n for row in intent["assets"] if row["asset"] == asset for n in row["generations"])
        return intent["at"] >= since and max(generations, default=last + 1) > last

    later = [
        request
        for request in requests
        if request not in source_requests and is_newer_request(request["intent"])
    ]
    if source_requests:
        # An adoption that skipped the asset has left the current version in place.
        later = [row for row in later if not (row["adoption"] and row["intent"]["standing"] == "permitted")]
    # A partner's request for an asset that it may not write says nothing about the asset's state.
    writer_requests = [request for request in later if asset.startswith(f"{request['intent']['member']}/")]
    later = sorted(writer_requests or ([] if source_requests else later), key=_get_recency_key)
    return [*later[-1:], *{request["intent"]["intent"]: request for request in source_requests}.values()]


def _get_recency_key(request: ExplainedIntent) -> tuple[int, ...]:
    intent = request["intent"]
    copies = request["column_copies"]
    return (
        intent["at"],
        len(copies),
        not intent["replaced_by"],
        intent["standing"] == "permitted",
        intent["open"],
    )


def narrow_intent_to_asset(request: ExplainedIntent, asset: str) -> ExplainedIntent:
    """Return a view of an intent in which the decision and the recorded work cover only `asset`."""
    intent = request["intent"]
    decision = request["decision"]
    indexes = [i for i, group in enumerate(intent["body"]["classes"]) if group["asset"] == asset]
    if decision is None or not indexes:
        return request
    outputs = [output for output in decision["outputs"] if output["asset"] == asset]
    modes: list[OutcomeName] = [output["mode"] for output in outputs]
    part = decision.copy()
    is_refused = any(vote["classes"][i]["mode"] == "refuse" for vote in decision["votes"] for i in indexes)
    is_waiting = decision["kind"] == "permit" and bool(decision["votes"]) and not is_refused
    part["outcome"] = min(modes, key=OUTCOME_ORDER.index) if modes else "defer" if is_waiting else "refuse"
    part["outputs"] = outputs
    part["kind"] = decision["kind"] if outputs else "refusal"
    part["votes"] = [{**vote, "classes": [vote["classes"][i] for i in indexes]} for vote in decision["votes"]]
    return {
        **request,
        "intent": intent if outputs else {**intent, "standing": "refused"},
        "decision": part,
        "work": [row for row in request["work"] if row["asset"] == asset],
    }


def is_copy_refusal(refusal: BridgeRefusal) -> bool:
    return any(code.startswith("copy_") for code in refusal["codes"])


def is_offered_extract(intent: IntentDetails, asset: str) -> bool:
    """Check whether an intent's output `asset` is a copy of a table that a site prepares for pooled queries.

    Like an AI agent's extract, this copy has the policy's restrictions applied, and queries run against it.
    """
    from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE

    return any(
        (group["asset"], group.get("media_type")) == (asset, OFFER_EXTRACT_MEDIA_TYPE)
        for group in intent["body"]["classes"]
    )


def is_served_extract(row: WorkRecord) -> bool:
    """Check whether a step's output was discarded only because it was an extract that had served its queries.

    An extract is a restricted copy of a table. It is always discarded after use, so this doesn't indicate a failure.
    """
    return [cause["code"] for cause in row["discarded"]] == ["extract_served"]


def list_failure_messages(request: ExplainedIntent, refused: Iterable[BridgeRefusal]) -> list[str]:
    """Return messages that explain why an intent's most recent work failed, or an empty list if none is known."""
    work = request["work"]
    if work and work[-1]["discarded"] and not is_served_extract(work[-1]):
        return [f"its result was discarded: {format_reason(cause)}" for cause in work[-1]["discarded"]]
    runs = {request["intent"]["run"], *(row["run"] for row in work)}
    last = max((row["at"] for row in work), default=request["intent"]["at"])
    # The name of a step inside a graph is prefixed with the graph's name.
    step = f"{request['intent']['step']}."
    return [
        _shorten_refusal_message(refusal)
        for refusal in refused
        if refusal["run"] in runs
        and refusal["at"] >= last
        and f"{refusal['step']}.".startswith(step)
        and is_step_failure(refusal)
    ]


def is_step_failure(refusal: BridgeRefusal) -> bool:
    """Check whether a report says that a step was refused or failed, rather than that it gave up waiting."""
    return not is_copy_refusal(refusal) and GAVE_UP_WAITING not in refusal["codes"]


def find_abandoned_wait(explanations: Sequence[WhyResponse]) -> BridgeRefusal | None:
    """Return the latest report that a step gave up waiting, unless the step has started since.

    If the subject is a run, a start in another run doesn't count.
    """
    requests = [request for explanation in explanations for request in explanation["intents"]]
    reports = (row for explanation in explanations for row in explanation["refused"])
    for report in (row for row in reports if GAVE_UP_WAITING in row["codes"]):
        work = [row for each in requests if each["intent"]["step"] == report["step"] for row in each["work"]]
        if explanations[0]["what"] == "run":
            work = [row for row in work if row["run"] == report["run"]]
        if all(row["at"] < report["at"] for row in work):
            return report
    return None


def _shorten_refusal_message(refusal: BridgeRefusal) -> str:
    return refusal["message"].partition("\n")[0].removeprefix("Comity: ")


def _summarize_requested_asset(
    explanation: WhyResponse, request: ExplainedIntent, asset: str
) -> AssetSummary:
    """Summarize what happened to `asset` under one intent, for `comity why`.

    The caller must already have narrowed the intent to that asset. The summary's state comes from the first case that
    applies:

    - The intent is undecided and no version was written: the intent's own status.
    - No output was permitted: "deferred" if there are votes and none of them is a refusal, and otherwise "refused".
    - A version was written: the state of that version.
    - The output was permitted but not written: the first that is true of "read for queries", "failed", "blocked from
      starting", "offered for pooled queries", "started", "permit expired", and "permitted".
    """
    intent = request["intent"]
    decision = request["decision"]
    version = next((row for row in request["written"] if row["asset"] == asset), None)
    label = _format_asset_label(explanation, intent, asset, version)
    summary = AssetSummary(asset, label, AssetState.REFUSED, intent["at"], intent["run"], intent["step"])
    generations = (
        number for row in intent["assets"] if row["asset"] == asset for number in row["generations"]
    )
    copies = (copy for copy in request["column_copies"] if copy["asset"] == asset)
    sentences = tuple(
        (name, f"{copy['message']}.") for copy in copies for name in (copy["column"], copy["source"])
    )
    summary = replace(
        summary,
        generation=max(generations, default=0),
        copies=sentences,
        is_adoption=request["adoption"],
    )
    if intent["served_elsewhere"]:
        return replace(summary, state=AssetState.SERVED_ELSEWHERE)
    if version is None and intent["standing"] in _UNDECIDED_STATES:
        causes = [_format_reason(cause) for cause in intent["causes"] if cause["mode"] != "restrict"]
        reasons = [*(f"it needs {_format_reason(need)}" for need in intent["needs"]), *causes]
        return replace(summary, state=_UNDECIDED_STATES[intent["standing"]], reasons=tuple(reasons))
    if decision is None or not decision["outputs"]:
        groups = [group for vote in decision["votes"] for group in vote["classes"]] if decision else []
        decisive = [row for group in groups for row in group["causes"] if is_decisive_cause(group, row)]
        ranked = _format_reasons(sorted(decisive or intent["causes"], key=lambda cause: not cause["rule"]))
        # A decision on several assets can omit an asset that is still waiting.
        is_waiting = bool(groups) and all(group["mode"] != "refuse" for group in groups)
        reviews = (need for group in groups for need in group["needs"] if need["code"] == "code_review")
        reasons = [
            *dict.fromkeys(f"it needs {_format_reason(need)}" for need in reviews if is_waiting),
            *ranked,
        ]
        return replace(
            summary, state=AssetState.DEFERRED if is_waiting else AssetState.REFUSED, reasons=tuple(reasons)
        )
    partition = version["partition"] if version else explanation["partition"]
    output = next(
        (row for row in decision["outputs"] if row["partition"] == partition), decision["outputs"][0]
    )
    effects = tuple(_iter_permit_effects(request, output, version, explanation["column"]))
    if not effects and decision["outcome"] == "restrict":
        effects = (PermitEffect("with restrictions", "", _format_reasons(list_vote_causes(request))),)
    summary = replace(
        summary,
        effects=effects,
        declared=tuple(get_declared_columns(intent, output)),
        is_listed=output.get("is_listed", False),
        columns=tuple(version["columns"] if version else ()),
        withheld=tuple(version["columns_withheld"] if version else ()),
        absent_disallowed=tuple(version.get("columns_not_allowed", ()) if version else ()),
        unnamed_count=version.get("columns_unnamed") if version else None,
        is_checked=version is not None and version.get("enforcement") == "checked",
    )
    if version is not None:
        return _apply_written_state(summary, version)
    if any(map(is_served_extract, request["work"])):
        return replace(summary, state=AssetState.SERVED)
    if failures := list_failure_messages(request, explanation["refused"]):
        return replace(summary, state=AssetState.FAILED, reasons=tuple(failures[:1]))
    if is_start_blocked(intent):
        return replace(summary, state=AssetState.BARRED)
    if is_offered_extract(intent, asset):
        return replace(summary, state=AssetState.OFFERED)
    unused = AssetState.LAPSED if explanation["now"] >= decision["expires"] else AssetState.PERMITTED
    return replace(summary, state=AssetState.BEGUN if request["work"] else unused)


def _apply_written_state(summary: AssetSummary, version: WrittenVersion) -> AssetSummary:
    invalid_version = version["wrong"]
    if invalid_version is None:
        return replace(summary, state=AssetState.WRITTEN)
    if invalid_version["state"] == "marked":
        return replace(
            summary, state=AssetState.TAINTED, notes=("It is tainted because an input was invalidated.",)
        )
    notes = (
        (f"Generation {invalid_version['stands']['generation']} is used instead.",)
        if invalid_version["stands"]
        else ()
    )
    return replace(
        summary, state=AssetState.INVALIDATED, reasons=_format_reasons(invalid_version["causes"]), notes=notes
    )


def _format_asset_label(
    explanation: WhyResponse, intent: IntentDetails, asset: str, version: WrittenVersion | None
) -> str:
    """Format an asset's name with its partition, and with its environment if that differs from the one queried."""
    rows = [row for row in intent["assets"] if row["asset"] == asset]
    count = sum(row["items"] for row in rows)
    only = rows[0]["partitions"][0] if count == 1 and rows[0]["partitions"] else ""
    label = format_asset_partition(
        asset, version["partition"] if version else explanation["partition"] or only
    )
    qualifiers = [] if intent["realm"] == explanation["realm"] else [f"in the environment {intent['realm']}"]
    if count > 1 and explanation["what"] != "asset":
        done = f"latest of {version['partitions']} written, out of " if version else ""
        qualifiers.append(f"{done}{count} requested partitions")
    return f"{label} ({', '.join(qualifiers)})" if qualifiers else label


def list_vote_causes(request: ExplainedIntent) -> list[VoteCause]:
    votes = request["decision"]["votes"] if request["decision"] else []
    return [cause for vote in votes for group in vote["classes"] for cause in group["causes"]]


def _describe_unnamed_columns(count: int) -> str:
    return f"without {format_withheld_columns([], count)}"


def _iter_drop_effects(
    request: ExplainedIntent, output: PermittedPart, version: WrittenVersion | None, column: str
) -> Iterator[PermitEffect]:
    """Yield a `PermitEffect` for each column, or class of columns, that a permit drops from an output."""
    causes = list_vote_causes(request)
    declared = get_declared_columns(request["intent"], output)
    permitted = frozenset(output["columns"])
    dropped = [name for name in declared if name not in permitted]
    if version is not None:
        absent_disallowed = version.get("columns_not_allowed", [])
        # Mention a column that the step did not return only if the user asked about that column.
        shown = (
            filter_listed_columns(absent_disallowed, [column])
            if "columns_unnamed" in version
            else absent_disallowed
        )
        dropped = [*version["columns_withheld"], *shown]
    if request["classes_withheld"]:
        yield PermitEffect(
            DROPPED, column, _format_reasons(filter_causes_by_class(causes, request["classes_withheld"]))
        )
    # If an output declares no columns, the causes list the classes whose columns are dropped.
    class_causes = causes if not declared and not output["all_columns"] else []
    classes = sorted(
        {name for cause in class_causes for name in split_cause_parameter(cause, "column_classes") if name}
    )
    lists = [cause for cause in causes if cause["code"] == "columns_listed"]
    for name in dropped:
        if declared or output.get("is_listed"):
            mentioning_column = [row for row in causes if name in split_cause_parameter(row, "columns")]
            yield PermitEffect(DROPPED, name, _format_reasons(mentioning_column or lists))
        elif not request["classes_withheld"]:
            yield PermitEffect(DROPPED, name, _format_reasons(filter_causes_by_class(causes, classes)))
    if version is not None and (unnamed_count := version.get("columns_unnamed")):
        yield PermitEffect(_describe_unnamed_columns(unnamed_count), "", _format_reasons(lists))
    if not dropped:
        for name in classes:
            yield PermitEffect(
                f"without the columns in the class {name}",
                "",
                _format_reasons(filter_causes_by_class(causes, [name])),
            )


def _iter_permit_effects(
    request: ExplainedIntent, output: PermittedPart, version: WrittenVersion | None, column: str
) -> Iterator[PermitEffect]:
    """Yield the changes that a permit makes to an output, such as dropped columns, masks, and row filters.

    `column` is the column that the user asked about, if any.
    """
    causes = list_vote_causes(request)
    drops = list(_iter_drop_effects(request, output, version, column))
    yield from drops
    dropped = [effect.column for effect in drops]
    stored = version["columns"] if version else []
    stored_names = {name.casefold() for name in stored}
    for obligation in output["obligations"]:
        if obligation["code"] in _ROW_FILTERS:
            yield PermitEffect("with a row filter", "", _list_obligation_reasons(request, causes, obligation))
        if obligation["code"] not in REPLACEMENT_LABELS:
            continue
        names = resolve_obligation_columns(obligation["parameters"], stored or ([column] if column else []))
        if not names and (column_class := obligation["parameters"].get("class")):
            how = (
                f"with no column in the class {column_class} to mask"
                if stored
                else f"with the columns in the class {column_class} {REPLACEMENT_LABELS[obligation['code']]}"
            )
            yield PermitEffect(how, "", _list_obligation_reasons(request, causes, obligation))
        for name in names:
            reasons = _list_obligation_reasons(request, causes, obligation, name)
            if not stored_names or name.casefold() in stored_names:
                yield PermitEffect(REPLACEMENT_LABELS[obligation["code"]], name, reasons)
            elif name not in (*dropped, *(copy["source"] for copy in request["column_copies"])):
                yield PermitEffect(f"with no column named {quote_if_needed(name)} to mask", "", reasons)


def _list_obligation_reasons(
    request: ExplainedIntent, causes: Sequence[VoteCause], obligation: ReasonEntry, column: str = ""
) -> tuple[str, ...]:
    """Return the messages of the policy rules that require an obligation.

    If `column` is given, only the rules that name that column are used. If no rule names the column, the rules that
    select columns by class are used instead.
    """
    requiring_rules = [rule for rule in request["rule_obligations"] if rule["code"] == obligation["code"]]
    if column_class := obligation["parameters"].get("class"):
        requiring_rules = [
            rule for rule in requiring_rules if rule["parameters"].get("class") == column_class
        ]
    sources = [copy["source"] for copy in request["column_copies"] if copy["column"] == column]
    mentioning_column = [
        rule
        for rule in requiring_rules
        if {column, *sources}.intersection(resolve_obligation_columns(rule["parameters"]))
    ]
    by_class = [rule for rule in requiring_rules if "class" in rule["parameters"]]
    if len(by_class) > 1 and request["column_classes"]:
        classes = {origin["data_class"] for origin in request["column_classes"]}
        by_class = [rule for rule in by_class if rule["parameters"]["class"] in classes]
    rules = {rule["rule"] for rule in ((mentioning_column or by_class) if column else requiring_rules)}
    return _format_reasons(cause for cause in causes if cause["rule"] in rules)


def filter_causes_by_class(causes: Iterable[VoteCause], classes: Iterable[str]) -> list[VoteCause]:
    class_names = set(classes)
    return [
        cause for cause in causes if class_names.intersection(split_cause_parameter(cause, "column_classes"))
    ]


def split_cause_parameter(cause: VoteCause, parameter: str) -> list[str]:
    return [unescape_column_name(name) for name in str(cause["parameters"].get(parameter, "")).split(",")]


def _format_reasons(causes: Iterable[ReasonEntry]) -> tuple[str, ...]:
    return tuple(map(_format_reason, causes))


def _format_reason(cause: ReasonEntry) -> str:
    """Format a cause, or a deferred step's unmet requirement, for the summary line of `comity why`.

    If the cause comes from a policy rule, the text includes the rule but not its parameters.
    """
    message = (
        _CLASS_ORIGIN_SUFFIX.sub("", cause["message"])
        if "column_classes" in cause["parameters"]
        else cause["message"]
    )
    return format_reason(
        {**cause, "message": message, "parameters": {} if cause["rule"] else cause["parameters"]}
    )
