"""Counts prepares and commits in the ballots on the next epoch, and says when a member may sign either.

In a ballot, a member first *prepares* an epoch. When a quorum has prepared it, the member *commits* it. A quorum of
commits in one ballot chooses the epoch. The rule never lets two epochs be chosen, in whatever order messages arrive and
whichever are lost, as long as at most `faults` members break it.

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
    """An epoch in a ballot."""

    ballot: int
    epoch: bytes


class MemberBallotState(NamedTuple):
    """The last statements of one member.

    Attributes:
        last: the highest ballot in which it prepared or committed an epoch; -1 if there is none.
        lock: the choice that it committed last.
    """

    last: int = -1
    lock: BallotChoice | None = None


def may_prepare(
    member_state: MemberBallotState, choice: BallotChoice, prepared: AbstractSet[BallotChoice]
) -> bool:
    """Whether a member may prepare an epoch in a ballot. `prepared` has the choices that a quorum has prepared.

    The ballot must be after the member's last one. After a commit, the member prepares only the same epoch, or an
    epoch that a quorum has prepared in a ballot between the two.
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
    """Whether a member may commit an epoch in a ballot: a quorum has prepared it, and the member is not further on."""
    is_committed = member_state.lock is not None and member_state.lock.ballot == choice.ballot
    return choice in prepared and choice.ballot >= member_state.last and not is_committed


class BallotTracker:
    """The statements of one epoch's members in the ballots on the next one. The order of arrival does not matter.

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
        """Take a verified `prepare` or `commit`. Others, and those by keys without a say in this epoch, are ignored.

        A key has a say if the epoch lists it for ballots, or its organization has certified it since it was listed.
        Distinct members count towards a quorum. A commit locks its member to the highest choice that it has committed.
        """
        if not (has_body_type(record, Prepare) or has_body_type(record, Commit)):
            return
        body = record.body
        if body.previous != self.epoch.id:
            return
        if record.header.subject != (body.epoch,):
            # `select_quorum_commits` would not count it.
            return
        if not self.epoch.is_valid_ballot_statement(record):
            return
        choice, before = BallotChoice(body.ballot, body.epoch), self.get_member_state(record.member)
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
        """The member that opens a ballot: it prepares first, and the others follow."""
        return self._members[ballot % len(self._members)]

    def list_opened_ballots(self, until: int) -> list[BallotChoice]:
        """For each member, the last ballot up to `until` that it has opened, and with which epoch. The newest first.

        One for each member: so a member that opens many ballots hides none of another.
        """
        choices: list[BallotChoice] = []
        for opened in self._opened.values():
            index = bisect_left(opened, BallotChoice(until + 1, b""))
            choices += opened[index - 1 : index] if index else ()
        return sorted(choices, reverse=True)

    def compute_backoff_exponent(self, member: str) -> int:
        """How often a member has to double the pause between the ballots that it opens.

        It does so for each ballot since a quorum last took part, because the others may be away. Every third of
        the earlier ballots counts, too, because messages may take longer than a ballot.
        """
        last_ballots = sorted((self.get_member_state(voter).last for voter in self._members), reverse=True)
        opened = self._opened.get(member, [])
        answered = bisect_left(opened, BallotChoice(last_ballots[self.epoch.quorum - 1] + 1, b""))
        return len(opened) - answered + answered // 3

    def is_commit_in_progress(self, epochs: Container[bytes]) -> bool:
        """Whether a quorum has prepared one of these epochs, and all may still commit it: nobody has gone further."""
        last = max((member_state.last for member_state in self._member_states.values()), default=-1)
        return any(choice.ballot >= last and choice.epoch in epochs for choice in self.prepared)

    def get_member_state(self, member: str) -> MemberBallotState:
        return self._member_states.get(member, MemberBallotState())

    def get_quorum_commits(self, epoch: bytes) -> tuple[SignedRecord, ...]:
        """The commits of the ballots in which a quorum has committed an epoch; empty if there is none."""
        chosen_in = sorted(choice for choice in self._committed if choice.epoch == epoch)
        return tuple(commit for choice in chosen_in for commit in self._commits[choice].values())
