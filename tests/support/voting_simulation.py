"""Simulates voting among many organizations over an unreliable network, in one process on virtual time.

The state machines are Comity's own (`Voter`, `Requester`, and `RecordSet`). This module adds only a clock, an event
queue, and the faults. All randomness comes from one seed, so the same seed reproduces the same run, and `trace` is a
digest of that run. Byzantine voters are simulated by altering their votes before they are sent.
"""

from __future__ import annotations

import hashlib
import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

import msgspec

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.evaluation.tally import compute_full_extents
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.requester import (
    Event,
    IntentFiled,
    SendVoteRequest,
    StatusChanged,
    TimePassed,
    UpdatesArrived,
    VoteArrived,
    VoterAbstained,
    WakeAt,
)
from comity.attestation.state_machines.voter import SendDecline, SendVote, VoteRequestArrived
from comity.protocol.bodies.execution import Permit, Refusal, Vote
from comity.protocol.bodies.outcome import (
    Outcome,
    OutcomeKind,
    build_execute_outcome,
    is_extent_within,
    supports_claim,
)
from comity.protocol.serialization.envelope import SignedRecord
from memory_coalition import START, MemoryCoalition, MemoryOrganization

ByzantineVoter = Callable[["Simulation", MemoryOrganization, SignedRecord], list[SignedRecord]]


@dataclass(frozen=True)
class NetworkFaults:
    """The probabilities of message loss and duplication in a simulated network, and its delays in seconds."""

    loss: float = 0.0
    duplicate: float = 0.0
    delay_min_s: float = 0.001
    delay_max_s: float = 0.2
    slow: float = 0.0
    """The probability that a message takes up to 20 seconds, which reorders it relative to other messages."""


@dataclass
class Simulation:
    """One seeded simulation of a coalition's members voting over an unreliable network.

    Attributes:
        settled: the latest status of each intent, by intent ID.
    """

    memory_coalition: MemoryCoalition
    seed: int
    faults: NetworkFaults = NetworkFaults()
    byzantine_members: dict[str, ByzantineVoter] = field(default_factory=dict)
    down: dict[str, tuple[float, float]] = field(default_factory=dict)
    now: float = float(START)
    votes: list[SignedRecord] = field(default_factory=list)
    settled: dict[bytes, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._random = Random(self.seed)
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._trace = hashlib.sha256()

    @property
    def trace(self) -> str:
        return self._trace.hexdigest()

    def add_to_trace(self, *what: object) -> None:
        self._trace.update(repr((round(self.now, 6), *what)).encode())

    def schedule_at(self, scheduled_time: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._heap, (max(scheduled_time, self.now), next(self._order), action))

    def run(self, until: float) -> None:
        """Process scheduled events in order, advancing virtual time to `until`."""
        while self._heap and self._heap[0][0] <= until:
            self.now, _, action = heapq.heappop(self._heap)
            action()
        self.now = until

    def is_up(self, name: str) -> bool:
        since, until = self.down.get(name, (0.0, 0.0))
        return not since <= self.now < until

    # Network

    def send(self, source: str, target: str, deliver: Callable[[], None], message: object = None) -> None:
        """Call `deliver` after a random delay, possibly twice or not at all, to simulate sending a message.

        `message` is not used here. A benchmark overrides this method to count the messages.
        """
        copies = 1 + (self._random.random() < self.faults.duplicate)
        for _ in range(copies):
            if self._random.random() < self.faults.loss:
                continue
            delay = self._random.uniform(self.faults.delay_min_s, self.faults.delay_max_s)
            if self._random.random() < self.faults.slow:
                delay = self._random.uniform(0.0, 20.0)

            def deliver_if_up() -> None:
                if self.is_up(source) and self.is_up(target):
                    deliver()

            self.schedule_at(self.now + delay, deliver_if_up)

    # State machines

    def handle(self, name: str, event: Event | VoteRequestArrived) -> tuple[object, ...]:
        """Pass an event to a member's voter or requester, and return the resulting effects."""
        if isinstance(event, VoteRequestArrived):
            return self.memory_coalition[name].voter.handle(int(self.now), event)
        return self.memory_coalition[name].requester.handle(self.now, event)

    def submit_intent(
        self, intent: SignedRecord, *offered: SignedRecord, scheduled_time: float = 0.0
    ) -> None:
        name = intent.header.member
        self.schedule_at(
            START + scheduled_time, lambda: self.drive_requester(name, IntentFiled(intent, tuple(offered)))
        )

    def propagate_record(
        self, record: SignedRecord, scheduled_time: float, recipients: tuple[str, ...] | None = None
    ) -> None:
        """Deliver a record to each member at a random time after `scheduled_time`, as background sync would."""
        for name in recipients or tuple(self.memory_coalition.members):

            def deliver_when_up(name: str = name) -> None:
                if not self.is_up(name):
                    self.schedule_at(self.now + 5.0, deliver_when_up)
                    return
                self.memory_coalition[name].record_set.admit([record])
                self.drive_requester(name, UpdatesArrived())

            self.schedule_at(START + scheduled_time + self._random.uniform(0.0, 3.0), deliver_when_up)

    def drive_requester(self, name: str, event: Event) -> None:
        if not self.is_up(name):
            return
        for effect in self.handle(name, event):
            match effect:
                case SendVoteRequest(vote_request, attached, members):
                    for member in members:
                        self._send_vote_request(name, member, vote_request, attached)
                case StatusChanged(intent, status):
                    self.settled[intent] = status
                    self.add_to_trace("settled", name, intent.hex(), status)
                case WakeAt(wake_time):
                    self.schedule_at(wake_time, lambda: self.drive_requester(name, TimePassed()))
                case _:
                    pass

    def _send_vote_request(
        self, source: str, target: str, vote_request: SignedRecord, attached: tuple[SignedRecord, ...]
    ) -> None:
        arrival = VoteRequestArrived(vote_request, attached)

        def deliver() -> None:
            organization = self.memory_coalition[target]
            for effect in self.handle(target, arrival):
                match effect:
                    case SendVote(vote_request_id, vote):
                        byzantine_voter = self.byzantine_members.get(target)
                        for sent_vote in (
                            byzantine_voter(self, organization, vote) if byzantine_voter else [vote]
                        ):
                            self._send_vote(target, source, vote_request_id, sent_vote)
                    case SendDecline():
                        declined = VoterAbstained(target, effect.ask, effect.code, effect.missing)
                        self.add_to_trace("declined", target, effect.code)
                        self.send(target, source, partial(self.drive_requester, source, declined), declined)
                    case _:
                        pass

        if source == target:
            self.schedule_at(self.now, deliver)
        else:
            self.send(source, target, deliver, arrival)

    def _send_vote(self, source: str, target: str, vote_request_id: bytes, vote: SignedRecord) -> None:
        self.votes.append(vote)
        self.add_to_trace("vote", source, vote.id.hex())
        arrival = VoteArrived(vote_request_id, vote)
        self.send(source, target, partial(self.drive_requester, target, arrival), arrival)

    # Invariants

    def check_safety(self) -> None:
        """Assert that no voting round has both a permit and a refusal, and that no permit exceeds its votes.

        A round is identified by its intent and its timestamp `t`.
        """
        permits: dict[tuple[bytes, int], Permit] = {}
        refusals: dict[tuple[bytes, int], Refusal] = {}
        for organization in self.memory_coalition.members.values():
            for tracked in organization.requester.list_tracked_intents():
                if tracked.permit is not None:
                    permits[tracked.intent.id, tracked.permit.body.t] = tracked.permit.body
                    check_permit(tracked.permit.body, organization.record_set)
                if tracked.refusal is not None:
                    refusals[tracked.intent.id, tracked.refusal.body.t] = tracked.refusal.body
        assert not set(permits) & set(refusals), "a permit and a refusal for one (intent, t)"


def check_permit(body: Permit, record_set: RecordSet) -> None:
    """Assert that a permit has a quorum of votes, and grants no more than any of those votes allows.

    The check implements the rule independently, instead of using Comity's own vote counting.
    """
    epoch = record_set.epoch
    voters: dict[str, Vote] = {}
    for vote_id in body.votes:
        vote = record_set.get(vote_id)
        assert vote is not None
        assert (vote.body.intent, vote.body.t, vote.body.ask) == (body.intent, body.t, body.ask)
        assert vote.member not in voters
        voters[vote.member] = vote.body
    assert len(voters) >= 2 * len(epoch.members) // 3 + 1
    for claim in body.claims:
        for vote_body in voters.values():
            voter_outcome = vote_body.judgements[claim.index].outcome
            assert claim.mode.rank <= voter_outcome.mode.rank, "a mode above a supporter's own"
            assert is_extent_within(claim.extent, voter_outcome.extent), "an extent beyond a supporter's own"
            assert supports_claim(voter_outcome, claim.to_outcome())
        assert set(claim.live) <= set(voters), "a live owner did not vote"


# Byzantine voters


def vote_always_execute(
    simulation: Simulation, organization: MemoryOrganization, vote: SignedRecord
) -> list[SignedRecord]:
    """Replace a vote with one that allows everything, regardless of how the voter evaluated the intent."""
    return [_rewrite_vote(organization, vote, build_execute_outcome)]


def vote_always_refuse(
    simulation: Simulation, organization: MemoryOrganization, vote: SignedRecord
) -> list[SignedRecord]:
    return [
        _rewrite_vote(
            organization,
            vote,
            lambda full: Outcome(
                mode=OutcomeKind.REFUSE, extent=msgspec.structs.replace(full, items=(), columns=())
            ),
        )
    ]


def vote_both_ways(
    simulation: Simulation, organization: MemoryOrganization, vote: SignedRecord
) -> list[SignedRecord]:
    """Replace a vote with two conflicting votes: one to execute and one to refuse."""
    return vote_always_execute(simulation, organization, vote) + vote_always_refuse(
        simulation, organization, vote
    )


def withhold_vote(
    simulation: Simulation, organization: MemoryOrganization, vote: SignedRecord
) -> list[SignedRecord]:
    return []


BYZANTINE_VOTERS: dict[str, ByzantineVoter] = {
    "yes_man": vote_always_execute,
    "naysayer": vote_always_refuse,
    "two_faced": vote_both_ways,
    "mute": withhold_vote,
}


def _rewrite_vote(
    organization: MemoryOrganization, vote: SignedRecord, outcome: Callable[[Any], Outcome]
) -> SignedRecord:
    from comity.protocol.serialization.body_decoding import decode_body

    body: Any = decode_body(vote)
    intent = organization.record_set.get(body.intent)
    assert intent is not None
    evaluations = tuple(
        msgspec.structs.replace(evaluation, outcome=outcome(full))
        for evaluation, full in zip(body.judgements, compute_full_extents(intent.body), strict=True)
    )
    forged_body = msgspec.structs.replace(body, judgements=evaluations, salt=NO_SALT)
    return organization.node.create_record("vote", forged_body, body.t, subject=(body.intent,))
