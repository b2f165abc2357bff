"""Tracks held runs, which are paused in the queue until their steps are permitted.

The module stores what each run is waiting for, reports when the run can proceed, and withdraws stale intents.

Waiting is tracked by run rather than by intent, for two reasons. Several runs that request the same work can wait for
one intent, and a run with a missing input has no intent at all. A run is tracked until it proceeds or the queue reports
that it has ended. These functions run on the worker thread.
"""

from __future__ import annotations

import base64
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final

import msgspec

from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
from comity.node.client.launch_schemas import AbandonRunResponse, HeldRunStatus, LaunchRequest, LaunchStepSpec
from comity.node.client.step_schemas import CodedReason, StepRequest, StepResponse
from comity.node.client.workload_schemas import parse_workload_name
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.core.heads import is_intent_outdated
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.evidence import has_device_evidence, uses_challenges
from comity.node.derived_state.held_run_lookup import (
    UNPOLLED_S_MAX,
    HeldRun,
    HeldStep,
    decode_held_run,
    find_held_run,
    get_held_run_store,
    list_held_runs,
)
from comity.node.derived_state.intent_status import has_conflicting_outputs
from comity.node.derived_state.step_responses import PENDING_OUTCOMES, UNGOVERNED_RESPONSE, WITHDRAWN_CAUSE
from comity.node.intents.deciding.decisions import resolve_step_decision
from comity.node.intents.deciding.intent_submission import withdraw_intent
from comity.node.intents.drafting.coalition_drafts import find_unavailable_inputs
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import collect_output_columns, get_original_run_id
from comity.node.store.rows import RunRow
from comity.protocol.bodies.execution import Intent
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256

POLL_SAVE_INTERVAL_S: Final = 3_600
"""Minimum interval between saving the time at which a queue last polled a run. The queue polls every second."""
REQUESTER_WAIT_S: Final = 900
"""How long after an intent is signed its requester may still be waiting: ten minutes, plus a margin for delays."""
WATCHED_INPUTS_MAX: Final = 64
"""Maximum number of missing inputs that are watched for one waiting step. With more, the run is resubmitted
periodically.
"""
PARTITIONS_LISTED_MAX: Final = 8
"""Maximum number of partitions displayed for one asset."""


# Storing and removing held runs


def update_held_run(
    core: CoalitionCore,
    request: LaunchRequest,
    responses: Iterable[tuple[LaunchStepSpec, StepResponse]],
    workload: str = "",
) -> str:
    """Store what a run is waiting for if it must be held in the queue, or clear that state if it can proceed.

    Returns:
        Usually an empty string. If this run was launched automatically and duplicates an earlier held run, the earlier
            run's ID is returned, and this run must not be held.
    """
    step_responses = list(responses)
    stored_run = find_held_run(core, request.run)
    origin = request.continues or request.run
    run_ids = frozenset((origin, *request.resumes))
    previous_intents = _collect_intent_ids(stored_run.steps) if stored_run is not None else frozenset[str]()
    current_intents = frozenset(response.intent for _, response in step_responses if response.intent)
    if not request.holds or all(response.outcome not in PENDING_OUTCOMES for _, response in step_responses):
        get_held_run_store(core).delete_run(request.run)
        withdraw_orphaned_intents(core, run_ids, previous_intents - current_intents)
        return ""
    since = stored_run.since if stored_run is not None else core.clock.now()
    dedup_key = _compute_run_dedup_key(request, step_responses, workload)
    duplicate_run = (
        _find_duplicate_held_run(core, request, dedup_key, since, stored_run) if request.recurring else ""
    )
    if duplicate_run:
        get_held_run_store(core).delete_run(request.run)
        withdraw_orphaned_intents(core, run_ids, previous_intents | current_intents)
        return duplicate_run
    realm = predict_environment(core, request.credential, request.ticket)
    steps = [
        _build_held_step(core, launched_step, response, realm)
        for launched_step, response in step_responses
        if response.outcome != "ungoverned"
    ]
    output_assets: set[str] = set()
    for launched_step in (*request.steps, *request.later):
        output_assets.update(resolve_asset_id(core, output.asset) for output in launched_step.outputs)
    # Preserve a ticket that someone signed while the run was being requested without it.
    ticket = (
        stored_run.ticket if stored_run is not None and len(stored_run.ticket) > len(request.ticket) else ""
    )
    purposes = {
        launched_step.purpose or request.purpose for launched_step in (*request.steps, *request.later)
    }
    run_state = HeldRun(
        request.run,
        origin,
        request.job,
        request.purpose,
        since,
        steps,
        request.resumes,
        sorted(output_assets),
        ticket,
        purposes=len(purposes) > 1,
        asked_with=request.ticket,
        workload=workload,
        has_device=any(has_device_evidence(c, request.context) for c in core.coalitions),
    )
    state = msgspec.json.encode(run_state)
    updated = core.clock.now()
    get_held_run_store(core).save_run(RunRow(request.run, same=dedup_key, state=state, updated=updated))
    # The run no longer waits for these intents, because their inputs have newer versions.
    withdraw_orphaned_intents(core, run_ids, previous_intents - current_intents)
    return ""


def _find_duplicate_held_run(
    core: CoalitionCore, request: LaunchRequest, dedup_key: bytes, since: int, stored_run: HeldRun | None
) -> str:
    """Return the ID of an earlier held run that is waiting for the same work, or an empty string if there is none."""
    polled_since = core.clock.now() - UNPOLLED_S_MAX
    for row in get_held_run_store(core).list_runs(same=dedup_key):
        other = decode_held_run(row)
        earlier = stored_run is None or (other.since, other.run) < (since, request.run)
        if other.run != request.run and earlier and row.updated >= polled_since:
            return other.run
    return ""


def cancel_held_run(core: CoalitionCore, run: str) -> AbandonRunResponse:
    """Stop tracking a queued run that will not proceed, and withdraw its undecided intents.

    An intent is not withdrawn if something else is waiting for it:

    - Another run that is paused in the queue may be waiting for the same intent. That run takes the intent over, and
      the intent is withdrawn when the last such run ends.
    - The intent may have been submitted by a run that is already executing. One of that run's steps is then waiting for
      the decision.
    """
    run_state = find_held_run(core, run)
    if run_state is None:
        return AbandonRunResponse([])
    get_held_run_store(core).delete_run(run)
    return AbandonRunResponse(
        withdraw_orphaned_intents(core, run_state.intent_owner_runs, _collect_intent_ids(run_state.steps))
    )


def save_held_run_ticket(core: CoalitionCore, run_state: HeldRun, ticket: SignedRecord) -> None:
    """Store a newly signed launch ticket with a held run, so that the queue resubmits the run with the ticket."""
    row = get_held_run_store(core).get_run(run_state.run)
    if row is not None:
        existing_tickets = base64.b64decode(run_state.ticket or run_state.asked_with)
        signed = replace(run_state, ticket=base64.b64encode(existing_tickets + ticket.to_bytes()).decode())
        get_held_run_store(core).save_run(replace(row, state=msgspec.json.encode(signed)))


def _collect_intent_ids(steps: Iterable[HeldStep]) -> frozenset[str]:
    return frozenset(step.intent for step in steps if step.intent)


def withdraw_orphaned_intents(
    core: CoalitionCore, run_ids: frozenset[str], intents: frozenset[str]
) -> list[str]:
    """Withdraw those of the given intents that are undecided and belong to one of the runs in `run_ids`.

    If a run that is held in the queue is waiting for such an intent, the intent is transferred to that run instead.

    Returns:
        The IDs of the intents that were withdrawn.
    """
    if not intents:
        return []
    waiting_run_by_intent = {
        intent: other for other in list_held_runs(core) for intent in _collect_intent_ids(other.steps)
    }
    withdrawn: list[str] = []
    for intent in sorted(intents):
        for coalition, intent_id in list_linked_intents(core, bytes.fromhex(intent)):
            tracked = coalition.requester.get_tracked_intent(intent_id)
            row = coalition.store.get_intent(intent_id)
            if (
                tracked is None
                or row is None
                or tracked.status not in UNDECIDED_STATUSES
                or row.run not in run_ids
            ):
                continue
            waiting_run = waiting_run_by_intent.get(intent)
            if waiting_run is not None:
                coalition.store.save_intent(replace(row, run=waiting_run.origin))
            else:
                withdraw_intent(coalition, intent_id)
                withdrawn.append(intent_id.hex())
    return withdrawn


def withdraw_outdated_intents(core: CoalitionCore) -> list[bytes]:
    """Withdraw undecided intents that can no longer succeed, so that people are no longer asked to approve them.

    An intent can no longer succeed in any of these cases:

    - Another write has taken the version number of the intent's output.
    - The intent's inputs have newer versions.
    - The intent's credential or launch ticket has expired.

    The withdrawal is postponed as long as a queued run or a running program may still be waiting for the intent. A step
    that still wants to do the work submits a new intent, with the next version number and the latest inputs.

    An intent that is dated in the future because of an incorrect clock is always withdrawn.
    """
    awaited_intents = {step.intent for run_state in list_held_runs(core) for step in run_state.steps}
    cutoff = core.clock.now() - REQUESTER_WAIT_S
    withdrawn: list[bytes] = []
    if core.is_disk_reverted:
        return withdrawn
    for tracked in core.requester.list_active_intents():
        intent = tracked.intent
        if tracked.status not in UNDECIDED_STATUSES:
            continue
        if tracked.is_from_future(core.clock.now()):
            withdraw_intent(core, intent.id)
            withdrawn.append(intent.id)
            continue
        if intent.header.at > cutoff:
            continue
        if list_linked_intents(core, intent.id)[0][1].hex() in awaited_intents:
            continue
        if is_intent_outdated(core, intent):
            withdraw_intent(core, intent.id)
            withdrawn.append(intent.id)
    return withdrawn


def _compute_run_dedup_key(
    request: LaunchRequest, responses: list[tuple[LaunchStepSpec, StepResponse]], workload: str
) -> bytes:
    """Compute a hash that identifies queued runs with the same outputs, code, config, inputs, and credentials.

    The hash includes the steps' intent IDs, which depend on the input versions. A step that has no intent yet
    contributes no input versions.
    """
    step_keys = [
        [u.step, u.purpose, [[o.asset, o.partition] for o in u.outputs]]
        for u in (*request.steps, *request.later, *request.unsubmitted)
    ]
    inputs = [[i.asset, i.partition] for u in request.steps for i in u.inputs]
    pending_intents = [
        [launched_step.step, response.intent]
        for launched_step, response in responses
        if response.outcome in PENDING_OUTCOMES
    ]
    run_fields = [
        request.job,
        request.code,
        request.configuration,
        request.purpose,
        request.credential,
        request.ticket,
        *([workload] if workload else []),
    ]
    return sha256(
        msgspec.json.encode([run_fields, sorted(step_keys), sorted(inputs), sorted(pending_intents)])
    )


def _build_held_step(
    core: CoalitionCore, launched_step: LaunchStepSpec, response: StepResponse, realm: str
) -> HeldStep:
    if response.intent:
        return HeldStep(launched_step.step, response.intent)
    slots: dict[str, list[str]] = {}
    for output in launched_step.outputs:
        slots.setdefault(f"{core.identity.member}/{output.asset}", []).append(output.partition)
    assets = [
        {"asset": asset, "items": len(partitions), "partitions": partitions[:PARTITIONS_LISTED_MAX]}
        for asset, partitions in sorted(slots.items())
    ]
    read = ((entry.asset, entry.partition) for entry in launched_step.inputs)
    missing_inputs = find_unavailable_inputs(
        core, read, realm, collect_output_columns(core, launched_step.outputs)
    )
    return HeldStep(
        launched_step.step,
        "",
        assets,
        response.outcome,
        response.causes,
        missing_inputs[:WATCHED_INPUTS_MAX],
        realm,
        launched_step.purpose,
    )


# Status of held runs


def poll_held_run_status(
    core: CoalitionCore, run: str, without_quorum: Collection[str] = ()
) -> HeldRunStatus | None:
    """Return the status of a run that is held in the queue, or `None` if the run is not held.

    The time of the poll is recorded. The status `ready` means that the run should be resubmitted, which is the case if
    any of these is true:

    - The run has received a launch ticket.
    - An input that was missing now exists.
    - The coalitions that a step was waiting for are no longer among those named in `without_quorum`.
    - One of the run's intents can no longer succeed.
    - One of the run's steps is now in audit mode.
    """
    row = get_held_run_store(core).get_run(run)
    if row is None:
        return None
    now = core.clock.now()
    if now - row.updated >= POLL_SAVE_INTERVAL_S:
        get_held_run_store(core).save_run(replace(row, updated=now))
    run_state = decode_held_run(row)
    if run_state.ticket:
        return HeldRunStatus(run, "ready", ticket=run_state.ticket)
    if any(_is_intent_lost(core, step) for step in run_state.steps):
        return HeldRunStatus(run, "unknown")
    steps = {
        step.step: adjust_response_for_launch(
            core, _build_held_step_response(core, step), has_device=run_state.has_device
        )
        for step in run_state.steps
    }
    if any(WITHDRAWN_CAUSE in response.causes for response in steps.values()):
        return HeldRunStatus(run, "withdrawn", steps)
    for step in run_state.steps:
        if _has_new_input(core, step) or _is_intent_outdated(core, step) or _is_in_audit_mode(core, step):
            return HeldRunStatus(run, "ready", steps)
        if step.outcome == "held" and all(
            cause.parameters.get("coalition") not in without_quorum for cause in step.causes
        ):
            return HeldRunStatus(run, "ready", steps)
    is_pending = any(response.outcome in PENDING_OUTCOMES for response in steps.values())
    return HeldRunStatus(run, "waits" if is_pending else "decided", steps)


def adjust_response_for_launch(
    core: CoalitionCore, response: StepResponse, *, has_device: bool
) -> StepResponse:
    """Let a run launch if its step is deferred only for attestation evidence, which requires the step to run.

    In that case, the node's deferral is replaced with a response that lets the run leave the queue. Any other response
    is returned unchanged.
    """

    def can_step_satisfy(need: CodedReason) -> bool:
        if need.code == "fresh":
            return any(map(uses_challenges, core.coalitions))
        return has_device and (need.code == "tier" or need.parameters.get("type") == "trust")

    can_launch = response.outcome == "defer" and response.needs and all(map(can_step_satisfy, response.needs))
    # When the step runs, it resumes this intent along with its approvals.
    return replace(UNGOVERNED_RESPONSE, intent=response.intent) if can_launch else response


def _is_intent_lost(core: CoalitionCore, step: HeldStep) -> bool:
    """Check whether the node process has lost track of the intent that a step of a queued run is waiting for.

    If so, the run must be resubmitted.
    """
    lost = (
        coalition_core.store.get_intent(intent_id)
        for coalition_core, intent_id in _list_untracked_intents(core, step)
    )
    return any(row is None or row.status != "withdrawn" for row in lost)


def _list_linked_intents(core: CoalitionCore, step: HeldStep) -> list[tuple[CoalitionCore, bytes]]:
    return list_linked_intents(core, bytes.fromhex(step.intent)) if step.intent else []


def _list_untracked_intents(core: CoalitionCore, step: HeldStep) -> list[tuple[CoalitionCore, bytes]]:
    return [
        (coalition_core, intent_id)
        for coalition_core, intent_id in _list_linked_intents(core, step)
        if coalition_core.requester.get_tracked_intent(intent_id) is None
    ]


def _build_held_step_response(core: CoalitionCore, step: HeldStep) -> StepResponse:
    if not step.intent:
        return StepResponse(intent="", outcome="defer", causes=step.causes, needs=step.causes)
    if _list_untracked_intents(core, step):
        # The intent was withdrawn before the node last restarted.
        return StepResponse(intent=step.intent, outcome="refuse", causes=[WITHDRAWN_CAUSE])
    return resolve_step_decision(core, bytes.fromhex(step.intent))


def _has_new_input(core: CoalitionCore, step: HeldStep) -> bool:
    return bool(step.lacks) and len(find_unavailable_inputs(core, step.lacks, step.realm)) < len(step.lacks)


def _is_intent_outdated(core: CoalitionCore, step: HeldStep) -> bool:
    """Check whether a held step's intent can no longer succeed, in which case the run must be resubmitted."""
    tracked_intents = (
        (coalition_core, coalition_core.requester.get_tracked_intent(intent_id))
        for coalition_core, intent_id in _list_linked_intents(core, step)
    )
    return any(
        is_intent_outdated(coalition_core, tracked.intent)
        for coalition_core, tracked in tracked_intents
        if tracked is not None and tracked.status in UNDECIDED_STATUSES
    )


def _is_in_audit_mode(core: CoalitionCore, step: HeldStep) -> bool:
    """Check whether all outputs of a held step are now in audit mode, so that the step no longer has to wait."""
    intents = (
        coalition_core.record_set.get(intent_id, Intent)
        for coalition_core, intent_id in _list_linked_intents(core, step)
    )
    slots = [group.asset for intent in intents if intent is not None for group in intent.body.classes]
    outputs = slots or [str(entry["asset"]) for entry in step.assets]
    return bool(outputs) and all(map(core.read_audit_mode().covers, outputs))


def withdraw_replaced_intents(core: CoalitionCore, request: StepRequest, intent: str) -> None:
    """Withdraw a step's earlier undecided intents in the same run, now that `intent` has replaced them.

    Otherwise, people would approve a request that nobody is waiting for. An intent that a held run is waiting for is
    not withdrawn, and only a trusted workload itself can replace its intents.
    """
    if not intent or not request.run:
        return
    run = get_original_run_id(request)
    older = set[str]()
    for coalition, intent_id in list_linked_intents(core, bytes.fromhex(intent)):
        newer = coalition.record_set.get(intent_id, Intent)
        for row in coalition.store.list_intents(run=run, step=request.step):
            if row.intent == intent_id or row.status not in UNDECIDED_STATUSES:
                continue
            old = coalition.record_set.get(row.intent, Intent)
            if (
                old is not None
                and newer is not None
                and parse_workload_name(old.body.requester) in ("", parse_workload_name(newer.body.requester))
                and has_conflicting_outputs(old, newer, by_generation=False)
            ):
                older.add(list_linked_intents(coalition, old.id)[0][1].hex())
    withdraw_orphaned_intents(core, frozenset((run,)), frozenset(older))
