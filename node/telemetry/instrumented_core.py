"""Adds logging and metrics to `CoalitionCore`, the part of a node that serves one coalition.

The instrumentation covers decisions, votes, epochs, and accepted or rejected records, and doesn't change any behavior.
The protocol's state machines are pure and do no logging, so this module observes their inputs and outputs instead. The
instrumentation runs on the state machines' thread, and between the same database commits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

import structlog

from comity.attestation.state_machines.record_set import AdmissionResult
from comity.attestation.state_machines.requester import (
    Effect,
    SendVoteRequest,
    StatusChanged,
    StoreOwnRecords,
)
from comity.attestation.state_machines.voter import VoteRequestArrived
from comity.node.clock import Clock
from comity.node.core.core import CoalitionCore, CoreCallbacks
from comity.node.core.identity import NodeIdentity
from comity.node.store.queries import Store
from comity.node.telemetry.metrics import Metrics
from comity.protocol.bodies.execution import Permit, Refusal
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.exchange.frames import DeclineFrame, PageFrame, ProblemFrame
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import is_decision

log = structlog.get_logger("comity.node")

_OUTCOME_MARKERS: Final = tuple(
    (b"\xa4mode" + encode(str(mode)), str(mode)) for mode in sorted(OutcomeKind, key=lambda mode: mode.rank)
)
MALFORMED: Final = "malformed"
"""The rejection reason for records that can't be decoded. A decoding error has a message but no reason code."""


class InstrumentedCore(CoalitionCore):
    """A `CoalitionCore` that logs its activity and counts it in `metrics`."""

    def __init__(
        self,
        metrics: Metrics,
        identity: NodeIdentity,
        store: Store,
        clock: Clock,
        engines: Mapping[bytes, Edition],
        epochs: Iterable[SignedRecord],
        *,
        callbacks: CoreCallbacks,
        catches_up: bool = False,
    ) -> None:
        self.metrics = metrics
        self._is_resubmitting = False
        super().__init__(identity, store, clock, engines, epochs, callbacks=callbacks, catches_up=catches_up)

    def submit_intent(self, intent: SignedRecord, offered: tuple[SignedRecord, ...], **options: Any) -> None:
        # When an intent is resubmitted, the requester reports its status again, which must not be counted twice.
        self._is_resubmitting = self.requester.get_tracked_intent(intent.id) is not None
        try:
            super().submit_intent(intent, offered, **options)
        finally:
            self._is_resubmitting = False

    def _apply_requester_effects(self, effects: tuple[Effect, ...]) -> None:
        super()._apply_requester_effects(effects)
        for effect in effects:
            match effect:
                case SendVoteRequest(vote_request, _, members):
                    self.metrics.vote_requests_sent.inc()
                    log.debug("asked", ask=vote_request.id.hex(), members=len(members))
                case StoreOwnRecords(records):
                    self._log_decisions(records)
                case StatusChanged(intent, status) if not self._is_resubmitting:
                    self.metrics.settled.add(status)
                    if status not in ("permitted", "refused"):
                        self._log_waiting_intent(intent, status)
                case _:
                    pass

    def _log_decisions(self, records: tuple[SignedRecord, ...]) -> None:
        for record in records:
            if record.header.kind not in ("permit", "refusal"):
                continue
            decision = self.record_set.peek(record.id)
            if not is_decision(decision) or record.header.key != self.identity.signing_identity.signer.key_id:
                continue
            tracked = self.requester.get_tracked_intent(decision.body.intent)
            outcome = _get_decision_outcome(decision.body)
            self.metrics.decisions.add(outcome)
            duration_s = (
                max(0.0, self.clock.get_precise_time() - tracked.requested_at) if tracked is not None else 0.0
            )
            self.metrics.decision_seconds.observe(duration_s)
            log.info(
                "decided",
                intent=decision.body.intent.hex(),
                decision=record.id.hex(),
                outcome=outcome,
                votes=len(decision.body.votes),
                ms=round(duration_s * 1_000),
            )

    def _log_waiting_intent(self, intent: bytes, status: str) -> None:
        tracked = self.requester.get_tracked_intent(intent)
        if tracked is None:
            return
        log.info(
            "intent_waits",
            intent=intent.hex(),
            standing=status,
            needs=sorted({need.code for need in tracked.needs}),
            causes=sorted({cause.code for cause in tracked.causes}),
            asks=tracked.request_count,
        )

    def evaluate_vote_request(self, event: VoteRequestArrived) -> SignedRecord | DeclineFrame | ProblemFrame:
        response = super().evaluate_vote_request(event)
        match response:
            case SignedRecord():
                mode = sniff_vote_outcome(response)
                self.metrics.votes.add(mode)
                log.debug("voted", ask=event.ask.id.hex(), vote=response.id.hex(), mode=mode)
            case DeclineFrame(code=code) | ProblemFrame(code=code):
                self.metrics.declined.add(code)
                log.info("ask_declined", peer=event.source, ask=event.ask.id.hex(), code=code)
        return response

    def _admit_to_record_set(self, offered: list[SignedRecord], source: str) -> AdmissionResult:
        admission = super()._admit_to_record_set(offered, source)
        for record in admission.admitted:
            self.metrics.admitted.add(record.header.kind)
            # A recognized coalition's new epoch expires its older vouchers, which doesn't indicate a problem.
            if record.is_adverse() and record.header.kind != "recognised_epoch":
                self.metrics.adverse.add(record.header.kind)
                log.warning(
                    "adverse_record",
                    record=record.id.hex(),
                    kind=record.header.kind,
                    member=record.member,
                    subjects=[subject.hex() for subject in record.header.subject[:4]],
                )
        if admission.parked:
            self.metrics.parked.inc(len(admission.parked))
        for reason, count in Counter(_get_rejection_reason(error) for _, error in admission.rejected).items():
            self.metrics.rejected.add(reason, by=count)
            log.warning("records_rejected", peer=source, reason=reason, count=count)
        return admission

    def decode_page_and_accept_epochs(self, payload: bytes) -> PageFrame:
        try:
            page = super().decode_page_and_accept_epochs(payload)
        except DecodeError:
            self.metrics.pages.add("unreadable")
            raise
        self.metrics.pages.add("read")
        return page

    def _handle_epoch_start(self) -> None:
        super()._handle_epoch_start()
        epoch = self.record_set.epoch
        log.info("epoch_began", epoch=epoch.number, record=epoch.id.hex(), members=len(epoch.members))
        if self.identity.member not in epoch.members:
            log.warning("member_left", member=self.identity.member, epoch=epoch.number, name=self.name)


def _get_decision_outcome(body: Permit | Refusal) -> str:
    """Return a single outcome that summarizes a decision.

    A refusal gives `refuse`. A permit has an outcome for each output that it covers, and the most restrictive one is
    returned. The result is therefore `execute` only if all of those outputs may be written in full.
    """
    if not isinstance(body, Permit):
        return "refuse"
    return str(min((claim.mode for claim in body.claims), key=lambda mode: mode.rank))


def sniff_vote_outcome(vote: SignedRecord) -> str:
    """Return the most restrictive outcome in a vote by searching its encoded bytes, without decoding it.

    Decoding the vote would add about 5% to the cost of evaluating the request. Text inside the vote can't cause a false
    match, because the search pattern includes a MessagePack prefix byte that can't start a UTF-8 character.
    """
    body = vote.body_bytes or b""
    return next((outcome for marker, outcome in _OUTCOME_MARKERS if marker in body), str(OutcomeKind.EXECUTE))


def _get_rejection_reason(error: VerificationError | DecodeError) -> str:
    return error.reason if isinstance(error, VerificationError) else MALFORMED
