"""Runs this node's part in *ballots*, the rounds of voting in which nodes choose the next epoch.

This module:

- Publishes the node's votes, and accepts the chosen epoch.
- Tracks the draft epochs.
- Tracks the records signed by organizations that have been invited to join.
- Delays voting after a restore from backup.

The functions run in the node's worker thread. Each vote is written to disk before any peer receives it.

Spec: docs/spec/epochs.md section 6.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import structlog

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.state_machines.next_epoch import EpochDraft, EpochDrafts
from comity.attestation.state_machines.voter import Voter
from comity.node.core.coalitions import BaseCore
from comity.node.core.outgoing import GovernanceChanged, ScheduledWakeup
from comity.node.store.state_rows import BallotRecoveryRow
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.envelope import SignedRecord

log = structlog.get_logger("comity.node")

SILENCE_TIMEOUT_S: Final = 24 * 3_600
"""The number of seconds after which a node with a restored store stops waiting for an unresponsive member."""


class EpochChooser:
    """The component that tracks drafts of the next epoch and casts this node's votes in the ballots on them."""

    def __init__(self, core: BaseCore) -> None:
        self._core = core
        self._machine = EpochDrafts(
            core.identity.signing_identity, core.record_set, core.identity.previous_keys
        )
        self._wakes_at = 0.0
        self._invitee_records: dict[bytes, tuple[SignedRecord, ...]] = {}

    @property
    def drafts(self) -> tuple[EpochDraft, ...]:
        return self._machine.drafts

    def update_certificate(self, identity: SigningIdentity) -> None:
        """Switch to a signing identity that has the same key but a new certificate."""
        self._machine.update_certificate(identity)

    def get_ballot_resume_time(self) -> int | None:
        """Return when this organization can vote on the next epoch again, or `None` if it can already.

        See `EpochDrafts.get_voting_resume_time`.
        """
        return self._machine.get_voting_resume_time(self._core.clock.now())

    def get_invitee_records(self, draft: bytes) -> tuple[SignedRecord, ...]:
        """Return the records that were signed by the organizations that a draft epoch would admit.

        These records become valid once the draft is the active epoch.
        """
        return self._invitee_records.get(draft, ())

    def add_draft(
        self, record: SignedRecord, invitee_records: Iterable[SignedRecord] = (), *, broadcast: bool = False
    ) -> bool:
        """Add a draft of the next epoch, or more signatures for a known draft, and return whether anything was new.

        Args:
            invitee_records: records that invitees have signed, to be published when the draft becomes the active epoch.
            broadcast: whether to send the draft to the other members immediately. Otherwise, they get it with the next
                page of records that they pull.

        Raises:
            `VerificationError`, `DecodeError`: in the same cases as `EpochDrafts.add_draft`.
        """
        is_new = self._machine.add_draft(record)
        known = {signed.id: signed for signed in (*self.get_invitee_records(record.id), *invitee_records)}
        if known:
            self._invitee_records[record.id] = tuple(known.values())
        if is_new:
            self._core.outbox.append(GovernanceChanged())
        if broadcast:
            self._core.send_records([record])
        return is_new

    def receive_peer_draft(self, record: SignedRecord) -> None:
        """Add a peer's epoch record as a draft, ignoring it if it is not a valid successor of the latest epoch."""
        try:
            self.add_draft(record)
        except (VerificationError, DecodeError) as exc:
            log.debug("draft_ignored", epoch=record.id.hex(), detail=str(exc))

    def advance_ballots(self, voter: Voter, accept_epoch: Callable[[SignedRecord], object]) -> None:
        """Publish any votes on the next epoch that this node is due to cast, and accept the epoch once it is chosen."""
        core = self._core
        now = self._core.clock.now()
        while True:
            chosen = self._machine.find_chosen_epoch()
            if chosen is not None:
                # If too many epochs are waiting for their start time, this epoch is accepted after the first of them
                # starts.
                with suppress(VerificationError):
                    accept_epoch(chosen)
            self._publish_invitee_records()
            due = self._machine.sign_next_ballot_vote(now)
            if (
                due is None
                or not self._has_complete_ballot_history(voter)
                or not core.publish([due], durable=True).admitted
            ):
                break
        wakes_at = self._machine.get_next_ballot_time(now)
        if wakes_at is not None and wakes_at != self._wakes_at:
            self._wakes_at = wakes_at
            core.outbox.append(ScheduledWakeup(wakes_at))

    def _publish_invitee_records(self) -> None:
        """Publish the records that invited organizations signed, once the epoch that admits them is accepted.

        It doesn't matter whether this node completed that epoch itself or received it from another member.
        """
        drafts = [draft for draft in self._invitee_records if self._core.record_set.has_epoch(draft)]
        admitted = [record for draft in drafts for record in self._invitee_records[draft]]
        if admitted:
            self._invitee_records.clear()
            self._core.publish(admitted, own=False)

    def _has_complete_ballot_history(self, voter: Voter) -> bool:
        """Check whether this node has a record of every vote that it has cast on the next epoch.

        A store that was restored from a backup may lack the node's newest votes, but the other members have them. After
        a restore, the result is therefore false until one of these happens:

        - The node has pulled the records of all other members.
        - A new epoch starts.
        - `SILENCE_TIMEOUT_S` has passed, and no more members are unresponsive than the coalition tolerates. Without
          this timeout, the node could never vote to remove an unresponsive member.
        """
        core = self._core
        epoch = core.record_set.epoch
        copied = core.store.copied_at
        if not copied or epoch.body.started > copied + VOTE_REQUEST_AHEAD_S:
            return True
        recalled = core.store.find(BallotRecoveryRow, core.coalition)
        if recalled is not None and recalled.copied >= copied:
            return True
        unsynced_count = sum(
            not voter.is_synced_with({name}) for name in epoch.members if name != core.identity.member
        )
        if unsynced_count > (epoch.faults if core.clock.now() > copied + SILENCE_TIMEOUT_S else 0):
            return False
        core.store.save(BallotRecoveryRow(core.coalition, copied))
        return True
