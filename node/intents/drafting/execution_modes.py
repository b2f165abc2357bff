"""Chooses a step's execution mode (`dry_run`, `sampled`, `isolated`, or `staged`), and records the reason.

The node chooses the lowest-impact mode that suits the step's purpose and would be permitted. Signed policies specify
which modes suit each purpose, and the credential specifies the environments in which its holder may act. Within those
limits, the requesting node chooses based on the records that it has. Voters evaluate the resulting intent like any
other.

Spec: docs/spec/governance.md section 4.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, TypeAlias

from comity.attestation.evaluation.evaluation_context import AssumedNeeds, Evaluation, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import (
    CodedReason,
    ExecutionModePrediction,
    PredictedOutcome,
    StepRequest,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.intent_state import decode_intent_state
from comity.node.derived_state.cause_display import select_causes_to_display
from comity.node.derived_state.evidence import build_dry_run_assumptions
from comity.node.derived_state.step_responses import PERMITTED_OUTCOMES
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, get_coalition_defaults
from comity.node.intents.drafting.drafts import (
    CoalitionStepRequest,
    IntentDraft,
    build_draft_evaluation_context,
    draft_intent,
    get_original_run_id,
)
from comity.node.intents.drafting.purposes import resolve_purpose
from comity.node.messages.coded_reasons import convert_need_to_reason
from comity.protocol.bodies.execution import Intent
from comity.protocol.bodies.outcome import OutcomeKind, merge_reasons
from comity.protocol.decision_inputs.execution_modes import (
    ExecutionMode,
    get_execution_mode,
    sort_modes_by_impact,
)

ExecutionModeTrials: TypeAlias = tuple[ExecutionModePrediction, ...]

_STAGED_ONLY: Final[tuple[ExecutionMode, ...]] = ("staged",)
_OUTCOME_ORDER: Final = ("refuse", "defer", "confirm", "restrict", "execute")


@dataclass(frozen=True, slots=True)
class ChosenDraft:
    """An intent drafted in the execution mode that the node chose for a step.

    `trials` gives the predicted outcome of each mode that was considered, starting with the mode that has the least
    impact, such as a dry run. It is empty if there was no choice to make.
    """

    draft: IntentDraft
    way: ExecutionMode
    trials: ExecutionModeTrials = ()


def draft_in_lowest_impact_mode(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults, tier: int = 0
) -> ChosenDraft:
    """Draft a step's intent in the lowest-impact execution mode that suits its purpose.

    The mode is chosen in this order:

    1. The lowest-impact mode that would be permitted, fully or with restrictions.
    2. The lowest-impact mode that lacks only a person's approval.
    3. The highest-impact mode, because its refusal is the most informative.

    A step that was submitted before retains its mode, so its impact never increases while it runs.

    Args:
        tier: The trust tier to assume, or 0 to use the tier that follows from the request's evidence.

    Raises:
        `RequestRefusedError`: for the same reasons as `draft_intent`.
    """
    if isinstance(request, CoalitionStepRequest) and request.way is not None:
        return ChosenDraft(draft_intent(core, request, defaults, request.way), request.way)
    execution_modes = list_allowed_execution_modes(core, request, defaults)
    if execution_modes == _STAGED_ONLY:
        return ChosenDraft(draft_intent(core, request, defaults), "staged")
    drafts, missing_input_trials = _draft_in_each_mode(core, request, defaults, execution_modes)
    for execution_mode, intent_draft in drafts.items():
        for row in core.store.list_intents(dedup=intent_draft.dedup):
            if row.run == get_original_run_id(request) and row.step == request.step:
                return ChosenDraft(intent_draft, execution_mode, tuple(decode_intent_state(row.state).ways))
    assumptions = build_dry_run_assumptions(core, request.context, tier)
    outcomes: dict[ExecutionMode, ExecutionModePrediction] = {
        execution_mode: missing_input_trials[execution_mode]
        if execution_mode in missing_input_trials
        else _predict_mode_outcome(core, execution_mode, drafts[execution_mode], assumptions)
        for execution_mode in execution_modes
    }
    chosen = _choose_execution_mode(tuple(drafts), outcomes)
    trials = tuple(
        replace(trial, chosen=execution_mode == chosen) for execution_mode, trial in outcomes.items()
    )
    return ChosenDraft(drafts[chosen], chosen, trials)


def choose_common_execution_mode(
    requests: Mapping[CoalitionCore, StepRequest], defaults: StepDefaults
) -> ExecutionMode:
    """Choose a single execution mode for a step that several coalitions decide on.

    The order of preference is the same as in `draft_in_lowest_impact_mode`.

    Raises:
        `RequestRefusedError`: `way_not_possible` if the policies have no mode in common, or any error from
            `draft_intent`.
    """
    mode_sets = [
        list_allowed_execution_modes(c, request, defaults)
        for c, request in requests.items()
        if _list_modes_by_policy(c, request, defaults)
    ]
    execution_modes = (
        tuple[ExecutionMode, ...](
            w for w in mode_sets[0] if all(w in allowed_modes for allowed_modes in mode_sets)
        )
        if mode_sets
        else _STAGED_ONLY
    )
    if not execution_modes:
        names = " and ".join(core.name for core in requests)
        raise RequestRefusedError(
            "way_not_possible",
            f"The policies of {names} have no execution mode in common for this purpose.",
            409,
        )
    if len(execution_modes) == 1:
        return execution_modes[0]
    (first, request), *_ = requests.items()
    for row in first.store.list_intents(run=get_original_run_id(request), step=request.step, limit=1):
        intent = first.record_set.get(row.intent, Intent)
        if intent is not None and get_execution_mode(intent.header.realm) in execution_modes:
            return get_execution_mode(intent.header.realm)
    outcomes: dict[ExecutionMode, ExecutionModePrediction] = {
        execution_mode: ExecutionModePrediction(execution_mode, "execute")
        for execution_mode in execution_modes
    }
    for core, coalition_request in requests.items():
        drafts, missing_input_trials = _draft_in_each_mode(
            core, coalition_request, get_coalition_defaults(core, defaults), execution_modes
        )
        assumptions = build_dry_run_assumptions(core, coalition_request.context)
        for execution_mode in execution_modes:
            prediction = (
                missing_input_trials[execution_mode]
                if execution_mode in missing_input_trials
                else _predict_mode_outcome(core, execution_mode, drafts[execution_mode], assumptions)
            )
            outcomes[execution_mode] = min(
                outcomes[execution_mode], prediction, key=lambda trial: _OUTCOME_ORDER.index(trial.outcome)
            )
    return _choose_execution_mode(execution_modes, outcomes)


def _draft_in_each_mode(
    core: CoalitionCore,
    request: StepRequest,
    defaults: StepDefaults,
    execution_modes: Sequence[ExecutionMode],
) -> tuple[dict[ExecutionMode, IntentDraft], dict[ExecutionMode, ExecutionModePrediction]]:
    """Draft an intent in each execution mode, and report separately the modes in which an input is missing.

    An input can be missing in only some modes, because a version that was written in isolation is visible only in the
    mode that wrote it.

    Raises:
        `RequestRefusedError`: if an input is missing in every mode, or for any other error from `draft_intent`.
    """
    drafts: dict[ExecutionMode, IntentDraft] = {}
    missing_input_trials: dict[ExecutionMode, ExecutionModePrediction] = {}
    for execution_mode in execution_modes:
        try:
            drafts[execution_mode] = draft_intent(core, request, defaults, execution_mode)
        except RequestRefusedError as exc:
            if exc.code != "input_without_lineage" or (execution_mode == execution_modes[-1] and not drafts):
                raise
            missing_input_trials[execution_mode] = ExecutionModePrediction(
                execution_mode, "defer", causes=[CodedReason(exc.code, message=format_clause(exc.message))]
            )
    return drafts, missing_input_trials


def _list_modes_by_policy(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults
) -> list[frozenset[str]]:
    """Return the execution modes allowed for a step's purpose, as one set for each policy that specifies any."""
    purpose = resolve_purpose(core, request.purpose or defaults.purpose)
    modes: list[frozenset[str]] = []
    for bundle in core.policies:
        entries = [entry for entry in bundle.policy.purposes if entry.name == purpose and entry.ways]
        modes.extend(frozenset(entry.ways) for entry in entries)
    return modes


def list_allowed_execution_modes(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults
) -> tuple[ExecutionMode, ...]:
    """Return the execution modes that a step's purpose allows and the step supports, lowest impact first.

    If several policies specify modes for the purpose, only the modes that all of them list are allowed.
    """
    purpose = resolve_purpose(core, request.purpose or defaults.purpose)
    mode_sets = _list_modes_by_policy(core, request, defaults)
    if not mode_sets:
        return _STAGED_ONLY
    common_modes = {
        execution_mode
        for execution_mode in mode_sets[0]
        if all(execution_mode in allowed for allowed in mode_sets)
    }
    # An external effect happens in every mode. For example, a dry run would also send the step's message.
    can_isolate = all(output.isolates and not output.external_effect for output in request.outputs)
    unsupported = () if all(output.samples for output in request.outputs) else ("sampled",)
    execution_modes = sort_modes_by_impact(
        execution_mode
        for execution_mode in common_modes.difference(unsupported)
        if can_isolate or execution_mode == "staged"
    )
    if not execution_modes:
        allowed_modes = ", ".join(sorted(common_modes)) or "none, because the policies have no mode in common"
        raise RequestRefusedError(
            "way_not_possible",
            f"This step does not support any execution mode allowed for the purpose {purpose}. Allowed"
            f" modes: {allowed_modes}.",
            409,
            "Use a purpose that allows `staged` (the normal execution mode), or give the outputs an IO"
            " manager that can isolate results. A step with an external effect supports only `staged`, and"
            " only table outputs can be sampled.",
        )
    return execution_modes


def _choose_execution_mode(
    execution_modes: tuple[ExecutionMode, ...], outcomes: dict[ExecutionMode, ExecutionModePrediction]
) -> ExecutionMode:
    for execution_mode in execution_modes:
        if outcomes[execution_mode].outcome in PERMITTED_OUTCOMES:
            return execution_mode
    for execution_mode in execution_modes:
        if outcomes[execution_mode].outcome == "confirm":
            return execution_mode
    return execution_modes[-1]


def _predict_mode_outcome(
    core: CoalitionCore, execution_mode: ExecutionMode, intent_draft: IntentDraft, assumptions: AssumedNeeds
) -> ExecutionModePrediction:
    """Predict this node's own vote on a step in one execution mode.

    The outcome is `confirm` if only a person's approval or code review is missing.
    """
    evaluation = evaluate_vote_request(
        replace(build_draft_evaluation_context(core, intent_draft), assumed_needs=assumptions)
    )
    if isinstance(evaluation, EvaluationFault):
        return ExecutionModePrediction(
            execution_mode, "defer", causes=[CodedReason(evaluation.code, message=evaluation.detail)]
        )
    outcomes = [group_evaluation.outcome for group_evaluation in evaluation.classes]
    needs = merge_reasons(*(outcome.needs for outcome in outcomes))
    verdict: PredictedOutcome = compute_step_outcome(evaluation)
    causes = select_causes_to_display(core, merge_reasons(*(outcome.causes for outcome in outcomes)), verdict)
    if verdict == "defer" and needs and all(need.code in ("approval", "code_review") for need in needs):
        verdict = "confirm"
    return ExecutionModePrediction(
        execution_mode, verdict, causes=causes, needs=[convert_need_to_reason(need) for need in needs]
    )


def compute_step_outcome(evaluation: Evaluation) -> Literal["execute", "restrict", "defer", "refuse"]:
    """Return the overall outcome of a step's evaluation, which is `restrict` if only some output may be written."""
    modes = [group_evaluation.outcome.mode for group_evaluation in evaluation.classes]
    if all(mode is OutcomeKind.EXECUTE for mode in modes):
        return "execute"
    if any(mode.rank >= OutcomeKind.RESTRICT.rank for mode in modes):
        return "restrict"
    return "defer" if OutcomeKind.DEFER in modes else "refuse"
