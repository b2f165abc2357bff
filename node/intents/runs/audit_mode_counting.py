"""Records how steps in audit mode would have been decided, without submitting, sending, or storing signed records.

Each step is evaluated in the same way as by `comity intent explain`. Inputs that are also in audit mode have no
lineage, so they are evaluated as if they had been materialized under their predicted permits.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final

import msgspec

from comity.attestation.evaluation.claims import list_columns_in_extent
from comity.attestation.evaluation.evaluation_context import EvaluationContext, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.evaluation.inherited_classes import get_column_labels
from comity.node.client.column_schemas import ContactColumns
from comity.node.client.misspellings import find_misspelled_mask
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import CodedReason, RefusalRequest, RefusalResponse, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.audit_mode_outcomes import (
    ALIVE,
    GAP,
    UNGOVERNED,
    AuditModeOutcome,
    compute_active_policy_digest,
    decode_audit_mode_outcome,
)
from comity.node.derived_state.cause_display import rank_causes_by_outcome
from comity.node.derived_state.gap_descriptions import describe_gap
from comity.node.derived_state.inspections import was_found_overwritten
from comity.node.derived_state.returned_columns import find_returned_columns
from comity.node.derived_state.versions import list_latest_versions
from comity.node.intents.deciding.explanations import (
    build_hypothetical_context,
    collect_audit_mode_inputs,
    compute_reachability_limits,
    find_missing_input_partitions,
    list_counting_warnings,
)
from comity.node.intents.drafting.credentials_and_tickets import (
    StepDefaults,
    get_coalition_defaults,
    predict_environment,
)
from comity.node.intents.drafting.drafts import is_governed, resolve_output_asset_ids
from comity.node.intents.drafting.input_hints import format_missing_input_hint
from comity.node.intents.runs.audited_models import save_model_classes
from comity.node.intents.runs.launches import RETRYABLE_CODES
from comity.node.messages.catalog import find_catalog_entry
from comity.node.messages.coded_reasons import (
    convert_cause_to_reason,
    convert_need_to_reason,
    convert_obligation_to_reason,
)
from comity.node.messages.reason_text import describe_obligation
from comity.node.store.rows import ObservationRow
from comity.protocol.bodies.execution import GroupEvaluation, PartitionGroup
from comity.protocol.bodies.outcome import Outcome, OutcomeKind, merge_reasons
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS, resolve_obligation_columns
from comity.protocol.limits import NAME_BYTES_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.name_escaping import unescape_column_name

RETENTION_DAYS: Final = 90
"""Number of days after which an observation is deleted if it has not recurred."""
HEARTBEAT_GAP_S: Final = 180
"""The node records a heartbeat every minute. After a gap longer than this, steps may have run without being observed.
"""
MESSAGE_CHARS_MAX: Final = 500
"""Maximum length of one reason's message or hint."""
REFUSAL_CHARS_MAX: Final = 2_000
"""Maximum length of a refusal that a step predicts, which includes its remedy."""
STORED_INPUTS_MAX: Final = 64
"""Maximum number of inputs listed in one observation."""
STORED_COLUMNS_MAX: Final = 1_024
"""Maximum number of unclassified columns listed in one observation."""
RUNS_COUNTED_MAX: Final = 10_000
"""Number of recent combinations of run, asset, and reason to remember, so that retries are not counted twice."""
_REPORTED_REFUSAL_HINT: Final = "change the asset or the policy as described, and run it again"
_USE_VERSIONED_STORE_HINT: Final = (
    "use GovernedFilesIOManager or GovernedDuckDBIOManager for the asset, since they can roll back to the"
    " previous version and isolate results"
)


class AuditModeCounter:
    """A counter of the outcomes that steps in audit mode would have had, counting each outcome once per run."""

    def __init__(self) -> None:
        self._counted: OrderedDict[tuple[str, ...], None] = OrderedDict()

    def record_step(
        self, core: CoalitionCore, request: StepRequest, defaults: StepDefaults, reachable: Collection[str]
    ) -> None:
        """Evaluate a step in audit mode, and store the outcome that each of its assets would have had.

        Args:
            reachable: The members that could vote now, including this node's organization.
        """
        if not request.outputs:
            return
        if is_governed(core, request):
            by_asset = _collect_findings_by_asset(
                core, request, get_coalition_defaults(core, defaults), frozenset(reachable)
            )
        else:
            declared = {
                resolve_asset_id(core, out.asset): (out.columns or [])[:STORED_COLUMNS_MAX]
                for out in request.outputs
            }
            by_asset = {
                asset: [AuditModeOutcome(UNGOVERNED, CodedReason(""), unclassed=declared[asset])]
                for asset in _list_recordable_outputs(core, request)
            }
        save_model_classes(core, request, by_asset)
        now = core.clock.now()
        recorded_at = core.clock.get_precise_time()
        policy = compute_active_policy_digest(core)
        read = {resolve_asset_id(core, entry.asset) for entry in request.inputs}
        same_run_inputs = sorted(name for name in read if (request.run, name) in self._counted)[
            :STORED_INPUTS_MAX
        ]
        run_digest = sha256(request.run.encode())
        partitions = Counter(resolve_asset_id(core, output.asset) for output in request.outputs)
        with core.store.open_batch():
            _save_heartbeat(core, now)
            for asset, findings in by_asset.items():
                self._remember_if_new(request.run, asset)
                known = {
                    row.reason: decode_audit_mode_outcome(row) for row in core.store.list_observations(asset)
                }
                # A step that is evaluated again doesn't repeat the refusals that it has reported.
                reported = [
                    each for each in known.values() if each.is_reported and each.newest_run == run_digest
                ]
                for finding in _add_refusals(findings, reported):
                    before = known.get(finding.reason_key, finding)
                    is_new = self._remember_if_new(request.run, asset, finding.reason_key)
                    is_new &= before.newest_run != run_digest
                    counted = msgspec.structs.replace(
                        finding,
                        runs=before.runs + (1 if is_new else 0),
                        partitions=before.partitions + (partitions[asset] if is_new else 0),
                        since=before.since or now,
                        noted=recorded_at,
                        beside=same_run_inputs,
                        read=sorted(read)[:STORED_INPUTS_MAX],
                        policy=policy,
                        newest_run=run_digest,
                    )
                    state = msgspec.json.encode(counted)
                    core.store.save_observation(ObservationRow(asset, finding.reason_key, state, now))

    def _remember_if_new(self, *key: str) -> bool:
        """Remember a combination of run, asset, and optional reason, and return whether it is new.

        This prevents counting the same outcome twice when a step is retried, or when several ops of a Dagster graph
        report it.
        """
        is_new = key not in self._counted
        self._counted[key] = None
        if len(self._counted) > RUNS_COUNTED_MAX:
            self._counted.popitem(last=False)
        return is_new


def _add_refusals(
    findings: list[AuditModeOutcome], refusals: list[AuditModeOutcome]
) -> list[AuditModeOutcome]:
    """Add the refusals that a step has reported to the node's own findings for an asset."""
    if not refusals or not findings:
        return findings
    refused = {finding.cause.code for finding in findings if finding.outcome == "refuse"}
    added = [
        msgspec.structs.replace(
            findings[0], outcome="refuse", cause=each.cause, needs=[], hint=each.hint, is_reported=True
        )
        for each in refusals
        if each.cause.code not in refused
    ]
    return [finding for finding in findings if finding.outcome != "execute"] + added


def record_predicted_refusal(core: CoalitionCore, request: RefusalRequest) -> RefusalResponse:
    """Add a refusal that only the step can predict, such as a dbt model that can't be restricted, to its run's results.

    The request is ignored unless its cause is known and the run is the latest of the asset in audit mode. A step
    without outputs has no results of its own, so it specifies an input and no run, which selects the latest run.
    """
    now = core.clock.now()
    page = find_catalog_entry(request.codes[0], "bridge", "cause", "node") if request.codes else None
    if page is None:
        return RefusalResponse(now)
    cause = CodedReason(page.code, message=format_clause(request.message)[:REFUSAL_CHARS_MAX])
    refusal = AuditModeOutcome("refuse", cause, hint=_REPORTED_REFUSAL_HINT)
    run_digest = sha256(request.run.encode()) if request.run else b""
    for coalition in core.coalitions.list_active_cores():
        for name in request.assets:
            _save_refusal(coalition, resolve_asset_id(coalition, name), run_digest, refusal)
    return RefusalResponse(now)


def _save_refusal(core: CoalitionCore, asset: str, run_digest: bytes, refusal: AuditModeOutcome) -> None:
    known = {row.reason: decode_audit_mode_outcome(row) for row in core.store.list_observations(asset)}
    noted = max((each.noted for each in known.values()), default=0.0)
    run_digest = run_digest or next((each.newest_run for each in known.values() if each.noted == noted), b"")
    latest = [each for each in known.values() if each.noted == noted and each.newest_run == run_digest]
    if all(each.outcome == UNGOVERNED for each in latest):
        return
    now = core.clock.now()
    with core.store.open_batch():
        for finding in _add_refusals(latest, [refusal]):
            before = known.get(finding.reason_key, refusal)
            is_new = before.newest_run != run_digest
            partitions_per_run = finding.partitions // max(finding.runs, 1)
            counted = msgspec.structs.replace(
                finding,
                runs=before.runs + (1 if is_new else 0),
                partitions=before.partitions + (partitions_per_run if is_new else 0),
                since=before.since or now,
                # An outcome of `execute` keeps the earlier time, so that the report no longer shows it as current.
                noted=math.nextafter(noted, math.inf),
            )
            core.store.save_observation(
                ObservationRow(asset, finding.reason_key, msgspec.json.encode(counted), now)
            )


def record_likely_personal_columns(core: CoalitionCore, request: ContactColumns) -> ContactColumns:
    """Add the columns whose values look like personal data to the stored audit mode results for an asset.

    The asset's next run resets the stored list of such columns.
    """
    if not request.asset.isprintable():
        return request
    for coalition in core.coalitions.list_active_cores():
        for row in coalition.store.list_observations(resolve_asset_id(coalition, request.asset)):
            finding = decode_audit_mode_outcome(row)
            contacts = dict(islice({**finding.contacts, **request.columns}.items(), STORED_COLUMNS_MAX))
            state = msgspec.json.encode(msgspec.structs.replace(finding, contacts=contacts))
            coalition.store.save_observation(ObservationRow(row.asset, row.reason, state, row.updated))
    return request


def record_audit_mode_heartbeat(core: CoalitionCore) -> None:
    """Record that the node is running, so that audit mode results show when it was down.

    Any downtime since the previous call is recorded too, and old audit mode results are deleted. Call this every
    minute.
    """
    now = core.clock.now()
    if not core.read_audit_mode().patterns:
        if core.store.list_observations():
            core.store.delete_old_observations(now - RETENTION_DAYS * 86_400)
        return
    with core.store.open_batch():
        _save_heartbeat(core, now)
        core.store.delete_old_observations(now - RETENTION_DAYS * 86_400)


def _save_heartbeat(core: CoalitionCore, now: int) -> None:
    """Store a heartbeat for time `now`, and record a gap in coverage if the previous heartbeat is too old."""
    last = next((row.updated for row in core.store.list_observations("") if row.reason == ALIVE), now)
    if now - last > HEARTBEAT_GAP_S:
        core.store.save_observation(ObservationRow("", f"{GAP} {last}", b"", now))
    core.store.save_observation(ObservationRow("", ALIVE, b"", now))


def _list_recordable_outputs(core: CoalitionCore, request: StepRequest) -> list[str]:
    """Return the fully qualified IDs of a step's output assets, omitting any that are too long for a record."""
    return sorted(
        {name for name in resolve_output_asset_ids(core, request).values() if len(name) <= NAME_BYTES_MAX}
    )


def _collect_findings_by_asset(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults, reachable: frozenset[str]
) -> dict[str, list[AuditModeOutcome]]:
    """Map each output asset of a step in audit mode to the reasons why it would be restricted, deferred, or refused.

    An asset that would be fully permitted gets a single item that states this outcome.
    """
    audit_mode_inputs = collect_audit_mode_inputs(core, request)
    others = [
        entry for entry in request.inputs if resolve_asset_id(core, entry.asset) not in audit_mode_inputs
    ]
    missing = find_missing_input_partitions(core, replace(request, inputs=others))
    assumed_inputs = {**dict.fromkeys(missing), **audit_mode_inputs}
    common_findings = [_build_missing_input_finding(core, request, *min(missing.items()))] if missing else []
    common_findings += islice(_iter_overwritten_input_findings(core, replace(request, inputs=others)), 1)
    findings_by_asset: dict[str, list[AuditModeOutcome]] = {}
    try:
        findings_by_asset = _evaluate_assets(
            core, request, defaults, reachable, assumed_inputs, common_findings
        )
        versioned_outputs = [replace(output, reversible=True, isolates=True) for output in request.outputs]
        if versioned_outputs != request.outputs and any(
            finding.cause.code for findings in findings_by_asset.values() for finding in findings
        ):
            with contextlib.suppress(RequestRefusedError):
                versioned_store_findings = _evaluate_assets(
                    core,
                    replace(request, outputs=versioned_outputs),
                    defaults,
                    reachable,
                    assumed_inputs,
                    common_findings,
                )
                findings_by_asset = {
                    asset: _add_versioned_store_hints(findings, versioned_store_findings[asset])
                    for asset, findings in findings_by_asset.items()
                }
    except RequestRefusedError as exc:
        outcome = "defer" if exc.code in RETRYABLE_CODES else "refuse"
        cause = CodedReason(exc.code, message=format_clause(exc.message)[:MESSAGE_CHARS_MAX])
        common_findings.append(AuditModeOutcome(outcome, cause, hint=exc.hint[:MESSAGE_CHARS_MAX]))
    inputs = sorted(audit_mode_inputs)[:STORED_INPUTS_MAX]
    in_own_store = {resolve_asset_id(core, output.asset) for output in request.outputs if not output.isolates}
    derived_outputs = {name: _find_outputs_derived_from(core, request, name) for name in inputs}
    annotated_findings: dict[str, list[AuditModeOutcome]] = {}
    for asset in _list_recordable_outputs(core, request):
        annotated_findings[asset] = []
        for finding in findings_by_asset.get(asset, common_findings):
            of_others = [name for name in inputs if asset not in derived_outputs[name]]
            annotated_findings[asset].append(
                msgspec.structs.replace(
                    finding, inputs=inputs, of_others=of_others, own_store=asset in in_own_store
                )
            )
    return annotated_findings


def _find_outputs_derived_from(core: CoalitionCore, request: StepRequest, name: str) -> set[str]:
    """Return the step's output assets that are derived from the input `name`, directly or through other outputs."""
    readers: defaultdict[str, set[str]] = defaultdict(set)
    for output in request.outputs:
        # An output that declares no inputs is derived from all of them.
        for read in (
            {name} if output.reads is None else {resolve_asset_id(core, source) for source in output.reads}
        ):
            readers[read].add(resolve_asset_id(core, output.asset))
    derived = set[str]()
    pending = [name]
    while pending:
        downstream = readers[pending.pop()] - derived
        derived |= downstream
        pending += downstream
    return derived


def _build_missing_input_finding(
    core: CoalitionCore, request: StepRequest, asset: str, partitions: list[str]
) -> AuditModeOutcome:
    """Build the audit mode finding for an input that has no lineage and was not written in audit mode either."""
    first = partitions[0]
    count = len(partitions)
    asset_label = f"{asset}@{first}" if first else asset
    message = f"{asset_label} has no lineage"
    if count > 1:
        message = f"{count} partitions of {asset}, such as {first}, have no lineage"
    cause = CodedReason("input_without_lineage", {"asset": asset, "partition": first}, message=message)
    if core.record_set.epoch.find_asset_writer(asset) == core.identity.member:
        return AuditModeOutcome("defer", cause)
    realm = predict_environment(core, request.credential, request.ticket)
    return AuditModeOutcome("defer", cause, hint=format_missing_input_hint(core, asset, realm))


def _iter_overwritten_input_findings(core: CoalitionCore, request: StepRequest) -> Iterator[AuditModeOutcome]:
    """Yield a refusal for each input that an inspection has found overwritten, which no hash can verify either."""
    realm = predict_environment(core, request.credential, request.ticket)
    for entry in request.inputs:
        asset = resolve_asset_id(core, entry.asset)
        for coalition, version in list_latest_versions(core, asset, entry.partition, realm)[:1]:
            if was_found_overwritten(coalition, version):
                gap = describe_gap(coalition, version, "failed_inspection")
                cause = CodedReason("content_changed", {"asset": asset}, message=format_clause(gap.message))
                yield AuditModeOutcome("refuse", cause, hint=format_clause(gap.advice))


def _add_versioned_store_hints(
    findings: list[AuditModeOutcome], versioned_store_findings: list[AuditModeOutcome]
) -> list[AuditModeOutcome]:
    """Add a hint to each of an asset's findings that would go away if the asset used one of Comity's IO managers."""
    remaining_reasons = {finding.reason_key for finding in versioned_store_findings}
    return [
        finding
        if finding.reason_key in remaining_reasons
        else msgspec.structs.replace(finding, hint=_USE_VERSIONED_STORE_HINT)
        for finding in findings
    ]


def _evaluate_assets(
    core: CoalitionCore,
    request: StepRequest,
    defaults: StepDefaults,
    reachable: frozenset[str],
    assumed_inputs: Mapping[str, GovernanceState | None],
    common_findings: Sequence[AuditModeOutcome],
) -> dict[str, list[AuditModeOutcome]]:
    """Predict this node's decision on each output of a step in audit mode, and return the findings by asset.

    A finding is an outcome that the asset would have had, with its reason. The findings in `common_findings` are added
    for every asset. Other members may evaluate the step differently.
    """
    context, chosen = build_hypothetical_context(core, request, defaults, assumed_inputs)
    evaluation = evaluate_vote_request(context)
    if isinstance(evaluation, EvaluationFault):
        fault = AuditModeOutcome("defer", CodedReason(evaluation.code, message=evaluation.detail))
        return {group.asset: [fault, *common_findings] for group in context.intent.body.classes}
    limits = compute_reachability_limits(core, evaluation, reachable)
    common_findings = [
        *(AuditModeOutcome(limits.outcome or "defer", cause, list(limits.needs)) for cause in limits.causes),
        *common_findings,
    ]
    if chosen.way != "staged":
        message = (
            f"its purpose uses the execution mode {chosen.way}, so the result would not be visible to the"
            " asset's readers"
        )
        common_findings.append(
            AuditModeOutcome("restrict", CodedReason("kept_apart", {"way": chosen.way}, message=message))
        )
    reads_governed = is_governed(core, replace(request, outputs=[]))
    by_asset: dict[str, list[AuditModeOutcome]] = {}
    for group, group_evaluation in zip(context.intent.body.classes, evaluation.classes, strict=True):
        restrictions = merge_reasons(
            group_evaluation.state.restrictions, group_evaluation.outcome.obligations
        )
        state = encode(msgspec.structs.replace(group_evaluation.state, restrictions=restrictions))
        covered = reads_governed or context.governance.is_governed(group.asset)
        findings = [
            *_iter_outcome_findings(core, context, group, group_evaluation.outcome),
            *common_findings,
        ] or [AuditModeOutcome("execute" if covered else UNGOVERNED, CodedReason(""))]
        unclassified = _list_unclassified_columns(context, group, group_evaluation)
        by_asset[group.asset] = [
            msgspec.structs.replace(finding, state=state, unclassed=unclassified) for finding in findings
        ]
    return by_asset


def _list_unclassified_columns(
    context: EvaluationContext, group: PartitionGroup, group_evaluation: GroupEvaluation
) -> list[str]:
    """Return the columns of an output that would be written and have no class.

    The list is empty if the output is refused or deferred.
    """
    listed = {
        column.name for rule in context.governance.list_asset_rules(group.asset) for column in rule.columns
    }
    written_columns = list_columns_in_extent(group_evaluation.outcome.extent, group.columns)
    labels = get_column_labels(context.governance, group_evaluation.state.column_classes, written_columns)
    unclassified = [unescape_column_name(name) for name in labels if not labels[name] and name not in listed]
    # A mask removes the column's class, along with the values that had it.
    masked = _list_masked_columns(group_evaluation.outcome)
    return [name for name in unclassified if name.casefold() not in masked][:STORED_COLUMNS_MAX]


def _list_masked_columns(outcome: Outcome) -> dict[str, str]:
    """Return the names of the columns whose values would be replaced, keyed by their case-folded names."""
    return {
        name.casefold(): name
        for obligation in outcome.obligations
        if obligation.code in REPLACEMENTS
        for name in resolve_obligation_columns(obligation.parameters)
    }


def _predict_misspelled_mask(
    core: CoalitionCore, context: EvaluationContext, group: PartitionGroup, outcome: Outcome
) -> CodedReason | None:
    masked = _list_masked_columns(outcome)
    if not masked:
        return None
    columns = list(map(unescape_column_name, group.columns))
    if context.governance.get_export_allowlist(group.asset):
        # An allowlist includes the masked names, so only an earlier run can show that the table has them.
        returned = find_returned_columns(core, group.asset)
        columns = returned.columns if returned is not None else []
    known = {name.casefold() for name in columns}
    written = map(unescape_column_name, list_columns_in_extent(outcome.extent, group.columns))
    missing = [name for key, name in masked.items() if key not in known]
    return find_misspelled_mask(missing, [name for name in written if name.casefold() not in masked])


def _iter_outcome_findings(
    core: CoalitionCore, context: EvaluationContext, group: PartitionGroup, group_outcome: Outcome
) -> Iterator[AuditModeOutcome]:
    if group_outcome.mode is OutcomeKind.EXECUTE:
        return
    needs = [convert_need_to_reason(need) for need in group_outcome.needs]
    rule_messages = core.get_rule_explanations()
    traced = {note.name.casefold() for note in group.column_notes if note.sources}
    for mode, cause in rank_causes_by_outcome(core, group_outcome.causes):
        # Report each cause under its own outcome, because a restricting rule still applies once nothing else blocks the
        # step.
        outcome = group_outcome.mode if mode is OutcomeKind.EXECUTE else mode
        # The permit only withholds such a column, but the step fails if it has the column.
        if cause.code == "personal_kept" and traced.intersection(
            str(cause.parameters.get("columns", "")).casefold().split(",")
        ):
            outcome = OutcomeKind.REFUSE
        yield AuditModeOutcome(outcome.value, convert_cause_to_reason(cause, rule_messages), needs)
    if not group_outcome.causes:
        yield AuditModeOutcome(group_outcome.mode.value, CodedReason(group_outcome.mode), needs)
    if typo := _predict_misspelled_mask(core, context, group, group_outcome):
        yield AuditModeOutcome(OutcomeKind.REFUSE.value, replace(typo, message=format_clause(typo.message)))
    warnings = list_counting_warnings(context, group, group_outcome.obligations)
    for number, obligation in enumerate(group_outcome.obligations):
        reason = convert_obligation_to_reason(obligation)
        message = "; ".join((describe_obligation(reason), *(warnings if not number else ())))
        yield AuditModeOutcome(OutcomeKind.RESTRICT.value, replace(reason, message=message))
