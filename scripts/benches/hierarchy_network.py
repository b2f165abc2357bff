"""Simulates one coalition of the `hierarchy` benchmark with faults, and measures each operation's cost.

It builds on the test suite's simulation. Vote requests, votes, and voucher requests travel over the faulty network.
Records that a real node would keep fetching or offering until they arrive count as one message and are never lost.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from msgspec.structs import replace

from comity.attestation.authority import recognized_coalitions, signing
from comity.attestation.evaluation import policy_facts
from comity.attestation.policy import engine
from comity.attestation.state_machines.requester import (
    Event,
    IntentFiled,
    StoreOwnRecords,
    VoteArrived,
    VoterAbstained,
)
from comity.attestation.state_machines.tracked_intent import TrackedIntent
from comity.attestation.state_machines.voter import StoreRecords, StoreVote, VoteRequestArrived
from comity.attestation.state_machines.voucher_planning import PendingVoucher
from comity.protocol.exchange.frames import (
    DeclineFrame,
    PeerResponse,
    RecordsFrame,
    VoteFrame,
    VoteRequestFrame,
    VoucherRequestFrame,
    encode_frame,
)
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from linked_coalitions import respond_to_voucher_request
from memory_coalition import MemoryCoalition
from voting_simulation import BYZANTINE_VOTERS, NetworkFaults, Simulation

FAULTS: Final = NetworkFaults(loss=0.02, duplicate=0.02, slow=0.01)
WAIT_S: Final = 30
"""The simulated seconds within which every message arrives, unless it is lost."""
TRIES_MAX: Final = 60
"""The number of waits after which a decision or a voucher is considered to have failed."""
CACHES: Final = [
    function
    for module in (recognized_coalitions, signing, policy_facts, engine)
    for function in vars(module).values()
    if hasattr(function, "cache_clear")
]
"""The caches of verified vouchers, validated keys, and rule results. Real members would not share them."""


def clear_caches() -> None:
    for cache in CACHES:
        cache.cache_clear()


@dataclass
class Cost:
    """The messages, bytes, and CPU time of one operation. Stored bytes and CPU seconds are counted per member."""

    messages: int = 0
    sent: int = 0
    stored: Counter[str] = field(default_factory=Counter[str])
    cpu: defaultdict[str, float] = field(default_factory=lambda: defaultdict[str, float](float))


class Network(Simulation):
    """A simulated coalition with as many faulty members as it tolerates: one is offline, and the rest lie."""

    def __init__(self, world: MemoryCoalition, seed: int) -> None:
        super().__init__(world, seed, FAULTS)
        self.names = sorted(world.members)
        self.tolerated = (len(self.names) - 1) // 3
        behaviors = self._random.sample(sorted(BYZANTINE_VOTERS), max(self.tolerated - 1, 0))
        self.lies = dict(zip(reversed(self.names), behaviors, strict=False))
        self.cost = Cost()
        self._worked_last = ""
        self._kept = set[tuple[str, bytes]]()

    def start_operation(self, actor: str, cost: Cost) -> None:
        """Start charging costs to `cost`, and take an honest member other than `actor` offline for the operation.

        A dishonest member behaves honestly in its own operations.
        """
        self.byzantine_members = {
            name: BYZANTINE_VOTERS[behavior] for name, behavior in self.lies.items() if name != actor
        }
        honest = [name for name in self.names if name != actor and name not in self.lies]
        self.down = {self._random.choice(honest): (self.now, math.inf)} if self.tolerated else {}
        self.cost = cost
        self._worked_last = ""

    @contextmanager
    def measure_cpu(self, name: str) -> Generator[None]:
        """Charge the block's CPU time to member `name`, clearing the caches first if another member ran last."""
        if name != self._worked_last:
            clear_caches()
        self._worked_last, began = name, time.process_time()
        yield
        self.cost.cpu[name] += time.process_time() - began

    def count_stored_bytes(self, name: str, records: Iterable[SignedRecord]) -> None:
        for record in records:
            self.cost.stored[name] += 0 if (name, record.id) in self._kept else len(record.to_bytes())
            self._kept.add((name, record.id))

    def handle(self, name: str, event: Event | VoteRequestArrived) -> tuple[object, ...]:
        with self.measure_cpu(name):
            if isinstance(event, VoteRequestArrived):
                event = VoteRequestArrived(
                    *_decode_fresh_copies([event.ask]), _decode_fresh_copies(event.attached)
                )
            elif isinstance(event, VoteArrived):
                event = VoteArrived(event.ask, *_decode_fresh_copies([event.vote]))
            effects = super().handle(name, event)
        for effect in effects:
            if isinstance(effect, StoreOwnRecords | StoreRecords | StoreVote):
                self.count_stored_bytes(
                    name, [effect.vote] if isinstance(effect, StoreVote) else effect.records
                )
        return effects

    def send(self, source: str, target: str, deliver: Callable[[], None], message: object = None) -> None:
        if source == target:
            self.schedule_at(self.now, deliver)
        else:
            self._count_message(source, message)
            super().send(source, target, deliver)

    def _count_message(self, source: str, message: Any) -> None:
        began = time.process_time()
        match message:
            case VoteRequestArrived(vote_request, attached):
                message = VoteRequestFrame(
                    vote_request.to_bytes(), tuple(record.to_bytes() for record in attached)
                )
            case VoteArrived(_, vote):
                message = VoteFrame(vote.to_bytes())
            case VoterAbstained():
                message = DeclineFrame(message.code, missing=message.missing)
            case _:
                pass
        self.cost.messages += 1
        self.cost.sent += len(encode_frame(message))
        self.cost.cpu[source] += time.process_time() - began

    def deliver_records(self, source: str, targets: Iterable[str], records: Sequence[SignedRecord]) -> None:
        """Deliver records to the target members, as a node's fetch or offer would, and count the cost."""
        for name in targets:
            if name != source:
                self._count_message(source, RecordsFrame(tuple(record.to_bytes() for record in records)))
            with self.measure_cpu(name):
                admitted = (
                    self.memory_coalition[name].record_set.admit(_decode_fresh_copies(records)).admitted
                )
            self.count_stored_bytes(name, (stored.record for stored in admitted))

    def run_until_decided(self, intent: SignedRecord, until: Sequence[str] = ("permitted",)) -> TrackedIntent:
        """Submit an intent, and run the simulation until the intent has one of the statuses in `until`."""
        name = intent.header.member
        self.drive_requester(name, IntentFiled(intent))
        for _ in range(TRIES_MAX):
            self.run(self.now + WAIT_S)
            tracked = self.memory_coalition[name].requester.get_tracked_intent(intent.id)
            if tracked is not None and tracked.status in until:
                return tracked
            if tracked is None or not tracked.is_active():
                raise SystemExit(f"a step of {name} was not permitted: {tracked and tracked.causes}")
        raise SystemExit(f"a step of {name} is still {self.settled.get(intent.id)}")

    def collect_signatures(self, collection: PendingVoucher) -> None:
        """Request every member's signature for a voucher, as a carrier's node does, and wait for the responses."""
        carrier = collection.request.statement.carrier

        def send_request(member: str, request: VoucherRequestFrame) -> None:
            self.send(carrier, member, lambda: send_response(member, request), request)

        def send_response(member: str, request: VoucherRequestFrame) -> None:
            if (reply := self._build_voucher_response(member, request)) is not None:
                self.send(member, carrier, lambda: handle_response(member, reply), reply)

        def handle_response(member: str, reply: PeerResponse) -> None:
            with self.measure_cpu(carrier):
                retry_request = None if collection.is_complete else collection.handle_response(member, reply)
            if retry_request is not None:
                send_request(member, retry_request)

        for name in self.names:
            send_request(name, collection.request)
        self.run(self.now + WAIT_S)

    def _build_voucher_response(self, member: str, request: VoucherRequestFrame) -> PeerResponse | None:
        match self.lies.get(member):
            case "mute":
                return None
            case "naysayer":
                return DeclineFrame("not_vouched")
            case "two_faced":
                # This member keeps requesting the same records.
                return DeclineFrame("records_missing", missing=request.crossings[0].versions)
            case "yes_man":
                # This member returns a valid signature over a different statement.
                statement = request.statement
                request = replace(request, statement=replace(statement, not_after=statement.not_after - 1))
            case _:
                pass
        record_set = self.memory_coalition[member].record_set
        records = tuple(map(decode_record, request.records))
        self.count_stored_bytes(member, (record for record in records if record_set.peek(record.id) is None))
        with self.measure_cpu(member):
            response = respond_to_voucher_request(self.memory_coalition[member], request, int(self.now))
        self.count_stored_bytes(
            member, map(decode_record, response.records[:1]) if isinstance(response, RecordsFrame) else ()
        )
        return response


def _decode_fresh_copies(records: Iterable[SignedRecord]) -> tuple[SignedRecord, ...]:
    """Encode and decode records as a transfer would, dropping the results that the sender's objects cached."""
    return tuple(decode_record(record.to_bytes()) for record in records)
