"""Tracks drafts of the next epoch, and chooses this member's vote in each ballot on them.

It also tracks when each draft expires and which members declined it. This state machine does no I/O and has no state
other than the drafts. What it must sign follows from the known records and the time, so a restart changes nothing.

The time since the current epoch started is divided into ballots, which are voting rounds of `BALLOT_S` seconds. Clocks
only determine who starts a ballot and when. No clock error can cause two epochs to be chosen (see
`attestation/state_machines/ballots.py`).

Spec: docs/spec/epochs.md section 6.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.epochs import (
    drop_redundant_signatures,
    list_pending_signers,
    verify_proposed_epoch,
)
from comity.attestation.authority.signing import Signer, compute_key_id, merge_signatures
from comity.attestation.state_machines.ballots import BallotChoice, may_commit, may_prepare
from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.governance import Commit, Epoch, NodeCertificate, Prepare
from comity.protocol.errors import VerificationError
from comity.protocol.limits import SIGNING_S_MAX, VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord

BALLOT_S: Final = 5
"""The length of one ballot in seconds. Each member sends two records in that time, and clocks may differ by as much."""
DRAFTS_PER_MEMBER_MAX: Final = 8
"""The maximum number of drafts per author. Above this limit, the oldest draft is dropped."""
DRAFT_BYTES_PER_MEMBER_MAX: Final = 262_144
"""The maximum total size of one author's drafts. The drafts of 13 members fit in one page of governance records."""
BACKOFF_EXPONENT_MAX: Final = 6
"""Each backoff step (`BallotTracker.compute_backoff_exponent`) halves how many ballots a member opens, down to every
64th of its turns.
"""
PROPOSED: Final = "epoch_proposed"
DECLINED: Final = "epoch_declined"
WITHDRAWN: Final = "epoch_withdrawn"
UNTIL: Final = "until"
REASON: Final = "reason"


@dataclass(frozen=True, slots=True)
class EpochDraft:
    """A candidate for the next epoch. `is_signed` is true once it has all required signatures."""

    verified: VerifiedRecord[Epoch]
    is_signed: bool

    @property
    def record(self) -> SignedRecord:
        return self.verified.record

    @property
    def started(self) -> int:
        return self.verified.body.started


@dataclass(frozen=True, slots=True)
class ProposalComments:
    """The status of a draft epoch, according to the comments that the members' nodes have signed about it.

    The comments inform people and determine whether a ballot starts. They never make an epoch valid or invalid.

    Attributes:
        until: the time at which the proposal expires, in whole seconds since 1970.
        reason: the code for why the author proposed the draft or withdrew it.
        declined: the members that declined, each with its reason.
    """

    until: int
    reason: str
    withdrawn: bool
    declined: Mapping[str, str]


def read_proposal(record_set: RecordSet, draft: VerifiedRecord[Epoch]) -> ProposalComments:
    """Return the status of a draft epoch, based on the comments about it.

    Only the draft's author can withdraw the proposal or set its expiry.
    """
    latest_expiry = draft.body.started + SIGNING_S_MAX
    until = 0
    reason = ""
    withdrawn = False
    declined: dict[str, str] = {}
    for record in sorted(
        record_set.list_comments(draft.id), key=lambda comment: (comment.header.at, comment.id)
    ):
        if record.role not in ("organization", "node"):
            continue
        comment_reason = str(record.body.parameters.get(REASON, ""))
        is_author = record.member == draft.member
        if record.body.code == DECLINED and not is_author:
            declined[record.member] = comment_reason
        elif record.body.code == WITHDRAWN and is_author:
            withdrawn = True
            reason = comment_reason
        elif record.body.code == PROPOSED and is_author:
            requested_expiry = record.body.parameters.get(UNTIL)
            until = max(until, requested_expiry) if isinstance(requested_expiry, int) else until
            reason = reason if withdrawn else comment_reason or reason
    return ProposalComments(min(until or latest_expiry, latest_expiry), reason, withdrawn, declined)


class EpochDrafts:
    """The drafts of the next epoch, and this node's participation in the ballots on them.

    The current epoch lists one ballot key for each member. This node votes if the listed key is its current key, or a
    key that it has since replaced.

    Args:
        identity: the node's signing identity.
        earlier: the node's previous keys, in case the epoch lists one of them.
    """

    def __init__(
        self, identity: SigningIdentity, record_set: RecordSet, earlier: Iterable[Signer] = ()
    ) -> None:
        self._identity = replace(identity, authority=None)
        self._certificate = identity.authority
        self._signers = {signer.key_id: signer for signer in (identity.signer, *earlier)}
        self._record_set = record_set
        self._drafts: dict[bytes, EpochDraft] = {}

    @property
    def drafts(self) -> tuple[EpochDraft, ...]:
        """The drafts of the newest epoch's successor, with the signatures received so far, sorted by ID."""
        newest = self._record_set.newest_epoch
        stale_ids = [i for i, draft in self._drafts.items() if draft.verified.body.previous != newest.id]
        for draft in stale_ids:
            del self._drafts[draft]
        return tuple(self._drafts[i] for i in sorted(self._drafts))

    def add_draft(self, record: SignedRecord) -> bool:
        """Add a draft epoch, or more signatures for a known draft, and return whether anything was new.

        Unnecessary signatures are dropped. If the author has too many incompletely signed drafts, the oldest are
        dropped, which may include this draft.

        Raises:
            `VerificationError`, `DecodeError`: if the record can't follow the newest epoch, or its author isn't a
                member.
        """
        newest = self._record_set.newest_epoch
        known = self._drafts.get(record.id)
        keys = {signature.key for signature in record.signatures}
        if known is not None and keys <= {signature.key for signature in known.record.signatures}:
            return False
        verify_proposed_epoch(newest, record)
        member = record.header.member
        if member not in newest.members:
            raise VerificationError(
                "author_wrong", f"{member} cannot draft an epoch because it is not a member", record.id
            )
        combined = merge_signatures(known.record, record) if known is not None else record
        merged = drop_redundant_signatures(newest, combined)
        if known is not None and merged.signatures == known.record.signatures:
            return False
        verified = verify_proposed_epoch(newest, merged)
        self._drafts[record.id] = EpochDraft(
            verified, not list_pending_signers(newest.body, verified.body, merged)
        )
        self._evict_old_drafts(member)
        return True

    def _evict_old_drafts(self, member: str) -> None:
        """Drop a member's oldest drafts if it has too many, except fully signed ones, which may be in a ballot."""
        own = [draft for draft in self.drafts if draft.verified.member == member and not draft.is_signed]
        size = 0
        for index, draft in enumerate(sorted(own, key=_get_draft_sort_key, reverse=True)):
            size += len(draft.record.to_bytes())
            if index >= DRAFTS_PER_MEMBER_MAX or size > DRAFT_BYTES_PER_MEMBER_MAX:
                del self._drafts[draft.verified.id]

    def _list_fully_signed(self) -> list[EpochDraft]:
        """Return the drafts of the next epoch that have all required signatures, oldest first."""
        newest = self._record_set.newest_epoch.id
        signed = (draft for draft in self._drafts.values() if draft.is_signed)
        return sorted(
            (draft for draft in signed if draft.verified.body.previous == newest), key=_get_draft_sort_key
        )

    def find_chosen_epoch(self) -> SignedRecord | None:
        """Return the draft that has become the next epoch through its signatures and any ballots, or `None`."""
        newest = self._record_set.newest_epoch
        ballots = self._record_set.ballots
        for draft in self._list_fully_signed():
            if not newest.has_ballots or ballots.get_quorum_commits(draft.verified.id):
                return draft.record
        return None

    def sign_next_ballot_vote(self, now: int) -> SignedRecord | None:
        """Sign and return this organization's next vote on a draft epoch, or `None` if no vote is due.

        Store the vote durably before sending it, and then call this method again. A draft is considered only if it is
        fully signed and starts no later than `VOTE_REQUEST_AHEAD_S` seconds after `now`.

        Each voting round (ballot) has two phases: members first vote to `prepare` a draft, and then vote to `commit`
        it. This method commits a draft if a quorum has prepared it and this member hasn't voted in a later round.
        Otherwise, it prepares the draft that is proposed in the newest eligible round. A round is eligible if all of
        the following are true:

        - It is later than any round in which this member has voted.
        - If this member has committed a different draft, a quorum has prepared the proposed draft in an intervening
          round.
        - If the proposed draft is withdrawn or expired, a quorum has already prepared it.
        """
        epoch = self._record_set.epoch
        ballots = self._record_set.ballots
        ready = {
            d.verified.id: d for d in self._list_fully_signed() if d.started <= now + VOTE_REQUEST_AHEAD_S
        }
        if not ready or ballots.epoch.id != epoch.id:
            return None
        ballot_signer = self._find_ballot_signer()
        if ballot_signer is None:
            return None
        member_state = ballots.get_member_state(self._identity.member)
        prepared = ballots.prepared
        committable = [
            choice
            for choice in prepared
            if choice.epoch in ready and may_commit(member_state, choice, prepared)
        ]
        if committable:
            return self._sign_choice(ballot_signer, "commit", max(committable), now)
        current = self._compute_current_ballot(now)
        open_now = ballots.list_opened_ballots(current + 1)
        is_free = member_state.last < current and not ballots.is_commit_in_progress(ready)
        if (
            is_free
            and self._should_open_ballot(current, now)
            and (preferred := self._choose_preferred_draft(ready, now)) is not None
        ):
            open_now.append(BallotChoice(current, preferred))
        # An old ballot is as good as a new one. A member that was offline can complete it, so nobody has to open
        # another.
        for choice in sorted(open_now, reverse=True):
            draft = ready.get(choice.epoch)
            if draft is None or not may_prepare(member_state, choice, prepared):
                continue
            if any(other.epoch == choice.epoch for other in prepared) or self._is_proposal_active(draft, now):
                return self._sign_choice(ballot_signer, "prepare", choice, now)
        return None

    def _find_ballot_signer(self) -> tuple[Signer, bytes] | None:
        """Return the key and certificate for this node's votes on the next epoch, or `None` if it doesn't vote.

        An organization may have several nodes but has only one vote. It is cast by the node whose key the current epoch
        lists as the organization's ballot key.

        If that node has replaced its key, it votes with the new key and attaches the new certificate. That certificate
        must be signed by one of this epoch's organization keys, and must be issued no earlier than the old key was
        first listed.
        """
        epoch = self._record_set.epoch
        member = self._identity.member
        listed = epoch.get_ballot_key_id(member)
        if listed in self._signers:
            return self._signers[listed], b""
        own = self._record_set.get(self._certificate, NodeCertificate)
        if own is None or listed is None:
            return None
        signer = self._identity.signer
        certificates = [r for r in self._record_set.list_by_type(NodeCertificate) if r.member == member]
        nodes = {record.body.node for record in certificates if compute_key_id(record.body.key) == listed}
        if compute_key_id(own.body.key) != signer.key_id or (
            nodes or {r.body.node for r in certificates}
        ) != {own.body.node}:
            return None
        if not epoch.can_sign_ballot(member, signer.key_id, own.root_key, own.record):
            return None
        return signer, own.record.to_bytes()

    def get_next_ballot_time(self, now: int) -> float | None:
        """Return when the next ballot starts, or `None` if this organization has nothing to vote on."""
        if not self._list_fully_signed() or not self._record_set.epoch.has_ballots:
            return None
        return float(self._record_set.epoch.body.started + (self._compute_clock_ballot(now) + 1) * BALLOT_S)

    def update_certificate(self, identity: SigningIdentity) -> None:
        """Switch to the certificate of `identity`, while continuing to sign with the same key."""
        self._certificate = identity.authority

    def get_voting_resume_time(self, now: int) -> int | None:
        """Return when this organization can vote on the next epoch again, or `None` if it can vote now.

        Voting rounds are numbered by time, and a member can't vote in a round before the last one that it voted in. An
        organization whose clock was ahead may therefore have to wait for the real time to catch up.
        """
        last = self._record_set.ballots.get_member_state(self._identity.member).last
        # Members vote up to one ballot ahead of the current ballot.
        ballots_ahead = last - 1 - self._compute_current_ballot(now)
        return self._record_set.epoch.body.started + (last - 1) * BALLOT_S if ballots_ahead > 0 else None

    def _compute_clock_ballot(self, now: int) -> int:
        return (now - self._record_set.epoch.body.started) // BALLOT_S

    def _compute_current_ballot(self, now: int) -> int:
        """Return the number of the round in which members should now vote on the next epoch.

        Normally the number follows from the clock. However, a member whose clock was ahead may already have voted in a
        later round, and can't go back to an earlier one. If the other members are too few for a quorum, the number
        skips ahead to a round in which a quorum can still vote.
        """
        ballots = self._record_set.ballots
        by_clock = self._compute_clock_ballot(now)
        last_ballots = sorted(ballots.get_member_state(member).last for member in ballots.epoch.members)
        reached = last_ballots[ballots.epoch.quorum - 1]
        return by_clock if reached <= by_clock + 1 else reached + 1 + by_clock % len(last_ballots)

    def _should_open_ballot(self, ballot: int, now: int) -> bool:
        """Check whether this organization should start the voting round numbered `ballot` on the next epoch.

        Members take turns. An organization skips more of its turns as more of the rounds that it started fail.
        """
        ballots = self._record_set.ballots
        member = self._identity.member
        pause = 1 << min(ballots.compute_backoff_exponent(member), BACKOFF_EXPONENT_MAX)
        is_turn = ballot // len(ballots.epoch.members) % pause == 0
        # Ballot numbers that are ahead of the clock don't grow over time, so no backoff is needed for them.
        return ballots.get_leader(ballot) == member and (is_turn or ballot > self._compute_clock_ballot(now))

    def _choose_preferred_draft(self, ready: Mapping[bytes, EpochDraft], now: int) -> bytes | None:
        """Return the ID of the draft epoch to propose when starting a ballot, or `None` if there is none.

        The first choice is the draft that most recently won a quorum of first-phase (`prepare`) votes. Otherwise, it is
        the oldest draft that is neither withdrawn nor expired.
        """
        prepared = max((c for c in self._record_set.ballots.prepared if c.epoch in ready), default=None)
        if prepared is not None:
            return prepared.epoch
        return next((i for i, draft in ready.items() if self._is_proposal_active(draft, now)), None)

    def _is_proposal_active(self, draft: EpochDraft, now: int) -> bool:
        """Check whether a draft epoch can still be chosen, because it is neither withdrawn nor expired."""
        proposal = read_proposal(self._record_set, draft.verified)
        return not proposal.withdrawn and now < proposal.until

    def _sign_choice(
        self, ballot_signer: tuple[Signer, bytes], kind: str, choice: BallotChoice, now: int
    ) -> SignedRecord:
        signer, certificate = ballot_signer
        body_type = Commit if kind == "commit" else Prepare
        previous = self._record_set.epoch.id
        body = body_type(
            NO_SALT, previous=previous, ballot=choice.ballot, epoch=choice.epoch, certificate=certificate
        )
        return replace(self._identity, signer=signer).create_record(kind, body, now, subject=(choice.epoch,))


def _get_draft_sort_key(draft: EpochDraft) -> tuple[int, bytes]:
    return draft.started, draft.verified.id
