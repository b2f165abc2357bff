"""Simulates members that cosign each other's logs under faults, on virtual time, for tests of witnessing.

Members lose power, are restored from backups, get new keys, and send forged responses. The core, the service, and the
task that requests cosignatures are Comity's own. An observer records the log leaves behind each checkpoint that a node
sends, and compares them directly.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random

import trio
from msgspec.structs import replace

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.signing import compute_key_id
from comity.attestation.logs.notes import Checkpoint, cosign, parse_checkpoint, parse_note, sign_note
from comity.attestation.logs.origins import build_log_origin
from comity.attestation.logs.tree import IncrementalMerkleTree, build_consistency_proof
from comity.attestation.logs.witness import AddCheckpointRequest, parse_add_checkpoint_request
from comity.gossip.transport import Peer
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.own_log import NodeLog
from comity.node.core.service import CoalitionService
from comity.node.core.witnessing import WitnessTask
from comity.node.store.state_rows import CheckpointRow
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.exchange.frames import (
    CosignatureFrame,
    CosignFrame,
    decode_request,
    decode_response,
    encode_frame,
)
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.identifiers import sha256
from core_callbacks import DENY_ALL
from crash_points import CrashableMemoryStore, ProcessKilledError
from memory_coalition import ENGINES, MemoryCoalition, derive_test_key
from memory_network import MemoryNetwork, MemoryTransport
from virtual_time_nodes import InlineRunner, TrioClock

FAULT_PHASE_S = 400.0
"""How long faults are injected and new records are added."""
POWER_LOSS_PROBABILITY = 0.02
"""The probability of a power loss before and after each commit."""


async def sleep_virtual_time(seconds: float) -> None:
    """Sleep for `seconds` of virtual time."""
    with trio.move_on_after(seconds):
        await trio.sleep_forever()


def build_log_leaves(name: str, size: int, same: int = 0) -> list[bytes]:
    """Return `size` log leaves that are specific to `name`, except that the first `same` are common to all names."""
    return [sha256(f"{name if index >= same else ''} {index}".encode()) for index in range(size)]


def build_cosign_request(
    author: SigningIdentity, origin: str, leaves: Sequence[bytes], old: int = 0
) -> CosignFrame:
    """Build a request to cosign a checkpoint of arbitrary `leaves`, with a consistency proof from size `old`."""

    def hash_leaf_range(begin: int, end: int) -> bytes:
        return IncrementalMerkleTree(leaves[begin:end]).compute_root()

    note = sign_note(
        str(Checkpoint(origin, len(leaves), hash_leaf_range(0, len(leaves)))), origin, author.signer
    )
    proof = tuple(build_consistency_proof(old, len(leaves), hash_leaf_range))
    return CosignFrame(AddCheckpointRequest(old, proof, note.to_bytes()).to_bytes(), hash_leaf_range(0, old))


def add_records(core: CoalitionCore, count: int, rng: Random) -> None:
    if core.is_disk_reverted:
        return
    body = Observation(salt=NO_SALT, claim="check")
    author = core.identity.signing_identity
    subjects = [(rng.randbytes(32),) for _ in range(count)]
    records = [
        author.create_record("observation", body, core.clock.now(), subject=s, outcome="passed")
        for s in subjects
    ]
    core.store.put(records, own=True)


class ObservedTransport(MemoryTransport):
    """An in-memory transport that reports cosignature requests and their responses to its member for checking."""

    member: SimulatedMember

    async def request(self, peer: str, payload: bytes, *, timeout_s: float) -> bytes:
        frame = decode_request(payload)
        if isinstance(frame, CosignFrame) and frame.request:
            self.member.check_sent_checkpoint(parse_add_checkpoint_request(frame.request).note)
        response = await super().request(peer, payload, timeout_s=timeout_s)
        if isinstance(frame, CosignFrame) and peer != self.member.simulation.liar.peer.name:
            self.member.observe_witness_response(response)
        return response


class SimulatedMember:
    """One member's simulated node, across all of its restarts.

    Attributes:
        warned: the time at which a witness showed the current process a checkpoint that is inconsistent with the node's
            own store, or `None` if no witness has.
    """

    core: CoalitionCore
    transport: ObservedTransport

    def __init__(self, coalition: WitnessSimulation, name: str) -> None:
        self.simulation = coalition
        self.name = name
        self.organization = coalition.memory_coalition[name]
        self.peer = Peer(f"spiffe://{name}/node/n1", sha256(name.encode()))
        self.author, self.certificates = self.organization.node, [self.organization.certificate]
        self.store = CrashableMemoryStore(self.inject_power_loss)
        self.next_store: CrashableMemoryStore | None = None
        self.process = trio.CancelScope()
        self.warned: int | None = None

    def inject_power_loss(self) -> None:
        if self.simulation.is_fault_phase and self.simulation.random.random() < POWER_LOSS_PROBABILITY:
            self.simulation.counts["power"] += 1
            self.process.cancel()
            raise ProcessKilledError

    async def run_with_restarts(self) -> None:
        while True:
            try:
                with trio.CancelScope() as self.process:
                    await self._run()
            except* ProcessKilledError:
                pass
            self.store = self.next_store or self.store.recover_after_crash("power")
            self.next_store = None
            await sleep_virtual_time(self.simulation.random.uniform(1, 20))

    async def _run(self) -> None:
        coalition = self.simulation.memory_coalition
        store = self.store
        # Change the store's incarnation, as happens on a real disk after a power loss or a copy. Peers then read the
        # feed from the beginning.
        store._incarnation = self.simulation.random.randbytes(16)
        clock = TrioClock(self.simulation.clock.now(), self.simulation.clock.zero)
        identity = NodeIdentity(self.name, self.peer.name, self.author)
        bodies = [decode_body(certificate, NodeCertificate) for certificate in self.certificates]
        store.node_keys = frozenset(compute_key_id(body.key) for body in bodies)
        self.warned = None
        NodeLog(identity, store, clock).start_or_verify(bodies)
        self.core = CoalitionCore(identity, store, clock, ENGINES, (coalition.genesis,), callbacks=DENY_ALL)
        self.core.admit_records([*coalition.common, *self.certificates])
        self.service = CoalitionService(self.core, InlineRunner())
        witness_task = WitnessTask(self.service)
        self.transport = ObservedTransport(
            self.simulation.network, self.peer.transport_key, self._handle_request
        )
        self.transport.member = self
        self.transport.set_peers([member.peer for member in self.simulation.members if member is not self])
        async with trio.open_nursery() as nursery:
            await nursery.start(self.transport.run)
            await nursery.start(self.service.run, self.transport)
            nursery.start_soon(witness_task.run)
            rng = self.simulation.random
            while self.simulation.is_fault_phase and not self.core.is_disk_reverted:
                await self.service.call(add_records, self.core, rng.choice((1, 2, 30)), rng)
                if rng.random() < 0.2:
                    await witness_task.refresh_cosignatures()
                await sleep_virtual_time(rng.uniform(1, 50))

    async def _handle_request(self, peer: str, payload: bytes) -> bytes:
        data = await self.service.handle_request(peer, payload)
        if self is self.simulation.liar and self.simulation.is_fault_phase:
            response = decode_response(data)
            return self._forge_response(response) if isinstance(response, CosignatureFrame) else data
        return data

    def _forge_response(self, response: CosignatureFrame) -> bytes:
        rng = self.simulation.random
        signer = self.author.signer
        name = self.peer.name[9:]
        known_notes = list(self.simulation.notes)
        if not known_notes:
            return b"\xff"
        note = parse_note(rng.choice(response.held or known_notes))
        future_checkpoint = Checkpoint(parse_checkpoint(note).origin, 2**40, bytes(32))
        self.simulation.counts["lie"] += 1
        forgeries = (
            replace(response, held=tuple(rng.sample(known_notes, min(len(known_notes), 8)))),
            CosignatureFrame(
                b"", (sign_note(str(future_checkpoint), future_checkpoint.origin, signer).to_bytes(),)
            ),
            CosignatureFrame(
                b"", (note.to_bytes().replace(note.text.encode(), str(future_checkpoint).encode()),)
            ),
            CosignatureFrame(str(cosign(note, name, signer, 2**40)).encode(), response.held),
            CosignatureFrame(rng.randbytes(90), (rng.randbytes(90),)),
            CosignatureFrame(),
        )
        return encode_frame(rng.choice(forgeries))

    def list_leaves(self) -> list[bytes]:
        first = self.core.log.logs[-1].first
        return self.store.read_leaves(first, self.store.count_leaves())

    def check_sent_checkpoint(self, note: bytes) -> None:
        checkpoint = parse_checkpoint(parse_note(note))
        leaves = self.list_leaves()[: checkpoint.size]
        assert IncrementalMerkleTree(leaves).compute_root() == checkpoint.root
        synced_store = self.store.recover_after_crash("power")
        stored = synced_store.find(CheckpointRow, checkpoint.origin, checkpoint.size)
        newer = synced_store.find_all(CheckpointRow, checkpoint.origin, last=1)
        assert [other_checkpoint for other_checkpoint in newer if other_checkpoint.size >= checkpoint.size], (
            "it left before it was synced"
        )
        assert self.warned is None or stored is None or stored.at <= self.warned, "it signed after a warning"
        self.simulation.notes[note] = None
        self.simulation.histories[self.name, checkpoint.origin].add(tuple(leaves))

    def observe_witness_response(self, data: bytes) -> None:
        response = decode_response(data)
        assert isinstance(response, CosignatureFrame)
        for checkpoint in (parse_checkpoint(parse_note(note)) for note in response.held):
            is_lost = (
                IncrementalMerkleTree(self.list_leaves()[: checkpoint.size]).compute_root() != checkpoint.root
            )
            if checkpoint.origin == self.core.log.origin and is_lost and self.warned is None:
                self.warned = self.core.clock.now()

    def restart(self, store: CrashableMemoryStore, *, with_new_key: bool) -> None:
        """Stop the node's current process, and have the next process start from `store`."""
        if with_new_key:
            signer = derive_test_key(f"{self.name} {len(self.certificates)}")
            now = self.simulation.clock.now()
            body = replace(decode_body(self.certificates[0], NodeCertificate), key=signer.public_key)
            self.certificates.append(
                self.organization.owner.create_record("node_certificate", body, now, name="n1")
            )
            genesis = self.simulation.memory_coalition.genesis.id
            self.author = SigningIdentity(
                self.name, signer, sha256(b"salt"), self.certificates[-1].id, genesis
            )
        if self.process.cancel_called:
            self.store = store
        else:
            self.next_store = store
            self.process.cancel()


@dataclass
class WitnessSimulation:
    """A simulated coalition of four members that witness each other's logs, and that all suffer power losses.

    In addition, one member renews its key and is restored from a backup, one has its disk rolled back, and one sends
    forged responses.
    """

    seed: int
    counts: Counter[str] = field(default_factory=Counter)
    notes: dict[bytes, None] = field(default_factory=dict)
    histories: defaultdict[tuple[str, str], set[tuple[bytes, ...]]] = field(
        default_factory=lambda: defaultdict(set)
    )

    def __post_init__(self) -> None:
        self.random, self.memory_coalition, self.clock = Random(self.seed), MemoryCoalition(), TrioClock()
        self.network = MemoryNetwork(Random(self.seed), delay_s=(0.01, 2.0), loss_ppm=100_000)
        self.members = [SimulatedMember(self, name) for name in self.memory_coalition.members]
        self.plain, self.restored, self.set_back, self.liar = self.members

    @property
    def is_fault_phase(self) -> bool:
        return self.clock.monotonic() < FAULT_PHASE_S

    async def run_fault_phase(self, nursery: trio.Nursery) -> None:
        for member in self.members:
            nursery.start_soon(member.run_with_restarts)
        for fault in (self._restore, self._roll_back_disk):
            nursery.start_soon(fault)
        await sleep_virtual_time(FAULT_PHASE_S)
        self.network.loss_ppm = 0

    async def _restore(self) -> None:
        member = self.restored
        await sleep_virtual_time(self.random.uniform(10, 100))
        backup = member.store.recover_after_crash("kill")
        await sleep_virtual_time(self.random.uniform(10, 120))
        member.restart(member.store.recover_after_crash("kill"), with_new_key=True)
        await sleep_virtual_time(self.random.uniform(30, 150))
        member.restart(backup, with_new_key=True)

    async def _roll_back_disk(self) -> None:
        await sleep_virtual_time(self.random.uniform(10, 100))
        copy = self.set_back.store.recover_after_crash("kill")
        await sleep_virtual_time(self.random.uniform(10, 200))
        self.set_back.restart(copy, with_new_key=False)
        if self.seed % 2:
            # Isolate the node, so that no witness can warn it before it signs.
            self.network.partition([self.set_back.peer])
            await sleep_virtual_time(90)
            self.network.heal_partitions()

    async def send_forked_checkpoints(self) -> None:
        """Have the dishonest member send checkpoints for two conflicting histories of an additional log.

        Depending on the seed, the checkpoints go to one witness or two, and have the same size or different sizes.
        """
        byzantine_member = self.liar
        rng = self.random
        origin = build_log_origin(
            byzantine_member.name,
            self.memory_coalition.genesis.id,
            byzantine_member.author.signer.public_key,
            1,
        )
        size = rng.choice((1, 4, 7, 16, 33))
        if self.seed % 3:
            second = self.plain
            old = size
            other = size + rng.choice((0, 1, size, 50))
        else:
            second = self.restored
            old = 0
            other = size
        first_history = build_log_leaves("one", size)
        second_history = build_log_leaves("two", other, rng.randrange(size))
        for witness, leaves, since in ((self.plain, first_history, 0), (second, second_history, old)):
            frame = encode_frame(build_cosign_request(byzantine_member.author, origin, leaves, since))
            self.histories[byzantine_member.name, origin].add(tuple(leaves))
            await MemoryTransport.request(byzantine_member.transport, witness.peer.name, frame, timeout_s=10)

    def find_forked_members(self) -> set[str]:
        """Return the members that have sent two checkpoints of the same log where neither extends the other."""
        return {
            name
            for (name, _), histories in self.histories.items()
            if any(max(histories, key=len)[: len(history)] != history for history in histories)
        }
