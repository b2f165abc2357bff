"""Counts the votes in the ballots that choose the next epoch, and decides when a member may cast them.

Each ballot is a numbered round with two phases. A member first votes to *prepare* a proposed epoch. When a quorum has
prepared that epoch, the member votes to *commit* it. A quorum of commits in one ballot chooses the epoch. As long as
the number of dishonest members is within the coalition's tolerance, two different epochs can never be chosen, even if
messages are reordered or lost.

Spec: docs/spec/epochs.md section 6.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterable
from collections.abc import Set as AbstractSet
from typing import NamedTuple

from comity.attestation.authority.epochs import EpochState
from comity.protocol.bodies.governance import Commit, Prepare
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import AnyRecord, has_body_type


class BallotChoice(NamedTuple):
    """A ballot number and the ID of the epoch that is proposed in that ballot."""

    ballot: int
    epoch: bytes


class MemberBallotState(NamedTuple):
    """One member's progress in the ballots (numbered voting rounds) that choose the next epoch.

    Attributes:
        last: the highest ballot in which the member cast any vote, or -1 if there is none.
        lock: the ballot and proposed epoch of the member's latest final vote (`commit`).
    """

    last: int = -1
    lock: BallotChoice | None = None


def may_prepare(
    member_state: MemberBallotState, choice: BallotChoice, prepared: AbstractSet[BallotChoice]
) -> bool:
    """Check whether a member may cast a first-phase vote (`prepare`) for a proposed epoch in a voting round.

    `choice` contains the round's number (the ballot) and the proposed epoch. The round must be later than any in which
    the member has voted.

    A member that has cast a final vote (`commit`) for a different epoch is locked to that epoch. It may switch only if
    a quorum prepared the proposed epoch in a round after that commit and before this round.

    Args:
        prepared: the (round, epoch) pairs for which a quorum has cast first-phase votes.
    """
    if choice.ballot <= member_state.last:
        return False
    lock = member_state.lock
    if lock is None or lock.epoch == choice.epoch:
        return True
    return any(
        lock.ballot < other.ballot < choice.ballot for other in prepared if other.epoch == choice.epoch
    )


def may_commit(
    member_state: MemberBallotState, choice: BallotChoice, prepared: AbstractSet[BallotChoice]
) -> bool:
    """Check whether a member may cast its final vote (`commit`) for a proposed epoch in a ballot.

    `choice` contains the ballot number and the proposed epoch. A quorum must have cast first-phase votes (`prepare`)
    for that choice. The member must not have committed in this ballot, or voted in a later one.
    """
    is_committed = member_state.lock is not None and member_state.lock.ballot == choice.ballot
    return choice in prepared and choice.ballot >= member_state.last and not is_committed


class BallotTracker:
    """The prepare and commit votes that an epoch's members have cast in the ballots on the next epoch.

    The order in which votes arrive doesn't matter.

    Attributes:
        prepared: the choices that a quorum has prepared.
    """

    def __init__(self, epoch: EpochState, held: Iterable[AnyRecord] = ()) -> None:
        self.epoch = epoch
        self.prepared: set[BallotChoice] = set()
        self._members = tuple(epoch.members)
        self._prepares: dict[BallotChoice, set[str]] = {}
        self._commits: dict[BallotChoice, dict[str, SignedRecord]] = {}
        self._committed: set[BallotChoice] = set()
        self._member_states: dict[str, MemberBallotState] = {}
        self._opened: dict[str, list[BallotChoice]] = {}
        for record in held:
            self.add(record)

    def add(self, record: AnyRecord) -> None:
        """Count a verified first-phase (`prepare`) or final (`commit`) vote on the next epoch.

        Other records are ignored. A vote must be signed with the ballot key that the current epoch lists for the
        member, or with a key that the member certified after the ballot key was first listed. Each member counts once
        toward a quorum.

        Each member's final vote from the latest round is also stored, because it limits which epochs that member may
        vote for in later rounds.
        """
        if not (has_body_type(record, Prepare) or has_body_type(record, Commit)):
            return
        body = record.body
        if body.previous != self.epoch.id:
            return
        if record.header.subject != (body.epoch,):
            # `select_quorum_commits` wouldn't count this record.
            return
        if not self.epoch.is_valid_ballot_statement(record):
            return
        choice = BallotChoice(body.ballot, body.epoch)
        before = self.get_member_state(record.member)
        lock = before.lock
        if isinstance(body, Commit):
            commits = self._commits.setdefault(choice, {})
            known = commits.setdefault(record.member, record.record)
            commits[record.member] = min(known, record.record, key=lambda commit: commit.id)
            if len(commits) >= self.epoch.quorum:
                self._committed.add(choice)
            lock = choice if lock is None or choice > lock else lock
        else:
            voters = self._prepares.setdefault(choice, set())
            voters.add(record.member)
            if len(voters) >= self.epoch.quorum:
                self.prepared.add(choice)
            if self.get_leader(body.ballot) == record.member:
                opened = self._opened.setdefault(record.member, [])
                index = bisect_left(opened, choice)
                if choice not in opened[index : index + 1]:
                    opened.insert(index, choice)
        self._member_states[record.member] = MemberBallotState(max(before.last, body.ballot), lock)

    def get_leader(self, ballot: int) -> str:
        """Return the member whose turn it is to start the voting round `ballot` by casting the first vote."""
        return self._members[ballot % len(self._members)]

    def list_opened_ballots(self, until: int) -> list[BallotChoice]:
        """Return the latest voting round that each member started, with the epoch that it proposed, newest first.

        Only rounds numbered up to `until` are considered. There is one item per member, so a member that starts many
        rounds can't crowd out another member's round.
        """
        choices: list[BallotChoice] = []
        for opened in self._opened.values():
            index = bisect_left(opened, BallotChoice(until + 1, b""))
            choices += opened[index - 1 : index] if index else ()
        return sorted(choices, reverse=True)

    def compute_backoff_exponent(self, member: str) -> int:
        """Return how many times to double the pause between the rounds of voting on an epoch that `member` starts.

        The result is the sum of two counts:

        - The rounds that the member has started since a quorum last voted. The other members may be offline.
        - A third of the rounds that the member started before then. Messages may take longer than one round to arrive.
        """
        last_ballots = sorted((self.get_member_state(voter).last for voter in self._members), reverse=True)
        opened = self._opened.get(member, [])
        answered = bisect_left(opened, BallotChoice(last_ballots[self.epoch.quorum - 1] + 1, b""))
        return len(opened) - answered + answered // 3

    def is_commit_in_progress(self, epochs: Container[bytes]) -> bool:
        """Check whether a voting round on one of `epochs` has reached its final phase and can still succeed.

        This is true if a quorum has cast first-phase (`prepare`) votes for that epoch, and no member has voted in a
        later round. All members can then still cast their final (`commit`) votes.
        """
        last = max((member_state.last for member_state in self._member_states.values()), default=-1)
        return any(choice.ballot >= last and choice.epoch in epochs for choice in self.prepared)

    def get_member_state(self, member: str) -> MemberBallotState:
        return self._member_states.get(member, MemberBallotState())

    def get_quorum_commits(self, epoch: bytes) -> tuple[SignedRecord, ...]:
        """Return the commit records from the ballots in which a quorum committed `epoch`, or an empty tuple if none."""
        chosen_in = sorted(choice for choice in self._committed if choice.epoch == epoch)
        return tuple(commit for choice in chosen_in for commit in self._commits[choice].values())
