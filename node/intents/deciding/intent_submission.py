"""Submits a step's intent in one coalition or resumes an identical one, renews permits, and withdraws intents."""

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
from comity.attestation.state_machines.tracked_intent import FINAL_STATUSES, UNDECIDED_STATUSES
from comity.attestation.state_machines.voucher_lookup import iter_valid_vouchers
from comity.node.access_checks.authorization import needs_new_decision
from comity.node.access_checks.request import CoalitionPermit
from comity.node.client.command_schemas import WithdrawalResponse
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepMeasurement, StepRequest
from comity.node.core.code_file_lists import store_file_lists
from comity.node.core.core import CoalitionCore
from comity.node.core.intent_state import IntentState, decode_intent_state
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.evidence import (
    collect_source_digests,
    has_device_evidence,
    has_different_evidence,
    needs_fresh_evidence,
)
from comity.node.intents.drafting.attestations import replace_evidence, sign_attestation
from comity.node.intents.drafting.drafts import (
    RUN_ID_CHARS_MAX,
    CoalitionStepRequest,
    IntentDraft,
    build_draft_evaluation_context,
    get_original_run_id,
    resolve_output_asset_ids,
)
from comity.node.intents.drafting.execution_modes import ChosenDraft
from comity.node.intents.drafting.filter_lists import list_step_filter_lists
from comity.node.store.rows import IntentRow, RunRow
from comity.protocol.bodies.execution import Intent, Permit, Start
from comity.protocol.bodies.governance import Revocation
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

RENEWAL_BATCH_MAX: Final = 64
"""Maximum number of intents from one run whose lapsed permits are renewed together."""


def renew_permit_if_lapsed(core: CoalitionCore, intent: bytes, context: StepMeasurement | None) -> None:
    """Request a new vote if an intent's permit is no longer usable.

    Other unusable permits in the same run are renewed at the same time. If the step runs on attestation hardware,
    nothing is requested now. The vote is requested when the hardware's evidence arrives.
    """
    if not has_device_evidence(core, context) and has_lapsed_permit(core, intent):
        for lapsed in (intent, *_find_lapsed_intents_in_run(core, intent)):
            core.retry_vote_request(lapsed)


def _renew_evidence(core: CoalitionCore, intent: bytes, context: StepMeasurement | None) -> None:
    """Update a resumed intent's evidence about the step's code and installed packages.

    The process that resumes the intent may have different packages than the process that submitted it.
    """
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None or context is None or has_device_evidence(core, context):
        return
    will_request_votes = tracked.status != "permitted" or has_lapsed_permit(core, intent)
    # An intent that has never had a vote request may be waiting for hardware evidence from a process that has failed.
    if (
        not tracked.request_count
        or has_different_evidence(core, tracked, context)
        or (will_request_votes and needs_fresh_evidence(core, tracked))
    ):
        sources = collect_source_digests(tracked.intent.body.classes)
        replace_evidence(core, intent, sign_attestation(core, intent, context, sources))


def submit_or_resume_intent(
    core: CoalitionCore,
    request: StepRequest,
    chosen: ChosenDraft,
    resumed_intent: bytes | None,
    together_with: Sequence[bytes],
    list_reads: dict[str, dict[str, bool]],
) -> bytes:
    """Submit a step's drafted intent or resume an existing intent, and return the intent's ID.

    Args:
        resumed_intent: The intent to resume, as returned by `find_resumable_intent`, or `None` to submit the draft.
        together_with: If several coalitions decide on the step, the ID of the step's intent in each of them.
        list_reads: The result of `find_filter_list_reads`.
    """
    intent_draft = chosen.draft
    linked = [intent.hex() for intent in together_with]
    if resumed_intent is not None:
        # The launch gate may have submitted the intent, and only the step knows which inputs it doesn't load.
        _update_resumed_state(core, resumed_intent, linked, list_reads if request.unloaded else {})
        _allow_run_to_start(core, resumed_intent, request.run)
        _renew_evidence(core, resumed_intent, request.context)
        _retry_vote_after_clock_skew(core, resumed_intent)
        return resumed_intent
    origins = request.crossed.items() if isinstance(request, CoalitionStepRequest) else ()
    crossed = {origin.hex(): list(slots) for origin, slots in origins}
    # Store only the ticket's ID. Evidence refers to its intent, so it can be looked up by the intent's ID.
    ticket = next((r.id for r in intent_draft.attached_records if r.header.kind == "launch_ticket"), b"")
    row = IntentRow(
        intent=intent_draft.intent.id,
        run=get_original_run_id(request),
        step=request.step,
        dedup=intent_draft.dedup,
        status="asking",
        state=IntentState(
            ticket,
            list(chosen.trials),
            request.together,
            {},
            linked,
            crossed,
            request.column_copies,
            route=request.route,
            filter_lists=list_step_filter_lists(core, request) if request.route is not None else [],
            list_reads=list_reads,
            is_test=bool(request.test_sign),
        ).encode(),
        updated=core.clock.now(),
    )
    # Use one batch, because the row is useless without its intent, and an intent without its row would never be
    # processed.
    with core.store.open_batch():
        core.store.save_intent(row)
        if request.sources is not None and request.orchestrator != ORCHESTRATOR:
            store_file_lists(core, request.sources, resolve_output_asset_ids(core, request))
        wait_flags = {
            "expects_evidence": has_device_evidence(core, request.context),
            "expects_vouchers": _lacks_vouchers(core, intent_draft),
        }
        core.submit_intent(
            intent_draft.intent, intent_draft.attached_records, together=request.together, **wait_flags
        )
        _allow_run_to_start(core, intent_draft.intent.id, request.run)
    return intent_draft.intent.id


def _retry_vote_after_clock_skew(core: CoalitionCore, intent: bytes) -> None:
    """Request votes again immediately if a member declined to vote because of clock skew, which may since be fixed."""
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is not None and tracked.is_waiting() and "clock" in tracked.declined.values():
        core.retry_vote_request(intent)


def _lacks_vouchers(core: CoalitionCore, intent_draft: IntentDraft) -> bool:
    """Check whether a drafted intent could use a voucher that the node has not collected yet."""
    if not intent_draft.vouchable:
        return False
    vouchers = iter_valid_vouchers(core.record_set, core.identity.member, core.clock.now())
    return bool(
        intent_draft.vouchable.difference(*(voucher.record.body.statement.entries for voucher in vouchers))
    )


def find_resumable_intent(
    core: CoalitionCore, intent_draft: IntentDraft, request: StepRequest
) -> bytes | None:
    """Return the ID of an existing intent that a step should resume instead of submitting a new one, or `None`.

    The candidates, in order of preference, are:

    1. The intent of unfinished work that the step continues.
    2. An intent that this step submitted earlier.
    3. An open intent with the same output versions, code, configuration, and inputs. A permitted intent stays open
       until its output versions have been written.

    A permit is valid for only one run. An open intent (case 3) is skipped in any of these situations:

    - Another run has started work under the intent's permit.
    - A run that is still active has received that permit.
    - The step's launch ticket does not cover the intent.
    - Submitting a new intent might get more outputs permitted, because new code reviews have arrived.
    """
    open_intent = _find_unfinished_intent(core, intent_draft, request)
    if open_intent is not None:
        return open_intent
    dedup_keys = dict.fromkeys((intent_draft.dedup, intent_draft.legacy_dedup))
    for row in (row for dedup in dedup_keys for row in core.store.list_intents(dedup=dedup)):
        is_same_step = row.run == get_original_run_id(request) and row.step == request.step
        if not is_same_step and row.status in FINAL_STATUSES:
            # Skip these rows before loading them, because a schedule may have had the same intent refused many times.
            continue
        tracked = core.requester.get_tracked_intent(row.intent)
        if tracked is None or tracked.status == "withdrawn":
            continue
        if tracked.is_from_future(core.clock.now()):
            continue
        if is_same_step:
            return row.intent
        if row.run not in request.resumes and not _has_covering_ticket(core, intent_draft, tracked.intent):
            continue
        if tracked.status == "permitted" and any(
            can_run_start_intent(core, row.intent, run) for run in request.going
        ):
            continue
        if _could_new_reviews_permit_more(core, tracked.intent, tracked.permit):
            continue
        if tracked.status in FINAL_STATUSES:
            continue
        if tracked.is_too_old(core.clock.now()):
            # The next vote request would only cause this intent to expire.
            continue
        permit = tracked.permit
        runs = {request.run, *request.resumes}
        if permit is None or not is_started_by_other_run(
            core.record_set.list_permit_records(permit.id), permit.id, runs
        ):
            open_intent = open_intent or row.intent
    return open_intent


def _could_new_reviews_permit_more(
    core: CoalitionCore, intent: VerifiedRecord[Intent], permit: VerifiedRecord[Permit] | None
) -> bool:
    """Check whether resubmitting a partly permitted intent might get more of its outputs permitted.

    This is the case if the code of an unpermitted output now has a code review. One review may arrive as several
    records, so an earlier vote may have seen only part of it. The result is false if a person has approved the intent,
    because a resubmitted intent would need a new approval.
    """
    if permit is None or any(
        record.header.outcome == "approved" for record in core.record_set.list_by_subject(intent.id)
    ):
        return False
    claimed = {claim.index for claim in permit.body.claims}
    unpermitted_sources = (
        group.source for index, group in enumerate(intent.body.classes) if index not in claimed
    )
    return any(core.record_set.list_by_subject(source) for source in unpermitted_sources if source)


def _has_covering_ticket(core: CoalitionCore, intent_draft: IntentDraft, other: AnyRecord) -> bool:
    """Check whether a run's own launch ticket authorizes it to reuse an intent that another run submitted.

    Without this check, a run with a copied or narrower ticket would gain all the permissions of the other run's ticket.
    The check isn't required if the run is resuming the other run.
    """
    own = intent_draft.intent.header.subject
    others = other.header.subject
    if own == others:
        return not own
    evaluation_context = build_draft_evaluation_context(core, intent_draft)
    intent = evaluation_context.intent
    t = evaluation_context.vote_request.body.t
    governance = evaluation_context.governance
    chain = verify_credential_chain(
        intent.body.credential,
        evaluation_context.dependency_records,
        governance.epoch,
        governance.taxonomy,
        t,
    )
    return isinstance(chain, CredentialChain) and not isinstance(
        find_launch_ticket(intent, chain, evaluation_context.dependency_records, t), Finding
    )


def _find_unfinished_intent(
    core: CoalitionCore, intent_draft: IntentDraft, request: StepRequest
) -> bytes | None:
    """Return the ID of the intent whose unfinished work a step continues, or `None` if there is none.

    If several intents qualify, the most recently started one is returned. The intent must have the same code,
    credential, purpose, and route as the step. Someone who re-executes another person's run uses a different
    credential, and so gets a new intent.
    """
    if not request.goes_on:
        return None
    work_key = _compute_work_key(decode_body(intent_draft.intent))
    # An ID with non-printable characters cannot belong to a run, and the store could not query for it.
    runs = [run[:RUN_ID_CHARS_MAX] for run in request.goes_on if run.isprintable()]
    intents = [row.intent for run in runs for row in core.store.list_intents(run=run, step=request.step)]
    intents += [row.intent for run in runs for row in core.store.list_run_rows(run) if row.intent]
    start_times: dict[bytes, int] = {}
    for intent in intents:
        tracked = core.requester.get_tracked_intent(intent)
        if (
            tracked is None
            or tracked.current_permit is None
            or tracked.is_from_future(core.clock.now())
            or _compute_work_key(tracked.intent.body) != work_key
            or find_route(core, intent) != request.route
        ):
            continue
        permit_records = core.record_set.list_permit_records(tracked.current_permit.id)
        starts = [r.header.at for r in permit_records if isinstance(r.body, Start) and r.body.run.run in runs]
        if starts and not any(r.header.outcome == "promoted" for r in permit_records):
            start_times[intent] = max(starts)
    return max(start_times, key=start_times.__getitem__, default=None)


def _compute_work_key(intent: Any) -> tuple[object, ...]:
    sources = collect_source_digests(intent.classes)
    return intent.run.step, intent.code.digest, sources, intent.credential, intent.purpose


def _update_resumed_state(
    core: CoalitionCore, intent: bytes, linked: list[str], list_reads: dict[str, dict[str, bool]]
) -> None:
    """Replace an intent's stored links and filter list reads with those that aren't empty."""
    row = core.store.get_intent(intent) if linked or list_reads else None
    if row is None:
        return
    state = decode_intent_state(row.state)
    updated = replace(
        state, together_with=linked or state.together_with, list_reads=list_reads or state.list_reads
    )
    if updated != state:
        core.store.save_intent(replace(row, state=updated.encode()))


def _allow_run_to_start(core: CoalitionCore, intent: bytes, run: str) -> None:
    """Record that a run may start work under an intent, even though a different run submitted the intent."""
    if not can_run_start_intent(core, intent, run):
        core.store.save_run(RunRow(run[:RUN_ID_CHARS_MAX], intent, updated=core.clock.now()))


def can_run_start_intent(core: CoalitionCore, intent: bytes, run: str) -> bool:
    """Check whether a run may start work under an intent.

    The run must have submitted either that intent or an identical request. This stops a run that merely knows the
    intent's ID from taking a permit that another run is waiting for.
    """
    intent_record = core.record_set.get(intent, Intent)
    if intent_record is not None and intent_record.body.run.run in ("", run[:RUN_ID_CHARS_MAX]):
        return True
    try:
        run.encode()
    except UnicodeEncodeError:
        # This ID cannot be stored in a record, so no run with this ID has submitted a request.
        return False
    return any(row.intent == intent for row in core.store.list_run_rows(run[:RUN_ID_CHARS_MAX]))


def is_started_by_other_run(
    permit_records: Iterable[AnyRecord], permit: bytes, runs: Collection[str]
) -> bool:
    """Check whether work under a permit was started by any run other than those listed in `runs`."""
    starts = (r.body for r in permit_records if isinstance(r.body, Start))
    return any(start.permit == permit and start.run.run not in runs for start in starts)


def has_lapsed_permit(core: CoalitionCore, intent: bytes) -> bool:
    """Check whether an intent needs a new vote because its permit has expired or is no longer usable."""
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None or (permit := tracked.current_permit) is None:
        return False
    return needs_new_decision(CoalitionPermit(core, tracked.intent, permit))


def _find_lapsed_intents_in_run(core: CoalitionCore, intent: bytes) -> list[bytes]:
    """Return the other intents in a run whose permits became unusable before work started under them.

    When a run is delayed, all of its steps are delayed, so their permits tend to expire together. Renewing the permits
    together means that later steps don't have to wait for a vote.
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
    return list(islice(lapsed, RENEWAL_BATCH_MAX - 1))


def has_work_started(core: CoalitionCore, intent: bytes) -> bool:
    """Check whether work has started under an intent's permit.

    If so, the permit is not renewed in advance. It is renewed only when the remaining work needs it.
    """
    tracked = core.requester.get_tracked_intent(intent)
    permit = tracked.permit if tracked is not None else None
    return permit is not None and any(
        isinstance(r.body, Start) for r in core.record_set.list_permit_records(permit.id)
    )


def withdraw_intent(core: CoalitionCore, intent: bytes, reason: str = "withdrawn") -> WithdrawalResponse:
    """Withdraw one of this node's undecided intents, and notify every member.

    Members stop asking their people to approve the intent, and approvals that were already given have no effect.

    Raises:
        `RequestRefusedError`: `not_found` if the intent is unknown, or `intent_decided` if it is no longer pending.
    """
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None:
        raise RequestRefusedError(
            "not_found", f"This node has no pending intent with the ID {intent.hex()[:16]}.", 404
        )
    if tracked.status not in UNDECIDED_STATUSES:
        raise RequestRefusedError(
            "intent_decided",
            f"Intent {intent.hex()[:16]} is already {tracked.status}. Only undecided intents can be"
            " withdrawn.",
        )
    revocation = Revocation(salt=NO_SALT, reason=reason)
    record = core.identity.signing_identity.create_record(
        "revocation", revocation, core.clock.now(), subject=(intent,)
    )
    # Use one batch. Otherwise, after a crash, the node could resume the intent, or partners could see it as pending
    # forever.
    with core.store.open_batch(durable=True):
        core.dispatch_requester_event(IntentWithdrawn(intent))
        core.publish([record])
    return WithdrawalResponse(revocation=record.id.hex(), record=intent.hex())
