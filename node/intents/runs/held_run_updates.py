"""Remembers held runs and what their steps wait for, says when they may go on, and withdraws obsolete intents.

An intent belongs to one run, but other runs that ask for the same wait for it, too. A run whose input is missing has no
intent at all. The node therefore remembers what waits by run, until the run goes on or its queue reports that it has
ended. Functions of the core.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

import msgspec

from comity.attestation.state_machines.tracked_intent import UNDECIDED
from comity.node.client.launch_schemas import AbandonRunResponse, HeldRunStatus, LaunchRequest, LaunchStepSpec
from comity.node.client.step_schemas import CodedReason, StepRequest, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.core.heads import is_intent_outdated
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.evidence import has_device_evidence, uses_challenges
from comity.node.derived_state.held_run_lookup import (
    UNHEARD_S_MAX,
    HeldRun,
    HeldStep,
    decode_held_run,
    find_held_run,
    get_held_run_store,
    list_held_runs,
)
from comity.node.derived_state.intent_status import has_conflicting_outputs
from comity.node.derived_state.step_responses import UNGOVERNED, UNSETTLED, WITHDRAWN
from comity.node.intents.deciding.decisions import resolve_step_decision
from comity.node.intents.deciding.intent_submission import withdraw_intent
from comity.node.intents.drafting.coalition_drafts import find_unavailable_inputs
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import collect_output_columns, get_original_run_id
from comity.node.store.rows import RunRow
from comity.protocol.bodies.execution import Intent
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256

HEARD_EVERY_S: Final = 3_600
"""The least time between two notes in the store that a queue has asked for a run. The queue asks every second."""
WAITED_FOR_S: Final = 900
"""How long after the signing of an intent the program that asked may still wait: ten minutes, and it may be late."""
LACKING_MAX: Final = 64
"""Inputs of one step that are looked for while it waits. With more, its run is asked for again from time to time."""
PARTITIONS_LISTED_MAX: Final = 8
"""Partitions of one asset that are shown."""


# Remembering and forgetting


def update_held_run(
    core: CoalitionCore, form: LaunchRequest, answers: Iterable[tuple[LaunchStepSpec, StepResponse]]
) -> str:
    """Remember what a run waits for if it is held from now on, and forget a run that goes on.

    Returns the run that waits for the same already, if nobody started this one by hand. Then this one is not to be
    held.
    """
    answered = list(answers)
    known, origin = find_held_run(core, form.run), form.continues or form.run
    whose = frozenset((origin, *form.resumes))
    before = _collect_intent_ids(known.steps) if known is not None else frozenset[str]()
    now = frozenset(reply.intent for _, reply in answered if reply.intent)
    if not form.holds or all(reply.outcome not in UNSETTLED for _, reply in answered):
        get_held_run_store(core).delete_run(form.run)
        withdraw_orphaned_intents(core, whose, before - now)
        return ""
    since = known.since if known is not None else core.clock.now()
    same = _compute_run_dedup_key(form, answered)
    other = _find_duplicate_held_run(core, form, same, since, known) if form.recurring else ""
    if other:
        get_held_run_store(core).delete_run(form.run)
        withdraw_orphaned_intents(core, whose, before | now)
        return other
    realm = predict_environment(core, form.credential, form.ticket)
    steps = [
        _build_held_step(core, unit, reply, realm)
        for unit, reply in answered
        if reply.outcome != "ungoverned"
    ]
    makes = {
        resolve_asset_id(core, output.asset) for unit in (*form.steps, *form.later) for output in unit.outputs
    }
    # Somebody may sign while the run is asked for without a ticket.
    ticket = known.ticket if known is not None and len(known.ticket) > len(form.ticket) else ""
    purposes = {unit.purpose or form.purpose for unit in (*form.steps, *form.later)}
    held = HeldRun(
        form.run,
        origin,
        form.job,
        form.purpose,
        since,
        steps,
        form.resumes,
        sorted(makes),
        ticket,
        purposes=len(purposes) > 1,
        asked_with=form.ticket,
        has_device=any(has_device_evidence(c, form.context) for c in core.coalitions),
    )
    state, updated = msgspec.json.encode(held), core.clock.now()
    get_held_run_store(core).save_run(RunRow(form.run, same=same, state=state, updated=updated))
    # The run has waited for these intents until now. Their inputs have newer versions.
    withdraw_orphaned_intents(core, whose, before - now)
    return ""


def _find_duplicate_held_run(
    core: CoalitionCore, form: LaunchRequest, same: bytes, since: int, known: HeldRun | None
) -> str:
    """The run that waits for the same and did so first; empty if there is none."""
    heard = core.clock.now() - UNHEARD_S_MAX
    for row in get_held_run_store(core).list_runs(same=same):
        other = decode_held_run(row)
        earlier = known is None or (other.since, other.run) < (since, form.run)
        if other.run != form.run and earlier and row.updated >= heard:
            return other.run
    return ""


def cancel_held_run(core: CoalitionCore, run: str) -> AbandonRunResponse:
    """Forget a held run that will not go on. Its undecided intents are withdrawn, unless another run waits for them.

    If another held run waits for an intent, the intent belongs to that run from now on. It is withdrawn when the last
    such run ends. An intent that belongs to a run which is not held stays, because its step waits for the decision by
    itself.
    """
    held = find_held_run(core, run)
    if held is None:
        return AbandonRunResponse([])
    get_held_run_store(core).delete_run(run)
    return AbandonRunResponse(
        withdraw_orphaned_intents(core, held.intent_owner_runs, _collect_intent_ids(held.steps))
    )


def save_held_run_ticket(core: CoalitionCore, held: HeldRun, ticket: SignedRecord) -> None:
    """Remember that somebody has signed a launch ticket for a held run. The queue asks for the run again with it."""
    row = get_held_run_store(core).get_run(held.run)
    if row is not None:
        before = base64.b64decode(held.ticket or held.asked_with)
        signed = replace(held, ticket=base64.b64encode(before + ticket.to_bytes()).decode())
        get_held_run_store(core).save_run(replace(row, state=msgspec.json.encode(signed)))


def _collect_intent_ids(steps: Iterable[HeldStep]) -> frozenset[str]:
    return frozenset(step.intent for step in steps if step.intent)


def withdraw_orphaned_intents(
    core: CoalitionCore, whose: frozenset[str], intents: frozenset[str]
) -> list[str]:
    """Withdraw the undecided ones of some intents if they belong to the runs `whose` and no held run waits for them.

    If another held run waits for an intent, the intent is given to that run. Returns the intents that were withdrawn.
    """
    if not intents:
        return []
    heir_of = {intent: other for other in list_held_runs(core) for intent in _collect_intent_ids(other.steps)}
    withdrawn: list[str] = []
    for intent in sorted(intents):
        for coalition, own in list_linked_intents(core, bytes.fromhex(intent)):
            tracked, row = coalition.requester.get_tracked_intent(own), coalition.store.get_intent(own)
            if tracked is None or row is None or tracked.standing not in UNDECIDED or row.run not in whose:
                continue
            heir = heir_of.get(intent)
            if heir is not None:
                coalition.store.save_intent(replace(row, run=heir.origin))
            else:
                withdraw_intent(coalition, own)
                withdrawn.append(own.hex())
    return withdrawn


def withdraw_outdated_intents(core: CoalitionCore) -> list[bytes]:
    """Withdraw the undecided intents that can no longer succeed, unless a held run or a program may wait for them.

    Their slot is taken, their inputs have newer versions, or the authority under which they were asked for has ended.
    If the work is still wanted, it is asked for anew, for the next generation and with the newest inputs. Until the old
    intent is withdrawn, people at all members are asked to approve it. An intent that a wrong clock has dated is always
    withdrawn.
    """
    waited_for = {step.intent for held in list_held_runs(core) for step in held.steps}
    before = core.clock.now() - WAITED_FOR_S
    withdrawn: list[bytes] = []
    if core.is_disk_reverted:
        return withdrawn
    for tracked in core.requester.list_active_intents():
        intent = tracked.intent
        if tracked.standing not in UNDECIDED:
            continue
        if tracked.is_from_future(core.clock.now()):
            withdraw_intent(core, intent.id)
            withdrawn.append(intent.id)
            continue
        if intent.header.at > before:
            continue
        if list_linked_intents(core, intent.id)[0][1].hex() in waited_for:
            continue
        if is_intent_outdated(core, intent):
            withdraw_intent(core, intent.id)
            withdrawn.append(intent.id)
    return withdrawn


def _compute_run_dedup_key(form: LaunchRequest, answers: list[tuple[LaunchStepSpec, StepResponse]]) -> bytes:
    """Equal for runs that wait for the same: equal slots, code, configuration, inputs and authority.

    The intents contain the versions of the inputs. If a step has no intent, there is no version to compare yet.
    """
    units = [
        [u.step, u.purpose, [[o.asset, o.partition] for o in u.outputs]] for u in (*form.steps, *form.later)
    ]
    read = [[i.asset, i.partition] for u in form.steps for i in u.inputs]
    waits = [[unit.step, reply.intent] for unit, reply in answers if reply.outcome in UNSETTLED]
    whose = [form.job, form.code, form.configuration, form.purpose, form.credential, form.ticket]
    return sha256(msgspec.json.encode([whose, sorted(units), sorted(read), sorted(waits)]))


def _build_held_step(core: CoalitionCore, unit: LaunchStepSpec, answer: StepResponse, realm: str) -> HeldStep:
    if answer.intent:
        return HeldStep(unit.step, answer.intent)
    slots: dict[str, list[str]] = {}
    for output in unit.outputs:
        slots.setdefault(f"{core.identity.member}/{output.asset}", []).append(output.partition)
    assets = [
        {"asset": asset, "items": len(partitions), "partitions": partitions[:PARTITIONS_LISTED_MAX]}
        for asset, partitions in sorted(slots.items())
    ]
    read = ((entry.asset, entry.partition) for entry in unit.inputs)
    lacks = find_unavailable_inputs(core, read, realm, collect_output_columns(core, unit.outputs))
    return HeldStep(
        unit.step, "", assets, answer.outcome, answer.causes, lacks[:LACKING_MAX], realm, unit.purpose
    )


# Standing


def poll_held_run_status(core: CoalitionCore, run: str) -> HeldRunStatus | None:
    """The standing of a held run; None if nothing is remembered of the run.

    It is `ready` to ask again if it got a ticket or an input, an intent is overtaken, or a step is in audit mode.
    """
    row = get_held_run_store(core).get_run(run)
    if row is None:
        return None
    now = core.clock.now()
    if now - row.updated >= HEARD_EVERY_S:
        get_held_run_store(core).save_run(replace(row, updated=now))
    held = decode_held_run(row)
    if held.ticket:
        return HeldRunStatus(run, "ready", ticket=held.ticket)
    if any(_is_intent_lost(core, step) for step in held.steps):
        return HeldRunStatus(run, "unknown")
    steps = {
        step.step: adjust_response_for_launch(
            core, _build_held_step_response(core, step), has_device=held.has_device
        )
        for step in held.steps
    }
    if any(WITHDRAWN in reply.causes for reply in steps.values()):
        return HeldRunStatus(run, "withdrawn", steps)
    for step in held.steps:
        if _has_new_input(core, step) or _is_intent_outdated(core, step) or _is_in_audit_mode(core, step):
            return HeldRunStatus(run, "ready", steps)
    waits = any(reply.outcome in UNSETTLED for reply in steps.values())
    return HeldRunStatus(run, "waits" if waits else "decided", steps)


def adjust_response_for_launch(
    core: CoalitionCore, answer: StepResponse, *, has_device: bool
) -> StepResponse:
    """The answer to a step before its run is launched. A run is not held for evidence that only its steps can give."""

    def can_step_satisfy(need: CodedReason) -> bool:
        if need.code == "fresh":
            return any(map(uses_challenges, core.coalitions))
        return has_device and (need.code == "tier" or need.parameters.get("type") == "trust")

    goes_on = answer.outcome == "defer" and answer.needs and all(map(can_step_satisfy, answer.needs))
    # The step resumes the intent, with its approvals.
    return replace(UNGOVERNED, intent=answer.intent) if goes_on else answer


def _is_intent_lost(core: CoalitionCore, step: HeldStep) -> bool:
    """Whether this process does not pursue the intent that a step waits for. Then the run is asked for anew."""
    lost = (holder.store.get_intent(own) for holder, own in _list_untracked_intents(core, step))
    return any(row is None or row.status != "withdrawn" for row in lost)


def _list_linked_intents(core: CoalitionCore, step: HeldStep) -> list[tuple[CoalitionCore, bytes]]:
    return list_linked_intents(core, bytes.fromhex(step.intent)) if step.intent else []


def _list_untracked_intents(core: CoalitionCore, step: HeldStep) -> list[tuple[CoalitionCore, bytes]]:
    return [
        (holder, own)
        for holder, own in _list_linked_intents(core, step)
        if holder.requester.get_tracked_intent(own) is None
    ]


def _build_held_step_response(core: CoalitionCore, step: HeldStep) -> StepResponse:
    if not step.intent:
        return StepResponse(intent="", outcome="defer", causes=step.causes, needs=step.causes)
    if _list_untracked_intents(core, step):
        # It was withdrawn in a process before this one.
        return StepResponse(intent=step.intent, outcome="refuse", causes=[WITHDRAWN])
    return resolve_step_decision(core, bytes.fromhex(step.intent))


def _has_new_input(core: CoalitionCore, step: HeldStep) -> bool:
    return bool(step.lacks) and len(find_unavailable_inputs(core, step.lacks, step.realm)) < len(step.lacks)


def _is_intent_outdated(core: CoalitionCore, step: HeldStep) -> bool:
    """Whether the intent that a step waits for can no longer succeed. Then its run is asked for anew."""
    tracked_intents = (
        (holder, holder.requester.get_tracked_intent(own)) for holder, own in _list_linked_intents(core, step)
    )
    return any(
        is_intent_outdated(holder, tracked.intent)
        for holder, tracked in tracked_intents
        if tracked is not None and tracked.standing in UNDECIDED
    )


def _is_in_audit_mode(core: CoalitionCore, step: HeldStep) -> bool:
    """Whether everything that a step makes is in audit mode now, so that it need not wait any more."""
    intents = (holder.holdings.get(own, Intent) for holder, own in _list_linked_intents(core, step))
    slots = [group.asset for intent in intents if intent is not None for group in intent.body.classes]
    outputs = slots or [str(entry["asset"]) for entry in step.assets]
    return bool(outputs) and all(map(core.read_audit_mode().covers, outputs))


def withdraw_replaced_intents(core: CoalitionCore, form: StepRequest, intent: str) -> None:
    """Withdraw the undecided intents that a step of a run had before it was answered with an intent.

    Otherwise people would approve a request for which nobody waits. An intent that a held run waits for stays.
    """
    if not intent or not form.run:
        return
    run, older = get_original_run_id(form), set[str]()
    for coalition, own in list_linked_intents(core, bytes.fromhex(intent)):
        newer = coalition.holdings.get(own, Intent)
        for row in coalition.store.list_intents(run=run, step=form.step):
            if row.intent == own or row.status not in UNDECIDED:
                continue
            old = coalition.holdings.get(row.intent, Intent)
            if (
                old is not None
                and newer is not None
                and has_conflicting_outputs(old, newer, by_generation=False)
            ):
                older.add(list_linked_intents(coalition, old.id)[0][1].hex())
    withdraw_orphaned_intents(core, frozenset((run,)), frozenset(older))
