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
NO_EPOCH = b""

Rule = Callable[[MemberBallotState, BallotChoice, frozenset[BallotChoice]], bool]


class MemberState(NamedTuple):
    """The epoch that one member has prepared, and committed, in each ballot."""

    prepared: tuple[bytes, ...]
    committed: tuple[bytes, ...]

    def get_ballot_state(self) -> MemberBallotState:
        commits = [BallotChoice(ballot, epoch) for ballot, epoch in enumerate(self.committed) if epoch]
        active_ballots = [
            b for b, epochs in enumerate(zip(self.prepared, self.committed, strict=True)) if any(epochs)
        ]
        return MemberBallotState(max(active_ballots, default=-1), max(commits, default=None))


SystemState = tuple[MemberState, ...]


class ModelChecker:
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
        self.start: SystemState = (MemberState((NO_EPOCH,) * ballots, (NO_EPOCH,) * ballots),) * honest
        self.choices = [BallotChoice(ballot, epoch) for ballot in range(ballots) for epoch in EPOCHS]
        self.needed = quorum - (4 - honest)
        self.rules = {"prepares": prepares, "commits": commits}
        self.list_successors = cache(self._list_successors)

    def _list_successors(
        self, member_state: MemberState, prepared: frozenset[BallotChoice]
    ) -> list[tuple[str, MemberState]]:
        """All that one member may say next."""
        successors: list[tuple[str, MemberState]] = []
        for (verb, rule), choice in (
            (item, choice) for item in self.rules.items() for choice in self.choices
        ):
            part = verb == "commits"
            if not member_state[part][choice.ballot] and rule(
                member_state.get_ballot_state(), choice, prepared
            ):
                epochs = list(member_state[part])
                epochs[choice.ballot] = choice.epoch
                after = (
                    MemberState(member_state.prepared, tuple(epochs))
                    if part
                    else MemberState(tuple(epochs), member_state.committed)
                )
                successors.append((f"{verb} {choice.epoch.decode()} in ballot {choice.ballot}", after))
        return successors

    def _with_quorum(self, system_state: SystemState, part: int) -> frozenset[BallotChoice]:
        return frozenset(
            choice
            for choice in self.choices
            if sum(member_state[part][choice.ballot] == choice.epoch for member_state in system_state)
            >= self.needed
        )

    def after(self, system_state: SystemState) -> Iterator[tuple[str, SystemState]]:
        prepared = self._with_quorum(system_state, 0)
        for index, member_state in enumerate(system_state):
            for step, next_state in self.list_successors(member_state, prepared):
                yield (
                    f"member {index} {step}",
                    (*system_state[:index], next_state, *system_state[index + 1 :]),
                )

    def is_fork(self, system_state: SystemState) -> bool:
        return len({choice.epoch for choice in self._with_quorum(system_state, 1)}) > 1

    def search(self) -> tuple[int, list[str]]:
        """The number of states, and the shortest way to a fork; empty if there is none."""
        predecessors: dict[SystemState, SystemState | None] = {(first := canonicalize(self.start)): None}
        layer = [first]
        while layer:
            next_layer: list[SystemState] = []
            for system_state in layer:
                for _, successor in self.after(system_state):
                    canonical_state = canonicalize(successor)
                    if canonical_state in predecessors:
                        continue
                    predecessors[canonical_state] = system_state
                    if self.is_fork(canonical_state):
                        return len(predecessors), self._trace_fork(canonical_state, predecessors)
                    next_layer.append(canonical_state)
            layer = next_layer
        return len(predecessors), []

    def _trace_fork(
        self, fork: SystemState, predecessors: dict[SystemState, SystemState | None]
    ) -> list[str]:
        """The steps to a fork, in which each member and epoch keeps its name."""
        path = [fork]
        while (earlier := predecessors[path[-1]]) is not None:
            path.append(earlier)
        system_state, steps = self.start, list[str]()
        for path_state in reversed(path[:-1]):
            step, system_state = next(
                successor
                for successor in self.after(system_state)
                if canonicalize(successor[1]) == path_state
            )
            steps.append(step)
        return steps


@cache
def swap_epochs(member_state: MemberState) -> MemberState:
    """The same with the two epochs exchanged."""
    other = {NO_EPOCH: NO_EPOCH, EPOCHS[0]: EPOCHS[1], EPOCHS[1]: EPOCHS[0]}
    return MemberState(*(tuple(other[epoch] for epoch in part) for part in member_state))


def canonicalize(system_state: SystemState) -> SystemState:
    """One state for all that differ only in the names of members and epochs."""
    return min(tuple(sorted(system_state)), tuple(sorted(map(swap_epochs, system_state))))


def test_no_reachable_state_chooses_two_epochs() -> None:
    states, fork = ModelChecker(ballots=3).search()
    assert not fork, "\n".join(fork)
    assert states > 10_000, "the members hardly said anything"


def may_commit_in_lower_ballot(
    statements: MemberBallotState, choice: BallotChoice, prepared: frozenset[BallotChoice]
) -> bool:
    """Without the rule about lower ballots."""
    return may_commit(statements._replace(last=-1), choice, prepared)


def may_prepare_without_lock(
    statements: MemberBallotState, choice: BallotChoice, prepared: frozenset[BallotChoice]
) -> bool:
    return may_prepare(statements._replace(lock=None), choice, prepared)


@pytest.mark.parametrize(
    ("weakened_checker", "steps"),
    [
        (ModelChecker(2, commits=may_commit_in_lower_ballot, honest=4), 12),
        (ModelChecker(2, prepares=may_prepare_without_lock), 8),
        (ModelChecker(2, quorum=compute_quorum_size(4) - 1), 4),
    ],
    ids=["lower ballots, and no liar", "no lock", "a quorum less by one"],
)
def test_weakened_ballot_rule_allows_fork(weakened_checker: ModelChecker, steps: int) -> None:
    """The shortest way to the fork is printed, so that a reader can follow it."""
    _, fork = weakened_checker.search()
    print("\n".join(fork))  # noqa: T201  # pytest shows it with -s, or if the number of steps differs
    assert len(fork) == steps
