"""Predicts this node's decision on a step, and what would lift a deferral, for `comity intent explain`.

The explanation is the meet of what each coalition of the step would decide. Nothing is filed, stored or sent. The
intent is marked as an explanation, so it is never the same record as a filed one.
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
from comity.attestation.evaluation.weighting import ONE
from comity.attestation.policy.count_lint import (
    get_min_count_columns,
    is_count_column,
    lint_unchecked_count,
    lint_uncounted_persons,
    looks_like_count,
)
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import (
    AssetWeight,
    CodedReason,
    ExplainResponse,
    InputSpec,
    PermittedOutput,
    StepOutcome,
    StepRequest,
    WeightComponent,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.cause_display import select_causes_to_display
from comity.node.derived_state.code_reviews import add_review_details_to_needs
from comity.node.derived_state.evidence import build_dry_run_assumptions
from comity.node.derived_state.step_responses import (
    PERMITTED,
    build_outputs_from_claims,
    explain_execution_mode_choice,
)
from comity.node.derived_state.undeclared_columns import annotate_omitted_columns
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
from comity.protocol.limits import TERMS_MAX
from comity.protocol.serialization.identifiers import sha256

ORCHESTRATOR: Final = "explain"
"""The orchestrator that an intent names if it is only explained. Policy does not see it."""
GOVERNED_STEP_TIER: Final = 1
"""The tier of a governed step, whose process is measured: software evidence (docs/spec/evidence.md section 3)."""
_NOBODY: Final = sha256(b"")
_WAITING: Final = frozenset({"input_without_lineage", "crossing_not_agreed"})


def explain_step(
    core: CoalitionCore,
    form: StepRequest,
    defaults: StepDefaults,
    reachable: frozenset[str],
    tier: int | None = None,
    *,
    supposes_inputs: bool = False,
) -> ExplainResponse:
    """Explain a step. `core` may be a copy under a draft of policies.

    Args:
        reachable: the members that could vote now, this node's own among them.
        tier: the tier of the context to assume. None: the tier that the form's own evidence gives. If the form has no
            evidence, it is the tier of a governed step, because nothing is measured here.
        supposes_inputs: whether inputs that were not made yet are supposed. By default, the step waits for them.

    Raises:
        Refused: the step cannot become an intent.
    """

    def explain_in_coalition(deciding: CoalitionCore, share: StepRequest) -> ExplainResponse:
        lacking = dict.fromkeys(find_missing_input_partitions(deciding, share) if supposes_inputs else ())
        try:
            case, chosen = build_hypothetical_context(
                deciding, share, get_coalition_defaults(deciding, defaults), lacking, tier
            )
        except RequestRefusedError as exc:
            if exc.code != "input_without_lineage":
                raise
            return _convert_error_to_deferral(exc, "an input with recorded lineage")
        return replace(
            _build_explain_response(deciding, case, explain_deferral(case), reachable),
            tier=case.granted.tier,
            way=chosen.way,
            ways=list(chosen.tried),
            way_reason=explain_execution_mode_choice(chosen.tried),
            inputs_supposed=sorted(lacking),
        )

    form = as_read = add_filter_list_inputs(core, form)
    cores = core.coalitions.list_cores_with_replacement(core)
    for coalition in cores:
        as_read = _infer_input_partitions(coalition, as_read)
    try:
        forms = split_step_request(cores, as_read, defaults)
    except RequestRefusedError as exc:
        if exc.code not in _WAITING:
            raise
        return _convert_error_to_deferral(exc)
    answer = _combine_explanations(
        forms, [explain_in_coalition(decider, share) for decider, share in forms.items()]
    )
    # A trial of a draft says what its rules would decide.
    if answer.outcome in PERMITTED and core in core.coalitions:
        try:
            require_step_filter_lists_current(
                core, form, (term for out in answer.outputs for term in out.obligations)
            )
        except RequestRefusedError as exc:
            return _convert_error_to_deferral(exc)
    return answer


def add_candidate_input_partitions(form: StepRequest) -> StepRequest:
    """The step with every input slot that an explanation may read.

    If an input names no partition, it may stand for any partition of the outputs.
    """
    partitions = sorted({output.partition for output in form.outputs if output.partition})
    unsaid = [entry for entry in form.inputs if not entry.partition and not entry.sidecar]
    more = [replace(entry, partition=partition) for entry in unsaid for partition in partitions]
    return replace(form, inputs=[*form.inputs, *more])


def _infer_input_partitions(core: CoalitionCore, form: StepRequest) -> StepRequest:
    """The step with its inputs as an orchestrator would name them.

    If an input names no partition and its asset has some, the step reads the partitions of its outputs that are known
    here, or else all partitions.
    """
    written = {output.partition for output in form.outputs}
    realm = predict_environment(core, form.credential, form.ticket)
    inputs: list[InputSpec] = []
    for entry in form.inputs:
        heads = list_effective_heads(core, resolve_asset_id(core, entry.asset), realm=realm)
        known = [head.partition for head in heads]
        if entry.partition or entry.sidecar or not known or "" in known:
            inputs.append(entry)
            continue
        same = [partition for partition in known if partition in written]
        inputs += [replace(entry, partition=partition) for partition in same or known]
    return replace(form, inputs=inputs)


def build_hypothetical_context(
    core: CoalitionCore,
    form: StepRequest,
    defaults: StepDefaults,
    supposed: Mapping[str, GovernanceState | None],
    tier: int | None = None,
) -> tuple[EvaluationContext, ChosenDraft]:
    """The case of a step that is not filed, and the way in which it would work.

    Args:
        supposed: inputs that count as made, by their whole asset ids. None: in the state that policy gives them.
        tier: as for `explain_step`.

    Raises:
        Refused: the step cannot become an intent.
    """
    if tier is None:
        tier = 0 if form.context is not None else GOVERNED_STEP_TIER
    known = [entry for entry in form.inputs if resolve_asset_id(core, entry.asset) not in supposed]
    asked = replace(form, orchestrator=ORCHESTRATOR, inputs=known)
    chosen = draft_in_lowest_impact_mode(core, asked, defaults, tier)
    case = build_draft_evaluation_context(core, chosen.draft)
    inputs = tuple(
        _build_assumed_input(core, asset, state or _build_assumed_input_state(core, case, asset))
        for asset, state in sorted(supposed.items())
    )
    if inputs:
        outputs = {resolve_asset_id(core, output.asset): output for output in form.outputs}
        classes = add_column_annotations(core, case.intent.body.classes, outputs, inputs)
        case = replace(
            case, intent=replace(case.intent, body=msgspec.structs.replace(case.intent.body, classes=classes))
        )
    # An agent signs a ticket with each call. The ticket of a call that only explains is not kept.
    granted = replace(
        build_dry_run_assumptions(core, form.context, tier),
        ticket=form.orchestrator == extracts.ORCHESTRATOR,
        inputs=inputs,
    )
    return replace(case, granted=granted), chosen


def find_missing_input_partitions(core: CoalitionCore, form: StepRequest) -> dict[str, list[str]]:
    """The governed inputs of a step that have no version yet: the missing partitions, by whole asset id."""
    slots = [(entry.asset, entry.partition) for entry in form.inputs]
    realm = predict_environment(core, form.credential, form.ticket)
    missing: dict[str, list[str]] = {}
    for asset, partition in find_missing_inputs(
        core, slots, realm, collect_output_columns(core, form.outputs)
    ):
        missing.setdefault(asset, []).append(partition)
    return missing


def _build_assumed_input_state(core: CoalitionCore, case: EvaluationContext, asset: str) -> GovernanceState:
    """The state of an input that was not made yet: its writer owns it, and it has the classes that policy gives it."""
    governance = case.governance
    follows = governance.edition >= Edition.THIRD
    return GovernanceState(
        tier=GOVERNED_STEP_TIER,
        realm=case.intent.header.realm,
        owners=(core.holdings.epoch.find_asset_writer(asset) or core.identity.member,),
        purpose=case.intent.body.purpose,
        weight=ONE,
        data_classes=tuple(sorted({rule.data_class for rule in governance.list_asset_rules(asset)})),
        column_classes=pack_column_classes(governance, get_policy_column_classes(governance, asset))[
            :TERMS_MAX
        ]
        if follows
        else (),
        vouched=bool(governance.get_active_recognitions(case.ask.body.t)),
    )


def _build_assumed_input(core: CoalitionCore, asset: str, state: GovernanceState) -> VerifiedInput:
    """An input as if it had been made under a permit. Its record is neither kept nor sent, and names no permit."""
    body = MaterializationRecord(
        salt=NO_SALT,
        intent=_NOBODY,
        permit=_NOBODY,
        start=_NOBODY,
        asset=asset,
        generation=1,
        attempt=1,
        content=Content(digest=_NOBODY, size=0, media_type=""),
        metering=Metering(authority=_NOBODY),
    )
    version = core.identity.author.create_verified_record(
        core.holdings.directory,
        body,
        core.clock.now(),
        subject=(_NOBODY,),
        outcome="promoted",
        realm=state.realm,
        governance=state,
    )
    return VerifiedInput(version, state)


def list_counting_warnings(
    case: EvaluationContext, group: PartitionGroup, obligations: Sequence[Obligation]
) -> list[str]:
    """Warn if an output probably has counts in a column, or persons, and the obligations count rows instead.

    The columns are those of the intent, and those that the policies list for the asset.
    """
    listed = [column for rule in case.governance.list_asset_rules(group.asset) for column in rule.columns]
    counting = [*filter(looks_like_count, group.columns), *(c.name for c in listed if is_count_column(c))]
    compared = get_min_count_columns(obligations)
    doubts = [lint_unchecked_count(term, counting, compared) for term in obligations]
    classes = dict.fromkeys(group.columns, "") | {column.name: column.column_class for column in listed}
    doubts += (lint_uncounted_persons(term, obligations, classes) for term in obligations)
    return list({code: message for code, message, _ in filter(None, doubts)}.values())


@dataclass(frozen=True, slots=True)
class ReachabilityLimits:
    """The limits on what the reachable members could decide, if each of them judges as this node does."""

    causes: tuple[CodedReason, ...] = ()
    needs: tuple[CodedReason, ...] = ()
    outcome: StepOutcome | None = None


def _build_explain_response(
    core: CoalitionCore, case: EvaluationContext, explanation: DeferralExplanation, reachable: frozenset[str]
) -> ExplainResponse:
    judgement = explanation.judgement
    if isinstance(judgement, EvaluationFault):
        return ExplainResponse(
            outcome="defer", causes=[CodedReason(judgement.code, message=judgement.detail)]
        )
    outcomes = [judged.outcome for judged in judgement.classes]
    reach = compute_reachability_limits(core, judgement, reachable)
    outcome = reach.outcome or compute_step_outcome(judgement)
    causes = select_causes_to_display(core, merge_reasons(*(verdict.causes for verdict in outcomes)), outcome)
    if any(need.code == VOUCHER for verdict in outcomes for need in verdict.needs):
        causes += map(convert_cause_to_reason, core.carried.get_intent_causes(core, case.intent))
    in_words = partial(add_review_details_to_needs, core, case.intent, judgements=judgement.classes)
    needs = in_words(map(convert_need_to_reason, merge_reasons(*(outcome.needs for outcome in outcomes))))
    return ExplainResponse(
        outcome=outcome,
        outputs=annotate_omitted_columns(
            core, _predict_permitted_outputs(case, judgement), case.intent.body.classes, {}
        ),
        causes=[*causes, *reach.causes],
        needs=[*needs, *reach.needs],
        lifts=[in_words(map(convert_need_to_reason, lift)) for lift in explanation.lifts],
        lifted=[
            _predict_permitted_outputs(
                case,
                evaluate_vote_request(
                    replace(case, granted=merge_assumed(case.granted, assume_needs_met(lift)))
                ),
            )
            for lift in explanation.lifts
        ],
        warnings=[
            f"{group.asset}: {doubt}"
            for group, verdict in zip(case.intent.body.classes, outcomes, strict=True)
            for doubt in list_counting_warnings(case, group, verdict.obligations)
        ],
        weights=[
            AssetWeight(
                asset=group.asset,
                ppm=working.judgement.weight,
                terms=[WeightComponent(*support) for support in working.supports],
                checks=list(working.input_checks),
            )
            for group, working in zip(case.intent.body.classes, judgement.working.classes, strict=True)
        ],
    )


def _predict_permitted_outputs(
    case: EvaluationContext, judgement: Evaluation | EvaluationFault
) -> list[PermittedOutput]:
    classes = () if isinstance(judgement, EvaluationFault) else judgement.classes
    claims = [
        Claim(
            index=index,
            mode=judged.outcome.mode,
            extent=judged.outcome.extent,
            state=judged.state,
            obligations=judged.outcome.obligations,
            live=judged.live,
        )
        for index, judged in enumerate(classes)
        if judged.outcome.mode.rank >= OutcomeKind.RESTRICT.rank
    ]
    return build_outputs_from_claims(case.intent.body, claims, case.governance)


def compute_reachability_limits(
    core: CoalitionCore, judgement: Evaluation, reachable: frozenset[str]
) -> ReachabilityLimits:
    """Without a reachable quorum, a step is held. A permitted step is deferred if a live owner is unreachable."""
    epoch = core.holdings.epoch
    present = reachable & set(epoch.members)
    if len(present) < epoch.quorum:
        parameters: dict[str, int | str] = {"votes": len(present), "quorum": epoch.quorum}
        cause = CodedReason("no_quorum", parameters, message=format_cause("no_quorum", parameters))
        return ReachabilityLimits(causes=(cause,), outcome="held")
    if compute_step_outcome(judgement) not in PERMITTED:
        return ReachabilityLimits()
    silent = sorted({owner for judged in judgement.classes for owner in judged.live} - present)
    if not silent:
        return ReachabilityLimits()
    causes: list[CodedReason] = []
    needs: list[CodedReason] = []
    for member in silent:
        named: dict[str, int | str] = {"member": member}
        cause_code = "owner_silent" if member in epoch.members else "owner_departed"
        need = "consent" if member in epoch.members else "membership"
        causes.append(CodedReason(cause_code, named, message=format_cause(cause_code, named)))
        needs.append(CodedReason(need, named, message=format_need(need, named)))
    return ReachabilityLimits(causes=tuple(causes), needs=tuple(needs), outcome="defer")


def _combine_explanations(
    forms: Mapping[CoalitionCore, StepRequest], answers: Sequence[ExplainResponse]
) -> ExplainResponse:
    """The meet of the explanations of a step's shares."""
    if len(answers) <= 1:
        return answers[0] if answers else ExplainResponse(outcome="ungoverned")
    asked = [
        frozenset((resolve_asset_id(core, o.asset), o.partition) for o in share.outputs)
        for core, share in forms.items()
    ]
    outputs = list(intersect_permitted_outputs(asked, [part.outputs for part in answers]).values())
    # Each coalition that defers needs one of its lifts.
    lifts = [part.lifts[0] for part in answers if part.lifts]
    can_lift = bool(lifts) and all(part.lifts or part.outcome in PERMITTED for part in answers)
    lifted = intersect_permitted_outputs(
        asked, [part.lifted[0] if part.lifted else part.outputs for part in answers]
    )
    return replace(
        answers[0],
        outcome=_combine_outcomes(
            answers, outputs, is_whole=len(outputs) == len(set[OutputKey]().union(*asked))
        ),
        outputs=outputs,
        causes=deduplicate_by_json(cause for part in answers for cause in part.causes),
        needs=deduplicate_by_json(need for part in answers for need in part.needs),
        lifts=[deduplicate_by_json(need for lift in lifts for need in lift)] if can_lift else [],
        lifted=[list(lifted.values())] if can_lift else [],
        weights=list(
            {weighed.asset: weighed for part in reversed(answers) for weighed in part.weights}.values()
        ),
        inputs_supposed=sorted({name for part in answers for name in part.inputs_supposed}),
        warnings=deduplicate_by_json(warning for part in answers for warning in part.warnings),
    )


def _convert_error_to_deferral(refusal: RequestRefusedError, advice: str = "") -> ExplainResponse:
    cause = CodedReason(refusal.code, message=format_clause(refusal.message))
    return ExplainResponse(
        "defer", causes=[cause], needs=[CodedReason("input", message=format_clause(advice, refusal.hint))]
    )


def _combine_outcomes(
    answers: Sequence[ExplainResponse], outputs: Sequence[PermittedOutput], *, is_whole: bool
) -> StepOutcome:
    outcomes = {answer.outcome for answer in answers}
    if "held" in outcomes and "refuse" not in outcomes:
        return "held"
    if outputs:
        is_unrestricted = is_whole and all(output.mode == "execute" for output in outputs)
        return "execute" if is_unrestricted and outcomes == {"execute"} else "restrict"
    return "defer" if "defer" in outcomes and "refuse" not in outcomes else "refuse"
