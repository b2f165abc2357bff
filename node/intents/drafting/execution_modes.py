"""Chooses a step's execution mode (`dry_run`, `sampled`, `isolated` or `staged`), and says why.

The choice is the least harmful way that serves the intent and would be permitted.
Signed policy says which ways serve a purpose. The credential says in which realms its holder may act. Within both, the
node that asks chooses, by the records that it holds. Voters judge the chosen way like any other intent.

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
from comity.node.derived_state.step_responses import PERMITTED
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

_STAGED: Final[tuple[ExecutionMode, ...]] = ("staged",)
_RISING: Final = ("refuse", "defer", "confirm", "restrict", "execute")


@dataclass(frozen=True, slots=True)
class ChosenDraft:
    """The draft of an intent in the chosen way, and every way that was considered, the least harmful first.

    `tried` is empty if there was nothing to choose.
    """

    draft: IntentDraft
    way: ExecutionMode
    tried: ExecutionModeTrials = ()


def draft_in_lowest_impact_mode(
    core: CoalitionCore, form: StepRequest, defaults: StepDefaults, tier: int = 0
) -> ChosenDraft:
    """Write the intent of a step in the least harmful way that serves it.

    The choice is:
    1. the least harmful way that would be permitted, whole or narrowed;
    2. else the least harmful way that lacks only a person's approval;
    3. else the most harmful way, whose refusal says the most.

    A step that was asked for before keeps its way, so nothing becomes more harmful while it runs.

    Args:
        tier: the tier of the context to assume. 0: the tier that the form's own evidence gives.

    Raises:
        Refused: as `draft`.
    """
    if isinstance(form, CoalitionStepRequest) and form.way is not None:
        return ChosenDraft(draft_intent(core, form, defaults, form.way), form.way)
    ways = list_allowed_execution_modes(core, form, defaults)
    if ways == _STAGED:
        return ChosenDraft(draft_intent(core, form, defaults), "staged")
    drafts, lacking = _draft_in_each_mode(core, form, defaults, ways)
    for way, drafted in drafts.items():
        for row in core.store.list_intents(dedup=drafted.dedup):
            if row.run == get_original_run_id(form) and row.step == form.step:
                return ChosenDraft(drafted, way, tuple(decode_intent_state(row.state).ways))
    granted = build_dry_run_assumptions(core, form.context, tier)
    outcomes: dict[ExecutionMode, ExecutionModePrediction] = {
        way: lacking[way] if way in lacking else _predict_mode_outcome(core, way, drafts[way], granted)
        for way in ways
    }
    chosen = _choose_execution_mode(tuple(drafts), outcomes)
    tried = tuple(replace(trial, chosen=way == chosen) for way, trial in outcomes.items())
    return ChosenDraft(drafts[chosen], chosen, tried)


def choose_common_execution_mode(
    shares: Mapping[CoalitionCore, StepRequest], defaults: StepDefaults
) -> ExecutionMode:
    """The one way in which a step works that several coalitions decide on, chosen as in `draft_least_harmful`.

    Raises:
        Refused: `way_not_possible`, or as `draft`.
    """
    named = [
        list_allowed_execution_modes(c, form, defaults)
        for c, form in shares.items()
        if _list_modes_by_policy(c, form, defaults)
    ]
    ways = (
        tuple[ExecutionMode, ...](w for w in named[0] if all(w in served for served in named))
        if named
        else _STAGED
    )
    if not ways:
        names = " and ".join(core.name for core in shares)
        raise RequestRefusedError(
            "way_not_possible",
            f"The policies of {names} have no execution mode in common for this purpose.",
            409,
        )
    if len(ways) == 1:
        return ways[0]
    (first, form), *_ = shares.items()
    for row in first.store.list_intents(run=get_original_run_id(form), step=form.step, limit=1):
        asked = first.holdings.get(row.intent, Intent)
        if asked is not None and get_execution_mode(asked.header.realm) in ways:
            return get_execution_mode(asked.header.realm)
    outcomes: dict[ExecutionMode, ExecutionModePrediction] = {
        way: ExecutionModePrediction(way, "execute") for way in ways
    }
    for core, share in shares.items():
        drafts, lacking = _draft_in_each_mode(core, share, get_coalition_defaults(core, defaults), ways)
        granted = build_dry_run_assumptions(core, share.context)
        for way in ways:
            foresight = (
                lacking[way] if way in lacking else _predict_mode_outcome(core, way, drafts[way], granted)
            )
            outcomes[way] = min(outcomes[way], foresight, key=lambda trial: _RISING.index(trial.outcome))
    return _choose_execution_mode(ways, outcomes)


def _draft_in_each_mode(
    core: CoalitionCore, form: StepRequest, defaults: StepDefaults, ways: Sequence[ExecutionMode]
) -> tuple[dict[ExecutionMode, IntentDraft], dict[ExecutionMode, ExecutionModePrediction]]:
    """The draft of each way, and the ways that have no draft because an input is missing there.

    A version that was made apart in one way is an input in that way alone.

    Raises:
        Refused: as `draft`; also if an input is missing in every way.
    """
    drafts: dict[ExecutionMode, IntentDraft] = {}
    lacking: dict[ExecutionMode, ExecutionModePrediction] = {}
    for way in ways:
        try:
            drafts[way] = draft_intent(core, form, defaults, way)
        except RequestRefusedError as exc:
            if exc.code != "input_without_lineage" or (way == ways[-1] and not drafts):
                raise
            lacking[way] = ExecutionModePrediction(
                way, "defer", causes=[CodedReason(exc.code, message=format_clause(exc.message))]
            )
    return drafts, lacking


def _list_modes_by_policy(
    core: CoalitionCore, form: StepRequest, defaults: StepDefaults
) -> list[frozenset[str]]:
    """The ways for the purpose of a step, by each policy that names some."""
    purpose = resolve_purpose(core, form.purpose or defaults.purpose)
    return [
        frozenset(entry.ways)
        for bundle in core.policies
        for entry in bundle.policy.purposes
        if entry.name == purpose and entry.ways
    ]


def list_allowed_execution_modes(
    core: CoalitionCore, form: StepRequest, defaults: StepDefaults
) -> tuple[ExecutionMode, ...]:
    """The ways that the purpose admits and that the step can do, the least harmful first.

    If several policies name ways for a purpose, only the ways that all of them name are admitted.
    """
    purpose, named = (
        resolve_purpose(core, form.purpose or defaults.purpose),
        _list_modes_by_policy(core, form, defaults),
    )
    if not named:
        return _STAGED
    serving = {way for way in named[0] if all(way in allowed for allowed in named)}
    # A step with an external effect has it in every way: a dry run would send the message, too.
    able = all(output.isolates and not output.external_effect for output in form.outputs)
    unfit = () if all(output.samples for output in form.outputs) else ("sampled",)
    ways = sort_modes_by_impact(way for way in serving.difference(unfit) if able or way == "staged")
    if not ways:
        served = ", ".join(sorted(serving)) or "none, because the policies have no mode in common"
        raise RequestRefusedError(
            "way_not_possible",
            f"This step does not support any execution mode allowed for the purpose {purpose}. Allowed"
            f" modes: {served}.",
            409,
            "Use a purpose that allows `staged` (the normal execution mode), or give the outputs an IO"
            " manager that can isolate results. A step with an external effect supports only `staged`, and"
            " only table outputs can be sampled.",
        )
    return ways


def _choose_execution_mode(
    ways: tuple[ExecutionMode, ...], outcomes: dict[ExecutionMode, ExecutionModePrediction]
) -> ExecutionMode:
    for way in ways:
        if outcomes[way].outcome in PERMITTED:
            return way
    for way in ways:
        if outcomes[way].outcome == "confirm":
            return way
    return ways[-1]


def _predict_mode_outcome(
    core: CoalitionCore, way: ExecutionMode, drafted: IntentDraft, granted: AssumedNeeds
) -> ExecutionModePrediction:
    """Predict this node's own vote on one way. If the way lacks only a person's word, the outcome is `confirm`."""
    judgement = evaluate_vote_request(replace(build_draft_evaluation_context(core, drafted), granted=granted))
    if isinstance(judgement, EvaluationFault):
        return ExecutionModePrediction(
            way, "defer", causes=[CodedReason(judgement.code, message=judgement.detail)]
        )
    outcomes = [judged.outcome for judged in judgement.classes]
    needs = merge_reasons(*(outcome.needs for outcome in outcomes))
    verdict: PredictedOutcome = compute_step_outcome(judgement)
    causes = select_causes_to_display(core, merge_reasons(*(outcome.causes for outcome in outcomes)), verdict)
    if verdict == "defer" and needs and all(need.code in ("approval", "code_review") for need in needs):
        verdict = "confirm"
    return ExecutionModePrediction(
        way, verdict, causes=causes, needs=[convert_need_to_reason(need) for need in needs]
    )


def compute_step_outcome(judgement: Evaluation) -> Literal["execute", "restrict", "defer", "refuse"]:
    """The outcome for the whole step. It is `restrict` if only a part of the outputs may be made."""
    modes = [judged.outcome.mode for judged in judgement.classes]
    if all(mode is OutcomeKind.EXECUTE for mode in modes):
        return "execute"
    if any(mode.rank >= OutcomeKind.RESTRICT.rank for mode in modes):
        return "restrict"
    return "defer" if OutcomeKind.DEFER in modes else "refuse"
