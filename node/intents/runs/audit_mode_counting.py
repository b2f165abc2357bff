"""Notes how steps in audit mode would have been decided. Nothing is filed or sent, and no record is kept.

Each step is judged as `comity intent explain` judges it. Inputs that are in audit mode, too, have no lineage. They
are judged as if they had been made under the permit that was foreseen for them.
"""

from __future__ import annotations

import contextlib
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
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import CodedReason, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.audit_mode_outcomes import (
    ALIVE,
    GAP,
    UNGOVERNED,
    AuditModeOutcome,
    compute_active_policy_digest,
    decode_audit_mode_outcome,
    get_predicted_governance_state,
)
from comity.node.derived_state.cause_display import rank_causes_by_outcome
from comity.node.intents.deciding.explanations import (
    build_hypothetical_context,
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
from comity.node.intents.runs.launches import WAITING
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
from comity.protocol.limits import NAME_BYTES_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.name_escaping import unescape_column_name

DAYS_KEPT: Final = 90
"""Days after which an observation is forgotten that was not made again."""
GAP_S: Final = 180
"""The node notes every minute that it runs. After a longer gap than this, steps may have run unseen."""
WORDS_MAX: Final = 500
"""Characters of one reason."""
INPUTS_KEPT_MAX: Final = 64
"""Inputs that one observation names."""
COLUMNS_KEPT_MAX: Final = 1_024
"""Columns without a class that one observation names."""
RUNS_COUNTED_MAX: Final = 10_000
"""Assets and reasons of recent runs that are remembered, so that a retry counts nothing twice."""
_STORE: Final = (
    "use GovernedFilesIOManager or GovernedDuckDBIOManager for the asset, since they can roll back to the"
    " previous version and isolate results"
)


class AuditModeCounter:
    """Counts the outcomes of steps in audit mode, each once for a run."""

    def __init__(self) -> None:
        self._counted: OrderedDict[tuple[str, ...], None] = OrderedDict()

    def record_step(
        self, core: CoalitionCore, form: StepRequest, defaults: StepDefaults, reachable: Collection[str]
    ) -> None:
        """Judge a step in audit mode, and note its outcomes.

        Args:
            reachable: the members that could vote now, this node's own among them.
        """
        if not form.outputs:
            return
        if is_governed(core, form):
            by_asset = _collect_findings_by_asset(
                core, form, get_coalition_defaults(core, defaults), frozenset(reachable)
            )
        else:
            declared = {
                resolve_asset_id(core, out.asset): (out.columns or [])[:COLUMNS_KEPT_MAX]
                for out in form.outputs
            }
            by_asset = {
                asset: [AuditModeOutcome(UNGOVERNED, CodedReason(""), unclassed=declared[asset])]
                for asset in _list_recordable_outputs(core, form)
            }
        now, noted, policy = (
            core.clock.now(),
            core.clock.get_precise_time(),
            compute_active_policy_digest(core),
        )
        read = {resolve_asset_id(core, entry.asset) for entry in form.inputs}
        beside = sorted(name for name in read if (form.run, name) in self._counted)[:INPUTS_KEPT_MAX]
        run_digest = sha256(form.run.encode())
        partitions = Counter(resolve_asset_id(core, output.asset) for output in form.outputs)
        with core.store.open_batch():
            _save_heartbeat(core, now)
            for asset, reasons in by_asset.items():
                self._remember_if_new(form.run, asset)
                known = {
                    row.reason: decode_audit_mode_outcome(row) for row in core.store.list_observations(asset)
                }
                for seen in reasons:
                    before = known.get(seen.reason_key, seen)
                    is_new = self._remember_if_new(form.run, asset, seen.reason_key)
                    is_new &= before.newest_run != run_digest
                    counted = msgspec.structs.replace(
                        seen,
                        runs=before.runs + is_new,
                        partitions=before.partitions + is_new * partitions[asset],
                        since=before.since or now,
                        noted=noted,
                        beside=beside,
                        read=sorted(read)[:INPUTS_KEPT_MAX],
                        policy=policy,
                        newest_run=run_digest,
                    )
                    state = msgspec.json.encode(counted)
                    core.store.save_observation(ObservationRow(asset, seen.reason_key, state, now))

    def _remember_if_new(self, *key: str) -> bool:
        """Whether a reason is new in a run. The retries of a step, and the ops of a graph, find the same again."""
        is_new = key not in self._counted
        self._counted[key] = None
        if len(self._counted) > RUNS_COUNTED_MAX:
            self._counted.popitem(last=False)
        return is_new


def record_contact_columns(core: CoalitionCore, form: ContactColumns) -> ContactColumns:
    """Add columns whose values look personal to the observations of an asset. Its next run begins without them."""
    if not form.asset.isprintable():
        return form
    for coalition in core.coalitions.list_active_cores():
        for row in coalition.store.list_observations(resolve_asset_id(coalition, form.asset)):
            seen = decode_audit_mode_outcome(row)
            contacts = dict(islice({**seen.contacts, **form.columns}.items(), COLUMNS_KEPT_MAX))
            state = msgspec.json.encode(msgspec.structs.replace(seen, contacts=contacts))
            coalition.store.save_observation(ObservationRow(row.asset, row.reason, state, row.updated))
    return form


def record_audit_mode_heartbeat(core: CoalitionCore) -> None:
    """Note that the node runs, and since when it did not. Forget old observations. Call this every minute."""
    now = core.clock.now()
    if not core.read_audit_mode().patterns:
        if core.store.list_observations():
            core.store.delete_old_observations(now - DAYS_KEPT * 86_400)
        return
    with core.store.open_batch():
        _save_heartbeat(core, now)
        core.store.delete_old_observations(now - DAYS_KEPT * 86_400)


def _save_heartbeat(core: CoalitionCore, now: int) -> None:
    """Note that steps are seen now, and the time before in which none could be seen."""
    last = next((row.updated for row in core.store.list_observations("") if row.reason == ALIVE), now)
    if now - last > GAP_S:
        core.store.save_observation(ObservationRow("", f"{GAP} {last}", b"", now))
    core.store.save_observation(ObservationRow("", ALIVE, b"", now))


def _list_recordable_outputs(core: CoalitionCore, form: StepRequest) -> list[str]:
    """The assets that a step makes, by their whole ids. Those that no record could name are left out."""
    return sorted(
        {name for name in resolve_output_asset_ids(core, form).values() if len(name) <= NAME_BYTES_MAX}
    )


def _collect_findings_by_asset(
    core: CoalitionCore, form: StepRequest, defaults: StepDefaults, reachable: frozenset[str]
) -> dict[str, list[AuditModeOutcome]]:
    """By asset that a step makes: the reasons why it would not simply have been made, or that there are none."""
    read = {resolve_asset_id(core, entry.asset) for entry in form.inputs}
    observed = {
        name: state for name in read if (state := get_predicted_governance_state(core, name)) is not None
    }
    others = [entry for entry in form.inputs if resolve_asset_id(core, entry.asset) not in observed]
    missing = find_missing_input_partitions(core, replace(form, inputs=others))
    supposed = {**dict.fromkeys(missing), **observed}
    common = [_build_missing_input_finding(core, form, *min(missing.items()))] if missing else []
    judged: dict[str, list[AuditModeOutcome]] = {}
    try:
        judged = _evaluate_assets(core, form, defaults, reachable, supposed, common)
        kept = [replace(output, reversible=True, isolates=True) for output in form.outputs]
        if kept != form.outputs and any(seen.cause.code for reasons in judged.values() for seen in reasons):
            with contextlib.suppress(RequestRefusedError):
                other = _evaluate_assets(
                    core, replace(form, outputs=kept), defaults, reachable, supposed, common
                )
                judged = {
                    asset: _add_versioned_store_hints(reasons, other[asset])
                    for asset, reasons in judged.items()
                }
    except RequestRefusedError as exc:
        outcome = "defer" if exc.code in WAITING else "refuse"
        cause = CodedReason(exc.code, message=format_clause(exc.message)[:WORDS_MAX])
        common.append(AuditModeOutcome(outcome, cause, hint=exc.hint[:WORDS_MAX]))
    inputs = sorted(observed)[:INPUTS_KEPT_MAX]
    in_own_store = {resolve_asset_id(core, output.asset) for output in form.outputs if not output.isolates}
    made_from = {name: _find_outputs_derived_from(core, form, name) for name in inputs}
    return {
        asset: [
            msgspec.structs.replace(
                seen,
                inputs=inputs,
                of_others=[name for name in inputs if asset not in made_from[name]],
                own_store=asset in in_own_store,
            )
            for seen in judged.get(asset, common)
        ]
        for asset in _list_recordable_outputs(core, form)
    }


def _find_outputs_derived_from(core: CoalitionCore, form: StepRequest, name: str) -> set[str]:
    """The assets of a step that are made from an input, also through other assets of the step."""
    readers: defaultdict[str, set[str]] = defaultdict(set)
    for output in form.outputs:
        # An output that names no inputs is made from all of them.
        for read in (
            {name} if output.reads is None else {resolve_asset_id(core, source) for source in output.reads}
        ):
            readers[read].add(resolve_asset_id(core, output.asset))
    derived, waiting = set[str](), [name]
    while waiting:
        below = readers[waiting.pop()] - derived
        derived |= below
        waiting += below
    return derived


def _build_missing_input_finding(
    core: CoalitionCore, form: StepRequest, asset: str, partitions: list[str]
) -> AuditModeOutcome:
    """The reason that an input has no lineage, and was not made in audit mode either."""
    first, count = partitions[0], len(partitions)
    slots = f"{asset}@{first}" if first else asset
    message = f"{slots} has no lineage"
    if count > 1:
        message = f"{count} partitions of {asset}, such as {first}, have no lineage"
    cause = CodedReason("input_without_lineage", {"asset": asset, "partition": first}, message=message)
    if core.holdings.epoch.find_asset_writer(asset) == core.identity.member:
        return AuditModeOutcome("defer", cause)
    realm = predict_environment(core, form.credential, form.ticket)
    return AuditModeOutcome("defer", cause, hint=format_missing_input_hint(core, asset, realm))


def _add_versioned_store_hints(
    reasons: list[AuditModeOutcome], in_versions: list[AuditModeOutcome]
) -> list[AuditModeOutcome]:
    """The reasons against an asset, with advice for each that a store of versions would solve."""
    left = {seen.reason_key for seen in in_versions}
    return [
        seen if seen.reason_key in left else msgspec.structs.replace(seen, hint=_STORE) for seen in reasons
    ]


def _evaluate_assets(
    core: CoalitionCore,
    form: StepRequest,
    defaults: StepDefaults,
    reachable: frozenset[str],
    supposed: Mapping[str, GovernanceState | None],
    common: Sequence[AuditModeOutcome],
) -> dict[str, list[AuditModeOutcome]]:
    """This node's own judgement on each asset of a step, and the reasons that all have in common.

    Other members may judge otherwise.
    """
    case, chosen = build_hypothetical_context(core, form, defaults, supposed)
    judgement = evaluate_vote_request(case)
    if isinstance(judgement, EvaluationFault):
        fault = AuditModeOutcome("defer", CodedReason(judgement.code, message=judgement.detail))
        return {group.asset: [fault, *common] for group in case.intent.body.classes}
    reach = compute_reachability_limits(core, judgement, reachable)
    common = [
        *(AuditModeOutcome(reach.outcome or "defer", cause, list(reach.needs)) for cause in reach.causes),
        *common,
    ]
    if chosen.way != "staged":
        message = (
            f"its purpose uses the execution mode {chosen.way}, so the result would not be visible to the"
            " asset's readers"
        )
        common.append(
            AuditModeOutcome("restrict", CodedReason("kept_apart", {"way": chosen.way}, message=message))
        )
    reads_governed = is_governed(core, replace(form, outputs=[]))
    by_asset: dict[str, list[AuditModeOutcome]] = {}
    for group, judged_class in zip(case.intent.body.classes, judgement.classes, strict=True):
        restrictions = merge_reasons(judged_class.state.restrictions, judged_class.outcome.obligations)
        state = encode(msgspec.structs.replace(judged_class.state, restrictions=restrictions))
        covered = reads_governed or case.governance.is_governed(group.asset)
        reasons = [*_iter_outcome_findings(core, case, group, judged_class.outcome), *common] or [
            AuditModeOutcome("execute" if covered else UNGOVERNED, CodedReason(""))
        ]
        unclassed = _list_unclassified_columns(case, group, judged_class)
        by_asset[group.asset] = [
            msgspec.structs.replace(seen, state=state, unclassed=unclassed) for seen in reasons
        ]
    return by_asset


def _list_unclassified_columns(
    case: EvaluationContext, group: PartitionGroup, judged: GroupEvaluation
) -> list[str]:
    """The columns of an output that would be written and have no class. Empty if it is refused or deferred."""
    listed = {
        column.name for rule in case.governance.list_asset_rules(group.asset) for column in rule.columns
    }
    kept = list_columns_in_extent(judged.outcome.extent, group.columns)
    labels = get_column_labels(case.governance, judged.state.column_classes, kept)
    unclassed = [unescape_column_name(name) for name in labels if not labels[name] and name not in listed]
    return unclassed[:COLUMNS_KEPT_MAX]


def _iter_outcome_findings(
    core: CoalitionCore, case: EvaluationContext, group: PartitionGroup, class_outcome: Outcome
) -> Iterator[AuditModeOutcome]:
    if class_outcome.mode is OutcomeKind.EXECUTE:
        return
    needs = [convert_need_to_reason(need) for need in class_outcome.needs]
    sentences = core.get_rule_explanations()
    for mode, cause in rank_causes_by_outcome(core, class_outcome.causes):
        # A rule that restricts goes on doing so when nothing else stops the step.
        outcome = class_outcome.mode if mode is OutcomeKind.EXECUTE else mode
        yield AuditModeOutcome(outcome.value, convert_cause_to_reason(cause, sentences), needs)
    if not class_outcome.causes:
        yield AuditModeOutcome(class_outcome.mode.value, CodedReason(class_outcome.mode), needs)
    doubts = list_counting_warnings(case, group, class_outcome.obligations)
    for number, obligation in enumerate(class_outcome.obligations):
        term = convert_obligation_to_reason(obligation)
        message = "; ".join((describe_obligation(term), *(doubts if not number else ())))
        yield AuditModeOutcome(OutcomeKind.RESTRICT.value, replace(term, message=message))
