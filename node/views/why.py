"""`comity why`: finds the run, asset, column or id that is meant, and gathers its intents, decisions and results.

These are functions of the core, and run in its thread. The answer has the views of `intent` and `decision`, and the
work that followed. The command writes the sentences for people.
"""

from __future__ import annotations

import contextlib
import difflib
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from graphlib import TopologicalSorter
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from comity.attestation.bundles.offline import counted_by
from comity.attestation.evaluation.claims import (
    PermittedGroup,
    causes_in,
    item_filled,
    outcomes_on,
    permitted_classes,
)
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.reviews import is_statement
from comity.node.access_checks.authorization import why_not_read
from comity.node.client.code_schemas import CodeStatement
from comity.node.client.json_values import plain_term
from comity.node.client.problems import NAME_BYTES_MAX, RequestRefusedError, first_of, format_clause
from comity.node.client.step_schemas import CodedReason, RefusalRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import standing_heads
from comity.node.derived_state.assets import asset_id
from comity.node.derived_state.automation_credentials import usual_realm
from comity.node.derived_state.code_reviews import detailed_needs, statement_row
from comity.node.derived_state.held_run_lookup import HeldRun, held_run, held_runs
from comity.node.derived_state.intent_status import newest_decision
from comity.node.derived_state.published_assets import published_names
from comity.node.derived_state.record_lookup import (
    ID_DIGITS_MIN,
    is_whole_id,
    named_by_id,
    partitions_listed,
    slots_of,
)
from comity.node.derived_state.step_responses import COPY, is_of_copy
from comity.node.derived_state.stricter_rules import outdated_message
from comity.node.derived_state.version_taints import marks_of
from comity.node.derived_state.versions import run_behind, verdicts_on
from comity.node.messages.coded_reasons import cause_form, obligation_form
from comity.node.store.head_names import filed_as
from comity.node.store.rows import Head
from comity.node.views import intents_and_decisions
from comity.node.views.column_origins import column_copies, column_origins
from comity.node.views.evaluation_traces import case_behind
from comity.node.views.invalidated_versions import wrong_version
from comity.node.views.lineage import vouched_under
from comity.node.views.paging import newest_stored
from comity.node.views.releases import copies_lacking
from comity.node.views.waiting_list import unasked
from comity.protocol.bodies.engine_media_types import enforced
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    Observation,
    Permit,
    Start,
    Vote,
    VoteRequest,
)
from comity.protocol.decision_inputs.column_classes import column_key
from comity.protocol.serialization.body_decoding import decoded
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.name_escaping import asset_and_partition, column_as_written, column_spelled
from comity.protocol.serialization.verified import AnyRecord, Decision, VerifiedRecord, is_a, is_decision

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import (
        BridgeRefusal,
        ColumnOrigin,
        ExplainedDecision,
        ExplainedIntent,
        WhyResponse,
        WorkRecord,
        WrittenVersion,
    )
    from comity.node.client.responses import ReasonEntry
    from comity.node.client.version_responses import LaterProblem

INTENTS_MAX: Final = 50
"""The number of intents in one answer, the newest: the steps of a large run. Older ones are only counted."""
OF_ASSET_MAX: Final = 3
"""For an asset: the number of newest intents beside the one of its newest version."""
WORK_MAX: Final = 32
"""The number of starts and actuations under one permit that an answer names."""
NEAR_MAX: Final = 3
"""The number of similar names to offer if nothing is found."""
NEAR_AMONG_MAX: Final = 500
"""The number of newest intents, and of heads below each trust domain, among which similar names are looked for."""
REFUSALS_SHOWN_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class WhySubject:
    """The subject of a question.

    Attributes:
        kind: `run`, `asset`, or the kind of the record that was named.
        name: the run, the whole asset id, or the id of the record.
        intents: the intents behind it, the newest first.
        head: the newest version of the asset that counts.
        made: the version that was made last, if it is another one because it was rolled back.
    """

    kind: str
    name: str
    intents: tuple[VerifiedRecord[Intent], ...]
    partition: str | None = None
    head: Head | None = None
    made: Head | None = None
    held: HeldRun | None = None
    column: str = ""

    @property
    def is_unmade(self) -> bool:
        """Whether it is an asset of which neither a version nor an intent is known."""
        return self.kind == "asset" and not self.intents and self.head is None and self.made is None


def why(core: CoalitionCore, name: str, column: str = "") -> WhyResponse:
    """Why a run, an asset, an intent or its result is as it is.

    Args:
        name: one of these, or for a run or an id its beginning: a run; an asset, perhaps with `.COLUMN` and
            `@PARTITION`; the id of an intent, a decision, a vote, an ask, a start or an actuation. An own asset needs
            no member.
        column: a column of the asset. `name` is then an asset, and all of its dots belong to it.

    Raises:
        Refused: `not_found`, with the nearest names; `partition_missing`; `form_invalid`.
    """
    if not name or len(name.encode(errors="surrogatepass")) > NAME_BYTES_MAX:
        raise RequestRefusedError(
            "form_invalid", f"The name must be between 1 and {NAME_BYTES_MAX} bytes long.", 422
        )
    if column:
        asked = _by_asset(core, name)
        asked = asked and replace(asked, column=column)
    else:
        asked = _by_id(core, name) or _by_name(core, name)
    if asked is None or _is_known_elsewhere(core, asked):
        raise _not_found(core, name)
    shown = asked.intents[:INTENTS_MAX]
    intents = [
        _explain(core, asked, record, *code)
        for record, code in zip(shown, _code_history(asked), strict=False)
    ]
    if asked.kind == "run":
        # People read a run from its first step on.
        intents.reverse()
    newest = (
        core.holdings.get(asked.head.actuation, MaterializationRecord) if asked.head is not None else None
    )
    last_made = (
        core.holdings.get(asked.made.actuation, MaterializationRecord) if asked.made is not None else newest
    )
    unvouched = core.carried.causes_for(core, [newest]) if newest is not None else ()
    return {
        "what": asked.kind,
        "name": asked.name,
        "partition": asked.partition,
        "column": asked.column,
        "column_stored": _is_column_stored(newest, asked.column),
        "actuation": asked.head.actuation.hex() if asked.head is not None else "",
        "generation": asked.head.generation if asked.head is not None else 0,
        "wrong": wrong_version(core, last_made) if last_made is not None else None,
        "marks": _marks(core, newest),
        "barred": list(map(plain_term, why_not_read(core, newest))) if newest is not None else [],
        "unvouched": [plain_term(cause_form(cause)) for cause in unvouched],
        "governed": _is_governed(core, asked.name) if asked.kind == "asset" else None,
        "observed": asked.kind == "asset" and core.read_audit_mode().covers(asked.name),
        "intents": intents,
        "intents_more": len(asked.intents) - len(shown),
        "unasked": unasked(core, [asked.held] if asked.held is not None else []),
        "refused": _bridge_refusals(core, asked),
        "member": core.identity.member,
        "realm": usual_realm(core),
        "now": core.clock.now(),
    }


def _is_column_stored(version: VerifiedRecord[MaterializationRecord] | None, column: str) -> bool | None:
    """Whether the record of a version names a column; None if it names no columns, or if no column is asked about."""
    if version is None or not column or not version.body.content.columns:
        return None
    return column_key(column_spelled(column)) in map(column_key, version.body.content.columns)


def _is_known_elsewhere(core: CoalitionCore, asked: WhySubject) -> bool:
    """Whether nothing is known of an asset or a run here, and another coalition of this node could know more."""
    if not core.coalitions.are_several or asked.intents or asked.head is not None:
        return False
    if asked.kind == "run":
        return any(peer.store.intents(run=asked.name, limit=1) for peer in core.coalitions.beside(core))
    return not _is_governed(core, asked.name) and any(
        _is_governed(peer, asked.name) or slots_of(peer, asked.name) for peer in core.coalitions.beside(core)
    )


def _is_published_since(core: CoalitionCore, refusal: BridgeRefusal) -> bool:
    """Whether a step was refused for unpublished rules, and the organization's policies have changed since."""
    if set(refusal["codes"]) != {"rules_not_published"}:
        return False
    for own in (coalition for coalition in core.coalitions.present() if coalition.is_alone):
        epochs = sorted(own.holdings.epochs.values(), key=lambda epoch: epoch.number)
        earlier = [epoch.body.policies for epoch in epochs if epoch.body.started <= refusal["at"]]
        if earlier[-1:] != [own.holdings.epoch.body.policies]:
            return True
    return False


def _bridge_refusals(core: CoalitionCore, asked: WhySubject) -> list[BridgeRefusal]:
    """The refusals of the bridge itself: of a run, or of an asset since its newest version and its newest intent."""
    if asked.kind == "asset":
        newest = (
            core.holdings.get(asked.head.actuation, MaterializationRecord) if asked.head is not None else None
        )
        # The bridge may refuse something in the second of the intent.
        times = [asked.intents[0].header.at - 1] if asked.intents else []
        since = max([*times, newest.header.at if newest is not None else 0])
        reported = _refusals_of(core, lambda form: _is_about(core, form, asked), since)
        reported = [refusal for refusal in reported if not _is_published_since(core, refusal)]
        if newest is None:
            return reported
        held = [_as_reported(answer, reported) for answer in copies_lacking(core, newest)]
        # The node's answer of now replaces its earlier ones. Only the store knows that it got none.
        of_store = [refusal for refusal in reported if refusal["codes"] == ["copy_undecided"] and not held]
        failures = [
            refusal for refusal in reported if not any(code.startswith(COPY) for code in refusal["codes"])
        ]
        return [*failures, *of_store, *held]
    runs = {asked.name} if asked.kind == "run" else {intent.body.run.run for intent in asked.intents}
    return _refusals_of(core, lambda form: form.run in runs)


def _marks(core: CoalitionCore, version: VerifiedRecord[MaterializationRecord] | None) -> list[LaterProblem]:
    """Problems that came later: revoked authority, an input that was found wrong, or a stricter policy."""
    if version is None or version.header.outcome != "promoted":
        return []
    intent = core.holdings.get(version.body.intent, Intent)
    marks = marks_of(core, intent, version) if intent is not None else []
    message, epoch = outdated_message(core, version.id), core.holdings.epoch
    if message:
        mark: LaterProblem = {
            "record": epoch.id.hex(),
            "kind": "epoch",
            "of": version.id.hex(),
            "of_kind": "actuation",
            "at": epoch.body.started,
            "compromised_since": 0,
            "message": message,
        }
        marks.append(mark)
    return marks


# Finding the subject of a question


def _sorted_intents(core: CoalitionCore, ids: Iterable[bytes]) -> tuple[VerifiedRecord[Intent], ...]:
    """The intents with these ids, the newest first."""
    by_id = {record.id: record for record in core.holdings.get_all(ids, Intent)}
    needed = {intent: _upstream_intents(core, record) & by_id.keys() for intent, record in by_id.items()}
    steps: dict[bytes, int] = {}
    # A run may ask for all of its steps in one second. Then an intent comes after those whose results it needs.
    for intent in TopologicalSorter(needed).static_order():
        steps[intent] = 1 + max((steps[earlier] for earlier in needed[intent]), default=0)
    order = sorted(by_id.values(), key=lambda record: (record.header.at, steps[record.id], record.id))
    return tuple(reversed(order))


def _upstream_intents(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> set[bytes]:
    return {
        version.body.intent for version in core.holdings.get_all(intent.body.inputs(), MaterializationRecord)
    }


def _by_name(core: CoalitionCore, name: str) -> WhySubject | None:
    asked = _by_run(core, name) or _by_asset(core, name)
    return (_by_column(core, name) if asked is None or asked.is_unmade else None) or asked


def _by_id(core: CoalitionCore, name: str) -> WhySubject | None:
    """The record whose id begins with the text, if there is an intent behind it."""
    match = named_by_id(core, name)
    if match is None:
        if is_whole_id(name) or any(named_by_id(other, name) for other in core.coalitions.beside(core)):
            hint = "A partner may have the record, or it may have been removed by `comity node prune`."
            raise RequestRefusedError("not_found", f"This node has no record with the ID {name}.", 404, hint)
        return None
    record_id, kind = match["id"], match["kind"]
    record = core.holdings.get(bytes.fromhex(record_id))
    intent = record if kind == "intent" else _intent_of(core, record)
    if not is_a(intent, Intent):
        raise RequestRefusedError(
            "not_found",
            f"{record_id[:16]} is a record of kind {kind.replace('_', ' ')}, and this node has no intent"
            " associated with it.",
            404,
            f"To inspect the record, run: comity record show {record_id[:16]}",
        )
    return WhySubject(kind, record_id, (intent,))


def _intent_of(core: CoalitionCore, record: AnyRecord | None) -> AnyRecord | None:
    """The intent that a record is about: its body names the intent, or its first subject does, as in an approval."""
    if record is None:
        return None
    named: Any = getattr(record.body, "intent", None)
    candidates = [named] if isinstance(named, bytes) else list(record.header.subject)
    return next((core.holdings.get(target) for target in candidates if core.store.holds([target])), None)


def _by_run(core: CoalitionCore, name: str) -> WhySubject | None:
    """The intents of a run. Each intent names its run (`RunReference`).

    If the run asked for the same work as another run, the intents are those of the other run.
    """
    held = held_run(core, name)
    own = {row.intent for row in core.store.intents(run=name)}
    answered = {row.intent for row in core.store.of_run(name) if row.intent}
    intents = {*own, *answered, *core.store.asking(core.coalition, run=name)}
    if held is not None:
        # The run may wait for intents of another run.
        intents |= {bytes.fromhex(step.intent) for step in held.steps if step.intent}
    if intents or held is not None or any(form.run == name for _, form in core.refusals):
        return WhySubject("run", name, _sorted_intents(core, intents), held=held)
    if len(name) < ID_DIGITS_MIN:
        return None
    known = {*core.store.runs_asking(core.coalition, name), *(entry.run for entry in held_runs(core))}
    runs = sorted(run for run in known if run.startswith(name))
    if len(runs) > 1:
        what = f"More than one run ID starts with {name}: {first_of(runs)}"
        raise RequestRefusedError("not_found", what, 404, "Provide more characters of the ID.")
    return _by_run(core, runs[0]) if runs else None


def _by_column(core: CoalitionCore, name: str) -> WhySubject | None:
    """The asset and the column of a name such as `released.birth_date`, if something is known of the asset."""
    asset, _, column = asset_and_partition(name)[0].rpartition(".")
    # The domain of a member has dots, too.
    if not asset or not column or "/" in column:
        return None
    subject = _by_asset(core, name, f".{column}")
    if subject is None:
        return None
    names = asset_id(core, asset), asset_id(core, f"{asset}.{column}")
    has_own_entry = any(len({bundle.rule_for(name) for name in names}) > 1 for bundle in core.policies)
    return replace(subject, column=column) if has_own_entry or not subject.is_unmade else None


def _by_asset(core: CoalitionCore, name: str, column: str = "") -> WhySubject | None:
    """An asset with its newest intents, and that of its newest version. The suffix `column` is cut from its name."""
    text, partition = asset_and_partition(name)
    asset = asset_id(core, text.removesuffix(column))
    realm = usual_realm(core)
    heads = standing_heads(core, asset, realm=realm)
    asking = _newest_asking(core, asset, partition)
    last = core.store.heads(filed_as(asset, realm), partition, coalition=core.coalition)
    if not last and not asking and (_is_run_id(text) or not _is_governed(core, asset)):
        return None
    chosen = [head for head in heads if partition in (None, head.partition)]
    if partition is None and len(chosen) > 1:
        what = f"{asset} has {len(chosen)} partitions on this node: {partitions_listed(chosen)}"
        raise RequestRefusedError(
            "partition_missing", what, 409, f"Specify a partition, such as {text}@{chosen[0].partition}"
        )
    head = chosen[0] if chosen else None
    # If no version counts, the answer is about the one that was made last.
    of_slot = [slot for slot in last if head is None or slot.partition == head.partition]
    latest = of_slot[0] if len(of_slot) == 1 and of_slot[0] != head else None
    ids = (slot.actuation for slot in (head, latest) if slot is not None)
    behind = [version.body.intent for version in core.holdings.get_all(ids, MaterializationRecord)]
    intents = {*asking, *behind}
    return WhySubject("asset", asset, _sorted_intents(core, intents), partition, head, latest)


def _is_run_id(text: str) -> bool:
    """Whether the text has the form of a run id of Dagster. A pattern for all names would match it, too."""
    with contextlib.suppress(ValueError):
        return str(uuid.UUID(text)) == text
    return False


def _newest_asking(core: CoalitionCore, asset: str, partition: str | None) -> set[bytes]:
    """The newest intents that would make an asset. The own ones come first, so that no partner can hide them."""
    limit = OF_ASSET_MAX if partition is None else -1
    candidates = chain.from_iterable(
        core.store.asking(
            core.coalition, asset=asset, partition=partition, member=member, limit=limit, by_arrival=True
        )
        for member in (core.identity.member, None)
    )
    newest: set[bytes] = set()
    for candidate in candidates:
        if partition is None or _asks_for_partition(core.store.get([candidate])[0], asset, partition):
            newest.add(candidate)
        if len(newest) == OF_ASSET_MAX:
            break
    return newest


def _asks_for_partition(record: SignedRecord, asset: str, partition: str) -> bool:
    """This reads the intent without a check of its signature."""
    intent = decoded(record, Intent)
    groups = intent.body.classes if intent is not None else ()
    return any(group.asset == asset and group.index_of(partition) is not None for group in groups)


def _is_governed(core: CoalitionCore, asset: str) -> bool:
    governance = core.holdings.governance()
    return governance is not None and governance.governs(asset)


def _not_found(core: CoalitionCore, name: str) -> RequestRefusedError:
    """The refusal, with known runs and assets that have similar names."""
    if _is_run_id(name):
        hint = (
            "A run that was refused before it could submit an intent has none. Check the run's log and tags"
            " for the reason."
        )
        if core.read_audit_mode().patterns:
            hint = f"Runs in audit mode have no intents; see `comity audit-mode report`. {hint}"
        return RequestRefusedError("not_found", f"This node has no intents for run {name}.", 404, hint)
    stored = newest_stored(core, ("intent",), NEAR_AMONG_MAX)
    newest = [intent.body for record in stored if (intent := decoded(record, Intent)) is not None]
    assets = {group.asset for intent in newest for group in intent.classes}
    for member in core.holdings.epoch.members.values():
        for domain in member.namespaces:
            heads = core.store.heads_below(domain, core.coalition, limit=NEAR_AMONG_MAX)
            assets |= {head.asset for head in heads}
    own = f"{core.identity.member}/"
    names = {asset.removeprefix(own) for asset in assets} | assets | set(published_names(core))
    names |= {intent.run.run for intent in newest}
    near = difflib.get_close_matches(asset_and_partition(name)[0], sorted(names), n=NEAR_MAX)
    hint = (
        f"Similar names: {', '.join(near)}"
        if near
        else "To see this node's intents, run `comity intent list`."
    )
    message = (
        f"This node has no run, asset, or ID named {name!r:.120}, and no policy covers that name. If it is"
        " an asset, it is ungoverned, so Comity does not evaluate or record writes to it."
    )
    return RequestRefusedError("not_found", message, 404, hint)


# Explaining each intent


def _decision_meant(
    core: CoalitionCore, subject: WhySubject, intent: VerifiedRecord[Intent]
) -> Decision | None:
    """The decision that a question is about. An intent can be decided again after a version was made under it."""
    named = [head.actuation for head in (subject.made, subject.head) if head is not None]
    if subject.kind in ("permit", "refusal", "start", "actuation"):
        named = [bytes.fromhex(subject.name)]
    for record in filter(None, map(core.holdings.get, named)):
        decided = (
            core.holdings.get(record.body.permit)
            if isinstance(record.body, Start | MaterializationRecord)
            else record
        )
        if is_decision(decided) and decided.body.intent == intent.id:
            return decided
    return newest_decision(core, intent)


def _outputs_meant(subject: WhySubject, intent: Intent, permit: Permit) -> list[PermittedGroup]:
    """The claims of a permit for the asset and the partition whose column was named."""
    return [
        output
        for output in (permitted_classes(intent, permit.claims) if subject.column else ())
        if output.group.asset == subject.name
        and (not subject.partition or output.group.index_of(subject.partition) is not None)
    ]


def _classes_withheld(subject: WhySubject, intent: Intent, permit: Permit) -> list[str]:
    """The classes for which a permit withholds the column from an asset that declares no columns."""
    meant, column = _outputs_meant(subject, intent, permit), column_spelled(subject.column)
    return sorted({name for output in meant for name in output.classes_withholding(column)})


def _governance_of(core: CoalitionCore, permit: Permit) -> Governance | None:
    """The policies under which a permit was given; None if this node does not hold them."""
    epoch = core.holdings.epochs.get(permit.epoch)
    if epoch is None:
        return None
    is_current = epoch.id == core.holdings.epoch.id
    return core.holdings.governance() if is_current else core.holdings.governance_at(epoch)


def _column_classes(
    core: CoalitionCore, subject: WhySubject, intent: Intent, permit: Permit
) -> list[ColumnOrigin]:
    meant = _outputs_meant(subject, intent, permit)
    governance = _governance_of(core, permit) if meant else None
    if governance is None:
        return []
    column, declared = column_spelled(subject.column), meant[0].group.columns
    alike = (name for name in declared if column_key(name) == column_key(column))
    column = column if column in declared else next(alike, column)
    return column_origins(core, governance, intent, permit, meant[0], column)


def _rule_obligations(core: CoalitionCore, permit: Permit) -> list[ReasonEntry]:
    """The obligations of the rules that the votes name. An obligation in a permit does not name its rule."""
    claims = [claim for claim in permit.claims if claim.obligations]
    governance = _governance_of(core, permit) if claims else None
    if governance is None:
        return []
    votes = [core.holdings.get(vote) for vote in permit.votes]
    named = {cause.rule for claim in claims for cause in causes_in(outcomes_on(claim.index, votes).values())}
    rules = [rule for bundle in governance.bundles for rule in bundle.rules.rules if rule.id in named]
    return [
        plain_term(replace(obligation_form(term), rule=rule.id))
        for rule in rules
        for term in rule.effects.obliges
    ]


def _written_versions(
    core: CoalitionCore, subject: WhySubject, intent: Intent, permit: VerifiedRecord[Permit]
) -> list[WrittenVersion]:
    """For each asset of a permit: the version that the question is about, or else the newest."""
    named = {head.actuation.hex() for head in (subject.head, subject.made) if head} | {subject.name}
    by_asset: defaultdict[str, list[VerifiedRecord[MaterializationRecord]]] = defaultdict(list)
    for record in core.holdings.about(permit.id):
        if is_a(record, MaterializationRecord) and (record.member, record.header.outcome) == (
            permit.member,
            "promoted",
        ):
            by_asset[record.body.asset].append(record)
    rows: list[WrittenVersion] = []
    for asset, versions in by_asset.items():
        meant = [version for version in versions if subject.partition in (None, version.body.partition)]
        if not meant or (subject.kind == "asset" and asset != subject.name):
            continue
        chosen = max(
            meant, key=lambda version: (version.id.hex() in named, version.header.at, version.body.partition)
        )
        read = item_filled(chosen.body, intent, permit.body)
        beyond = read.columns_withheld(core.holdings.get) if read is not None else []
        withheld, how = enforced(chosen.body, beyond)
        if "columns_not_allowed" in how:
            how["columns_not_allowed"] = list(map(column_as_written, how["columns_not_allowed"]))
        rows.append(
            {
                "actuation": chosen.id.hex(),
                "asset": asset,
                "partition": chosen.body.partition,
                "partitions": len({version.body.partition for version in versions}),
                "columns": list(map(column_as_written, chosen.body.content.columns)),
                "columns_withheld": list(map(column_as_written, withheld)),
                **how,
                "wrong": wrong_version(core, chosen),
            }
        )
    return rows


def _explain(
    core: CoalitionCore, subject: WhySubject, record: VerifiedRecord[Intent], code_before: str, codes: int
) -> ExplainedIntent:
    decided = _decision_meant(core, subject, record)
    permit = decided if is_a(decided, Permit) else None
    asked = intents_and_decisions.intent(core, record.id)
    # `comity record show` has the signed record, for a verifier.
    del asked["record"]
    decision = _decision(core, decided) if decided is not None else None
    # A permit may leave the asset out, because its code waits for a review.
    if decision is not None and subject.kind == "asset":
        for vote in decision["votes"]:
            for group, judged_class in zip(record.body.classes, vote["classes"], strict=False):
                if group.asset == subject.name:
                    needs = detailed_needs(
                        core,
                        record,
                        (CodedReason(**need) for need in judged_class["needs"]),
                        asset=group.asset,
                    )
                    judged_class["needs"] = list(map(plain_term, needs))
    return {
        "intent": asked,
        "decision": decision,
        "work": _work(core, permit) if permit else [],
        "written": _written_versions(core, subject, record.body, permit) if permit else [],
        "classes_withheld": _classes_withheld(subject, record.body, permit.body) if permit else [],
        "column_classes": _column_classes(core, subject, record.body, permit.body) if permit else [],
        "column_copies": column_copies(core, record),
        "rule_obligations": _rule_obligations(core, permit.body) if permit else [],
        "code_before": code_before,
        "codes": codes,
        "statements": _statements(core, subject, record.body, decided) if decided is not None else {},
        "vouched": vouched_under(core, permit.body, subject.name if subject.kind == "asset" else "")
        if permit
        else [],
    }


def _statements(
    core: CoalitionCore, subject: WhySubject, intent: Intent, decided: Decision
) -> dict[str, list[CodeStatement]]:
    """By asset: the authorships and reviews that the votes of a decision counted."""
    ask = core.holdings.get(decided.body.ask, VoteRequest)
    if ask is None or not any(
        is_statement(record, 0) for record in core.holdings.get_all(ask.body.relied, Observation)
    ):
        return {}
    cases = (case_behind(core, vote) for vote in core.holdings.get_all(decided.body.votes, Vote))
    return {
        group.asset: [statement_row(core, statement.record) for statement in signed]
        for group, code in zip(intent.classes, counted_by(filter(None, cases)), strict=False)
        if (signed := (*code.authorships, *code.reviews))
        and (subject.kind != "asset" or group.asset == subject.name)
    }


def _code_history(asked: WhySubject) -> list[tuple[str, int]]:
    """For each intent: the code that its step had just before, and how many versions its code had.

    After a deployment, a held run is asked for again with the new code.
    """
    steps: defaultdict[tuple[str, str, str], list[bytes]] = defaultdict(list)
    history: list[tuple[str, list[bytes]]] = []
    for record in reversed(asked.intents):
        run = record.body.run
        # The intents of one run may name other runs: it replaces one, or waits for the same work.
        digests = steps[record.member, "" if asked.kind == "run" else run.run, run.step]
        digest = record.body.code.digest
        before = digests[-1] if digests and digests[-1] != digest else b""
        digests.append(digest)
        history.append((before.hex(), digests))
    # `digests` is complete only now: it also has the code of later intents.
    return [(before, len(set(digests))) for before, digests in reversed(history)]


def _decision(core: CoalitionCore, decided: Decision) -> ExplainedDecision:
    """A decision, with the quorum of its epoch; 0 if this node does not hold the epoch."""
    epoch = core.holdings.epochs.get(decided.body.epoch)
    quorum = epoch.quorum if epoch is not None else 0
    shown: ExplainedDecision = {**intents_and_decisions.decision(core, decided.id), "quorum": quorum}
    del shown["record"]
    return shown


def _work(core: CoalitionCore, permit: AnyRecord) -> list[WorkRecord]:
    """The newest starts and actuations under a permit, the oldest first."""
    rows: list[WorkRecord] = []
    for record in core.holdings.about(permit.id):
        body = record.body
        if isinstance(body, Start | MaterializationRecord) and record.member == permit.member:
            wrong = wrong_version(core, record)
            rows.append(
                {
                    "record": record.id.hex(),
                    "kind": record.header.kind,
                    "state": wrong["state"] if wrong is not None else record.header.outcome,
                    "wrong": wrong,
                    "marks": _marks(core, record) if is_a(record, MaterializationRecord) else [],
                    "discarded": _why_discarded(core, record),
                    "at": record.header.at,
                    "asset": body.asset,
                    "partition": body.partition,
                    "last": body.last if isinstance(body, Start) else "",
                    "attempt": body.attempt,
                    "run": (body.run if isinstance(body, Start) else run_behind(core, body)).run,
                }
            )
    # A start and its actuation may have the same second.
    rows.sort(key=lambda row: (row["at"], row["kind"] != "start", row["record"]))
    return rows[-WORK_MAX:]


def _why_discarded(core: CoalitionCore, staged: AnyRecord) -> list[ReasonEntry]:
    """Why a staged result was not promoted, in the words of the program that staged it; empty for another record."""
    if staged.header.outcome != "staged":
        return []
    return [plain_term(cause_form(check)) for row in verdicts_on(core, staged) for check in row.body.checks]


def _is_about(core: CoalitionCore, form: RefusalRequest, asked: WhySubject) -> bool:
    """Whether a refusal is about an asset, unless its run has asked only for other partitions of it."""
    if asked.name not in form.assets:
        return False
    if not asked.partition:
        return True
    of_run = core.store.get(core.store.asking(core.coalition, run=form.run))
    return not of_run or any(_asks_for_partition(record, asked.name, asked.partition) for record in of_run)


def _as_reported(answer: BridgeRefusal, reported: Iterable[BridgeRefusal]) -> BridgeRefusal:
    """A step's own report of the node's answer, with its time and run, if the answer is still the same."""
    reasons = format_clause(answer["message"]).partition(": ")[2]
    return next(
        (refusal for refusal in reported if format_clause(refusal["message"]).endswith(f": {reasons}")),
        answer,
    )


def _refusals_of(
    core: CoalitionCore, concerns: Callable[[RefusalRequest], bool], since: int = 0
) -> list[BridgeRefusal]:
    """The newest refusals that concern a run or an asset, since the asset's newest version was made.

    The refusal of a copy follows the version, mostly within the same second.
    """
    refusals = [
        (at, form)
        for at, form in reversed(core.refusals)
        if (at > since or (at == since and is_of_copy(form))) and concerns(form)
    ]
    return [
        {"at": at, "run": form.run, "step": form.step, "message": form.message, "codes": form.codes}
        for at, form in refusals[:REFUSALS_SHOWN_MAX]
    ]
