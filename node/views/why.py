"""Implements `comity why`: resolves a run, asset, column, or ID, and gathers its intents, decisions, and results.

The functions run on the node's worker thread. The response contains the same intent and decision views as the other
commands, plus the work that followed each decision. The CLI turns the response into readable text.
"""

from __future__ import annotations

import contextlib
import difflib
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from graphlib import TopologicalSorter
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final

from comity.attestation.bundles.offline import find_common_code_statements
from comity.attestation.evaluation.claims import (
    PermittedGroup,
    collect_outcome_causes,
    get_outcomes_by_member,
    list_permitted_groups,
    match_permitted_partition,
)
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.reviews import is_unexpired_code_statement
from comity.node.access_checks.authorization import find_read_blockers
from comity.node.client.code_schemas import CodeStatement
from comity.node.client.json_values import reason_to_json
from comity.node.client.problems import (
    GAVE_UP_WAITING,
    NAME_BYTES_MAX,
    RequestRefusedError,
    format_clause,
    format_truncated_list,
)
from comity.node.client.step_schemas import CodedReason, RefusalRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.code_reviews import add_review_details_to_needs, build_statement_summary
from comity.node.derived_state.deliveries import summarize_export_run
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.file_checks import get_check_level
from comity.node.derived_state.held_run_lookup import HeldRun, find_held_run, list_held_runs
from comity.node.derived_state.inspections import find_asset_inspection, find_inspection
from comity.node.derived_state.intent_status import find_latest_decision
from comity.node.derived_state.published_assets import list_partner_assets_in_policy
from comity.node.derived_state.record_gaps import find_record_gaps, has_record_gap
from comity.node.derived_state.record_lookup import (
    ID_DIGITS_MIN,
    find_record_by_id_prefix,
    format_partition_list,
    is_full_record_id,
    list_asset_heads,
)
from comity.node.derived_state.relations import find_version_relation
from comity.node.derived_state.step_responses import COPY_CAUSE_PREFIX, is_copy_refusal
from comity.node.derived_state.stopped_steps import iter_stops_without_message
from comity.node.derived_state.stricter_rules import describe_newly_withheld_columns
from comity.node.derived_state.version_taints import list_version_taints
from comity.node.derived_state.versions import (
    get_producing_run,
    list_intent_execution_records,
    list_writer_verifications,
)
from comity.node.messages.coded_reasons import convert_cause_to_reason, convert_obligation_to_reason
from comity.node.messages.commands import add_option_to_commands
from comity.node.messages.inspections import describe_worst_partition
from comity.node.messages.workloads import describe_workload
from comity.node.node_dir.shared_files import SharedFileStore
from comity.node.store.head_names import build_head_name
from comity.node.store.rows import Head
from comity.node.views import intents_and_decisions
from comity.node.views.column_origins import find_column_origins, list_column_copies
from comity.node.views.evaluation_traces import rebuild_evaluation_context
from comity.node.views.export_facts import build_export_facts
from comity.node.views.feed_problems import list_feed_warnings
from comity.node.views.invalidated_versions import describe_invalidated_version
from comity.node.views.lineage import list_audit_mode_sources, list_permit_vouchers
from comity.node.views.paging import list_recent_records
from comity.node.views.releases import explain_blocked_copies
from comity.node.views.stored_data import convert_gaps_to_entries, list_partition_warnings
from comity.node.views.waiting_list import list_unsubmitted_step_rows
from comity.protocol.bodies.engine_media_types import summarize_enforcement
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    Observation,
    Permit,
    Start,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.workloads import find_workload
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.protocol.serialization.body_decoding import try_decode_record
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.name_escaping import (
    AssetName,
    escape_column_name,
    parse_asset_partition,
    unescape_column_name,
)
from comity.protocol.serialization.verified import (
    AnyRecord,
    Decision,
    VerifiedRecord,
    has_body_type,
    is_decision,
)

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
    from comity.node.client.stored_data_responses import StoredDataWarning
    from comity.node.client.version_responses import LaterProblem

INTENTS_MAX: Final = 50
"""The maximum number of intents in one response, which is enough for the steps of a large run. The newest intents are
listed, and older intents are only counted.
"""
ASSET_INTENTS_MAX: Final = 3
"""The number of recent intents to list for an asset, in addition to the intent of its latest version."""
WORK_RECORDS_MAX: Final = 32
"""The maximum number of start records and materialization records to list for one permit."""
SUGGESTIONS_MAX: Final = 3
"""The number of similar names to suggest if nothing is found."""
SUGGESTION_CANDIDATES_MAX: Final = 500
"""The number of recent intents, and of heads under each trust domain, to search for similar names."""
REFUSALS_SHOWN_MAX: Final = 3
WARNED_OUTPUTS_MAX: Final = 50
"""The number of a run's export partitions that are checked for warnings, which keeps the call short."""


@dataclass(frozen=True, slots=True)
class WhySubject:
    """The run, asset, or record that `comity why` was asked to explain.

    Attributes:
        kind: `run`, `asset`, or the kind of the specified record.
        name: The run ID, the full asset ID, or the record ID.
        intents: The related intents, newest first.
        head: The latest version of the asset that is still in effect.
        last_written: The most recently written version, if it differs from `head` because it was rolled back.
    """

    kind: str
    name: str
    intents: tuple[VerifiedRecord[Intent], ...]
    partition: str | None = None
    head: Head | None = None
    last_written: Head | None = None
    held_run: HeldRun | None = None
    column: str = ""

    @property
    def is_unmaterialized(self) -> bool:
        """Whether the subject is an asset that has no known versions and no known intents."""
        return self.kind == "asset" and not self.intents and self.head is None and self.last_written is None


def build_why_response(
    core: CoalitionCore, name: str, column: str = "", files: SharedFileStore | None = None
) -> WhyResponse:
    """Gather the intents, decisions, and results that explain the state of a run, an asset, or a record.

    `name` specifies what to explain, and is one of:

    - A run ID, or a prefix of one.
    - An asset name, optionally followed by `.COLUMN` and `@PARTITION`. The member prefix can be omitted if this
      organization writes the asset.
    - A record ID, or a prefix of one. The record can be an intent, a decision, a vote, a vote request, a step's start
      record, or a materialization record.

    Args:
        column: A column to explain. If it is set, `name` must be an asset, and any dots in `name` are part of the
            asset's name.

    Raises:
        `RequestRefusedError`: `not_found` (with similar names as suggestions), `partition_missing`, or `form_invalid`.
    """
    if not name or len(name.encode(errors="surrogatepass")) > NAME_BYTES_MAX:
        raise RequestRefusedError(
            "form_invalid", f"The name must be between 1 and {NAME_BYTES_MAX} bytes long.", 422
        )
    if column:
        subject = _find_subject_by_asset(core, name)
        subject = subject and replace(subject, column=column)
    else:
        subject = _find_subject_by_id(core, name) or _find_subject_by_name(core, name)
    if subject is None or _belongs_to_other_coalition(core, subject):
        raise _build_not_found_error(core, name)
    shown = subject.intents[:INTENTS_MAX]
    intents = [
        _explain_intent(core, subject, record, *code)
        for record, code in zip(shown, _compute_code_history(subject), strict=False)
    ]
    if subject.kind == "run":
        # List a run's steps in the order in which they ran, because that is how people read them.
        intents.reverse()
    newest = (
        core.record_set.get(subject.head.actuation, MaterializationRecord)
        if subject.head is not None
        else None
    )
    last_written = (
        core.record_set.get(subject.last_written.actuation, MaterializationRecord)
        if subject.last_written is not None
        else newest
    )
    unvouched = core.voucher_state.get_missing_voucher_causes(core, [newest]) if newest is not None else ()
    response: WhyResponse = {
        "what": subject.kind,
        "name": subject.name,
        "partition": subject.partition,
        "column": subject.column,
        "column_stored": _is_column_stored(newest, subject.column),
        "actuation": subject.head.actuation.hex() if subject.head is not None else "",
        "generation": subject.head.generation if subject.head is not None else 0,
        "wrong": describe_invalidated_version(core, last_written) if last_written is not None else None,
        "marks": _list_later_problems(core, newest),
        "barred": list(map(reason_to_json, find_read_blockers(core, newest))) if newest is not None else [],
        "unvouched": [reason_to_json(convert_cause_to_reason(cause)) for cause in unvouched],
        "governed": _is_governed(core, subject.name) if subject.kind == "asset" else None,
        "observed": subject.kind == "asset" and core.read_audit_mode().covers(subject.name),
        "may_be_overwritten": newest is not None and has_record_gap(core, newest, "audit_mode"),
        "audit_mode_sources": list_audit_mode_sources(core, newest) if newest is not None else [],
        "intents": intents,
        "intents_more": len(subject.intents) - len(shown),
        "unasked": list_unsubmitted_step_rows(
            core, [subject.held_run] if subject.held_run is not None else []
        ),
        "refused": _list_integration_refusals(core, subject),
        "member": core.identity.member,
        "realm": get_default_environment(core),
        "now": core.clock.now(),
        "gaps": convert_gaps_to_entries(find_record_gaps(core, newest) if newest is not None else ()),
    }
    if newest is not None:
        if relation := find_version_relation(core, newest):
            response["relation"] = relation.describe()
        if files is not None and files.has_version_file(newest.body):
            response["share_check"] = get_check_level(core, newest)
    return _add_stored_data(core, subject, _add_full_names(core, subject, response))


def _add_full_names(core: CoalitionCore, subject: WhySubject, response: WhyResponse) -> WhyResponse:
    """Add the assets that the user may have meant, because a policy's wildcard also matches an incomplete name."""
    if subject.is_unmaterialized:
        assets, _ = _list_known_assets_and_runs(core)
        name = AssetName.from_id(subject.name).path + (f".{subject.column}" if subject.column else "")
        if subject.name not in assets and (full_names := _suggest_full_names(core, name, assets)):
            response["full_names"] = full_names
    return response


def _add_stored_data(core: CoalitionCore, subject: WhySubject, response: WhyResponse) -> WhyResponse:
    """Add the inspection results and the warnings about stored data to a response."""
    if subject.kind != "asset":
        response["warnings"] = _list_output_warnings(core, subject)
        return response
    realm = response["realm"]
    overall = find_asset_inspection(core, subject.name, response["realm"])
    partition = subject.head.partition if subject.head is not None else subject.partition
    if partition is None:
        partition = overall["worst"]["partition"] if overall is not None else ""
    response["inspection"] = find_inspection(core, subject.name, partition, realm)
    response["asset_inspection"] = overall
    is_outdated = any(mark["kind"] == "epoch" for mark in response["marks"])
    response["warnings"] = [
        warning
        for warning in list_partition_warnings(core, subject.name, partition, realm)
        if not (is_outdated and warning["code"] == "stricter_rules")
    ]
    response["warnings"] += list_feed_warnings(core, subject.name)
    return response


def _list_output_warnings(core: CoalitionCore, subject: WhySubject) -> list[StoredDataWarning]:
    """Return one warning for each code and each export that a run or an intent wanted to write.

    A missing record isn't a warning here, because the response says so if a step has recorded nothing.
    """
    slots = dict.fromkeys(
        (group.asset, item.partition, intent.header.realm)
        for intent in subject.intents[:INTENTS_MAX]
        for group in intent.body.classes
        if is_export(core, group.asset)
        for item in group.items
    )
    warnings = {
        (warning["asset"], warning["code"]): warning
        for slot in islice(slots, WARNED_OUTPUTS_MAX)
        for warning in list_partition_warnings(core, *slot)
    }
    return [warning for warning in warnings.values() if warning["code"] != "no_record"]


def _is_column_stored(version: VerifiedRecord[MaterializationRecord] | None, column: str) -> bool | None:
    """Check whether a version's record lists `column`.

    Return `None` if there is no version, if the record lists no columns, or if `column` is empty.
    """
    if version is None or not column or not version.body.content.columns:
        return None
    return compute_column_key(escape_column_name(column)) in map(
        compute_column_key, version.body.content.columns
    )


def _belongs_to_other_coalition(core: CoalitionCore, subject: WhySubject) -> bool:
    """Check whether an asset or run is unknown here, but may belong to another of the node's coalitions."""
    if not core.coalitions.has_multiple or subject.intents or subject.head is not None:
        return False
    if subject.kind == "run":
        return any(
            peer.store.list_intents(run=subject.name, limit=1)
            for peer in core.coalitions.list_other_cores(core)
        )
    return not _is_governed(core, subject.name) and any(
        _is_governed(peer, subject.name) or list_asset_heads(peer, subject.name)
        for peer in core.coalitions.list_other_cores(core)
    )


def _is_refusal_superseded_by_policy(core: CoalitionCore, refusal: BridgeRefusal) -> bool:
    """Check whether a refusal with the code `rules_not_published` is obsolete.

    It is obsolete if the organization's policies have changed since the step was refused.
    """
    if set(refusal["codes"]) != {"rules_not_published"}:
        return False
    for own in (coalition for coalition in core.coalitions.list_active_cores() if coalition.is_sole_member):
        epochs = sorted(own.record_set.epochs.values(), key=lambda epoch: epoch.number)
        earlier = [epoch.body.policies for epoch in epochs if epoch.body.started <= refusal["at"]]
        if earlier[-1:] != [own.record_set.epoch.body.policies]:
            return True
    return False


def _list_integration_refusals(core: CoalitionCore, subject: WhySubject) -> list[BridgeRefusal]:
    """Return the refusals that a pipeline integration, such as Dagster's, issued without asking for a vote.

    Only refusals of the run or asset that `comity why` is explaining are returned. For an asset, two more rules apply:

    - A refusal is left out if it is older than the asset's latest version or latest intent.
    - If partners currently can't get a copy of the latest version, the reasons are added to the list.
    """
    if subject.kind == "asset":
        newest = (
            core.record_set.get(subject.head.actuation, MaterializationRecord)
            if subject.head is not None
            else None
        )
        # The integration may refuse something in the same second as the intent.
        times = [subject.intents[0].header.at - 1] if subject.intents else []
        since = max([*times, newest.header.at if newest is not None else 0])
        reported = _list_recent_refusals(
            core, lambda report: _is_refusal_about_asset(core, report, subject), since
        )
        reported = [refusal for refusal in reported if not _is_refusal_superseded_by_policy(core, refusal)]
        if newest is None:
            return reported
        copy_blockers = [
            _find_matching_report(blocker, reported) for blocker in explain_blocked_copies(core, newest)
        ]
        # The node's current verdict on copies replaces its earlier verdicts. However, only the store knows that it got
        # no response from the node.
        store_reports = [
            refusal for refusal in reported if refusal["codes"] == ["copy_undecided"] and not copy_blockers
        ]
        failures = [
            refusal
            for refusal in reported
            if not any(code.startswith(COPY_CAUSE_PREFIX) for code in refusal["codes"])
        ]
        return [*failures, *store_reports, *copy_blockers]
    runs = {subject.name} if subject.kind == "run" else {intent.body.run.run for intent in subject.intents}
    # A later run may have resumed the intent for which its first run gave up waiting.
    has_started = subject.kind != "run" and any(
        list_intent_execution_records(core, intent.id) for intent in subject.intents
    )
    return _list_recent_refusals(
        core, lambda report: report.run in runs and not (has_started and GAVE_UP_WAITING in report.codes)
    )


def _list_later_problems(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord] | None
) -> list[LaterProblem]:
    """Return the problems with a committed version that arose after it was written.

    There are three kinds: an authorization for the write (such as a credential) was revoked, an input was invalidated,
    or a policy has become stricter.
    """
    if version is None or version.header.outcome != "promoted":
        return []
    intent = core.record_set.get(version.body.intent, Intent)
    marks = list_version_taints(core, intent, version) if intent is not None else []
    message = describe_newly_withheld_columns(core, version.id)
    epoch = core.record_set.epoch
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


# Resolving the subject


def _load_sorted_intents(core: CoalitionCore, ids: Iterable[bytes]) -> tuple[VerifiedRecord[Intent], ...]:
    """Load the intents with the given IDs, and return them newest first."""
    by_id = {record.id: record for record in core.record_set.get_all(ids, Intent)}
    upstream = {
        intent: _get_upstream_intent_ids(core, record) & by_id.keys() for intent, record in by_id.items()
    }
    depths: dict[bytes, int] = {}
    # A run may submit all of its intents within one second. Break such ties by placing each intent after the intents
    # that produced its inputs.
    for intent in TopologicalSorter(upstream).static_order():
        depths[intent] = 1 + max((depths[earlier] for earlier in upstream[intent]), default=0)
    order = sorted(by_id.values(), key=lambda record: (record.header.at, depths[record.id], record.id))
    return tuple(reversed(order))


def _get_upstream_intent_ids(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> set[bytes]:
    return {
        version.body.intent
        for version in core.record_set.get_all(intent.body.collect_input_ids(), MaterializationRecord)
    }


def _find_subject_by_name(core: CoalitionCore, name: str) -> WhySubject | None:
    subject = _find_subject_by_run(core, name) or _find_subject_by_asset(core, name)
    return (
        _find_subject_by_column(core, name) if subject is None or subject.is_unmaterialized else None
    ) or subject


def _find_subject_by_id(core: CoalitionCore, name: str) -> WhySubject | None:
    """Resolve the argument of `comity why` as a record ID or ID prefix, and return the record with its intent.

    Return `None` if the argument (`name`) doesn't identify a record.

    Raises:
        `RequestRefusedError`: `not_found`, if the record has no intent, or if `name` is an ID that this coalition
            doesn't have.
    """
    match = find_record_by_id_prefix(core, name)
    if match is None:
        if is_full_record_id(name) or any(
            find_record_by_id_prefix(other, name) for other in core.coalitions.list_other_cores(core)
        ):
            hint = "A partner may have the record, or it may have been removed by `comity node prune`."
            raise RequestRefusedError("not_found", f"This node has no record with the ID {name}.", 404, hint)
        return None
    record_id = match["id"]
    kind = match["kind"]
    record = core.record_set.get(bytes.fromhex(record_id))
    intent = record if kind == "intent" else _find_related_intent(core, record)
    if not has_body_type(intent, Intent):
        raise RequestRefusedError(
            "not_found",
            f"{record_id[:16]} is a record of kind {kind.replace('_', ' ')}, and this node has no intent"
            " associated with it.",
            404,
            f"To inspect the record, run: comity record show {record_id[:16]}",
        )
    return WhySubject(kind, record_id, (intent,))


def _find_related_intent(core: CoalitionCore, record: AnyRecord | None) -> AnyRecord | None:
    """Find the intent that a record refers to.

    The intent's ID is taken from the record's body. If the body has none, as in an approval, the ID is taken from the
    header's `subject` field.
    """
    if record is None:
        return None
    intent_id: Any = getattr(record.body, "intent", None)
    candidates = [intent_id] if isinstance(intent_id, bytes) else list(record.header.subject)
    return next(
        (core.record_set.get(target) for target in candidates if core.store.find_existing_ids([target])), None
    )


def _find_subject_by_run(core: CoalitionCore, name: str) -> WhySubject | None:
    """Resolve the argument of `comity why` as a run ID or ID prefix, and return the run with its intents.

    The intents are those that specify this run's ID. If the run requested the same work as another run, it reuses the
    other run's intents, and those are returned too.
    """
    held_entry = find_held_run(core, name)
    own_intents = {row.intent for row in core.store.list_intents(run=name)}
    linked = {row.intent for row in core.store.list_run_rows(name) if row.intent}
    intents = {*own_intents, *linked, *core.store.find_intent_ids(core.coalition, run=name)}
    if held_entry is not None:
        # The run may be waiting for another run's intents.
        intents |= {bytes.fromhex(step.intent) for step in held_entry.steps if step.intent}
    reports = chain(core.refusals, iter_stops_without_message(core))
    if intents or held_entry is not None or any(report.run == name for _, report in reports):
        return WhySubject("run", name, _load_sorted_intents(core, intents), held_run=held_entry)
    if len(name) < ID_DIGITS_MIN:
        return None
    known = {
        *core.store.find_runs_by_prefix(core.coalition, name),
        *(entry.run for entry in list_held_runs(core)),
    }
    runs = sorted(run for run in known if run.startswith(name))
    if len(runs) > 1:
        what = f"More than one run ID starts with {name}: {format_truncated_list(runs)}"
        raise RequestRefusedError("not_found", what, 404, "Provide more characters of the ID.")
    return _find_subject_by_run(core, runs[0]) if runs else None


def _find_subject_by_column(core: CoalitionCore, name: str) -> WhySubject | None:
    """Resolve a name such as `released.birth_date` to an asset and a column, or return `None` for an unknown asset."""
    asset, _, column = parse_asset_partition(name)[0].rpartition(".")
    # A member's domain also contains dots.
    if not asset or not column or "/" in column:
        return None
    subject = _find_subject_by_asset(core, name, f".{column}")
    if subject is None:
        return None
    names = resolve_asset_id(core, asset), resolve_asset_id(core, f"{asset}.{column}")
    has_own_entry = any(len({bundle.find_asset_rule(name) for name in names}) > 1 for bundle in core.policies)
    return replace(subject, column=column) if has_own_entry or not subject.is_unmaterialized else None


def _find_subject_by_asset(core: CoalitionCore, name: str, column: str = "") -> WhySubject | None:
    """Resolve the argument of `comity why` as an asset name, or return `None` if the asset is unknown.

    The result includes the asset's most recent intents and the intent of its latest version. If `column` is given, it
    is first stripped from the end of the name.
    """
    text, partition = parse_asset_partition(name)
    asset = resolve_asset_id(core, text.removesuffix(column))
    realm = get_default_environment(core)
    heads = list_effective_heads(core, asset, realm=realm)
    recent_intents = _find_latest_intent_ids(core, asset, partition)
    last = core.store.list_heads(build_head_name(asset, realm), partition, coalition=core.coalition)
    if not last and not recent_intents and (_is_run_id(text) or not _is_governed(core, asset)):
        return None
    chosen = [head for head in heads if partition in (None, head.partition)]
    if partition is None and len(chosen) > 1:
        what = f"{asset} has {len(chosen)} partitions on this node: {format_partition_list(chosen)}"
        example = chosen[0].partition
        if inspection := find_asset_inspection(core, asset, realm):
            what += f". {describe_worst_partition(inspection, core.clock.now())}"
            example = inspection["worst"]["partition"]
        raise RequestRefusedError(
            "partition_missing", what, 409, f"Specify a partition, such as {text}@{example}"
        )
    head = chosen[0] if chosen else None
    # If no version is still in effect, the response describes the most recently written version.
    partition_heads = [slot for slot in last if head is None or slot.partition == head.partition]
    latest = partition_heads[0] if len(partition_heads) == 1 and partition_heads[0] != head else None
    ids = (slot.actuation for slot in (head, latest) if slot is not None)
    version_intents = [version.body.intent for version in core.record_set.get_all(ids, MaterializationRecord)]
    intents = {*recent_intents, *version_intents}
    return WhySubject("asset", asset, _load_sorted_intents(core, intents), partition, head, latest)


def _is_run_id(text: str) -> bool:
    """Check whether `text` looks like a Dagster run ID, which is a UUID.

    The check is needed because a policy pattern that matches every asset name would also match a run ID.
    """
    with contextlib.suppress(ValueError):
        return str(uuid.UUID(text)) == text
    return False


def _find_latest_intent_ids(core: CoalitionCore, asset: str, partition: str | None) -> set[bytes]:
    """Return the IDs of the latest intents to write an asset.

    This organization's intents take priority, so that a partner's intents can't crowd them out.
    """
    limit = ASSET_INTENTS_MAX if partition is None else -1
    candidates = chain.from_iterable(
        core.store.find_intent_ids(
            core.coalition, asset=asset, partition=partition, member=member, limit=limit, by_arrival=True
        )
        for member in (core.identity.member, None)
    )
    newest: set[bytes] = set()
    for candidate in candidates:
        if partition is None or _requests_partition(core.store.get([candidate])[0], asset, partition):
            newest.add(candidate)
        if len(newest) == ASSET_INTENTS_MAX:
            break
    return newest


def _requests_partition(record: SignedRecord, asset: str, partition: str) -> bool:
    """Check whether an intent requests to write the given partition of `asset`, without verifying its signature."""
    intent = try_decode_record(record, Intent)
    groups = intent.body.classes if intent is not None else ()
    return any(group.asset == asset and group.find_partition_index(partition) is not None for group in groups)


def _is_governed(core: CoalitionCore, asset: str) -> bool:
    governance = core.record_set.get_governance()
    return governance is not None and governance.is_governed(asset)


def _list_known_assets_and_runs(core: CoalitionCore) -> tuple[set[str], set[str]]:
    stored = list_recent_records(core, ("intent",), SUGGESTION_CANDIDATES_MAX)
    newest = [intent.body for record in stored if (intent := try_decode_record(record, Intent)) is not None]
    assets = {group.asset for intent in newest for group in intent.classes}
    for member in core.record_set.epoch.members.values():
        for domain in member.namespaces:
            heads = core.store.list_domain_heads(domain, core.coalition, limit=SUGGESTION_CANDIDATES_MAX)
            assets |= {head.asset for head in heads}
    assets.update(row.asset for row in core.store.list_observations() if row.asset)
    return assets, {intent.run.run for intent in newest}


def _suggest_full_names(core: CoalitionCore, name: str, assets: Iterable[str]) -> list[str]:
    """Complete a name, with any `.COLUMN`, that lacks its asset's prefix, such as a dbt model's custom schema."""
    path, dot, column = name.partition(".")
    suffix = f"/{path}"
    matches = (asset for asset in assets if asset.endswith(suffix) and asset.count("/") > suffix.count("/"))
    names = sorted(asset.removeprefix(f"{core.identity.member}/") + dot + column for asset in matches)
    return names[:SUGGESTIONS_MAX]


def _build_not_found_error(core: CoalitionCore, name: str) -> RequestRefusedError:
    """Build the `not_found` error for a name, suggesting known runs and assets that have similar names."""
    if _is_run_id(name):
        hint = (
            "A run that was refused before it could submit an intent has none. Check the run's log and tags"
            " for the reason."
        )
        if core.read_audit_mode().patterns:
            hint = f"Runs in audit mode have no intents; see `comity audit-mode report`. {hint}"
        return RequestRefusedError("not_found", f"This node has no intents for run {name}.", 404, hint)
    assets, runs = _list_known_assets_and_runs(core)
    own_prefix = f"{core.identity.member}/"
    names = (
        {asset.removeprefix(own_prefix) for asset in assets}
        | assets
        | set(list_partner_assets_in_policy(core))
    )
    names |= runs
    if full_names := _suggest_full_names(core, parse_asset_partition(name)[0], assets):
        hint = f"Use the asset's full name: {', '.join(full_names)}"
        return RequestRefusedError(
            "not_found", f"This node has no run, asset, or ID named {name!r:.120}.", 404, hint
        )
    suggestions = difflib.get_close_matches(parse_asset_partition(name)[0], sorted(names), n=SUGGESTIONS_MAX)
    hint = (
        f"Similar names: {', '.join(suggestions)}"
        if suggestions
        else "To see this node's intents, run `comity intent list`."
    )
    message = (
        f"This node has no run, asset, or ID named {name!r:.120}, and no policy covers that name. If it is"
        " an asset, it is ungoverned, so Comity does not evaluate or record writes to it."
    )
    return RequestRefusedError("not_found", message, 404, hint)


# Explaining each intent


def _select_decision(
    core: CoalitionCore, subject: WhySubject, intent: VerifiedRecord[Intent]
) -> Decision | None:
    """Choose which decision `comity why` should show for an intent that may have been decided several times.

    If the user asked about a specific record, prefer the decision behind that record. If the user asked about an asset,
    prefer the permit under which its latest version was written. If the preferred decision doesn't belong to this
    intent, return the intent's latest decision.
    """
    record_ids = [head.actuation for head in (subject.last_written, subject.head) if head is not None]
    if subject.kind in ("permit", "refusal", "start", "actuation"):
        record_ids = [bytes.fromhex(subject.name)]
    for record in filter(None, map(core.record_set.get, record_ids)):
        decision_record = (
            core.record_set.get(record.body.permit)
            if isinstance(record.body, Start | MaterializationRecord)
            else record
        )
        if is_decision(decision_record) and decision_record.body.intent == intent.id:
            return decision_record
    return find_latest_decision(core, intent)


def _select_column_outputs(subject: WhySubject, intent: Intent, permit: Permit) -> list[PermittedGroup]:
    """Return the outputs of a permit that match the asset and partition of the column that the user asked about.

    This is for `comity why ASSET.COLUMN`. The list is empty if the user didn't ask about a column.
    """
    return [
        output
        for output in (list_permitted_groups(intent, permit.claims) if subject.column else ())
        if output.group.asset == subject.name
        and (not subject.partition or output.group.find_partition_index(subject.partition) is not None)
    ]


def _list_withholding_classes(subject: WhySubject, intent: Intent, permit: Permit) -> list[str]:
    """Return the classes because of which a permit withholds the column that `comity why` is explaining.

    If an asset declares no columns, its permit withholds whole classes of columns instead of naming them. The
    explanation then has to refer to those classes.
    """
    selected = _select_column_outputs(subject, intent, permit)
    column = escape_column_name(subject.column)
    return sorted({name for output in selected for name in output.find_withholding_classes(column)})


def _get_permit_governance(core: CoalitionCore, permit: Permit) -> Governance | None:
    """Return the policies under which a permit was issued, or `None` if this node doesn't have them."""
    epoch = core.record_set.epochs.get(permit.epoch)
    if epoch is None:
        return None
    is_current = epoch.id == core.record_set.epoch.id
    return core.record_set.get_governance() if is_current else core.record_set.compile_governance(epoch)


def _list_column_class_origins(
    core: CoalitionCore, subject: WhySubject, intent: Intent, permit: Permit
) -> list[ColumnOrigin]:
    selected = _select_column_outputs(subject, intent, permit)
    governance = _get_permit_governance(core, permit) if selected else None
    if governance is None:
        return []
    column, declared = escape_column_name(subject.column), selected[0].group.columns
    equivalent_names = (name for name in declared if compute_column_key(name) == compute_column_key(column))
    column = column if column in declared else next(equivalent_names, column)
    return find_column_origins(core, governance, intent, permit, selected[0], column)


def _list_rule_obligations(core: CoalitionCore, permit: Permit) -> list[ReasonEntry]:
    """Return the obligations behind a permit, each labeled with the policy rule that imposes it.

    The permit doesn't say which rule an obligation came from, so the rules are found through the causes in the permit's
    votes.
    """
    claims = [claim for claim in permit.claims if claim.obligations]
    governance = _get_permit_governance(core, permit) if claims else None
    if governance is None:
        return []
    votes = [core.record_set.get(vote) for vote in permit.votes]
    rule_ids = {
        cause.rule
        for claim in claims
        for cause in collect_outcome_causes(get_outcomes_by_member(claim.index, votes).values())
    }
    rules = [rule for bundle in governance.policies for rule in bundle.rules.rules if rule.id in rule_ids]
    return [
        reason_to_json(replace(convert_obligation_to_reason(term), rule=rule.id))
        for rule in rules
        for term in rule.effects.obliges
    ]


def _summarize_written_versions(
    core: CoalitionCore, subject: WhySubject, intent: Intent, permit: VerifiedRecord[Permit]
) -> list[WrittenVersion]:
    """Summarize one committed version of each asset that was written under a permit.

    The version being explained is preferred. Otherwise, the latest version is used.
    """
    preferred_ids = {head.actuation.hex() for head in (subject.head, subject.last_written) if head} | {
        subject.name
    }
    by_asset: defaultdict[str, list[VerifiedRecord[MaterializationRecord]]] = defaultdict(list)
    for record in core.record_set.list_by_subject(permit.id):
        if has_body_type(record, MaterializationRecord) and (record.member, record.header.outcome) == (
            permit.member,
            "promoted",
        ):
            by_asset[record.body.asset].append(record)
    rows: list[WrittenVersion] = []
    for asset, versions in by_asset.items():
        selected = [version for version in versions if subject.partition in (None, version.body.partition)]
        if not selected or (subject.kind == "asset" and asset != subject.name):
            continue
        chosen = max(
            selected,
            key=lambda version: (
                version.id.hex() in preferred_ids,
                version.header.at,
                version.body.partition,
            ),
        )
        read = match_permitted_partition(chosen.body, intent, permit.body)
        also_withheld = read.list_withheld_columns(core.record_set.get) if read is not None else []
        withheld, enforcement = summarize_enforcement(chosen.body, also_withheld)
        if "columns_not_allowed" in enforcement:
            enforcement["columns_not_allowed"] = list(
                map(unescape_column_name, enforcement["columns_not_allowed"])
            )
        rows.append(
            {
                "actuation": chosen.id.hex(),
                "asset": asset,
                "partition": chosen.body.partition,
                "partitions": len({version.body.partition for version in versions}),
                "columns": list(map(unescape_column_name, chosen.body.content.columns)),
                "columns_withheld": list(map(unescape_column_name, withheld)),
                **enforcement,  # type: ignore[typeddict-item]  # mypy expects the optional `workload` here
                "wrong": describe_invalidated_version(core, chosen),
            }
        )
        if workload := find_workload(chosen, core.record_set.list_by_subject(chosen.id)):
            rows[-1]["workload"] = describe_workload(workload, chosen.member)
    return rows


def _explain_intent(
    core: CoalitionCore, subject: WhySubject, record: VerifiedRecord[Intent], code_before: str, codes: int
) -> ExplainedIntent:
    decision_record = _select_decision(core, subject, record)
    permit = decision_record if has_body_type(decision_record, Permit) else None
    intent_view = intents_and_decisions.build_intent_details(core, record.id)
    # Omit the signed record. A verifier can get it from `comity record show`.
    del intent_view["record"]
    decision = _build_decision_view(core, decision_record) if decision_record is not None else None
    # A permit may omit the asset because the asset's code is awaiting review.
    if decision is not None and subject.kind == "asset":
        for vote in decision["votes"]:
            for group, evaluated_group in zip(record.body.classes, vote["classes"], strict=False):
                if group.asset == subject.name:
                    needs = add_review_details_to_needs(
                        core,
                        record,
                        (CodedReason(**need) for need in evaluated_group["needs"]),
                        asset=group.asset,
                    )
                    evaluated_group["needs"] = list(map(reason_to_json, needs))
    explained: ExplainedIntent = {
        "intent": intent_view,
        "adoption": record.body.run.is_adoption,
        "decision": decision,
        "work": _list_work_records(core, subject, permit) if permit else [],
        "written": _summarize_written_versions(core, subject, record.body, permit) if permit else [],
        "classes_withheld": _list_withholding_classes(subject, record.body, permit.body) if permit else [],
        "column_classes": _list_column_class_origins(core, subject, record.body, permit.body)
        if permit
        else [],
        "column_copies": list_column_copies(core, record),
        "rule_obligations": _list_rule_obligations(core, permit.body) if permit else [],
        "code_before": code_before,
        "codes": codes,
        "statements": _collect_code_statements(core, subject, record.body, decision_record)
        if decision_record is not None
        else {},
        "vouched": list_permit_vouchers(core, permit.body, subject.name if subject.kind == "asset" else "")
        if permit
        else [],
    }
    if (export := summarize_export_run(core, record)) is not None:
        explained["export"] = export
        explained["export_facts"] = build_export_facts(export)
    return explained


def _collect_code_statements(
    core: CoalitionCore, subject: WhySubject, intent: Intent, decision_record: Decision
) -> dict[str, list[CodeStatement]]:
    """Return the signed statements about who wrote and who reviewed a step's code, keyed by asset.

    Only the statements that the voters took into account for the given decision are included.
    """
    vote_request = core.record_set.get(decision_record.body.ask, VoteRequest)
    if vote_request is None or not any(
        is_unexpired_code_statement(record, 0)
        for record in core.record_set.get_all(vote_request.body.relied, Observation)
    ):
        return {}
    contexts = (
        rebuild_evaluation_context(core, vote)
        for vote in core.record_set.get_all(decision_record.body.votes, Vote)
    )
    return {
        group.asset: [build_statement_summary(core, statement.record) for statement in signed]
        for group, code in zip(
            intent.classes, find_common_code_statements(filter(None, contexts)), strict=False
        )
        if (signed := (*code.authorships, *code.reviews))
        and (subject.kind != "asset" or group.asset == subject.name)
    }


def _compute_code_history(subject: WhySubject) -> list[tuple[str, int]]:
    """Summarize how the step's code has changed, for each intent that `comity why` shows.

    One step can have intents with different code, because a run that is paused in the queue is resubmitted after a
    deployment. Each result is a pair:

    - The code digest of the step's previous intent. It is empty if there is no previous intent or the code is the same.
    - The number of distinct code versions among all of the step's intents.
    """
    steps: defaultdict[tuple[str, str, str], list[bytes]] = defaultdict(list)
    history: list[tuple[str, list[bytes]]] = []
    for record in reversed(subject.intents):
        run = record.body.run
        # A run's intents may refer to other runs, because the run replaces another run or waits for the same work.
        digests = steps[record.member, "" if subject.kind == "run" else run.run, run.step]
        digest = record.body.code.digest
        before = digests[-1] if digests and digests[-1] != digest else b""
        digests.append(digest)
        history.append((before.hex(), digests))
    # Count only after the loop, when `digests` also contains the code of later intents.
    return [(before, len(set(digests))) for before, digests in reversed(history)]


def _build_decision_view(core: CoalitionCore, decision_record: Decision) -> ExplainedDecision:
    """Return a decision's details with the quorum size of its epoch, which is 0 if this node lacks the epoch."""
    epoch = core.record_set.epochs.get(decision_record.body.epoch)
    quorum = epoch.quorum if epoch is not None else 0
    shown: ExplainedDecision = {
        **intents_and_decisions.build_decision_details(core, decision_record.id),
        "quorum": quorum,
    }
    del shown["record"]
    return shown


def _list_work_records(core: CoalitionCore, subject: WhySubject, permit: AnyRecord) -> list[WorkRecord]:
    """Return the most recent start records and materialization records under a permit, oldest first."""
    rows: list[WorkRecord] = []
    for record in core.record_set.list_by_subject(permit.id):
        body = record.body
        if isinstance(body, Start | MaterializationRecord) and record.member == permit.member:
            invalidation = describe_invalidated_version(core, record)
            rows.append(
                {
                    "record": record.id.hex(),
                    "kind": record.header.kind,
                    "state": invalidation["state"] if invalidation is not None else record.header.outcome,
                    "wrong": invalidation,
                    "marks": _list_later_problems(core, record)
                    if has_body_type(record, MaterializationRecord)
                    else [],
                    "discarded": _list_discard_reasons(core, record),
                    "at": record.header.at,
                    "asset": body.asset,
                    "partition": body.partition,
                    "last": body.last if isinstance(body, Start) else "",
                    "attempt": body.attempt,
                    "run": (body.run if isinstance(body, Start) else get_producing_run(core, body)).run,
                }
            )
    # A start record and its materialization record may have the same timestamp.
    rows.sort(key=lambda row: (row["at"], row["kind"] != "start", row["record"]))
    if len(rows) > WORK_RECORDS_MAX and subject.kind == "asset":
        # In a large step, other outputs would crowd out the records of the asset that is being explained.
        rows = [row for row in rows if row["asset"] == subject.name]
    return rows[-WORK_RECORDS_MAX:]


def _list_discard_reasons(core: CoalitionCore, staged: AnyRecord) -> list[ReasonEntry]:
    """Return the reasons why a step's output was written to a staging location but never committed.

    The reasons were reported by the program that staged the output. The list is empty if the record `staged` doesn't
    have the status `staged`.
    """
    if staged.header.outcome != "staged":
        return []
    return [
        reason_to_json(convert_cause_to_reason(check))
        for row in list_writer_verifications(core, staged)
        for check in row.body.checks
    ]


def _is_refusal_about_asset(core: CoalitionCore, report: RefusalRequest, subject: WhySubject) -> bool:
    """Check whether a reported refusal concerns the asset that is being explained.

    A refusal doesn't match if its run requested only other partitions of the asset.
    """
    if subject.name not in report.assets:
        return False
    if not subject.partition:
        return True
    of_run = core.store.get(core.store.find_intent_ids(core.coalition, run=report.run))
    return not of_run or any(
        _requests_partition(record, subject.name, subject.partition) for record in of_run
    )


def _find_matching_report(current: BridgeRefusal, reported: Iterable[BridgeRefusal]) -> BridgeRefusal:
    """Choose between two descriptions of why a version can't be copied to a partner.

    `current` is the node's explanation as of now. `reported` contains the explanations that steps reported earlier,
    which also say when and in which run the copy was refused. If one of those gives the same reasons as `current`,
    return it for that extra detail. Otherwise, return `current`.
    """
    reasons = format_clause(current["message"]).partition(": ")[2]
    return next(
        (refusal for refusal in reported if format_clause(refusal["message"]).endswith(f": {reasons}")),
        current,
    )


def _list_recent_refusals(
    core: CoalitionCore, concerns: Callable[[RefusalRequest], bool], since: int = 0
) -> list[BridgeRefusal]:
    """Return the most recent refusals that steps reported to the node after the time `since`.

    Only refusals for which the predicate `concerns` is true are included.

    Refusals to copy a version to a partner are also included if they occurred exactly at `since`. This is because
    `since` is typically the time at which the version was written, and such a refusal usually follows within the same
    second.
    """
    refusals = [
        (at, report)
        for at, report in (*reversed(core.refusals), *iter_stops_without_message(core, since))
        if (at > since or (at == since and is_copy_refusal(report))) and concerns(report)
    ]
    return [
        {
            "at": at,
            "run": report.run,
            "step": report.step,
            "message": _name_own_coalition(core, report.message),
            "codes": report.codes,
        }
        for at, report in refusals[:REFUSALS_SHOWN_MAX]
    ]


def _name_own_coalition(core: CoalitionCore, message: str) -> str:
    """Add `--coalition` to the commands in a step's message that default to the organization's own policy.

    Otherwise, the CLI and the web UI would add the coalition that they are showing, which may be a shared one.
    """
    active = core.coalitions.list_active_cores()
    own = [other.name for other in active if other.is_sole_member]
    if len(own) != 1 or len(active) == 1:
        return message
    return add_option_to_commands(message, ("policy publish", "policy review"), "--coalition", lambda: own[0])
