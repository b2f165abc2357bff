"""Runs the ballots on the next epoch in a node: publishes votes, adopts the chosen epoch, waits after a restore.

It also keeps the drafts, and the records of newcomers.
The functions run on the core. The node's statements in a ballot are on disk before a peer gets them.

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
"""Seconds after which a node with a restored store counts a member as silent for good."""


class EpochChooser:
    """The drafts of the next epoch on one node, and its part in the ballots on them."""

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
        """Go on with the same key, under a new certificate."""
        self._machine.update_certificate(identity)

    def get_ballot_resume_time(self) -> int | None:
        """As `EpochDrafts.get_voting_resume_time`."""
        return self._machine.get_voting_resume_time(self._core.clock.now())

    def get_invitee_records(self, draft: bytes) -> tuple[SignedRecord, ...]:
        """The records that newcomers have signed, and that verify when the draft is the epoch in force."""
        return self._invitee_records.get(draft, ())

    def add_draft(
        self, record: SignedRecord, invitee_records: Iterable[SignedRecord] = (), *, broadcast: bool = False
    ) -> bool:
        """Take a draft, or more signatures for it. Returns whether anything was new.

        Args:
            newcomers: records that newcomers have signed, to publish when the draft is in force.
            offer: whether the other members get it at once. Otherwise they find it in the next page.

        Raises:
            VerificationError, DecodeError: as `EpochDrafts.add_draft`.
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
        """Take an epoch record of a peer as a draft. One that could not follow the newest epoch is ignored."""
        try:
            self.add_draft(record)
        except (VerificationError, DecodeError) as exc:
            log.debug("draft_ignored", epoch=record.id.hex(), detail=str(exc))

    def advance_ballots(self, voter: Voter, accept_epoch: Callable[[SignedRecord], object]) -> None:
        """Say what is due in the ballots, and take the epoch that was chosen."""
        core, now = self._core, self._core.clock.now()
        while True:
            chosen = self._machine.find_chosen_epoch()
            if chosen is not None:
                # If too many epochs wait for their time, this one is taken when the first of them has begun.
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
        """Publish the newcomers' records if their epoch is known, also if another member has brought it."""
        drafts = [draft for draft in self._invitee_records if self._core.record_set.has_epoch(draft)]
        admitted = [record for draft in drafts for record in self._invitee_records[draft]]
        if admitted:
            self._invitee_records.clear()
            self._core.publish(admitted, own=False)

    def _has_complete_ballot_history(self, voter: Voter) -> bool:
        """Whether this node knows all that it has said in the ballots on the next epoch.

        A store that was restored from a backup may lack the newest of it. The other members have it. So the node waits
        until it has read the records of all of them, or until there is an epoch that began after the restoration.

        After `SILENCE_TIMEOUT_S` it no longer waits for members that stay silent, up to as many as may be faulty. Otherwise the
        others could never dismiss such a member.
        """
        core = self._core
        epoch, copied = core.record_set.epoch, core.store.copied_at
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
