"""Tests log cosigning with a dishonest node, a dishonest witness, or a store that was tampered with."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from comity.attestation.logs.notes import Checkpoint, SignedNote, cosign, parse_note, sign_note
from comity.attestation.logs.origins import build_cosigner_verifier, build_log_origin
from comity.attestation.logs.tree import hash_children
from comity.attestation.logs.witness import AddCheckpointRequest, parse_add_checkpoint_request
from comity.node.clock import DAY_S, HOUR_S
from comity.node.core.core import CoalitionCore
from comity.node.core.cosigning import (
    LOGS_MAX,
    handle_cosign_request,
    list_cosigned_notes,
    list_log_fork_proofs,
    list_node_certificates,
)
from comity.node.core.identity import NodeIdentity
from comity.node.core.own_log import WitnessReply
from comity.node.core.witnessing import parse_peer_witness_reply
from comity.node.store.queries import Store
from comity.node.store.state_rows import CheckpointRow
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.exchange.frames import CosignFrame, ProblemFrame, encode_frame
from core_callbacks import DENY_ALL
from manual_clock import ManualClock
from memory_coalition import ENGINES, FOUR_MEMBERS, START, MemoryCoalition, derive_test_key
from memory_store import MemoryStore
from older_stores import execute_sql
from virtual_time_nodes import create_standalone_core
from witness_simulation import add_records, build_cosign_request, build_log_leaves

A, B, C, _ = FOUR_MEMBERS


def build_node_id(member: str, node: str = "n1") -> str:
    return f"spiffe://{member}/node/{node}"


def build_origin(coalition: MemoryCoalition, member: str, reset_at: int = 0) -> str:
    return build_log_origin(member, coalition.genesis.id, coalition[member].node.signer.public_key, reset_at)


def request_cosignature(
    witness: CoalitionCore,
    coalition: MemoryCoalition,
    leaves: list[bytes],
    old: int = 0,
    reset_at: int = 0,
    member: str = A,
) -> bool:
    """Whether a witness cosigns some leaves."""
    frame = build_cosign_request(
        coalition[member].node, build_origin(coalition, member, reset_at), leaves, old
    )
    return bool(handle_cosign_request(witness, frame, build_node_id(member)).line)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "later"), [(1, 1), (1, 2), (4, 4), (4, 8), (4, 9), (7, 8), (7, 7), (6, 33)])
def test_forked_log_is_proved_once_and_never_cosigned(size: int, later: int) -> None:
    coalition = MemoryCoalition()
    witness = create_standalone_core(coalition, B)
    assert request_cosignature(witness, coalition, build_log_leaves("one", size))
    for name in ("two", "three"):
        assert not request_cosignature(witness, coalition, build_log_leaves(name, later, size - 1), size)
    ((_, first),) = list_log_fork_proofs(witness)
    assert (first.certificate.node, first.checkpoint.size) == (build_node_id(A), size)
    assert request_cosignature(witness, coalition, build_log_leaves("one", later), size)


@pytest.mark.slow
def test_flood_of_new_logs_does_not_evict_witnessed_logs() -> None:
    coalition = MemoryCoalition()
    witness = create_standalone_core(coalition, B)
    assert request_cosignature(witness, coalition, build_log_leaves("one", 3))
    assert request_cosignature(witness, coalition, build_log_leaves("one", 3), member=C)
    results = [
        request_cosignature(witness, coalition, build_log_leaves("one", 1), reset_at=1 + number)
        for number in range(LOGS_MAX + 2)
    ]
    assert sum(results) == LOGS_MAX - 1
    assert not request_cosignature(witness, coalition, build_log_leaves("two", 3))
    assert any(note.startswith(C.encode()) for note in list_cosigned_notes(witness))


def test_second_node_with_same_key_cannot_fork_log() -> None:
    coalition = MemoryCoalition()
    witness = create_standalone_core(coalition, B)
    witness.admit_records(
        [coalition[A].certify("n2", key=coalition[A].node.signer.public_key, transport_key=bytes(32))]
    )
    assert request_cosignature(witness, coalition, build_log_leaves("one", 3))
    frame = build_cosign_request(coalition[A].node, build_origin(coalition, A), build_log_leaves("two", 3))
    assert not handle_cosign_request(witness, frame, build_node_id(A, "n2")).line
    assert len(list_log_fork_proofs(witness)) == 1


def test_witness_writes_no_fork_proof_with_malformed_root() -> None:
    """The root at the old size is too short to be a hash."""
    coalition = MemoryCoalition()
    witness = create_standalone_core(coalition, B)
    origin = build_origin(coalition, A)
    assert request_cosignature(witness, coalition, build_log_leaves("one", 4))
    note = sign_note(
        str(Checkpoint(origin, 5, hash_children(b"x", bytes(32)))), origin, coalition[A].node.signer
    )
    frame = CosignFrame(AddCheckpointRequest(4, (bytes(32),), note.to_bytes()).to_bytes(), b"x")
    assert not handle_cosign_request(witness, frame, build_node_id(A)).line
    assert witness.record_set.list_by_type(MisbehaviorProof) == []


def test_witness_does_not_cosign_for_revoked_key() -> None:
    coalition = MemoryCoalition()
    witness = create_standalone_core(coalition, B)
    witness.admit_records([coalition[A].revoke(coalition[A].certificate.id)])
    assert not request_cosignature(witness, coalition, build_log_leaves("one", 3))


def test_checkpoint_of_other_coalition_is_disclosed_only_to_its_node() -> None:
    coalition = MemoryCoalition()
    witness = create_standalone_core(coalition, B)
    origin = build_log_origin(A, bytes(32), coalition[A].node.signer.public_key)
    responses = [
        handle_cosign_request(
            witness,
            build_cosign_request(coalition[A].node, origin, build_log_leaves(name, 3)),
            build_node_id(A),
        )
        for name in "ab"
    ]
    assert [(bool(response.line), len(response.held)) for response in responses] == [(True, 1), (False, 1)]
    assert (
        list_cosigned_notes(witness),
        handle_cosign_request(witness, CosignFrame(), build_node_id(C)).held,
    ) == (
        (),
        (),
    )
    assert witness.record_set.list_by_type(MisbehaviorProof) == []


# The node whose log it is


def create_core_with_log(coalition: MemoryCoalition, store: Store, clock: ManualClock) -> CoalitionCore:
    core = CoalitionCore(
        NodeIdentity(A, build_node_id(A), coalition[A].node),
        store,
        clock,
        ENGINES,
        (coalition.genesis,),
        callbacks=DENY_ALL,
    )
    core.admit_records(coalition.common)
    core.log.start_or_verify(list_node_certificates(core, build_node_id(A)))
    return core


def deliver_cosignature(core: CoalitionCore, witness: str, *, ahead_s: int = 0, before: bytes = b"") -> None:
    """Give a node a cosignature on its newest checkpoint. The witness takes `before` for a part of the text."""
    request, _ = core.log.build_cosign_request(witness)
    text = (request.note + before).decode().removesuffix("\n") if before else parse_note(request.note).text
    line = cosign(SignedNote(text, ()), witness, derive_test_key(witness), core.clock.now() + ahead_s)
    reply = WitnessReply(
        [build_cosigner_verifier(witness, derive_test_key(witness).public_key)], before + str(line).encode()
    )
    core.log.process_witness_reply(witness, request, reply, list_node_certificates(core, build_node_id(A)))


@pytest.mark.parametrize(
    ("overrides", "problem"),
    [
        ({"before": b"\n"}, "does not contain a valid cosignature"),
        ({"ahead_s": 301}, "clock"),
        ({"ahead_s": -301}, "clock"),
    ],
)
def test_cosignature_with_wrong_text_or_time_is_rejected(overrides: dict, problem: str) -> None:
    core = create_core_with_log(MemoryCoalition(), MemoryStore(), ManualClock(START))
    assert core.log.sign_checkpoint()
    deliver_cosignature(core, "w", **overrides)
    assert (core.log.list_cosignatures(), problem in core.log.problems["w"]) == ([], True)
    deliver_cosignature(core, "w")
    assert (len(core.log.list_cosignatures()), core.log.problems) == (1, {})


def test_late_cosignature_on_old_checkpoint_is_dropped_after_suspend() -> None:
    """That would show the record after it as late."""
    clock = ManualClock(START)
    core = create_core_with_log(MemoryCoalition(), MemoryStore(), clock)
    assert core.log.sign_checkpoint()
    add_records(core, 1, Random(1))
    clock.set_now(START + HOUR_S)
    deliver_cosignature(core, "w")
    assert core.log.list_cosignatures() == []


@pytest.mark.parametrize(
    ("code", "problem"),
    [
        ("frame_wrong", "does not support cosigning"),
        ("certificate_ended", "is no longer valid"),
        ("other", ""),
    ],
)
def test_witness_refusal_code_maps_to_problem_message(code: str, problem: str) -> None:
    actual_problem = parse_peer_witness_reply(
        create_standalone_core(MemoryCoalition(), A), build_node_id(B), encode_frame(ProblemFrame(code=code))
    ).problem
    assert problem in actual_problem if problem else not actual_problem


@pytest.mark.slow
@pytest.mark.parametrize(("records", "interval_s"), [(16, HOUR_S // 4), (64, HOUR_S), (8, DAY_S // 8)])
def test_checkpoints_of_13_members_use_under_40_bytes_per_record(records: int, interval_s: int) -> None:
    """At the rates at which most checkpoints stay. The first two and the newest stay in any case."""
    clock = ManualClock(START)
    rng = Random(1)
    core = create_core_with_log(MemoryCoalition(), MemoryStore(), clock)
    for _ in range(256 // records):
        add_records(core, records, rng)
        clock.advance(interval_s)
        assert core.log.sign_checkpoint()
        for number in range(12):
            deliver_cosignature(core, f"clinic-{number}.example/node/n1")
    checkpoints = core.store.find_all(CheckpointRow, core.log.origin)
    assert [checkpoint.witnesses for checkpoint in checkpoints] == [12] * len(checkpoints)
    assert 0 < sum(len(checkpoint.note) for checkpoint in checkpoints[1:-1]) < 40 * core.log.size


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("edit", "stops"),
    [
        ("UPDATE leaves SET id = 'text' WHERE position = 68", True),
        ("UPDATE leaves SET id = 7 WHERE position = 68", True),
        ("DELETE FROM leaves WHERE position = 66", True),
        ("DELETE FROM leaves WHERE position > 60", True),
        ("INSERT INTO leaves VALUES (1 << 50, x'00')", False),
        ("UPDATE subtrees SET root = NULL", True),
        ("UPDATE logs SET ahead = 7", False),
        ("UPDATE logs SET first = -(1 << 50)", True),
        ("UPDATE checkpoints SET at = 'noon', note = 7, witnesses = NULL", False),
        ("UPDATE checkpoints SET size = 1 << 50", False),
        ("UPDATE witnessed SET size = -3", False),
        ("UPDATE witnessed SET size = 'all', note = NULL", False),
    ],
)
def test_tampered_store_does_not_crash_node(edit: str, tmp_path: Path, *, stops: bool) -> None:
    coalition = MemoryCoalition()
    clock = ManualClock(START)
    path = tmp_path / "store"
    core = create_core_with_log(coalition, Store(path), clock)
    add_records(core, 70, Random(1))
    core.log.sign_checkpoint()
    deliver_cosignature(core, "w")
    core.store.close()
    execute_sql(path, edit)
    core = create_core_with_log(coalition, Store(path), clock)
    add_records(core, 1, Random(2))
    core.log.sign_checkpoint()
    cosign_request = core.log.build_cosign_request("w")
    assert (
        cosign_request is None
        or parse_add_checkpoint_request(cosign_request[0].to_bytes()) == cosign_request[0]
    )
    assert core.is_disk_reverted == stops
    core.store.close()
