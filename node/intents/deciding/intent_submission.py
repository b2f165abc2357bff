"""Files a step's intent in one coalition or resumes an equal one, renews lapsed permits, and withdraws intents."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, Final

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.credentials import (
    CredentialChain,
    find_launch_ticket,
    verify_credential_chain,
)
from comity.attestation.authority.findings import Finding
from comity.attestation.state_machines.requester import IntentWithdrawn
from comity.attestation.state_machines.tracked_intent import ENDED, UNDECIDED
from comity.attestation.state_machines.voucher_lookup import iter_valid_vouchers
from comity.node.access_checks.authorization import needs_new_decision
from comity.node.access_checks.request import CoalitionPermit
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import (
    StepMeasurement,
    StepRequest,
    WithdrawalResponse,
)
from comity.node.core.code_file_lists import store_file_lists
from comity.node.core.core import CoalitionCore
from comity.node.core.intent_state import IntentState, decode_intent_state
from comity.node.derived_state.evidence import (
    collect_source_digests,
    has_device_evidence,
    has_different_evidence,
    needs_fresh_evidence,
)
from comity.node.intents.drafting.attestations import replace_evidence, sign_attestation
from comity.node.intents.drafting.drafts import (
    RUN_CHARS,
    CoalitionStepRequest,
    IntentDraft,
    build_draft_evaluation_context,
    get_original_run_id,
    resolve_output_asset_ids,
)
from comity.node.intents.drafting.execution_modes import ChosenDraft
from comity.node.store.rows import IntentRow, RunRow
from comity.protocol.bodies.execution import Intent, Permit, Start
from comity.protocol.bodies.governance import Revocation
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

ASKED_TOGETHER_MAX: Final = 64
"""Intents of one run that are asked for again together at most, after their permits ran out."""


def renew_permit_if_lapsed(core: CoalitionCore, intent: bytes, context: StepMeasurement | None) -> None:
    """Ask again for an intent whose permit can no longer be used, and for those of its run whose permits ran out.

    If the context has a device, the ask follows its evidence.
    """
    if not has_device_evidence(core, context) and has_lapsed_permit(core, intent):
        for lapsed in (intent, *_find_lapsed_intents_in_run(core, intent)):
            core.retry_vote_request(lapsed)


def _renew_evidence(core: CoalitionCore, intent: bytes, context: StepMeasurement | None) -> None:
    """Give a resumed intent the evidence of the context that asks now, which may have other packages."""
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None or context is None or has_device_evidence(core, context):
        return
    will_ask = tracked.standing != "permitted" or has_lapsed_permit(core, intent)
    # If it was never asked for, it may wait for the device of a process that has failed.
    if (
        not tracked.asks
        or has_different_evidence(core, tracked, context)
        or (will_ask and needs_fresh_evidence(core, tracked))
    ):
        sources = collect_source_digests(tracked.intent.body.classes)
        replace_evidence(core, intent, sign_attestation(core, intent, context, sources))


def submit_or_resume_intent(
    core: CoalitionCore,
    form: StepRequest,
    chosen: ChosenDraft,
    known: bytes | None,
    together_with: Sequence[bytes],
) -> bytes:
    """File the draft of a step, unless the step resumes an intent. Returns the id of its intent.

    Args:
        known: the intent that it resumes, as `resumable` finds it.
        together_with: the intents of the step in all of its coalitions, if there are several.
    """
    drafted, linked = chosen.draft, [intent.hex() for intent in together_with]
    if known is not None:
        row = core.store.get_intent(known) if linked else None
        if row is not None and (state := decode_intent_state(row.state)).together_with != linked:
            core.store.save_intent(replace(row, state=replace(state, together_with=linked).encode()))
        _allow_run_to_start(core, known, form.run)
        _renew_evidence(core, known, form.context)
        _retry_vote_after_clock_skew(core, known)
        return known
    origins = form.crossed.items() if isinstance(form, CoalitionStepRequest) else ()
    crossed = {origin.hex(): list(slots) for origin, slots in origins}
    # Only the ticket is noted: evidence names its intent and is found by that.
    ticket = next((r.id for r in drafted.offered if r.header.kind == "launch_ticket"), b"")
    row = IntentRow(
        intent=drafted.intent.id,
        run=get_original_run_id(form),
        step=form.step,
        dedup=drafted.dedup,
        status="asking",
        state=IntentState(
            ticket, list(chosen.tried), form.together, {}, linked, crossed, form.column_copies
        ).encode(),
        updated=core.clock.now(),
    )
    # In one batch: a row is useless without its intent, and nobody would pursue an intent without its row.
    with core.store.open_batch():
        core.store.save_intent(row)
        if form.sources is not None and form.orchestrator != ORCHESTRATOR:
            store_file_lists(core, form.sources, resolve_output_asset_ids(core, form))
        waits = {
            "attests": has_device_evidence(core, form.context),
            "collects": _lacks_vouchers(core, drafted),
        }
        core.submit_intent(drafted.intent, drafted.offered, together=form.together, **waits)
        _allow_run_to_start(core, drafted.intent.id, form.run)
    return drafted.intent.id


def _retry_vote_after_clock_skew(core: CoalitionCore, intent: bytes) -> None:
    """Ask at once if a member gave no vote because of a clock. Somebody may have set that since."""
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is not None and tracked.is_waiting() and "clock" in tracked.declined.values():
        core.retry_vote_request(intent)


def _lacks_vouchers(core: CoalitionCore, drafted: IntentDraft) -> bool:
    """Whether a voucher can be collected that the node does not hold yet."""
    if not drafted.vouchable:
        return False
    held = iter_valid_vouchers(core.holdings, core.identity.member, core.clock.now())
    return bool(drafted.vouchable.difference(*(voucher.record.body.statement.entries for voucher in held)))


def find_resumable_intent(core: CoalitionCore, drafted: IntentDraft, form: StepRequest) -> bytes | None:
    """The intent that a step resumes: that of the work which it continues, its own, or else an open and equal one.

    Equal intents have the same slots, code, configuration and inputs. A permitted intent is open until its slots are
    filled. A permit is for one run, so it is skipped if another run has begun, or was answered with it and still runs.
    An intent is also skipped if the step's ticket does not cover it, or if new reviews may permit more outputs.
    """
    open_intent = _find_unfinished_intent(core, drafted, form)
    if open_intent is not None:
        return open_intent
    equal = dict.fromkeys((drafted.dedup, drafted.dedup_before))
    for row in (row for dedup in equal for row in core.store.list_intents(dedup=dedup)):
        is_same_step = row.run == get_original_run_id(form) and row.step == form.step
        if not is_same_step and row.status in ENDED:
            # A schedule may have been refused the same very often.
            continue
        tracked = core.requester.get_tracked_intent(row.intent)
        if tracked is None or tracked.standing == "withdrawn":
            continue
        if tracked.is_from_future(core.clock.now()):
            continue
        if is_same_step:
            return row.intent
        if row.run not in form.resumes and not _has_covering_ticket(core, drafted, tracked.intent):
            continue
        if tracked.standing == "permitted" and any(
            can_run_start_intent(core, row.intent, run) for run in form.going
        ):
            continue
        if _could_new_reviews_permit_more(core, tracked.intent, tracked.permit):
            continue
        if tracked.standing in ENDED:
            continue
        if tracked.is_too_old(core.clock.now()):
            # Its next ask would only end it.
            continue
        permit, runs = tracked.permit, {form.run, *form.resumes}
        if permit is None or not is_started_by_other_run(
            core.holdings.list_permit_records(permit.id), permit.id, runs
        ):
            open_intent = open_intent or row.intent
    return open_intent


def _could_new_reviews_permit_more(
    core: CoalitionCore, intent: VerifiedRecord[Intent], permit: VerifiedRecord[Permit] | None
) -> bool:
    """Whether a permit leaves out outputs whose code has statements. A review may arrive in several records.

    An intent with an approval is kept, because a new intent would need another.
    """
    if permit is None or any(
        note.header.outcome == "approved" for note in core.holdings.list_by_subject(intent.id)
    ):
        return False
    claimed = {claim.index for claim in permit.body.claims}
    left = (group.source for index, group in enumerate(intent.body.classes) if index not in claimed)
    return any(core.holdings.list_by_subject(source) for source in left if source)


def _has_covering_ticket(core: CoalitionCore, drafted: IntentDraft, other: AnyRecord) -> bool:
    """Whether a run could ask by itself for what another run has asked for. Its own launch ticket has to cover that.

    Otherwise a copied or narrower ticket would be as good as the one that was signed for the other run.
    """
    own, others = drafted.intent.header.subject, other.header.subject
    if own == others:
        return not own
    case = build_draft_evaluation_context(core, drafted)
    intent, t, governance = case.intent, case.ask.body.t, case.governance
    chain = verify_credential_chain(
        intent.body.credential, case.relied, governance.epoch, governance.taxonomy, t
    )
    return isinstance(chain, CredentialChain) and not isinstance(
        find_launch_ticket(intent, chain, case.relied, t), Finding
    )


def _find_unfinished_intent(core: CoalitionCore, drafted: IntentDraft, form: StepRequest) -> bytes | None:
    """The intent under which the work that a step continues was begun last; None if that work is done.

    The intent has the same code, authority and purpose. If somebody executes another person's run again, that run gets
    an intent of its own.
    """
    if not form.goes_on:
        return None
    wanted = _compute_work_key(decode_body(drafted.intent))
    # Other ids belong to no run, and the store could not look for them.
    runs = [run[:RUN_CHARS] for run in form.goes_on if run.isprintable()]
    intents = [row.intent for run in runs for row in core.store.list_intents(run=run, step=form.step)]
    intents += [row.intent for run in runs for row in core.store.list_run_rows(run) if row.intent]
    begun: dict[bytes, int] = {}
    for intent in intents:
        tracked = core.requester.get_tracked_intent(intent)
        if (
            tracked is None
            or tracked.current_permit is None
            or tracked.is_from_future(core.clock.now())
            or _compute_work_key(tracked.intent.body) != wanted
        ):
            continue
        about = core.holdings.list_permit_records(tracked.current_permit.id)
        starts = [r.header.at for r in about if isinstance(r.body, Start) and r.body.run.run in runs]
        if starts and not any(r.header.outcome == "promoted" for r in about):
            begun[intent] = max(starts)
    return max(begun, key=begun.__getitem__, default=None)


def _compute_work_key(intent: Any) -> tuple[object, ...]:
    sources = collect_source_digests(intent.classes)
    return intent.run.step, intent.code.digest, sources, intent.credential, intent.purpose


def _allow_run_to_start(core: CoalitionCore, intent: bytes, run: str) -> None:
    """Remember that a run was answered with an intent that names another run."""
    if not can_run_start_intent(core, intent, run):
        core.store.save_run(RunRow(run[:RUN_CHARS], intent, updated=core.clock.now()))


def can_run_start_intent(core: CoalitionCore, intent: bytes, run: str) -> bool:
    """Whether a run may begin the work of an intent: the run that it names, or one that has asked for the same.

    Knowing the id of an intent is not enough to take its permit away from the run that waits for it.
    """
    asked = core.holdings.get(intent, Intent)
    if asked is not None and asked.body.run.run in ("", run[:RUN_CHARS]):
        return True
    try:
        run.encode()
    except UnicodeEncodeError:
        # No record could hold this id, so no run with it has asked.
        return False
    return any(row.intent == intent for row in core.store.list_run_rows(run[:RUN_CHARS]))


def is_started_by_other_run(about: Iterable[AnyRecord], permit: bytes, runs: Collection[str]) -> bool:
    """Whether the records about a permit show that a run which is not among `runs` has begun its work."""
    starts = (r.body for r in about if isinstance(r.body, Start))
    return any(start.permit == permit and start.run.run not in runs for start in starts)


def has_lapsed_permit(core: CoalitionCore, intent: bytes) -> bool:
    """Whether a permit has to be asked for again, because it ran out or can no longer be used."""
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None or (permit := tracked.current_permit) is None:
        return False
    return needs_new_decision(CoalitionPermit(core, tracked.intent, permit))


def _find_lapsed_intents_in_run(core: CoalitionCore, intent: bytes) -> list[bytes]:
    """The intents of the same run whose permits ran out, too, before their work began.

    If a run is late, all of its steps are late. They are asked for together, and each finds its permit.
    """
    row = core.store.get_intent(intent)
    others = core.store.list_intents(run=row.run) if row is not None else []
    lapsed = (
        other.intent
        for other in others
        if other.intent != intent
        and other.status == "permitted"
        and has_lapsed_permit(core, other.intent)
        and not has_work_started(core, other.intent)
    )
    return list(islice(lapsed, ASKED_TOGETHER_MAX - 1))


def has_work_started(core: CoalitionCore, intent: bytes) -> bool:
    """Whether work has begun under the permit of an intent. The rest of it is asked for when it is needed."""
    tracked = core.requester.get_tracked_intent(intent)
    permit = tracked.permit if tracked is not None else None
    return permit is not None and any(
        isinstance(r.body, Start) for r in core.holdings.list_permit_records(permit.id)
    )


def withdraw_intent(core: CoalitionCore, intent: bytes) -> WithdrawalResponse:
    """Take back an undecided intent of this node, and tell every member.

    No member asks its people to approve it any more, and approvals that were given have no effect.

    Raises:
        Refused: `not_found`, or `intent_decided`: nothing is left to wait for.
    """
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None:
        raise RequestRefusedError(
            "not_found", f"This node has no pending intent with the ID {intent.hex()[:16]}.", 404
        )
    if tracked.standing not in UNDECIDED:
        raise RequestRefusedError(
            "intent_decided",
            f"Intent {intent.hex()[:16]} is already {tracked.standing}. Only undecided intents can be"
            " withdrawn.",
        )
    back = Revocation(salt=NO_SALT, reason="withdrawn")
    record = core.identity.author.create_record("revocation", back, core.clock.now(), subject=(intent,))
    # In one batch: otherwise the next process could take up the intent again, or partners would be shown it for ever.
    with core.store.open_batch(durable=True):
        core.dispatch_requester_event(IntentWithdrawn(intent))
        core.publish([record])
    return WithdrawalResponse(revocation=record.id.hex(), record=intent.hex())
