"""Defines `CoalitionCore`, the part of a node that votes, requests votes, and stores records for one coalition.

This object, called the *core*, also stores epochs and resumes undecided intents. It runs in one thread and handles one
call at a time.

No call waits for the network. Instead, the core queues its messages to other nodes in an *outbox*, and
`CoalitionService` sends them after every call. Any records that a call produces are stored before the related messages
are queued.
"""

from __future__ import annotations

import secrets
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import structlog

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.state_machines.accuser import prove_contradictions
from comity.attestation.state_machines.acknowledger import acknowledge_revocations
from comity.attestation.state_machines.node_certificates import (
    is_signed_by_current_key,
    list_valid_certificates,
)
from comity.attestation.state_machines.record_set import FUTURE_EPOCHS_MAX, AdmissionResult, RecordSet
from comity.attestation.state_machines.requester import (
    Effect,
    Event,
    IntentFiled,
    Requester,
    RevoteRequested,
    SendVoteRequest,
    StatusChanged,
    StoreOwnRecords,
    TimePassed,
    UpdatesArrived,
    VoteArrived,
    VoterAbstained,
    WakeAt,
)
from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES, WAITING_STATUSES
from comity.attestation.state_machines.voter import Effect as VoterEffect
from comity.attestation.state_machines.voter import (
    SendDecline,
    SendVote,
    StoreRecords,
    StoreVote,
    Voter,
    VoteRequestArrived,
)
from comity.libraries.os_utils.garbage_collection import pause_gc
from comity.node.client.audit_mode_file import AuditModePatterns
from comity.node.client.share_schemas import Share
from comity.node.client.step_schemas import RefusalRequest
from comity.node.clock import Clock
from comity.node.core.certifications import index_certification, send_certifications
from comity.node.core.coalitions import BaseCore
from comity.node.core.code_statements import index_code_statement, list_code_statements, send_code_statements
from comity.node.core.crossings import (
    compute_crossing_key,
    find_retained_rows_source,
    iter_cross_coalition_inputs,
)
from comity.node.core.extract_reports import resend_extract_records
from comity.node.core.heads import iter_new_heads
from comity.node.core.identity import NodeIdentity
from comity.node.core.intent_state import decode_intent_state
from comity.node.core.invalidation import build_invalidation_records
from comity.node.core.next_epoch import EpochChooser
from comity.node.core.outgoing import (
    GovernanceChanged,
    IntentChanged,
    Outgoing,
    OutgoingVoteRequest,
    ScheduledWakeup,
    VouchersNeeded,
    build_announcement,
)
from comity.node.core.partner_listings import PartnerShares
from comity.node.core.past_intents import UNDECIDED_INTENTS_MAX, load_finished_intent, load_undecided_intents
from comity.node.core.pending_approvals import PendingApprovals
from comity.node.core.restored_credentials import RestoreState
from comity.node.core.verified_feed import VerifiedFeed
from comity.node.core.voucher_state import (
    VoucherState,
    index_for_voucher_renewal,
    load_stored_vouchers,
    send_vouchers,
)
from comity.node.store.head_names import is_production_head
from comity.node.store.queries import Store, find_subject_records_per_member
from comity.node.store.rows import Head, compute_launch_subject, compute_slot_subject
from comity.protocol.bodies.contradictions import get_version_slot
from comity.protocol.bodies.execution import Intent, MaterializationRecord, VoteRequest
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.record_dependencies import collect_lineage
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.exchange.frames import (
    DeclineFrame,
    KeysFrame,
    KeysRequestFrame,
    PageFrame,
    ProblemFrame,
    RecordsFrame,
    VoteFrame,
    VoucherRequestFrame,
    decode_response,
)
from comity.protocol.limits import DEPENDENCY_RECORDS_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.kinds import list_kinds_with_trait
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

log = structlog.get_logger("comity.node")

LARGE_INTENT_BYTES: Final = 16_384
"""The size of an intent body with about 500 inputs."""
_GOVERNANCE_CHANGE_KINDS: Final = list_kinds_with_trait("followed")

EVICT_AFTER_S: Final = 60.0
"""Decision records are evicted from memory after this many seconds without use, and reloaded when needed."""
REFUSALS_MAX: Final = 256
"""How many of the latest refusals that pipeline integrations issued without a vote are retained for `comity why`."""


class RecentChallenges:
    """The most recent attestation challenges, cached so that steps that start seconds apart can share them.

    A challenge is another member's random nonce, which a step includes in its attestation evidence to prove that the
    evidence is fresh. Sharing challenges is safe because each step's evidence is also bound to that step's intent.
    """

    def __init__(self) -> None:
        self.ids: tuple[bytes, ...] = ()
        self.requested_at = 0


@dataclass(frozen=True, slots=True)
class CoreCallbacks:
    """The callbacks through which a `CoalitionCore` reads the node directory and runs access checks.

    The modules that implement these functions import the core, so the core cannot import them. `comity.node.startup`
    passes the functions in instead.

    Attributes:
        read_audit_mode: returns the assets that are in audit mode. The setting can change at any time.
        has_left: checks whether the organization has left the coalition without waiting for a new epoch.
        handle_key_request: responds to a peer that requests the keys of sealed assets.
        handle_voucher_request: responds to a carrier that requests this member's signature on a voucher.
        can_roll_back_to: checks whether an earlier version may be restored by a rollback.
        find_recipients_awaiting_consent: returns, by shared asset, the recipients that need a given member's consent.
        has_outdated_input: checks whether a partner's intent reads data that this organization no longer shares.
    """

    read_audit_mode: Callable[[], AuditModePatterns]
    has_left: Callable[[], bool]
    handle_key_request: Callable[[CoalitionCore, KeysRequestFrame], KeysFrame | ProblemFrame]
    handle_voucher_request: Callable[[CoalitionCore, VoucherRequestFrame], RecordsFrame | DeclineFrame]
    can_roll_back_to: Callable[[CoalitionCore, VerifiedRecord[MaterializationRecord]], bool]
    find_recipients_awaiting_consent: Callable[[CoalitionCore, str], Mapping[str, tuple[str, ...]]]
    has_outdated_input: Callable[[CoalitionCore, VerifiedRecord[Intent]], bool] = lambda _, __: False


class CoalitionCore(BaseCore):
    """The part of a node that serves one coalition by voting, requesting votes, and storing records.

    Args:
        store: the node's store. Its governance records, such as policies and credentials, are loaded immediately.
        engines: the versions of Comity's evaluation logic that this node supports, keyed by engine ID.
        epochs: the initial chain of epochs, from the coalition file and the store.
        catches_up: whether the node must fetch the other members' latest records before it votes. This is true when the
            node runs as a network service.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        store: Store,
        clock: Clock,
        engines: Mapping[bytes, Edition],
        epochs: Iterable[SignedRecord],
        *,
        callbacks: CoreCallbacks,
        catches_up: bool = False,
    ) -> None:
        super().__init__(identity, store, clock, engines, epochs, has_left=callbacks.has_left)
        self.callbacks = callbacks
        self.shares: Mapping[str, Share] = {}
        """This organization's assets that the operator shares in this coalition, keyed by full asset ID."""
        self.stopped_shares: Mapping[str, Share] = {}
        """The shares that have no recipients. Their restrictions still apply to data that partners have already
        fetched.
        """
        self.shares_revision = secrets.token_bytes(32)
        """A token that changes whenever the shares do, so that partners can poll for changes cheaply."""
        self.partner_shares = PartnerShares()
        self.traced_sources: dict[bytes, frozenset[tuple[str, str]]] = {}
        """The partner assets in each version's lineage, cached for `node/derived_state/recipient_lists.py`."""
        self.reported_subjects: set[bytes] = set()
        """The subjects of new approvals and reports, whose shared files the node checks next.

        The set is filled only if the node has shares.
        """
        self.home: Path | None = None
        """The node directory, which contains the workers' tokens and the list of items that the operator lets expire.
        """
        self.refusals: deque[tuple[int, RefusalRequest]] = deque(maxlen=REFUSALS_MAX)
        """The refusals that pipeline integrations issued without a vote since this node started, with their times."""
        self.failed_starts: dict[bytes, None] = {}
        """The IDs of the start records whose steps have reported a failure since this node started, oldest first."""
        self.node_versions: dict[str, str] = {}
        """The Comity version that each peer node reports. The string is empty for a release that doesn't report it."""
        self.challenges = RecentChallenges()
        self.voucher_state = VoucherState()
        self.waiting_at_startup: frozenset[bytes] = frozenset()
        self._pending_approvals: PendingApprovals | None = None
        self._has_unannounced_records = False
        self._has_new_certificate = False
        self._status_counts: Counter[str] | None = None
        self._next_eviction_at = 0.0
        self._schedule_next_epoch_start()
        signing_identity = self.identity.signing_identity
        self._verified_feed = VerifiedFeed(store, self.coalition, signing_identity)
        self._load_governance_records()
        load_stored_vouchers(self)
        self.epoch_chooser = EpochChooser(self)
        self.restore_state = RestoreState(self)
        self.voter = Voter(
            signing_identity,
            self.record_set,
            clock.started,
            sync_first=catches_up,
            has_outdated_input=lambda intent: self.callbacks.has_outdated_input(self, intent),
        )
        load = partial(load_finished_intent, store, self.record_set, signing_identity)
        self.requester = Requester(signing_identity, self.record_set, clock.started, load)

    def read_audit_mode(self) -> AuditModePatterns:
        """Return the assets that are currently in audit mode."""
        return self.callbacks.read_audit_mode()

    def set_shares(self, shares: Collection[Share]) -> None:
        self.shares = {share.asset: share for share in shares if share.to}
        self.stopped_shares = {share.asset: share for share in shares if not share.to}
        self.shares_revision = secrets.token_bytes(32)

    def _load_governance_records(self) -> None:
        """Load the stored governance records, such as policies and credentials, and verify any that are unverified."""
        with pause_gc():
            self.record_set.register_stored_headers(self._verified_feed.load_verified_headers())
            for page in self._verified_feed.iter_unverified_pages():
                non_epochs = (record for record in page if record.header.kind != "epoch")
                self._track_new_records(self.record_set.admit(non_epochs, already_validated=True).admitted)
        for record in self.record_set.ignored.values():
            header = record.header
            log.warning(
                "stored_record_ignored", record=record.id.hex(), kind=header.kind, member=header.member
            )

    def _is_already_verified(self, record: SignedRecord) -> bool:
        verified_record = self.record_set.peek(record.id)
        known = verified_record.record if verified_record else self.record_set.ignored.get(record.id)
        # Two copies of a record can have different signatures.
        return record.header.kind == "epoch" or (known is not None and known.signatures == record.signatures)

    def run_maintenance(self) -> None:
        """Run periodic maintenance on the store and caches. This is slow, so call it between requests."""
        if (
            not any(core.versions_to_recheck for core in self.coalitions)
            and not self.record_set.acknowledgments.has_pending
        ):
            self._verified_feed.advance_watermark(len(self.record_set.state), self._is_already_verified)
        if self.clock.monotonic() >= self._next_eviction_at:
            self._next_eviction_at = self.clock.monotonic() + EVICT_AFTER_S
            self.record_set.evict_unused()
        if self.restore_state.poll_confirmation():
            # Confirming the restore may make a stored approval valid.
            self.on_members_connected((self.identity.member,))
        self.restore_state.save_inferred_statuses()
        self.store.checkpoint_wal()

    @property
    def pending_approvals(self) -> PendingApprovals:
        """The partners' intents that may be awaiting approval by someone in this organization, loaded on first use."""
        if self._pending_approvals is None:
            self._pending_approvals = PendingApprovals(self)
        return self._pending_approvals

    def _track_new_records(self, records: Iterable[AnyRecord]) -> None:
        has_shares = any(core.shares for core in self.coalitions)
        for record in records:
            self.versions_to_recheck.queue_affected_versions(record, self.record_set.peek)
            self.voucher_state.count_record(record)
            if has_shares and record.header.kind in ("observation", "verification"):
                self.reported_subjects.update(record.header.subject)
            if record.header.kind == "vote":
                self._update_pending_approvals(record.record)
            self._has_new_certificate |= record.header.kind == "node_certificate"

    def switch_to_latest_certificate(self) -> None:
        """Start signing under the newest valid certificate for this node's key, so that a renewal needs no restart."""
        self._has_new_certificate = False
        identity = self.identity
        record_set = self.record_set
        valid = (
            r
            for r in list_valid_certificates(record_set, self.clock.now())
            if is_signed_by_current_key(r, record_set)
        )
        own = (
            r
            for r in valid
            if (r.body.node, r.body.key) == (identity.node, identity.signing_identity.signer.public_key)
        )
        newest = max(own, key=lambda record: record.header.number, default=None)
        if newest is None or newest.id == identity.signing_identity.authority:
            return
        current = record_set.get(identity.signing_identity.authority, NodeCertificate)
        has_begun = current is not None and current.body.not_before <= self.clock.now()
        if current is not None and has_begun and current.header.number > newest.header.number:
            # A later certificate replaces an earlier one, even if the later one expires sooner.
            return
        self.identity = identity.with_certificate(newest.id)
        for machine in (self.voter, self.requester, self.epoch_chooser, self.log):
            machine.update_certificate(self.identity.signing_identity)

    def _update_pending_approvals(self, vote: SignedRecord) -> None:
        if self._pending_approvals is not None:
            self._pending_approvals.track_vote(vote)

    @property
    def has_work(self) -> bool:
        """Whether this coalition has queued messages or versions to recheck, which `drain_outbox` would process.

        A call that was made for another of the node's coalitions can leave such work behind.
        """
        return bool(self.outbox or self.versions_to_recheck)

    def drain_outbox(self) -> list[Outgoing]:
        """Publish any pending records, and then empty the outbox and return its messages.

        No records are published if the node has stopped signing because its disk was reverted.
        """
        self.voter.adjust_for_clock_rollback(self.clock.now())
        self.requester.adjust_for_clock_rollback(self.clock.now())
        if self._has_new_certificate:
            self.switch_to_latest_certificate()
        if not self.is_disk_reverted:
            self._publish_pending_records()
        outgoing = self.outbox
        self.outbox = []
        return outgoing

    def _publish_pending_records(self) -> None:
        """Sign and publish any records that this node is due to issue.

        There are three kinds:

        - Proofs that a member has signed two contradictory records.
        - Acknowledgments that this node has received a revocation and written it to disk. While a peer's records are
          being stored in batches, the acknowledgment is delayed until after the last batch.
        - Records about invalidated versions. Each call publishes only a few of these.
        """
        signing_identity = self.identity.signing_identity
        now = self.clock.now()
        pending = (
            *_sign_contradiction_proofs(self.record_set, signing_identity, now),
            *(
                ()
                if self._has_unannounced_records
                else acknowledge_revocations(self.record_set, signing_identity, now)
            ),
            *build_invalidation_records(self, partial(self.callbacks.can_roll_back_to, self)),
        )
        if pending:
            self.publish(pending)
        self.epoch_chooser.advance_ballots(self.voter, self.accept_epoch)
        if self.versions_to_recheck and self.record_set.get_governance() is not None:
            self.outbox.append(ScheduledWakeup(self.clock.get_precise_time()))

    # Peers

    def vote_on_own_request(self, outgoing: OutgoingVoteRequest) -> None:
        """Vote on this node's own vote request, as any other member would, but without using the network."""
        with self.store.open_batch():
            response = self.evaluate_vote_request(
                VoteRequestArrived(outgoing.vote_request, outgoing.attached)
            )
            if isinstance(response, SignedRecord):
                self.dispatch_requester_event(VoteArrived(outgoing.vote_request.id, response))
            elif isinstance(response, DeclineFrame):
                self.dispatch_requester_event(
                    VoterAbstained(
                        self.identity.member, outgoing.vote_request.id, response.code, response.missing
                    )
                )

    def evaluate_vote_request(self, event: VoteRequestArrived) -> SignedRecord | DeclineFrame | ProblemFrame:
        """Evaluate a vote request, and return this node's vote or a frame that explains why it doesn't vote.

        The vote and the records that it relies on are stored before the vote is returned.
        """
        if self.is_disk_reverted:
            return DeclineFrame(code="store_set_back")
        effects = self.voter.handle(self.clock.now(), event)
        # Commit the vote and the records that it relies on in one transaction, before the vote is sent.
        with self.store.open_batch():
            return self._apply_voter_effects(effects)

    def _apply_voter_effects(
        self, effects: tuple[VoterEffect, ...]
    ) -> SignedRecord | DeclineFrame | ProblemFrame:
        response: SignedRecord | DeclineFrame | ProblemFrame = ProblemFrame(code="no_answer")
        for effect in effects:
            match effect:
                case StoreRecords(records):
                    self.store.put(records)
                    verified_records = self._get_verified_records(records)
                    self._track_new_records(verified_records)
                    self._index_records(verified_records)
                case StoreVote(intent, t, vote):
                    stored = self.store.put_vote_once(intent, t, vote)
                    if stored.id != vote.id:
                        # An earlier process already voted on this intent at this time `t`. The voter's safety margin
                        # should rule that out, but the store is authoritative.
                        return DeclineFrame(code="voted_before")
                    self._update_pending_approvals(vote)
                case SendVote(_, vote):
                    response = vote
                case SendDecline():
                    response = DeclineFrame(
                        code=effect.code, detail=effect.detail[:200], missing=effect.missing
                    )
        return response

    def receive_vote_response(self, member: str, vote_request: bytes, payload: bytes) -> None:
        """Handle a member's response to a vote request, treating anything other than a vote as an abstention.

        The result is passed to the state machine that collects the votes on this node's intents.
        """
        try:
            response = decode_response(payload)
            vote = decode_record(response.vote) if isinstance(response, VoteFrame) else None
        except DecodeError:
            self.dispatch_requester_event(VoterAbstained(member, vote_request, "answer_unreadable"))
            return
        if vote is not None and vote.header.kind == "vote":
            self.dispatch_requester_event(VoteArrived(vote_request, vote))
        elif isinstance(response, DeclineFrame):
            self.dispatch_requester_event(
                VoterAbstained(member, vote_request, response.code, response.missing)
            )
        else:
            self.dispatch_requester_event(VoterAbstained(member, vote_request, "answer_unreadable"))

    def decode_page_and_accept_epochs(self, payload: bytes) -> PageFrame:
        """Decode and return one page of a peer's governance records, after storing any valid new epochs in the page.

        Governance records are records such as credentials and policies.

        Raises:
            `DecodeError`: if the payload is not a page. Also raised if the page has a new epoch, but the node has
                already stored the maximum number of epochs that start in the future.
        """
        page = decode_response(payload)
        if not isinstance(page, PageFrame):
            raise DecodeError(
                "the response is not a page of records, which is what this node requested from its peer"
            )
        records = [decode_record(data) for data in page.epochs]
        commits = [record for record in records if record.header.kind == "commit"]
        epochs = [record for record in records if record.header.kind == "epoch"]
        for record in epochs:
            self.receive_epoch_or_draft(record, commits)
        pending_count = len(self.record_set.chain) - len(self.record_set.epochs)
        newest = self.record_set.newest_epoch.number
        if pending_count >= FUTURE_EPOCHS_MAX and any(record.header.number > newest for record in epochs):
            # The page will be fetched again, and its epochs will be accepted once the clock has caught up.
            raise DecodeError(
                f"cannot accept a newer epoch, because according to this machine's clock, {pending_count} earlier"
                " epochs have not started yet"
            )
        return page

    def get_rule_explanations(self) -> dict[str, str]:
        """Return the human-readable explanation of each rule in the active policies, keyed by rule ID."""
        governance = self.record_set.get_governance()
        return governance.rule_explanations if governance is not None else {}

    def notify_requester_of_new_records(self) -> None:
        """Recheck this node's deferred intents, if any records have arrived since the last call."""
        if self._has_unannounced_records:
            self._has_unannounced_records = False
            self.dispatch_requester_event(UpdatesArrived())

    # Records

    def receive_epoch_or_draft(self, record: SignedRecord, commits: Iterable[SignedRecord] = ()) -> None:
        """Accept a record as the next epoch or as a draft of it. Any other epoch record is ignored."""
        try:
            self.accept_epoch(record, commits)
        except (VerificationError, DecodeError):
            self.epoch_chooser.receive_peer_draft(record)

    def accept_epoch(self, record: SignedRecord, commits: Iterable[SignedRecord] = ()) -> bool:
        """Verify and store the next epoch, and return whether it was new.

        Deferred intents are rechecked when the epoch starts.

        Args:
            commits: the members' final votes for this epoch, if it was chosen by ballot. They are combined with the
                votes that the node already has.

        Raises:
            `VerificationError`, `DecodeError`: if the record is not the next epoch.
        """
        if self.record_set.has_epoch(record.id):
            return False
        state = self.record_set.adopt_epoch(record, self.clock.now(), commits)
        self.store.put([*state.commits, record], durable=True)
        if record.id in self.record_set.epochs:
            self._handle_epoch_start()
        else:
            log.info("epoch_waits", epoch=record.header.number, begins=self.record_set.next_activation_time)
            self._schedule_next_epoch_start()
        return True

    def _handle_epoch_start(self) -> None:
        self.outbox.append(GovernanceChanged())
        self.dispatch_requester_event(UpdatesArrived())

    def _schedule_next_epoch_start(self) -> None:
        begins = self.record_set.next_activation_time
        if begins is not None:
            self.outbox.append(ScheduledWakeup(float(begins)))

    def _activate_due_epochs(self) -> None:
        """Activate the stored epochs whose start time has arrived."""
        if self.record_set.next_activation_time is None:
            return
        if self.record_set.activate_due_epochs(self.clock.now()):
            self._handle_epoch_start()
        self._schedule_next_epoch_start()

    def admit_records(
        self,
        records: Iterable[SignedRecord],
        *,
        own: bool = False,
        source: str = "",
        notify: bool = True,
        durable: bool = False,
    ) -> AdmissionResult:
        """Verify and store records, update the affected partitions' latest versions, and recheck deferred intents.

        Args:
            durable: whether the records must be on disk when this method returns. Records that undermine an earlier
                record, such as revocations, are always written to disk immediately.
            notify: whether to recheck deferred intents immediately. If false, they are rechecked by a later call to
                `notify_requester_of_new_records`.
        """
        offered = list(records)
        for draft in (record for record in offered if record.header.kind == "epoch"):
            self.receive_epoch_or_draft(draft)
        offered = [record for record in offered if record.header.kind != "epoch"]
        admission = self._admit_to_record_set(offered, source)
        new_records = [record.record for record in admission.admitted]
        # A materialization record that is already known may have arrived with a vote request, in which case it may not
        # have been made the head yet.
        known = (self.record_set.peek(record.id) for record in offered if record.header.kind == "actuation")
        arrived = {record.id: record for record in (*admission.admitted, *known) if record is not None}
        heads: list[Head] = []
        if arrived:
            durable = durable or any(record.is_adverse() for record in admission.admitted)
            heads = list(iter_new_heads(self.record_set, self.coalition, arrived.values()))
            with self.store.open_batch(durable=durable):
                self.store.put(new_records, own=own)
                for head in heads:
                    self.store.advance_head(head)
                self._index_records(arrived.values())
        self._track_new_records(admission.admitted)
        if new_records:
            if any(record.header.kind in _GOVERNANCE_CHANGE_KINDS for record in admission.admitted):
                self.outbox.append(GovernanceChanged())
            if own:
                self.outbox.append(build_announcement(new_records, filter(is_production_head, heads)))
            self._has_unannounced_records = True
        if notify:
            self.notify_requester_of_new_records()
        return admission

    def _admit_to_record_set(self, offered: list[SignedRecord], source: str) -> AdmissionResult:
        return self.record_set.admit(offered, source)

    def _get_verified_records(self, records: Iterable[SignedRecord]) -> list[AnyRecord]:
        return [
            verified_record
            for record in records
            if (verified_record := self.record_set.peek(record.id)) is not None
        ]

    def _index_records(self, records: Iterable[AnyRecord]) -> None:
        """Index records in the store, so that the node can still look them up after a restart.

        - A materialization record is indexed by the combination of its writer, asset, partition, and version number. It
          is also indexed by each of its inputs from other coalitions.
        - An intent is indexed by its launch ticket.
        """
        for record in records:
            index_code_statement(self, record)
            index_certification(self, record)
            slot = get_version_slot(record)
            if slot is not None and has_body_type(record, MaterializationRecord):
                self.store.index_under_subject(compute_slot_subject(self.coalition, *slot), record.id)
                index_for_voucher_renewal(self, record)
                for _, crossed in iter_cross_coalition_inputs(self, record):
                    self.store.add_input(compute_crossing_key(self.coalition, crossed), record.id)
                if (before := find_retained_rows_source(self, record)) is not None:
                    self.store.add_input(before, record.id)
            ticket = self.record_set.launches.add(record)
            if ticket is not None:
                self.store.index_under_subject(compute_launch_subject(self.coalition, *ticket), record.id)

    def publish(
        self,
        records: Iterable[SignedRecord],
        members: Iterable[str] | None = None,
        *,
        own: bool = True,
        durable: bool = False,
    ) -> AdmissionResult:
        """Store records and immediately send them to other members.

        A member that misses a record receives it later, when the nodes synchronize in the background.

        Args:
            members: the members to send the records to, or `None` for all members.
            own: whether this organization wrote the records.
        """
        admission = self.admit_records(list(records), own=own, durable=durable)
        self.send_records((verified.record for verified in admission.admitted), members)
        return admission

    # Intents

    def submit_intent(self, intent: SignedRecord, offered: tuple[SignedRecord, ...], **options: Any) -> None:
        """Start requesting votes on one of this node's intents.

        Any keyword arguments become fields of the `IntentFiled` event that starts the voting.
        """
        if len(intent.body_bytes or b"") > LARGE_INTENT_BYTES:
            # Reading thousands of inputs from the store takes seconds, and members vote on a request for only half a
            # minute. The inputs are therefore read before the vote request gets its timestamp.
            collect_lineage(decode_body(intent, Intent).collect_input_ids(), self.record_set.get)
        self.dispatch_requester_event(IntentFiled(intent, offered, **options))
        if options.get("expects_vouchers"):
            self.outbox.append(VouchersNeeded())

    def _store_requester_records(self, records: Iterable[SignedRecord]) -> bool:
        """Store the records that were produced while this node collected votes on one of its intents.

        This node's own records are appended to its logs. Other members' votes are stored too, but not added to the
        logs.

        Returns:
            `False` if one of the records is a vote request that conflicts with a stored one, and otherwise `True`. Two
                different vote requests conflict if they have the same intent and timestamp.
        """
        usable = True
        own: list[SignedRecord] = []
        others: list[SignedRecord] = []
        for record in records:
            is_own = record.header.key == self.identity.signing_identity.signer.key_id
            vote_request = self.record_set.peek(record.id) if record.header.kind == "ask" else None
            if is_own and has_body_type(vote_request, VoteRequest):
                stored = self.store.put_vote_request_once(
                    vote_request.body.intent, vote_request.body.t, record
                )
                usable = usable and stored.id == record.id
            else:
                (own if is_own else others).append(record)
        if others:
            self.store.put(others)
        if own:
            self.store.put(own, own=True)
            self._index_records(self._get_verified_records(own))
        return usable

    def _send_decision(self, intent: bytes) -> None:
        """Send the decision on an intent to other members.

        A refusal goes to all members. A permit goes only to members whose approvers approved or declined the intent.
        """
        tracked = self.requester.get_tracked_intent(intent)
        decision = (tracked.permit or tracked.refusal) if tracked is not None else None
        if decision is None:
            return
        others = set(self.record_set.epoch.members)
        if decision.header.kind == "permit":
            others &= {
                observation.header.member
                for observation in find_subject_records_per_member(self.store, intent, others, "observation")
            }
        self.send_records([decision.record], others)

    def _store_intent_status(self, intent: bytes, status: str) -> None:
        """Store an intent's status, so that it remains available after the intent is evicted from memory."""
        row = self.store.get_intent(intent)
        tracked = self.requester.peek(intent)
        if row is None or row.status == status:
            return
        if self._status_counts is not None:
            self._status_counts.update({row.status: -1, status: 1})
        row = replace(row, status=status, updated=self.clock.now())
        if tracked is not None and tracked.declined and not tracked.is_active():
            row = replace(
                row, state=replace(decode_intent_state(row.state), declined=tracked.declined).encode()
            )
        self.store.save_intent(row)

    def count_intents_by_status(self) -> dict[str, int]:
        """Count this node's intents by status. Finished intents are counted in the store only on the first call."""
        if self._status_counts is None:
            self._status_counts = Counter(self.store.count_intents_by_status())
        finished = {
            name: count
            for name, count in self._status_counts.items()
            if name not in UNDECIDED_STATUSES and count > 0
        }
        counts = Counter(tracked.status for tracked in self.requester.list_active_intents()) + Counter(
            finished
        )
        return dict(sorted(counts.items()))

    def resume_intents(self) -> int:
        """Resume the intents that were still undecided when this node last stopped, and return how many there are.

        This method also takes a snapshot of the intents that are waiting, for example because they were deferred. The
        snapshot is stored in `waiting_at_startup` and is never updated.
        """
        waiting_rows = self.store.list_intents(status=WAITING_STATUSES, limit=UNDECIDED_INTENTS_MAX)
        self.waiting_at_startup = frozenset(row.intent for row in waiting_rows)
        count = 0
        for past in load_undecided_intents(self.store, self.record_set, self.identity.signing_identity):
            offered = tuple(record.record for record in past.offered)
            vote_requests = past.vote_requests
            last = max(vote_requests, default=0)
            self.dispatch_requester_event(
                IntentFiled(past.intent.record, offered, last, len(vote_requests), past.state.together)
            )
            count += 1
        return count

    def retry_vote_request(self, intent: bytes) -> None:
        self.require_can_sign()
        self.dispatch_requester_event(RevoteRequested(intent))

    def process_timers(self) -> None:
        self._activate_due_epochs()
        self.dispatch_requester_event(TimePassed())

    def on_members_connected(self, members: tuple[str, ...]) -> None:
        send_code_statements(
            self, list_code_statements(self, "", DEPENDENCY_RECORDS_MAX, self.identity.member), members
        )
        send_certifications(self, members)
        send_vouchers(self, members)
        resend_extract_records(self, members)
        self.dispatch_requester_event(UpdatesArrived(members))

    def dispatch_requester_event(self, event: Event) -> None:
        """Pass an event to the state machine that collects votes on this node's intents, and act on its output.

        Any resulting messages to other nodes are queued in the outbox, to be sent after the call.
        """
        # If the disk was reverted, only resumed intents are accepted. They are merely kept in memory, so that they can
        # report why they are waiting.
        if self.is_disk_reverted and not (isinstance(event, IntentFiled) and event.request_count):
            return
        effects = self.requester.handle(self.clock.get_precise_time(), event)
        if any(isinstance(effect, StoreOwnRecords | StatusChanged) for effect in effects):
            # Commit all effects in one transaction. No message is sent from the outbox before the commit.
            with self.store.open_batch():
                self._apply_requester_effects(effects)
        else:
            self._apply_requester_effects(effects)

    def _apply_requester_effects(self, effects: tuple[Effect, ...]) -> None:
        usable = True
        for effect in effects:
            match effect:
                case StoreOwnRecords(records):
                    usable = self._store_requester_records(records)
                case SendVoteRequest(vote_request, attached, members):
                    if usable:
                        self.outbox.append(OutgoingVoteRequest(vote_request, attached, members))
                    else:
                        # An earlier process sent a different vote request for this time `t`. This request is therefore
                        # not sent, and a new one follows later.
                        log.warning("asked_before", ask=vote_request.id.hex())
                case StatusChanged(intent, status):
                    self._store_intent_status(intent, status)
                    self._send_decision(intent)
                    self.outbox.append(IntentChanged(intent))
                case WakeAt(at):
                    self.outbox.append(ScheduledWakeup(at))


def _sign_contradiction_proofs(
    record_set: RecordSet, signing_identity: SigningIdentity, now: int
) -> list[SignedRecord]:
    """Sign a proof of misbehavior for each newly found case of a member signing two contradictory records.

    Each case is also written to the application log. If the member is this node's own organization, the case is logged,
    but no proof is signed.
    """
    proofs: list[SignedRecord] = []
    for contradiction in prove_contradictions(record_set, signing_identity, now):
        one = contradiction.first.id.hex()
        other = contradiction.second.id.hex()
        if contradiction.proof is None:
            log.error("contradicts_itself", accused=contradiction.first.member, one=one, other=other)
        else:
            log.warning("contradiction_proved", accused=contradiction.first.member, one=one, other=other)
            proofs.append(contradiction.proof)
    return proofs
