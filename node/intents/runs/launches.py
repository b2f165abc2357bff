"""Gets decisions on a run's steps before the run launches, so that a run that can't succeed doesn't start.

If a step's inputs already exist, its intent is submitted in advance. When the step runs, it reuses that intent and its
permit, as long as nothing has changed. If a step reads an output of the same run, its intent can't be submitted yet, so
the decision is only predicted.

The module also delays resubmitting scheduled runs that were recently refused.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from comity.node.client.command_schemas import ExplainResponse
from comity.node.client.launch_schemas import (
    LAUNCH_LATER_STEPS_MAX,
    LAUNCH_STEPS_MAX,
    HeldRunStatus,
    LaunchRequest,
    LaunchStepSpec,
)
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason, StepRequest, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.evidence import has_device_evidence
from comity.node.derived_state.step_responses import PENDING_OUTCOMES, PERMITTED_OUTCOMES, UNGOVERNED_RESPONSE
from comity.node.derived_state.unconfirmed_restore import convert_error_to_cause
from comity.node.intents.deciding.decisions import resolve_step_decision, submit_step
from comity.node.intents.deciding.explanations import explain_step
from comity.node.intents.drafting.coalition_drafts import (
    CoalitionDraft,
    draft_step_intents,
    is_step_in_audit_mode,
)
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, predict_environment
from comity.node.intents.drafting.deciding_coalitions import split_step_by_coalition
from comity.node.intents.drafting.drafts import IntentDraft, build_draft_evaluation_context
from comity.node.intents.runs import held_run_updates
from comity.protocol.limits import INTENT_PARTITIONS_MAX
from comity.protocol.serialization.encoding import pack
from comity.protocol.serialization.identifiers import sha256

BACKOFF_S_MIN: Final = 60
BACKOFF_S_MAX: Final = 3_600
"""The upper bound of the exponential backoff, which starts at `BACKOFF_S_MIN`, for refused steps of automatic runs.

A step is resubmitted sooner if a record arrives that could change the decision.
"""
CACHED_REFUSALS_MAX: Final = 1_024

RETRYABLE_CODES: Final = frozenset(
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
"""Error codes for problems that can be fixed without changing the run, so that the step is held instead of refused.

For example, the automation credential may have expired overnight, or its replacement may be issued shortly after its
revocation.
"""


@dataclass(frozen=True, slots=True)
class _CachedRefusal:
    """A cached refusal of a step in a run that was not launched manually.

    `basis` is a digest of the records on which the refusal was based.
    """

    intent: bytes
    count: int
    until: int
    basis: bytes


class RefusalBackoff:
    """A cache of recently refused steps that delays resubmitting them, with exponential backoff.

    Without it, a schedule that runs every minute would make every member evaluate the same step every minute.
    """

    def __init__(self) -> None:
        self._refused: OrderedDict[bytes, _CachedRefusal] = OrderedDict()

    def get_active_refusal(self, dedup: bytes, now: int, basis: bytes) -> _CachedRefusal | None:
        cached = self._refused.get(dedup)
        return cached if cached is not None and now < cached.until and cached.basis == basis else None

    def record_refusal(self, dedup: bytes, intent: bytes, now: int, basis: bytes) -> None:
        cached = self._refused.pop(dedup, None)
        if cached is not None and cached.intent == intent:
            self._refused[dedup] = cached
            return
        count = cached.count + 1 if cached is not None and cached.basis == basis else 1
        backoff_s = min(BACKOFF_S_MIN * 2 ** (count - 1), BACKOFF_S_MAX)
        self._refused[dedup] = _CachedRefusal(intent, count, now + backoff_s, basis)
        while len(self._refused) > CACHED_REFUSALS_MAX:
            self._refused.popitem(last=False)


def _compute_joint_decision_basis(drafts: Iterable[CoalitionDraft]) -> bytes:
    return b"".join(
        compute_decision_basis(coalition_draft.core, coalition_draft.chosen.draft)
        for coalition_draft in drafts
    )


def compute_decision_basis(core: CoalitionCore, intent_draft: IntentDraft) -> bytes:
    """Compute a digest of the records that a step's decision depends on.

    The digest stays the same until something arrives that could change the decision. It covers:

    - The epoch, which identifies the taxonomy and the policies.
    - The records that voters would consult, such as credentials, the inputs' lineage, and their owners' consents.
    - Records that could disqualify any of the above, such as revocations.

    Records that the step itself supplied are excluded, because a step's attestation evidence is different every time.
    """
    context = build_draft_evaluation_context(core, intent_draft)
    attached_ids = {record.id for record in intent_draft.attached_records}
    adverse_ids = {record.id for record in context.candidates}
    return sha256(
        pack(
            [
                core.record_set.epoch.id,
                sorted(context.dependency_records.keys() - attached_ids),
                sorted(adverse_ids),
            ]
        )
    )


def validate_launch_size(request: LaunchRequest) -> None:
    """Refuse a launch request with `form_invalid` if it has too many steps, outputs, or inputs."""
    if len(request.steps) > LAUNCH_STEPS_MAX:
        raise RequestRefusedError(
            "form_invalid", f"The request field `steps` can have at most {LAUNCH_STEPS_MAX} entries.", 422
        )
    if len(request.later) > LAUNCH_LATER_STEPS_MAX:
        raise RequestRefusedError(
            "form_invalid",
            f"The request field `later` can have at most {LAUNCH_LATER_STEPS_MAX} entries. It lists the steps"
            " that read outputs of the same run.",
            422,
        )
    for launched_step in (*request.steps, *request.later):
        if (
            len(launched_step.outputs) > INTENT_PARTITIONS_MAX
            or len(launched_step.inputs) > INTENT_PARTITIONS_MAX
        ):
            raise RequestRefusedError(
                "form_invalid",
                f"The step {launched_step.step[:64]} can have at most {INTENT_PARTITIONS_MAX} outputs and"
                f" {INTENT_PARTITIONS_MAX} inputs.",
                422,
            )


def build_step_request(request: LaunchRequest, launched_step: LaunchStepSpec) -> StepRequest:
    """Build the request that one step of a launched run will send when it executes."""
    return StepRequest(
        orchestrator=request.orchestrator,
        run=request.run,
        step=launched_step.step,
        job=request.job,
        code=request.code,
        outputs=launched_step.outputs,
        inputs=launched_step.inputs,
        location=request.location,
        revision=request.revision,
        purpose=launched_step.purpose or request.purpose,
        credential=request.credential,
        ticket=request.ticket,
        context=request.context,
        continues=request.continues,
        resumes=request.resumes,
        configuration=request.configuration,
        going=request.going,
        together=launched_step.together,
        sources=request.sources,
    )


def submit_launched_step(
    core: CoalitionCore,
    request: LaunchRequest,
    launched_step: LaunchStepSpec,
    defaults: StepDefaults,
    backoff: RefusalBackoff,
) -> StepResponse:
    """Submit the intent for one step of a run before launch, returning any error as a cause in the response."""
    step_request = build_step_request(request, launched_step)
    try:
        if step_request.context is not None and any(
            has_device_evidence(other, step_request.context) for other in core.coalitions
        ):
            # The run has no process yet that could provide attestation. If nothing else is missing, let the step submit
            # its own request.
            all_members = frozenset(
                name for other in core.coalitions for name in other.record_set.epoch.members
            )
            if (
                explain_launched_step(core, request, launched_step, defaults, all_members).outcome
                in PERMITTED_OUTCOMES
            ):
                return UNGOVERNED_RESPONSE
            step_request = replace(step_request, context=replace(step_request.context, device=""))
        drafts = draft_step_intents(core, step_request, defaults) if request.recurring else []
        cached = (
            backoff.get_active_refusal(
                drafts[0].chosen.draft.dedup, core.clock.now(), _compute_joint_decision_basis(drafts)
            )
            if drafts
            else None
        )
        if cached is None or drafts[0].core.requester.get_tracked_intent(cached.intent) is None:
            return submit_step(core, step_request, defaults)
        refusal = resolve_step_decision(core, cached.intent)
        cause = CodedReason(
            "refused_before",
            {"until": cached.until},
            message=(
                "an identical step was refused earlier, so it will not be put to another vote until later"
                " or until its evidence changes"
            ),
        )
        return replace(refusal, causes=[*refusal.causes, cause])
    except RequestRefusedError as exc:
        cause = convert_error_to_cause(exc)
        if exc.code in RETRYABLE_CODES:
            return StepResponse(intent="", outcome="defer", causes=[cause], needs=[cause])
        return StepResponse(intent="", outcome="refuse", causes=[cause])


def record_recurring_refusals(
    core: CoalitionCore,
    request: LaunchRequest,
    responses: Iterable[tuple[LaunchStepSpec, StepResponse]],
    defaults: StepDefaults,
    backoff: RefusalBackoff,
) -> None:
    """Record the refused steps of a run that was not launched manually, so that resubmitting them is delayed."""
    for launched_step, decision in responses:
        is_refused = request.recurring and decision.outcome == "refuse" and decision.intent
        if is_refused and (
            drafts := draft_step_intents(core, build_step_request(request, launched_step), defaults)
        ):
            dedup = drafts[0].chosen.draft.dedup
            backoff.record_refusal(
                dedup, bytes.fromhex(decision.intent), core.clock.now(), _compute_joint_decision_basis(drafts)
            )


def explain_launched_step(
    core: CoalitionCore,
    request: LaunchRequest,
    launched_step: LaunchStepSpec,
    defaults: StepDefaults,
    reachable: frozenset[str],
) -> ExplainResponse:
    """Predict the decision on a step of a launched run whose intent cannot be submitted yet."""
    step_request = build_step_request(request, launched_step)
    try:
        if is_step_in_audit_mode(core, step_request):
            return ExplainResponse(outcome="ungoverned")
        return explain_step(core, step_request, defaults, reachable)
    except RequestRefusedError as exc:
        return ExplainResponse(
            outcome="defer" if exc.code in RETRYABLE_CODES else "refuse",
            causes=[convert_error_to_cause(exc)],
        )


def list_missing_quorums(
    core: CoalitionCore, request: StepRequest, without_quorum: Mapping[CoalitionCore, CodedReason]
) -> list[CodedReason]:
    """Return the cause of each coalition in `without_quorum` that will have to decide on a step."""
    try:
        if is_step_in_audit_mode(core, request):
            return []
        realm = predict_environment(core, request.credential, request.ticket)
        deciders = split_step_by_coalition(list(core.coalitions), request, realm).deciders
    except RequestRefusedError:
        # A quorum wouldn't help this step.
        return []
    return [without_quorum[decider] for decider in deciders if decider in without_quorum]


def get_run_status(core: CoalitionCore, run: str, without_quorum: Collection[str] = ()) -> HeldRunStatus:
    """Return whether a run is still waiting for decisions on its steps.

    For a run that is held in the queue, the status depends on what the run is waiting for. For any other run, it
    depends on the latest intent of each step. `without_quorum` names the coalitions that have no quorum.
    """
    held_status = held_run_updates.poll_held_run_status(core, run, without_quorum)
    if held_status is not None:
        return held_status
    steps: dict[str, StepResponse] = {}
    for coalition in core.coalitions:
        for row in coalition.store.list_intents(run=run):
            if row.step not in steps and coalition.requester.get_tracked_intent(row.intent) is not None:
                steps[row.step] = resolve_step_decision(coalition, row.intent)
    if not steps:
        return HeldRunStatus(run, "unknown")
    is_pending = any(response.outcome in PENDING_OUTCOMES for response in steps.values())
    return HeldRunStatus(run, "waits" if is_pending else "decided", steps)
