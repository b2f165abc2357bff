"""Predicts this node's decision on a step, and what would unblock a deferral, for `comity intent explain`.

The prediction is the intersection of what each of the step's coalitions would decide. Nothing is submitted, stored, or
sent. The drafted intent is flagged as an explanation, so it is never the same record as a submitted intent.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.evaluation_context import Evaluation, EvaluationContext, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.evaluation.inherited_classes import get_policy_column_classes, pack_column_classes
from comity.attestation.evaluation.lineage import VerifiedInput
from comity.attestation.evaluation.unblocking_needs import (
    DeferralExplanation,
    assume_needs_met,
    explain_deferral,
    merge_assumed,
)
from comity.attestation.evaluation.weighting import FULL_WEIGHT
from comity.attestation.policy.count_lint import (
    get_min_count_columns,
    is_count_column,
    lint_unchecked_count,
    lint_uncounted_persons,
    looks_like_count,
)
from comity.node.client.command_schemas import AssetWeight, ExplainResponse, WeightComponent
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import CodedReason, InputSpec, PermittedOutput, StepOutcome, StepRequest
from comity.node.client.stored_data_schemas import INSPECTION
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.audit_mode_outcomes import get_predicted_governance_state
from comity.node.derived_state.cause_display import select_causes_to_display
from comity.node.derived_state.code_reviews import add_review_details_to_needs
from comity.node.derived_state.evidence import build_dry_run_assumptions
from comity.node.derived_state.step_responses import (
    PERMITTED_OUTCOMES,
    build_outputs_from_claims,
    explain_execution_mode_choice,
)
from comity.node.derived_state.undeclared_columns import annotate_omitted_columns
from comity.node.derived_state.upstream_allowances import add_upstream_allowances
from comity.node.intents.deciding.joint_decision import (
    OutputKey,
    deduplicate_by_json,
    intersect_permitted_outputs,
)
from comity.node.intents.drafting.coalition_drafts import split_step_request
from comity.node.intents.drafting.column_annotations import add_column_annotations
from comity.node.intents.drafting.credentials_and_tickets import (
    StepDefaults,
    get_coalition_defaults,
    predict_environment,
)
from comity.node.intents.drafting.drafts import (
    build_draft_evaluation_context,
    collect_output_columns,
    find_missing_inputs,
    is_about_existing_data,
)
from comity.node.intents.drafting.execution_modes import (
    ChosenDraft,
    compute_step_outcome,
    draft_in_lowest_impact_mode,
)
from comity.node.intents.drafting.filter_lists import (
    add_filter_list_inputs,
    require_step_filter_lists_current,
)
from comity.node.messages.coded_reasons import convert_cause_to_reason, convert_need_to_reason
from comity.node.messages.reason_text import format_cause, format_need
from comity.protocol.bodies.execution import Claim, Content, MaterializationRecord, Metering, PartitionGroup
from comity.protocol.bodies.outcome import Obligation, OutcomeKind, merge_reasons
from comity.protocol.decision_inputs import extracts
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.vouchers import VOUCHER
from comity.protocol.limits import STATE_ENTRIES_MAX
from comity.protocol.serialization.identifiers import sha256

ORCHESTRATOR: Final = "explain"
"""The orchestrator name in an intent that is only being explained. Policies cannot see this value."""
GOVERNED_STEP_TIER: Final = 1
"""The default tier of a governed step, whose measured process provides software evidence.

See docs/spec/evidence.md section 3.
"""
_PLACEHOLDER_ID: Final = sha256(b"")
_DEFERRAL_ERROR_CODES: Final = frozenset({"input_without_lineage", "crossing_not_agreed"})


def explain_step(
    core: CoalitionCore,
    request: StepRequest,
    defaults: StepDefaults,
    reachable: frozenset[str],
    tier: int | None = None,
    *,
    assume_missing_inputs: bool = False,
    in_audit_mode: bool = False,
) -> ExplainResponse:
    """Predict the decision on a step without submitting it, and explain what would unblock a deferral.

    Args:
        core: The node's state for the coalition. To try out draft policies, pass a copy that uses them.
        reachable: The members that could vote now, including this node's organization.
        tier: The trust tier to assume. If `None`, the tier follows from the request's evidence about its code. A
            request without evidence gets the default tier of a governed step, because no code is measured here.
        assume_missing_inputs: Whether to assume that inputs exist even if they have not been materialized. By default,
            the step is deferred until they exist.
        in_audit_mode: Whether to assume that the inputs in audit mode were materialized under their predicted permits,
            and that filter lists are current.

    Raises:
        `RequestRefusedError`: if no intent can be drafted for the step.
    """

    def explain_in_coalition(
        coalition_core: CoalitionCore, coalition_request: StepRequest
    ) -> ExplainResponse:
        missing = dict.fromkeys(
            find_missing_input_partitions(coalition_core, coalition_request) if assume_missing_inputs else ()
        )
        try:
            context, chosen = build_hypothetical_context(
                coalition_core,
                coalition_request,
                get_coalition_defaults(coalition_core, defaults),
                missing
                | (collect_audit_mode_inputs(coalition_core, coalition_request) if in_audit_mode else {}),
                tier,
            )
        except RequestRefusedError as exc:
            if exc.code != "input_without_lineage":
                raise
            return _convert_error_to_deferral(exc, "an input with recorded lineage")
        return replace(
            _build_explain_response(coalition_core, context, explain_deferral(context), reachable),
            tier=context.assumed_needs.tier,
            way=chosen.way,
            ways=list(chosen.trials),
            way_reason=explain_execution_mode_choice(chosen.trials),
            inputs_supposed=sorted(missing),
        )

    # An inspection doesn't check list filters, so it needs no list, and its result must not depend on one.
    is_inspection = (request.orchestrator, request.step) == INSPECTION
    request = resolved_request = request if is_inspection else add_filter_list_inputs(core, request)
    cores = core.coalitions.list_cores_with_replacement(core)
    for coalition in cores:
        resolved_request = _infer_input_partitions(coalition, resolved_request)
    try:
        requests = split_step_request(cores, resolved_request, defaults)
    except RequestRefusedError as exc:
        if exc.code not in _DEFERRAL_ERROR_CODES:
            raise
        return _convert_error_to_deferral(exc)
    response = _combine_explanations(
        requests,
        [explain_in_coalition(decider, coalition_request) for decider, coalition_request in requests.items()],
    )
    # Skip this check for draft policies, because a trial of a draft reports only what its rules would decide.
    if (
        response.outcome in PERMITTED_OUTCOMES
        and core in core.coalitions
        and not (is_inspection or in_audit_mode)
    ):
        try:
            require_step_filter_lists_current(
                core, request, (obligation for out in response.outputs for obligation in out.obligations)
            )
        except RequestRefusedError as exc:
            return _convert_error_to_deferral(exc)
    return response


def collect_audit_mode_inputs(core: CoalitionCore, request: StepRequest) -> dict[str, GovernanceState]:
    """Return the predicted state of each input that was materialized in audit mode, by fully qualified asset ID."""
    read = {resolve_asset_id(core, entry.asset) for entry in request.inputs}
    return {name: state for name in read if (state := get_predicted_governance_state(core, name)) is not None}


def add_candidate_input_partitions(request: StepRequest) -> StepRequest:
    """Return a copy of a step request that lists every input partition that the step might read.

    An input that specifies no partition could have the same partitions as the step's outputs, so each of those
    partitions is added as a candidate. The result is used to predict the decision on the step.
    """
    partitions = sorted({output.partition for output in request.outputs if output.partition})
    unpartitioned = [entry for entry in request.inputs if not entry.partition and not entry.sidecar]
    candidates = [replace(entry, partition=partition) for entry in unpartitioned for partition in partitions]
    return replace(request, inputs=[*request.inputs, *candidates])


def _infer_input_partitions(core: CoalitionCore, request: StepRequest) -> StepRequest:
    """Return a copy of a step request, filling in the input partitions that an orchestrator would specify.

    This affects partitioned inputs for which the request gives no partition. The step is assumed to read the existing
    partitions that have the same keys as its output partitions. If there are none, it is assumed to read all
    partitions.
    """
    written = {output.partition for output in request.outputs}
    realm = predict_environment(core, request.credential, request.ticket)
    inputs: list[InputSpec] = []
    for entry in request.inputs:
        heads = list_effective_heads(core, resolve_asset_id(core, entry.asset), realm=realm)
        known = [head.partition for head in heads]
        if entry.partition or entry.sidecar or not known or "" in known:
            inputs.append(entry)
            continue
        matching = [partition for partition in known if partition in written]
        inputs += [replace(entry, partition=partition) for partition in matching or known]
    return replace(request, inputs=inputs)


def build_hypothetical_context(
    core: CoalitionCore,
    request: StepRequest,
    defaults: StepDefaults,
    assumed_inputs: Mapping[str, GovernanceState | None],
    tier: int | None = None,
) -> tuple[EvaluationContext, ChosenDraft]:
    """Prepare the data for evaluating a step without submitting it, and choose the step's execution mode.

    Args:
        assumed_inputs: Inputs to treat as materialized. Maps each fully qualified asset ID to its governance state
            (owners, classes, and restrictions), or to `None` to use the state that the policy assigns.
        tier: The trust tier to assume, as in `explain_step`.

    Raises:
        `RequestRefusedError`: if no intent can be drafted for the step.
    """
    if tier is None:
        tier = 0 if request.context is not None else GOVERNED_STEP_TIER
    existing_inputs = [
        entry for entry in request.inputs if resolve_asset_id(core, entry.asset) not in assumed_inputs
    ]
    orchestrator = request.orchestrator if is_about_existing_data(request) else ORCHESTRATOR
    explain_request = replace(request, orchestrator=orchestrator, inputs=existing_inputs)
    chosen = draft_in_lowest_impact_mode(core, explain_request, defaults, tier)
    context = build_draft_evaluation_context(core, chosen.draft)
    inputs = tuple(
        _build_assumed_input(core, asset, state or _build_assumed_input_state(core, context, asset))
        for asset, state in sorted(assumed_inputs.items())
    )
    if inputs:
        outputs = {resolve_asset_id(core, output.asset): output for output in request.outputs}
        classes = add_column_annotations(core, context.intent.body.classes, outputs, inputs)
        context = replace(
            context,
            intent=replace(
                context.intent, body=msgspec.structs.replace(context.intent.body, classes=classes)
            ),
        )
    # An agent signs a ticket with every call, but the ticket of an explain-only call is not stored, so assume one.
    granted = replace(
        build_dry_run_assumptions(core, request.context, tier),
        ticket=request.orchestrator == extracts.ORCHESTRATOR,
        inputs=inputs,
    )
    return replace(context, assumed_needs=granted), chosen


def find_missing_input_partitions(core: CoalitionCore, request: StepRequest) -> dict[str, list[str]]:
    """Return the partitions of a step's governed inputs that have no version yet, keyed by fully qualified asset ID."""
    slots = [(entry.asset, entry.partition) for entry in request.inputs]
    realm = predict_environment(core, request.credential, request.ticket)
    missing: dict[str, list[str]] = {}
    for asset, partition in find_missing_inputs(
        core, slots, realm, collect_output_columns(core, request.outputs)
    ):
        missing.setdefault(asset, []).append(partition)
    return missing


def _build_assumed_input_state(
    core: CoalitionCore, context: EvaluationContext, asset: str
) -> GovernanceState:
    """Build the governance state to assume for an input that has not been materialized yet.

    The input is owned by its writer and has the classes that the policy assigns to it.
    """
    governance = context.governance
    propagates_classes = governance.edition >= Edition.THIRD
    return GovernanceState(
        tier=GOVERNED_STEP_TIER,
        realm=context.intent.header.realm,
        owners=(core.record_set.epoch.find_asset_writer(asset) or core.identity.member,),
        purpose=context.intent.body.purpose,
        weight=FULL_WEIGHT,
        data_classes=tuple(sorted({rule.data_class for rule in governance.list_asset_rules(asset)})),
        column_classes=pack_column_classes(governance, get_policy_column_classes(governance, asset))[
            :STATE_ENTRIES_MAX
        ]
        if propagates_classes
        else (),
        vouched=bool(governance.get_active_recognitions(context.vote_request.body.t)),
    )


def _build_assumed_input(core: CoalitionCore, asset: str, state: GovernanceState) -> VerifiedInput:
    """Build a placeholder input that behaves as if it had been materialized under a permit.

    Its record is never stored or sent, and refers to no real permit.
    """
    body = MaterializationRecord(
        salt=NO_SALT,
        intent=_PLACEHOLDER_ID,
        permit=_PLACEHOLDER_ID,
        start=_PLACEHOLDER_ID,
        asset=asset,
        generation=1,
        attempt=1,
        content=Content(digest=_PLACEHOLDER_ID, size=0, media_type=""),
        metering=Metering(authority=_PLACEHOLDER_ID),
    )
    version = core.identity.signing_identity.create_verified_record(
        core.record_set.directory,
        body,
        core.clock.now(),
        subject=(_PLACEHOLDER_ID,),
        outcome="promoted",
        realm=state.realm,
        governance=state,
    )
    return VerifiedInput(version, state)


def list_counting_warnings(
    context: EvaluationContext, group: PartitionGroup, obligations: Sequence[Obligation]
) -> list[str]:
    """Return warnings about minimum group size rules that may count rows when they should count people.

    One row may not equal one person if the output seems to have a count column or a person ID column. This checks the
    output's columns as listed in the intent and in the policies.
    """
    policy_columns = [
        column for rule in context.governance.list_asset_rules(group.asset) for column in rule.columns
    ]
    count_columns = [
        *filter(looks_like_count, group.columns),
        *(c.name for c in policy_columns if is_count_column(c)),
    ]
    compared = get_min_count_columns(obligations)
    warnings = [lint_unchecked_count(obligation, count_columns, compared) for obligation in obligations]
    classes = dict.fromkeys(group.columns, "") | {
        column.name: column.column_class for column in policy_columns
    }
    warnings += (lint_uncounted_persons(obligation, obligations, classes) for obligation in obligations)
    return list({code: message for code, message, _ in filter(None, warnings)}.values())


@dataclass(frozen=True, slots=True)
class ReachabilityLimits:
    """The effect of unreachable members on a step's predicted decision.

    The prediction assumes that all reachable members vote as this node does.
    """

    causes: tuple[CodedReason, ...] = ()
    needs: tuple[CodedReason, ...] = ()
    outcome: StepOutcome | None = None


def _build_explain_response(
    core: CoalitionCore,
    context: EvaluationContext,
    explanation: DeferralExplanation,
    reachable: frozenset[str],
) -> ExplainResponse:
    evaluation = explanation.evaluation
    if isinstance(evaluation, EvaluationFault):
        return ExplainResponse(
            outcome="defer", causes=[CodedReason(evaluation.code, message=evaluation.detail)]
        )
    outcomes = [group_evaluation.outcome for group_evaluation in evaluation.classes]
    limits = compute_reachability_limits(core, evaluation, reachable)
    outcome = limits.outcome or compute_step_outcome(evaluation)
    causes = select_causes_to_display(core, merge_reasons(*(verdict.causes for verdict in outcomes)), outcome)
    if any(need.code == VOUCHER for verdict in outcomes for need in verdict.needs):
        causes += map(convert_cause_to_reason, core.voucher_state.get_intent_causes(core, context.intent))
    describe_needs = partial(
        add_review_details_to_needs, core, context.intent, evaluations=evaluation.classes
    )
    needs = describe_needs(
        map(convert_need_to_reason, merge_reasons(*(outcome.needs for outcome in outcomes)))
    )
    return ExplainResponse(
        outcome=outcome,
        outputs=annotate_omitted_columns(
            core,
            add_upstream_allowances(
                core, context.intent.body, _predict_permitted_outputs(context, evaluation)
            ),
            context.intent.body.classes,
            predict_claims(evaluation),
            {},
        ),
        causes=[*causes, *limits.causes],
        needs=[*needs, *limits.needs],
        lifts=[describe_needs(map(convert_need_to_reason, remedy)) for remedy in explanation.unblocking_sets],
        lifted=[
            _predict_permitted_outputs(
                context,
                evaluate_vote_request(
                    replace(
                        context, assumed_needs=merge_assumed(context.assumed_needs, assume_needs_met(remedy))
                    )
                ),
            )
            for remedy in explanation.unblocking_sets
        ],
        warnings=_list_output_warnings(context, evaluation),
        weights=_list_asset_weights(context, evaluation),
    )


def _list_output_warnings(context: EvaluationContext, evaluation: Evaluation) -> list[str]:
    """Return the counting warnings for all of a step's outputs, each prefixed with its asset."""
    warnings: list[str] = []
    for group, group_evaluation in zip(context.intent.body.classes, evaluation.classes, strict=True):
        group_warnings = list_counting_warnings(context, group, group_evaluation.outcome.obligations)
        warnings.extend(f"{group.asset}: {warning}" for warning in group_warnings)
    return warnings


def _list_asset_weights(context: EvaluationContext, evaluation: Evaluation) -> list[AssetWeight]:
    weights: list[AssetWeight] = []
    for group, trace in zip(context.intent.body.classes, evaluation.trace.classes, strict=True):
        terms = [WeightComponent(*support) for support in trace.supports]
        weights.append(
            AssetWeight(
                asset=group.asset, ppm=trace.judgement.weight, terms=terms, checks=list(trace.input_checks)
            )
        )
    return weights


def _predict_permitted_outputs(
    context: EvaluationContext, evaluation: Evaluation | EvaluationFault
) -> list[PermittedOutput]:
    return build_outputs_from_claims(context.intent.body, predict_claims(evaluation), context.governance)


def predict_claims(evaluation: Evaluation | EvaluationFault) -> list[Claim]:
    classes = () if isinstance(evaluation, EvaluationFault) else evaluation.classes
    return [
        Claim(
            index=index,
            mode=group_evaluation.outcome.mode,
            extent=group_evaluation.outcome.extent,
            state=group_evaluation.state,
            obligations=group_evaluation.outcome.obligations,
            live=group_evaluation.live,
        )
        for index, group_evaluation in enumerate(classes)
        if group_evaluation.outcome.mode.rank >= OutcomeKind.RESTRICT.rank
    ]


def compute_reachability_limits(
    core: CoalitionCore, evaluation: Evaluation, reachable: frozenset[str]
) -> ReachabilityLimits:
    """Determine how unreachable members would change a step's predicted outcome.

    If too few members are reachable for a quorum, the outcome becomes `held` (waiting for votes). If the step would be
    permitted but needs the consent of an unreachable owner, the outcome becomes `defer`.
    """
    epoch = core.record_set.epoch
    present = reachable & set(epoch.members)
    if len(present) < epoch.quorum:
        parameters: dict[str, int | str] = {"votes": len(present), "quorum": epoch.quorum}
        cause = CodedReason("no_quorum", parameters, message=format_cause("no_quorum", parameters))
        return ReachabilityLimits(causes=(cause,), outcome="held")
    if compute_step_outcome(evaluation) not in PERMITTED_OUTCOMES:
        return ReachabilityLimits()
    unreachable_owners = sorted(
        {owner for group_evaluation in evaluation.classes for owner in group_evaluation.live} - present
    )
    if not unreachable_owners:
        return ReachabilityLimits()
    causes: list[CodedReason] = []
    needs: list[CodedReason] = []
    for member in unreachable_owners:
        member_parameters: dict[str, int | str] = {"member": member}
        cause_code = "owner_silent" if member in epoch.members else "owner_departed"
        need = "consent" if member in epoch.members else "membership"
        causes.append(
            CodedReason(cause_code, member_parameters, message=format_cause(cause_code, member_parameters))
        )
        needs.append(CodedReason(need, member_parameters, message=format_need(need, member_parameters)))
    return ReachabilityLimits(causes=tuple(causes), needs=tuple(needs), outcome="defer")


def _combine_explanations(
    requests: Mapping[CoalitionCore, StepRequest], responses: Sequence[ExplainResponse]
) -> ExplainResponse:
    """Combine the predictions of a step's coalitions into one response that allows only what all of them allow."""
    if len(responses) <= 1:
        return responses[0] if responses else ExplainResponse(outcome="ungoverned")
    requested_outputs = [
        frozenset((resolve_asset_id(core, o.asset), o.partition) for o in coalition_request.outputs)
        for core, coalition_request in requests.items()
    ]
    outputs = list(
        intersect_permitted_outputs(requested_outputs, [part.outputs for part in responses]).values()
    )
    # Each coalition that defers needs one of its own remedies to unblock the step.
    remedies = [part.lifts[0] for part in responses if part.lifts]
    can_unblock = bool(remedies) and all(
        part.lifts or part.outcome in PERMITTED_OUTCOMES for part in responses
    )
    unblocked_outputs = intersect_permitted_outputs(
        requested_outputs, [part.lifted[0] if part.lifted else part.outputs for part in responses]
    )
    return replace(
        responses[0],
        outcome=_combine_outcomes(
            responses,
            outputs,
            covers_all_outputs=len(outputs) == len(set[OutputKey]().union(*requested_outputs)),
        ),
        outputs=outputs,
        causes=deduplicate_by_json(cause for part in responses for cause in part.causes),
        needs=deduplicate_by_json(need for part in responses for need in part.needs),
        lifts=[deduplicate_by_json(need for remedy in remedies for need in remedy)] if can_unblock else [],
        lifted=[list(unblocked_outputs.values())] if can_unblock else [],
        weights=list(
            {weighed.asset: weighed for part in reversed(responses) for weighed in part.weights}.values()
        ),
        inputs_supposed=sorted({name for part in responses for name in part.inputs_supposed}),
        warnings=deduplicate_by_json(warning for part in responses for warning in part.warnings),
    )


def _convert_error_to_deferral(refusal: RequestRefusedError, advice: str = "") -> ExplainResponse:
    cause = CodedReason(refusal.code, message=format_clause(refusal.message))
    return ExplainResponse(
        "defer", causes=[cause], needs=[CodedReason("input", message=format_clause(advice, refusal.hint))]
    )


def _combine_outcomes(
    responses: Sequence[ExplainResponse], outputs: Sequence[PermittedOutput], *, covers_all_outputs: bool
) -> StepOutcome:
    outcomes = {response.outcome for response in responses}
    if "held" in outcomes and "refuse" not in outcomes:
        return "held"
    if outputs:
        is_unrestricted = covers_all_outputs and all(output.mode == "execute" for output in outputs)
        return "execute" if is_unrestricted and outcomes == {"execute"} else "restrict"
    return "defer" if "defer" in outcomes and "refuse" not in outcomes else "refuse"
