"""Decides on runs before their launch, explains their later steps, and backs off from refused scheduled runs.

If the inputs of a step exist, the launch asks for the step as the step itself would. With the same facts, the step
later finds its intent and its permit again. A step that reads an output of its own run cannot be asked for before that
output is made. Such a step is explained, so that a run that cannot succeed does not begin.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from comity.node.client.launch_schemas import (
    LAUNCHED_LATER_MAX,
    LAUNCHED_STEPS_MAX,
    HeldRunStatus,
    LaunchRequest,
    LaunchStepSpec,
)
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import CodedReason, ExplainResponse, StepRequest, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.evidence import has_device_evidence
from comity.node.derived_state.step_responses import PERMITTED, UNGOVERNED, UNSETTLED
from comity.node.intents.deciding.decisions import resolve_step_decision, submit_step
from comity.node.intents.deciding.explanations import explain_step
from comity.node.intents.drafting.coalition_drafts import (
    CoalitionDraft,
    draft_step_intents,
    is_step_in_audit_mode,
)
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.intents.drafting.drafts import IntentDraft, build_draft_evaluation_context
from comity.node.intents.runs import held_run_updates
from comity.protocol.limits import ITEMS_MAX
from comity.protocol.serialization.encoding import pack
from comity.protocol.serialization.identifiers import sha256

REPEAT_S_MIN: Final = 60
REPEAT_S_MAX: Final = 3_600
"""A refused step of a run that nobody started by hand is asked for again after a pause that doubles, between these
bounds, or as soon as a record arrives that matters to it."""
REFUSALS_KEPT_MAX: Final = 1_024

WAITING: Final = frozenset(
    {
        "input_without_lineage",
        "governance_missing",
        "starting",
        "credential_missing",
        "crossing_not_agreed",
        "restore_unconfirmed",
        "store_set_back",
    }
)
"""Codes of problems that can be solved without changing the run. A step with such a problem is held, not refused. For
example, the automation's credential ended overnight, or its successor is issued a moment after its revocation."""


@dataclass(frozen=True, slots=True)
class _CachedRefusal:
    """A refused step of a run that nobody started by hand. `basis`: what the refusal rested on."""

    intent: bytes
    times: int
    until: int
    basis: bytes


class RefusalBackoff:
    """Remembers recent refusals.

    Without it, a schedule that runs every minute would make every member judge the same step every minute.
    """

    def __init__(self) -> None:
        self._refused: OrderedDict[bytes, _CachedRefusal] = OrderedDict()

    def get_active_refusal(self, dedup: bytes, now: int, basis: bytes) -> _CachedRefusal | None:
        known = self._refused.get(dedup)
        return known if known is not None and now < known.until and known.basis == basis else None

    def record_refusal(self, dedup: bytes, intent: bytes, now: int, basis: bytes) -> None:
        known = self._refused.pop(dedup, None)
        if known is not None and known.intent == intent:
            self._refused[dedup] = known
            return
        times = known.times + 1 if known is not None and known.basis == basis else 1
        pause = min(REPEAT_S_MIN * 2 ** (times - 1), REPEAT_S_MAX)
        self._refused[dedup] = _CachedRefusal(intent, times, now + pause, basis)
        while len(self._refused) > REFUSALS_KEPT_MAX:
            self._refused.popitem(last=False)


def _compute_joint_decision_basis(parts: Iterable[CoalitionDraft]) -> bytes:
    return b"".join(compute_decision_basis(part.core, part.chosen.draft) for part in parts)


def compute_decision_basis(core: CoalitionCore, written: IntentDraft) -> bytes:
    """A digest of what the answer to a step rests on. It stays equal until something new could change the answer.

    It covers:
    - the epoch, which names taxonomy and policies;
    - the records that an ask would name, such as credentials, the inputs' lineage and their owners' consents;
    - the records that speak against any of these.

    Records that came with the step itself are left out, because its evidence is different each time.
    """
    case = build_draft_evaluation_context(core, written)
    offered = {record.id for record in written.offered}
    against = {record.id for record in case.candidates}
    return sha256(pack([core.holdings.epoch.id, sorted(case.relied.keys() - offered), sorted(against)]))


def validate_launch_size(form: LaunchRequest) -> None:
    """Refuse (`form_invalid`) a launch with too many steps, outputs or inputs."""
    if len(form.steps) > LAUNCHED_STEPS_MAX:
        raise RequestRefusedError(
            "form_invalid", f"The request field `steps` can have at most {LAUNCHED_STEPS_MAX} entries.", 422
        )
    if len(form.later) > LAUNCHED_LATER_MAX:
        raise RequestRefusedError(
            "form_invalid",
            f"The request field `later` can have at most {LAUNCHED_LATER_MAX} entries. It lists the steps"
            " that read outputs of the same run.",
            422,
        )
    for unit in (*form.steps, *form.later):
        if len(unit.outputs) > ITEMS_MAX or len(unit.inputs) > ITEMS_MAX:
            raise RequestRefusedError(
                "form_invalid",
                f"The step {unit.step[:64]} can have at most {ITEMS_MAX} outputs and {ITEMS_MAX} inputs.",
                422,
            )


def build_step_request(form: LaunchRequest, unit: LaunchStepSpec) -> StepRequest:
    """A step of a launch as it will ask for itself."""
    return StepRequest(
        orchestrator=form.orchestrator,
        run=form.run,
        step=unit.step,
        job=form.job,
        code=form.code,
        outputs=unit.outputs,
        inputs=unit.inputs,
        location=form.location,
        revision=form.revision,
        purpose=unit.purpose or form.purpose,
        credential=form.credential,
        ticket=form.ticket,
        context=form.context,
        continues=form.continues,
        resumes=form.resumes,
        configuration=form.configuration,
        going=form.going,
        together=unit.together,
        sources=form.sources,
    )


def submit_launched_step(
    core: CoalitionCore,
    form: LaunchRequest,
    unit: LaunchStepSpec,
    defaults: StepDefaults,
    repeats: RefusalBackoff,
) -> StepResponse:
    """File the intent of one step of a launch. If that is refused, the answer says why."""
    asked = build_step_request(form, unit)
    try:
        if asked.context is not None and any(
            has_device_evidence(other, asked.context) for other in core.coalitions
        ):
            # The run has no process yet that could attest. If nothing else is missing, the step asks by itself.
            everybody = frozenset(name for other in core.coalitions for name in other.holdings.epoch.members)
            if explain_launched_step(core, form, unit, defaults, everybody).outcome in PERMITTED:
                return UNGOVERNED
            asked = replace(asked, context=replace(asked.context, device=""))
        parts = draft_step_intents(core, asked, defaults) if form.recurring else []
        known = (
            repeats.get_active_refusal(
                parts[0].chosen.draft.dedup, core.clock.now(), _compute_joint_decision_basis(parts)
            )
            if parts
            else None
        )
        if known is None or parts[0].core.requester.get_tracked_intent(known.intent) is None:
            return submit_step(core, asked, defaults)
        refusal = resolve_step_decision(core, known.intent)
        term = CodedReason(
            "refused_before",
            {"until": known.until},
            message=(
                "an identical step was refused earlier, so it will not be put to another vote until later"
                " or until its evidence changes"
            ),
        )
        return replace(refusal, causes=[*refusal.causes, term])
    except RequestRefusedError as exc:
        term = _convert_error_to_cause(exc)
        if exc.code in WAITING:
            return StepResponse(intent="", outcome="defer", causes=[term], needs=[term])
        return StepResponse(intent="", outcome="refuse", causes=[term])


def record_recurring_refusals(
    core: CoalitionCore,
    form: LaunchRequest,
    answers: Iterable[tuple[LaunchStepSpec, StepResponse]],
    defaults: StepDefaults,
    repeats: RefusalBackoff,
) -> None:
    """Remember the refused steps of a run that nobody started by hand."""
    for unit, decision in answers:
        is_refused = form.recurring and decision.outcome == "refuse" and decision.intent
        if is_refused and (parts := draft_step_intents(core, build_step_request(form, unit), defaults)):
            dedup = parts[0].chosen.draft.dedup
            repeats.record_refusal(
                dedup, bytes.fromhex(decision.intent), core.clock.now(), _compute_joint_decision_basis(parts)
            )


def explain_launched_step(
    core: CoalitionCore,
    form: LaunchRequest,
    unit: LaunchStepSpec,
    defaults: StepDefaults,
    reachable: frozenset[str],
) -> ExplainResponse:
    """Explain what would be decided on a step that cannot be asked for yet."""
    asked = build_step_request(form, unit)
    try:
        if is_step_in_audit_mode(core, asked):
            return ExplainResponse(outcome="ungoverned")
        return explain_step(core, asked, defaults, reachable)
    except RequestRefusedError as exc:
        return ExplainResponse(
            outcome="defer" if exc.code in WAITING else "refuse", causes=[_convert_error_to_cause(exc)]
        )


def get_run_status(core: CoalitionCore, run: str) -> HeldRunStatus:
    """The standing of a run: what it is held for, or else the newest intent of each of its steps."""
    held = held_run_updates.poll_held_run_status(core, run)
    if held is not None:
        return held
    steps: dict[str, StepResponse] = {}
    for coalition in core.coalitions:
        for row in coalition.store.list_intents(run=run):
            if row.step not in steps and coalition.requester.get_tracked_intent(row.intent) is not None:
                steps[row.step] = resolve_step_decision(coalition, row.intent)
    if not steps:
        return HeldRunStatus(run, "unknown")
    waits = any(reply.outcome in UNSETTLED for reply in steps.values())
    return HeldRunStatus(run, "waits" if waits else "decided", steps)


def _convert_error_to_cause(exc: RequestRefusedError) -> CodedReason:
    return CodedReason(exc.code, message=format_clause(exc.message, exc.hint))
