"""Simulates node crashes, power loss, full disks, and one-way network failures, for crash-safety tests.

Complete coalition cores run in one process on virtual time. The state machines and the store's rules are Comity's own,
and this module adds only a clock, an event queue, and the faults. All randomness comes from one seed. An observer that
no fault can affect tracks every record that a node sends. It compares the records directly, without relying on Comity's
own detection of conflicting records.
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

from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import MaterializationRequest, OutputSpec, StartRequest, StepRequest
from comity.node.core.batches import RequestWithRecords
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.outgoing import OutgoingRecords, OutgoingVoteRequest, ScheduledWakeup
from comity.node.core.peer_requests import handle_peer_request
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting import credentials_and_tickets
from comity.node.intents.execution import materializations, starts
from comity.protocol.bodies.contradictions import get_version_slot
from comity.protocol.bodies.execution import Intent
from comity.protocol.errors import StoreError
from comity.protocol.exchange.frames import (
    OfferFrame,
    VoteFrame,
    VoteRequestFrame,
    decode_request,
    decode_response,
)
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.identifiers import sha256
from core_callbacks import DENY_ALL
from crash_points import CLOCK_ROLLBACK_S, CrashableMemoryStore, CrashKind, ProcessKilledError, SimulatedClock
from memory_coalition import ENGINES, START, MemoryCoalition
from voting_simulation import check_permit

FAULT_PHASE_S = 90.0
"""How long faults are injected. Afterward, all messages are delivered and all nodes restart."""
DEADLINE_S = 1_300.0
"""The time by which every permissible step must have completed. It allows for a requester's longest pause and the vote
requests that follow that pause.
"""
REPLAY_S = 25.0
"""The maximum delay between a vote request and its replay."""


@dataclass(frozen=True)
class FaultRates:
    """The rates of the node and network faults that a simulation injects during its fault phase.

    Args:
        crash: the probability that a node crashes just before or after a commit or a message.
        power: the probability that a crash is a power loss, which discards everything that was not fsynced.
        set_back: the probability that a node's clock turns out to have been fast, and is moved back when the node
            restarts.
        full: the probability that a commit finds the disk full. Later commits then also fail for some time.
        broken_links: the number of one-way links between members that drop all messages, each for a limited time.
        loss: the probability that a message is lost.
        replay: the probability that a vote request is delivered again later.
    """

    crash: float = 0.02
    power: float = 0.5
    set_back: float = 0.2
    full: float = 0.01
    broken_links: int = 3
    loss: float = 0.05
    replay: float = 0.3


@dataclass
class RecordObserver:
    """Tracks the records that nodes emit, and detects a signer that issues two where only one is allowed."""

    record_ids: dict[tuple[Any, ...], bytes] = field(default_factory=dict)
    conflicts: list[str] = field(default_factory=list)
    promised: dict[str, set[bytes]] = field(default_factory=dict)

    def observe_record(self, record: SignedRecord) -> None:
        unique_key = _get_uniqueness_key(record)
        if unique_key is not None and self.record_ids.setdefault(unique_key, record.id) != record.id:
            self.conflicts.append(
                f"{record.header.member} says two things of one {record.header.kind}: {unique_key[1:]}"
            )


def _get_uniqueness_key(record: SignedRecord) -> tuple[Any, ...] | None:
    """Return the key for which a signer may issue only one record, or `None` if `record` has no such limit."""
    body: Any = decode_body(record)
    kind = record.header.kind
    author = record.header.key
    if kind in ("vote", "ask"):
        return kind, author, body.intent, body.t
    if kind == "start":
        return kind, author, body.permit, body.asset, body.partition, body.attempt
    if kind == "actuation" and record.header.outcome == "promoted":
        return kind, author, body.asset, body.partition, body.generation
    return None


@dataclass
class CrashSimulation:
    """A simulated coalition whose nodes and network suffer random faults during an initial fault phase.

    Steps are added with `schedule_step`. An asset's name indicates whether its step is meant to be refused or disputed.
    """

    seed: int
    fault_rates: FaultRates = FaultRates()
    memory_coalition: MemoryCoalition = field(default_factory=MemoryCoalition)
    time: list[float] = field(default_factory=lambda: [float(START)])
    cores: dict[str, CoalitionCore | None] = field(default_factory=dict)
    stores: dict[str, CrashableMemoryStore] = field(default_factory=dict)
    observer: RecordObserver = field(default_factory=RecordObserver)
    materialized: set[tuple[str, str]] = field(default_factory=set)
    refused: set[tuple[str, str]] = field(default_factory=set)
    counts: dict[str, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._random = Random(self.seed)
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._trace = hashlib.sha256()
        self._incarnations = dict.fromkeys(self.memory_coalition.members, 0)
        self._full_until = dict.fromkeys(self.memory_coalition.members, 0.0)
        self._clock_lags = dict.fromkeys(self.memory_coalition.members, 0)
        self._has_started = False
        self._sent_vote_requests: list[tuple[float, OutgoingVoteRequest]] = []
        for name in self.memory_coalition.members:
            self.stores[name] = CrashableMemoryStore(lambda name=name: self.inject_fault(name))
            self.cores[name] = self.build_core(name, START - 3600)
            self.call_node(name, lambda core: core.admit_records(self.memory_coalition.common))
        self._has_started = True
        names = sorted(self.memory_coalition.members)
        self._broken_links: list[tuple[str, str, float, float]] = []
        for _ in range(self.fault_rates.broken_links):
            since = self._random.uniform(0, FAULT_PHASE_S - 30)
            source, target = self._random.sample(names, 2)
            self._broken_links.append((source, target, since, since + self._random.uniform(5, 30)))
        self.schedule_after(FAULT_PHASE_S, self.correct_clocks)

    def correct_clocks(self) -> None:
        """Reset all clock offsets to zero.

        While clocks are off by more than the allowed window for a vote request's timestamp `t`, nodes correctly decide
        nothing.
        """
        for name, core in self.cores.items():
            self._clock_lags[name] = 0
            if core is not None and isinstance(core.clock, SimulatedClock):
                core.clock.lag_s = 0

    # Time

    @property
    def now(self) -> float:
        return self.time[0] - START

    @property
    def is_fault_phase(self) -> bool:
        return self._has_started and self.now < FAULT_PHASE_S

    @property
    def trace(self) -> str:
        return self._trace.hexdigest()

    def schedule_after(self, seconds: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._heap, (self.time[0] + max(seconds, 0.0), next(self._order), action))

    def run(self, until: float) -> None:
        while self._heap and self._heap[0][0] <= START + until:
            self.time[0], _, action = heapq.heappop(self._heap)
            action()
        self.time[0] = START + until

    def run_until(self, is_done: Callable[[], bool], deadline: float) -> None:
        """Advance virtual time until the fault phase is over and `is_done` returns true, or until `deadline`."""
        while not (is_done() and not self.is_fault_phase) and self.now < deadline:
            self.run(min(self.now + 10.0, deadline))

    def count(self, what: str) -> None:
        self.counts[what] = self.counts.get(what, 0) + 1

    # Nodes

    def build_core(self, name: str, started: int, clock_lag_s: int = 0) -> CoalitionCore:
        identity = NodeIdentity(name, f"spiffe://{name}/node/n1", self.memory_coalition[name].node)
        clock = SimulatedClock(self.time, started, clock_lag_s)
        return CoalitionCore(
            identity, self.stores[name], clock, ENGINES, (self.memory_coalition.genesis,), callbacks=DENY_ALL
        )

    def inject_fault(self, name: str) -> None:
        """Randomly inject a crash or a full disk on the node `name`, just before or after a commit or a message."""
        if not self.is_fault_phase:
            return
        is_committing = bool(self.stores[name]._depth)
        if is_committing and self._random.random() < self.fault_rates.full:
            self._full_until[name] = self.time[0] + self._random.uniform(5, 30)
        if is_committing and self.time[0] < self._full_until[name]:
            self.count("full")
            raise StoreError("no space is left")
        if self._random.random() < self.fault_rates.crash:
            raise ProcessKilledError

    def call_node[T](self, name: str, call: Callable[[CoalitionCore], T]) -> T | None:
        """Run `call` on a node's core, dispatch the resulting messages and timers, and return the call's result.

        Returns `None` if the node is down, or if it crashes during the call.
        """
        core = self.cores[name]
        if core is None:
            return None
        try:
            result = call(core)
            effects = core.drain_outbox()
        except ProcessKilledError:
            self.count("killed")
            self.crash_node(name, "power" if self._random.random() < self.fault_rates.power else "kill")
            return None
        except StoreError:
            # A disk failure stops the node, as it does in the real service.
            self.crash_node(name, "disk")
            return None
        incarnation = self._incarnations[name]
        for item in effects:
            if incarnation == self._incarnations[name]:
                self.dispatch_effect(name, item)
        return result

    def crash_node(self, name: str, crash_kind: CrashKind) -> None:
        self.count(crash_kind)
        self._trace.update(f"{self.now:.3f} {name} {crash_kind}".encode())
        self.cores[name] = None
        self._incarnations[name] += 1
        if crash_kind == "power":
            # Only fsynced records are guaranteed to survive a power loss. The other members' safety margin covers the
            # rest.
            self.observer.promised[name] = set()
        self.stores[name] = self.stores[name].recover_after_crash(crash_kind)
        self.schedule_after(self._random.uniform(0.5, 8.0), lambda: self.restart_node(name))

    def restart_node(self, name: str) -> None:
        if self.time[0] < self._full_until[name]:
            self.schedule_after(self._random.uniform(1.0, 8.0), lambda: self.restart_node(name))
            return
        if self.is_fault_phase and self._random.random() < self.fault_rates.set_back:
            self._clock_lags[name] = CLOCK_ROLLBACK_S if not self._clock_lags[name] else 0
        clock_lag_s = self._clock_lags[name]
        self.cores[name] = self.build_core(name, int(self.time[0]) - clock_lag_s, clock_lag_s)
        self.call_node(name, lambda core: core.admit_records(self.memory_coalition.common))
        self.call_node(name, lambda core: core.resume_intents())
        if self.is_fault_phase:
            self.provoke_conflicting_votes(name)

    def provoke_conflicting_votes(self, name: str) -> None:
        """Try to make a restarted node contradict its earlier votes.

        The node receives a dispute that would change its vote, and then a replay of each recent vote request for the
        disputed intent.
        """
        for sent_at, item in tuple(self._sent_vote_requests):
            requester = item.vote_request.header.member
            (intent,) = item.vote_request.header.subject
            if (
                self.time[0] - sent_at <= REPLAY_S
                and requester != name
                and intent in self._find_disputed_intents()
            ):
                dispute = self.memory_coalition[requester].observe(intent, "disputed")
                self.call_node(name, lambda core, observation=dispute: core.admit_records([observation]))
                self.replay(name, item.to_frame(), requester)

    def _find_disputed_intents(self) -> set[bytes]:
        """Return the IDs of the stored intents for a `disputed` asset, which their own organization will dispute."""
        intent_ids: set[bytes] = set()
        for store in self.stores.values():
            for record in store.find_by_kind("intent"):
                body = decode_body(record)
                if isinstance(body, Intent) and body.classes[0].asset.endswith("/disputed"):
                    intent_ids.add(record.id)
        return intent_ids

    # Messages

    def send(
        self, source: str, target: str, action: Callable[[], None], *, incarnation: int | None = None
    ) -> None:
        """Deliver a message by calling `action` after a random delay, unless a network fault drops the message.

        If `incarnation` is given, the message is delivered only if the target has crashed exactly that many times. This
        prevents a response from reaching a later process than the one that awaits it.
        """
        if self.is_fault_phase and any(
            (source, target) == (s, t) and since <= self.now < until
            for s, t, since, until in self._broken_links
        ):
            self.count("deaf")
            return
        if self.is_fault_phase and self._random.random() < self.fault_rates.loss:
            return

        def deliver() -> None:
            if self.cores[target] is not None and incarnation in (None, self._incarnations[target]):
                action()

        self.schedule_after(self._random.uniform(0.001, 0.3), deliver)

    def survives_send(self, name: str) -> bool:
        """Possibly crash a node that is sending a message, and return whether the node is still running."""

        def inject_send_fault(_: CoalitionCore) -> bool:
            self.inject_fault(name)
            return True

        return self.call_node(name, inject_send_fault) is not None

    def dispatch_effect(self, name: str, item: Any) -> None:
        incarnation = self._incarnations[name]
        match item:
            case ScheduledWakeup(wake_time):

                def wake() -> None:
                    if incarnation == self._incarnations[name]:
                        self.call_node(name, lambda core: core.process_timers())

                self.schedule_after(wake_time + self._clock_lags[name] - self.time[0], wake)
            case OutgoingVoteRequest():
                self.observe_request(name, item.to_frame())
                self._sent_vote_requests.append((self.time[0], item))
                for member in item.members:
                    if incarnation == self._incarnations[name] and self.survives_send(name):
                        self.send_vote_request(name, member, item)
            case OutgoingRecords():
                self.observe_request(name, item.frame)
                for member in item.members:
                    if incarnation == self._incarnations[name] and self.survives_send(name):
                        self.send(name, member, partial(self.deliver_offer, member, item.frame, name))
            case _:
                pass

    def send_vote_request(self, name: str, member: str, item: OutgoingVoteRequest) -> None:
        incarnation = self._incarnations[name]
        frame = item.to_frame()
        if member == name:

            def cast_own_vote() -> None:
                if incarnation == self._incarnations[name]:
                    self.call_node(name, lambda core: core.vote_on_own_request(item))

            self.schedule_after(0.0, cast_own_vote)
            return

        def deliver_request() -> None:
            response = self.handle_peer_request(member, frame, name)
            if response is not None and self.survives_send(member):
                self.observe_response(member, response)
                receive = lambda core: core.receive_vote_response(member, item.vote_request.id, response)  # noqa: E731
                self.send(member, name, lambda: self.call_node(name, receive), incarnation=incarnation)

        self.send(name, member, deliver_request)
        if self.is_fault_phase and self._random.random() < self.fault_rates.replay:
            self.schedule_after(self._random.uniform(0.0, REPLAY_S), lambda: self.replay(member, frame, name))

    def replay(self, member: str, frame: bytes, name: str) -> None:
        """Deliver a vote request again, possibly after the voter has restarted, and check its vote for conflicts."""
        response = self.handle_peer_request(member, frame, name)
        if response is not None:
            self.observe_response(member, response)

    def deliver_offer(self, member: str, frame: bytes, sender: str) -> None:
        """Deliver unsolicited records to `member`, and discard the response."""
        self.handle_peer_request(member, frame, sender)

    def handle_peer_request(self, member: str, frame: bytes, sender: str) -> bytes | None:
        response = self.call_node(member, lambda core: handle_peer_request(core, frame, sender))
        if isinstance(response, RequestWithRecords):
            request_with_records = response
            self.call_node(
                member, lambda core: core.admit_records(map(decode_record, request_with_records.records))
            )
            if request_with_records.response is not None:
                return request_with_records.response
            response = self.call_node(
                member, lambda core: handle_peer_request(core, frame, sender, admitted=True)
            )
        return response if isinstance(response, bytes) else None

    def observe_request(self, name: str, frame: bytes) -> None:
        request = decode_request(frame)
        if isinstance(request, VoteRequestFrame):
            self.observe_sent_record(name, decode_record(request.ask))
        elif isinstance(request, OfferFrame):
            for data in request.records:
                self.observe_sent_record(name, decode_record(data))

    def observe_response(self, name: str, payload: bytes) -> None:
        response = decode_response(payload)
        if isinstance(response, VoteFrame):
            self.observe_sent_record(name, decode_record(response.vote))

    def observe_sent_record(self, name: str, record: SignedRecord) -> None:
        """Report to the observer that the node `name` sent `record`, which the node must never lose or contradict."""
        self._trace.update(record.id)
        self.observer.observe_record(record)
        if record.header.member == name:
            self.observer.promised.setdefault(name, set()).add(record.id)

    # User actions

    def schedule_step(self, name: str, asset: str, scheduled_time: float) -> None:
        """Schedule a step that is resubmitted, as by an orchestrator, until it materializes `asset` or is refused."""
        request = StepRequest(
            orchestrator="dagster",
            run=f"run-{asset}",
            step=asset,
            job="job",
            code=sha256(b"code").hex(),
            outputs=[OutputSpec(asset=asset)],
        )
        defaults = credentials_and_tickets.StepDefaults(
            "care", self.memory_coalition[name].credentials["automation/main"][1].id
        )

        def poll_step() -> None:
            if (name, asset) in self.materialized or (name, asset) in self.refused:
                return
            self.schedule_after(self._random.uniform(1.0, 3.0) * (1 if self.is_fault_phase else 5), poll_step)
            response = self.call_node(name, lambda core: decisions.submit_step(core, request, defaults))
            if response is not None and response.outcome == "refuse":
                self.refused.add((name, asset))
            elif response is not None and response.outputs:
                self.run_permitted_step(name, asset, response.intent)

        self.schedule_after(scheduled_time, poll_step)

    def run_permitted_step(self, name: str, asset: str, intent: str) -> None:
        try:
            started = self.call_node(
                name, lambda core: starts.record_start(core, StartRequest(intent, asset, ""))
            )
            if started is None:
                return
            self.observe_stored_record(name, bytes.fromhex(started.start))
            content = sha256(f"{started.start} at {self.time[0]}".encode()).hex()
            request = MaterializationRequest(intent, started.start, asset, content, 7, "text/csv")
            result = self.call_node(name, lambda core: materializations.record_materialization(core, request))
        except RequestRefusedError as exc:
            if exc.code in ("permit_used", "slot_taken"):
                # The asset was materialized, but the response was lost when the node crashed.
                self.materialized.add((name, asset))
            return
        if result is not None:
            self.observe_stored_record(name, bytes.fromhex(result.actuation))
            self.materialized.add((name, asset))

    def observe_stored_record(self, name: str, record_id: bytes) -> None:
        """Report to the observer that a node has confirmed a start or materialization record to the orchestrator.

        Both kinds of record must survive a power loss.
        """
        (record,) = self.stores[name].get([record_id])
        self.observer.observe_record(record)
        self.observer.promised.setdefault(f"{name} for good", set()).add(record_id)

    def dispute(self, name: str, scheduled_time: float) -> None:
        """Schedule a member's dispute of the intents for `disputed` assets, and deliver it to random members.

        The members that receive the dispute vote differently from then on.
        """

        def publish_disputes() -> None:
            for intent in sorted(self._find_disputed_intents()):
                dispute = self.memory_coalition[name].observe(intent, "disputed")
                for member in sorted(self.memory_coalition.members):
                    if self._random.random() < 0.5:
                        self.call_node(
                            member, lambda core, observation=dispute: core.admit_records([observation])
                        )

        self.schedule_after(scheduled_time, publish_disputes)

    # Invariants

    def check(self) -> None:
        assert not self.observer.conflicts, self.observer.conflicts
        permits: set[tuple[bytes, int]] = set()
        refusals: set[tuple[bytes, int]] = set()
        for name, core in self.cores.items():
            assert core is not None, f"{name} never came back"
            store = self.stores[name]
            for promise_key in (name, f"{name} for good"):
                lost = self.observer.promised.get(promise_key, set()) - store.find_existing_ids(
                    self.observer.promised.get(promise_key, set())
                )
                assert not lost, f"{name} sent what it does not hold: {len(lost)} records"
            for kind in ("vote", "ask", "start", "actuation"):
                for record in store.find_by_kind(kind):
                    self.observer.observe_record(record)
            assert core.record_set.state.list_by_kind("misbehaviour") == [], (
                "somebody was shown to contradict itself"
            )
            for kind, rounds in (("permit", permits), ("refusal", refusals)):
                for record in store.find_by_kind(kind):
                    body: Any = decode_body(record)
                    rounds.add((body.intent, body.t))
                    if kind == "permit":
                        check_permit(body, core.record_set)
        assert not self.observer.conflicts, self.observer.conflicts
        assert not permits & refusals, "a permit and a refusal of one round"

    def check_slots(self) -> None:
        """Assert that no version slot has two committed materialization records, regardless of who wrote them.

        A version slot is the combination of writer, asset, partition, and generation.
        """
        slots: dict[Any, bytes] = {}
        for core in self.cores.values():
            assert core is not None
            for record in core.store.find_by_kind("actuation"):
                verified = core.record_set.get(record.id)
                slot = get_version_slot(verified) if verified is not None else None
                if slot is not None:
                    assert slots.setdefault(slot, record.id) == record.id, f"two actuations of {slot}"
