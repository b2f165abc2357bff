"""Deterministically crashes a node's core at a chosen point and restarts it from its store, to test recovery.

A crash can be a kill or a power loss. Everything runs in one thread, messages are delivered one at a time, and time is
simulated, so the same crash point always produces the same run. An auditor collects every record that a node sends.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal

from comity.attestation.state_machines.record_set import RecordSet
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import (
    MaterializationRequest,
    OutputSpec,
    StartRequest,
    StepRequest,
    StepResponse,
)
from comity.node.core.batches import RequestWithRecords
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.outgoing import OutgoingRecords, OutgoingVoteRequest, ScheduledWakeup
from comity.node.core.peer_requests import collect_head_records, handle_peer_request
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting import credentials_and_tickets
from comity.node.intents.execution import materializations, starts
from comity.protocol.errors import StoreError
from comity.protocol.exchange.frames import (
    OfferFrame,
    VoteFrame,
    VoteRequestFrame,
    decode_request,
    decode_response,
)
from comity.protocol.serialization.envelope import decode_record
from comity.protocol.serialization.identifiers import sha256
from core_callbacks import DENY_ALL
from memory_coalition import ENGINES, START, MemoryCoalition
from memory_store import MemoryStore

CrashKind = Literal["kill", "power", "set_back", "disk"]
"""The ways in which a node can crash. With `disk`, a write fails and the node stops, as its service does. With
`set_back`, the node is killed, and its clock turns out to have been fast and is rolled back.
"""
CLOCK_ROLLBACK_S = 9
"""How far the clock is rolled back. This puts earlier vote requests after the new process's start time and safety
margin, and soon inside its voting window.
"""
STEPS_MAX = 400
"""The maximum number of messages and timer events to simulate, which is far more than any scenario needs."""


class ProcessKilledError(BaseException):
    """A simulated process kill. It derives from `BaseException` so that Comity's handlers don't catch it."""


class CrashableMemoryStore(MemoryStore):
    """An in-memory store with a crash point before and after each commit, which can simulate a power loss."""

    def __init__(self, boundary: Callable[[], None]) -> None:
        super().__init__(bytes(16))
        self._boundary = boundary
        self._safe = self._snapshot_tables()

    def _snapshot_tables(self) -> dict[str, Any]:
        tables = {name: value for name, value in self.__dict__.items() if isinstance(value, dict)}
        return {
            name: {k: dict(v) if isinstance(v, dict) else v for k, v in table.items()}
            for name, table in tables.items()
            if name != "_safe"
        }

    @contextmanager
    def open_batch(self, *, durable: bool = False) -> Generator[None]:
        is_outermost = not self._depth
        with super().open_batch(durable=durable):
            yield
            if is_outermost:
                # This crash point is inside the batch, so a crash here rolls the batch back.
                self._boundary()
        if is_outermost:
            if durable:
                self._safe = self._snapshot_tables()
            self._boundary()

    def sync(self) -> None:
        if any(len(getattr(self, name)) > len(self._safe[name]) for name in ("_leaves", "_feeds")):
            self._safe = self._snapshot_tables()

    def recover_after_crash(self, crash_kind: CrashKind) -> CrashableMemoryStore:
        """Return the store as the next process would find it after a crash of the given kind."""
        recovered_store = CrashableMemoryStore(self._boundary)
        recovered_store.__dict__.update(self._safe if crash_kind == "power" else self._snapshot_tables())
        recovered_store._safe = recovered_store._snapshot_tables()
        recovered_store._copied = self._copied
        return recovered_store


@dataclass
class SimulatedClock:
    """One process's view of the scenario's shared simulated time."""

    shared_time: list[float]
    started: int
    lag_s: int = 0

    def now(self) -> int:
        return int(self.get_precise_time())

    def get_precise_time(self) -> float:
        return self.shared_time[0] - self.lag_s

    def monotonic(self) -> float:
        return self.shared_time[0] - START


@dataclass
class CrashScenario:
    """A coalition that materializes one asset while one of its nodes crashes once.

    Args:
        victim: The member whose node crashes.
        crash_index: The zero-based index of the crash point at which the node crashes, or `None` for no crash.
    """

    memory_coalition: MemoryCoalition
    victim: str
    crash_index: int | None
    crash_kind: CrashKind
    time: list[float] = field(default_factory=lambda: [float(START)])
    cores: dict[str, CoalitionCore] = field(default_factory=dict)
    stores: dict[str, CrashableMemoryStore] = field(default_factory=dict)
    passed: int = 0
    has_crashed: bool = False
    has_started: bool = False
    wakeups: list[tuple[float, str]] = field(default_factory=list)
    pending_messages: deque[tuple[str, Any]] = field(default_factory=deque)
    vote_requests: list[OutgoingVoteRequest] = field(default_factory=list)
    clock_lags: dict[str, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.auditor = RecordSet(ENGINES)
        self.auditor.adopt_epoch(self.memory_coalition.genesis)
        self.auditor.admit(self.memory_coalition.common)
        for name in self.memory_coalition.members:
            self.stores[name] = CrashableMemoryStore(lambda name=name: self.pass_crash_point(name))
            self.cores[name] = self.create_core(name, START - 3600)
            self.cores[name].admit_records(self.memory_coalition.common)
            self.cores[name].drain_outbox()
        self.has_started = True

    def create_core(self, name: str, started: int, clock_lag_s: int = 0) -> CoalitionCore:
        member = self.memory_coalition[name]
        identity = NodeIdentity(name, f"spiffe://{name}/node/n1", member.node)
        return CoalitionCore(
            identity,
            self.stores[name],
            SimulatedClock(self.time, started, clock_lag_s),
            ENGINES,
            (self.memory_coalition.genesis,),
            callbacks=DENY_ALL,
        )

    def pass_crash_point(self, name: str) -> None:
        """Count a point just before or after a side effect, and crash the victim's node if this is the chosen point."""
        if name != self.victim or not self.has_started or self.has_crashed:
            return
        self.passed += 1
        if self.crash_index is not None and self.passed > self.crash_index:
            self.has_crashed = True
            raise StoreError("no space is left") if self.crash_kind == "disk" else ProcessKilledError

    def call_node[T](self, name: str, call: Callable[[CoalitionCore], T]) -> T | None:
        """Call `call` with a node's core and queue its outgoing messages. Return `None` if the node crashed."""
        try:
            result = call(self.cores[name])
            outgoing = self.cores[name].drain_outbox()
        except (ProcessKilledError, StoreError):
            self.restart_node(name)
            return None
        for item in outgoing:
            if isinstance(item, ScheduledWakeup):
                self.wakeups.append((item.at + self.clock_lags.get(name, 0), name))
            else:
                self.pending_messages.append((name, item))
        return result

    def restart_node(self, name: str) -> None:
        """Restart a node from its store after two simulated seconds, discarding its unsent messages."""
        self.pending_messages = deque(entry for entry in self.pending_messages if entry[0] != name)
        self.wakeups = [wake for wake in self.wakeups if wake[1] != name]
        self.time[0] += 2
        self.stores[name] = self.stores[name].recover_after_crash(self.crash_kind)
        clock_lag_s = self.clock_lags[name] = CLOCK_ROLLBACK_S if self.crash_kind == "set_back" else 0
        self.cores[name] = self.create_core(name, int(self.time[0]) - clock_lag_s, clock_lag_s)
        # On a real node, the coalition file and anti-entropy restore the governance records.
        self.call_node(name, lambda core: core.admit_records(self.memory_coalition.common))
        self.call_node(name, lambda core: core.resume_intents())
        if clock_lag_s:
            self.time[0] += 3
        self.provoke_double_votes(name)

    def provoke_double_votes(self, name: str) -> None:
        """Resend every earlier vote request to a node, after giving the node a dispute that would change its vote."""
        for item in tuple(self.vote_requests):
            requester = item.vote_request.header.member
            if requester == name:
                # Don't dispute the node's own intent.
                continue
            (intent,) = item.vote_request.header.subject
            dispute = self.memory_coalition[requester].observe(intent, "disputed")
            self.call_node(name, lambda core, record=dispute: core.admit_records([record]))
            response = self.send_request(name, item.to_frame(), requester)
            if response is not None:
                self.audit_response(response)

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Deliver messages until `is_done` returns true, and advance time whenever no message is pending."""
        for _ in range(STEPS_MAX):
            if is_done():
                return
            if self.pending_messages:
                sender, item = self.pending_messages.popleft()
                self.deliver_message(sender, item)
            elif self.wakeups:
                wake_time, name = min(self.wakeups)
                self.wakeups.remove((wake_time, name))
                self.time[0] = max(self.time[0], wake_time)
                self.call_node(name, lambda core: core.process_timers())
            else:
                self.time[0] += 1
        raise AssertionError(
            f"it does not come to an end: {self.victim} {self.crash_kind} at {self.crash_index}"
        )

    def deliver_message(self, sender: str, item: Any) -> None:
        """Deliver one message to all its recipients and pass back their responses.

        The sender may crash between two recipients.
        """
        match item:
            case OutgoingVoteRequest():
                self.audit_request(item.to_frame())
                self.vote_requests.append(item)
                for member in item.members:
                    if not self.survives_crash_point(sender):
                        return
                    self.deliver_vote_request(sender, member, item)
            case OutgoingRecords():
                self.audit_request(item.frame)
                for member in item.members:
                    if not self.survives_crash_point(sender):
                        return
                    self.send_request(member, item.frame, sender)
            case _:
                pass

    def survives_crash_point(self, name: str) -> bool:
        """Pass the crash point of a node's next message, and return whether the node survived. Restart it if not."""
        try:
            self.pass_crash_point(name)
        except (ProcessKilledError, StoreError):
            self.restart_node(name)
            return False
        return True

    def deliver_vote_request(self, sender: str, member: str, item: OutgoingVoteRequest) -> None:
        if member == sender:
            self.call_node(sender, lambda core: core.vote_on_own_request(item))
            return
        response = self.send_request(member, item.to_frame(), sender)
        if response is not None and self.survives_crash_point(member):
            self.audit_response(response)
            self.call_node(
                sender, lambda core: core.receive_vote_response(member, item.vote_request.id, response)
            )
            self.survives_crash_point(member)

    def send_request(self, member: str, frame: bytes, sender: str) -> bytes | None:
        response = self.call_node(member, lambda core: handle_peer_request(core, frame, sender))
        if isinstance(response, RequestWithRecords):
            with_records = response
            self.call_node(member, lambda core: core.admit_records(map(decode_record, with_records.records)))
            if with_records.response is not None:
                return with_records.response
            response = self.call_node(
                member, lambda core: handle_peer_request(core, frame, sender, admitted=True)
            )
        return response if isinstance(response, bytes) else None

    def audit_request(self, frame: bytes) -> None:
        request = decode_request(frame)
        if isinstance(request, VoteRequestFrame):
            self.auditor.admit(map(decode_record, (*request.records, request.ask)))
        elif isinstance(request, OfferFrame):
            self.auditor.admit(map(decode_record, request.records))

    def audit_response(self, payload: bytes) -> None:
        response = decode_response(payload)
        if isinstance(response, VoteFrame):
            self.auditor.admit([decode_record(response.vote)])

    def materialize_asset(self, name: str, asset: str, run: str) -> None:
        """Submit a step, start it, and record its output, retrying unanswered calls as the Dagster bridge does."""
        request = StepRequest(
            orchestrator="dagster",
            run=run,
            step=asset,
            job="job",
            code=sha256(b"code").hex(),
            outputs=[OutputSpec(asset=asset)],
        )
        defaults = credentials_and_tickets.StepDefaults(
            "care", self.memory_coalition[name].credentials["automation/main"][1].id
        )
        for _ in range(20):
            response = self.call_node(name, lambda core: decisions.submit_step(core, request, defaults))
            if response is None:
                continue
            self.run_until(lambda response=response: self.get_intent_status(name, response) != "asking")
            if self.get_intent_status(name, response) != "permitted":
                self.run_until(
                    lambda response=response: self.get_intent_status(name, response) in ("permitted", "")
                )
            if self.execute_step(name, response):
                return
        raise AssertionError(f"it is never made: {self.victim} {self.crash_kind} at {self.crash_index}")

    def get_intent_status(self, name: str, response: StepResponse) -> str:
        """Return the status of an intent, or an empty string if its node has forgotten the intent."""
        tracked = self.cores[name].requester.get_tracked_intent(bytes.fromhex(response.intent))
        return tracked.status if tracked is not None else ""

    def execute_step(self, name: str, response: StepResponse) -> bool:
        """Start a permitted step and record its output, and return whether the output has been materialized.

        If this returns false, for example because the node has forgotten the intent, the caller submits the step again.
        """
        try:
            current = self.call_node(
                name, lambda core: decisions.resolve_step_decision(core, bytes.fromhex(response.intent))
            )
            if current is None or not current.outputs:
                return False
            output = current.outputs[0]
            started = self.call_node(
                name, lambda core: starts.record_start(core, StartRequest(response.intent, output.asset, ""))
            )
            if started is None:
                return False
            request = MaterializationRequest(
                intent=response.intent,
                start=started.start,
                asset=output.asset,
                partition="",
                # Make each attempt produce different content.
                digest=sha256(f"{started.start} at {self.time[0]}".encode()).hex(),
                size=7,
                media_type="text/csv",
            )
            result = self.call_node(name, lambda core: materializations.record_materialization(core, request))
        except RequestRefusedError as exc:
            # The output was materialized and recorded before the crash. The bridge would discover that on its next
            # read.
            return exc.code in ("permit_used", "slot_taken")
        if result is None:
            return False
        # A partner sees the new version, after which its writer may crash.
        self.auditor.admit(collect_head_records(self.cores[name], output.asset, ""))
        self.survives_crash_point(name)
        return True
