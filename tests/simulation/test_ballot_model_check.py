"""Tests exhaustively that four members never choose both of two rival epochs within three ballots.

The search calls Comity's own `may_prepare` and `may_commit`. One member is dishonest and prepares and commits
everything, so it also covers every behavior of an honest fourth member. The model needs no state for messages: knowing
more only allows a member to make more statements, so no arrival order adds a run. The same search finds a fork as soon
as any part of the rule is removed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

import pytest

from comity.attestation.authority.epochs import compute_quorum_size
from comity.attestation.state_machines.ballots import BallotChoice, MemberBallotState, may_commit, may_prepare

pytestmark = pytest.mark.slow

EPOCHS = (b"X", b"Y")
NOTHING = b""

Rule = Callable[[MemberBallotState, BallotChoice, frozenset[BallotChoice]], bool]


class Stand(NamedTuple):
    """The epoch that one member has prepared, and committed, in each ballot."""

    prepared: tuple[bytes, ...]
    committed: tuple[bytes, ...]

    def said(self) -> MemberBallotState:
        commits = [BallotChoice(ballot, epoch) for ballot, epoch in enumerate(self.committed) if epoch]
        spoken = [b for b, both in enumerate(zip(self.prepared, self.committed, strict=True)) if any(both)]
        return MemberBallotState(max(spoken, default=-1), max(commits, default=None))


Stands = tuple[Stand, ...]


class Walk:
    """All states that honest members can reach, the nearest first.

    Args:
        honest: the members that keep the rule. The others prepare and commit everything.
    """

    def __init__(
        self,
        ballots: int,
        prepares: Rule = may_prepare,
        commits: Rule = may_commit,
        *,
        honest: int = 3,
        quorum: int = compute_quorum_size(4),
    ) -> None:
        self.start: Stands = (Stand((NOTHING,) * ballots, (NOTHING,) * ballots),) * honest
        self.choices = [BallotChoice(ballot, epoch) for ballot in range(ballots) for epoch in EPOCHS]
        self.needed = quorum - (4 - honest)
        self.rules = {"prepares": prepares, "commits": commits}
        self.next_of = cache(self._next_of)

    def _next_of(self, stand: Stand, prepared: frozenset[BallotChoice]) -> list[tuple[str, Stand]]:
        """All that one member may say next."""
        found: list[tuple[str, Stand]] = []
        for (verb, rule), choice in (
            (item, choice) for item in self.rules.items() for choice in self.choices
        ):
            part = verb == "commits"
            if not stand[part][choice.ballot] and rule(stand.said(), choice, prepared):
                told = list(stand[part])
                told[choice.ballot] = choice.epoch
                after = Stand(stand.prepared, tuple(told)) if part else Stand(tuple(told), stand.committed)
                found.append((f"{verb} {choice.epoch.decode()} in ballot {choice.ballot}", after))
        return found

    def _with_quorum(self, stands: Stands, part: int) -> frozenset[BallotChoice]:
        return frozenset(
            choice
            for choice in self.choices
            if sum(stand[part][choice.ballot] == choice.epoch for stand in stands) >= self.needed
        )

    def after(self, stands: Stands) -> Iterator[tuple[str, Stands]]:
        prepared = self._with_quorum(stands, 0)
        for index, stand in enumerate(stands):
            for step, told in self.next_of(stand, prepared):
                yield f"member {index} {step}", (*stands[:index], told, *stands[index + 1 :])

    def is_fork(self, stands: Stands) -> bool:
        return len({choice.epoch for choice in self._with_quorum(stands, 1)}) > 1

    def go(self) -> tuple[int, list[str]]:
        """The number of states, and the shortest way to a fork; empty if there is none."""
        before: dict[Stands, Stands | None] = {(first := alike(self.start)): None}
        layer = [first]
        while layer:
            following: list[Stands] = []
            for stands in layer:
                for _, reached in self.after(stands):
                    same = alike(reached)
                    if same in before:
                        continue
                    before[same] = stands
                    if self.is_fork(same):
                        return len(before), self._way(same, before)
                    following.append(same)
            layer = following
        return len(before), []

    def _way(self, fork: Stands, before: dict[Stands, Stands | None]) -> list[str]:
        """The steps to a fork, in which each member and epoch keeps its name."""
        marks = [fork]
        while (earlier := before[marks[-1]]) is not None:
            marks.append(earlier)
        stands, steps = self.start, list[str]()
        for mark in reversed(marks[:-1]):
            step, stands = next(found for found in self.after(stands) if alike(found[1]) == mark)
            steps.append(step)
        return steps


@cache
def swapped(stand: Stand) -> Stand:
    """The same with the two epochs exchanged."""
    other = {NOTHING: NOTHING, EPOCHS[0]: EPOCHS[1], EPOCHS[1]: EPOCHS[0]}
    return Stand(*(tuple(other[epoch] for epoch in part) for part in stand))


def alike(stands: Stands) -> Stands:
    """One state for all that differ only in the names of members and epochs."""
    return min(tuple(sorted(stands)), tuple(sorted(map(swapped, stands))))


def test_no_reachable_state_chooses_two_epochs() -> None:
    states, fork = Walk(ballots=3).go()
    assert not fork, "\n".join(fork)
    assert states > 10_000, "the members hardly said anything"


def commits_below(
    statements: MemberBallotState, choice: BallotChoice, prepared: frozenset[BallotChoice]
) -> bool:
    """Without the rule about lower ballots."""
    return may_commit(statements._replace(last=-1), choice, prepared)


def forgets_its_lock(
    statements: MemberBallotState, choice: BallotChoice, prepared: frozenset[BallotChoice]
) -> bool:
    return may_prepare(statements._replace(lock=None), choice, prepared)


@pytest.mark.parametrize(
    ("weaker", "steps"),
    [
        (Walk(2, commits=commits_below, honest=4), 12),
        (Walk(2, prepares=forgets_its_lock), 8),
        (Walk(2, quorum=compute_quorum_size(4) - 1), 4),
    ],
    ids=["lower ballots, and no liar", "no lock", "a quorum less by one"],
)
def test_weakened_ballot_rule_allows_fork(weaker: Walk, steps: int) -> None:
    """The shortest way to the fork is printed, so that a reader can follow it."""
    _, fork = weaker.go()
    print("\n".join(fork))  # noqa: T201  # pytest shows it with -s, or if the number of steps differs
    assert len(fork) == steps
