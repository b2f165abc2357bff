"""Tests that a node verifies at startup only the governance records that it has not verified before."""

from __future__ import annotations

from dataclasses import replace

import pytest

from comity.attestation.authority import verification
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.voter import VoteRequestArrived
from comity.node.core import verified_feed
from comity.protocol.bodies.execution import ScopeEpoch, VoteRequest
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import NORTH, SOUTH, START, MemoryCoalition
from memory_store import MemoryStore
from virtual_time_nodes import create_standalone_core


class NodeStarter:
    """Starts of one node over one store. Each returns how many signatures it verified, without those of the genesis."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.memory_coalition = MemoryCoalition()
        self.store = MemoryStore(bytes(16))
        self.verified = 0
        original_verify = verification.verify_signature

        def count_and_verify(key: PublicKey, message: bytes, signature: bytes) -> bool:
            self.verified += 1
            return original_verify(key, message, signature)

        self.core = create_standalone_core(self.memory_coalition, NORTH, self.store)
        monkeypatch.setattr(verification, "verify_signature", count_and_verify)

    def start(self) -> int:
        self.verified = 0
        self.core = create_standalone_core(self.memory_coalition, NORTH, self.store)
        verified = self.verified - len(self.memory_coalition.genesis.signatures)
        self.core.run_maintenance()
        return verified


@pytest.fixture
def starter(monkeypatch: pytest.MonkeyPatch) -> NodeStarter:
    monkeypatch.setattr(verified_feed, "WATERMARK_INTERVAL", 1)
    return NodeStarter(monkeypatch)


def test_record_is_verified_at_only_one_startup(starter: NodeStarter) -> None:
    records = len(starter.memory_coalition.common)
    assert starter.start() == records
    assert starter.start() == 0
    assert len(starter.core.record_set.state) == records
    starter.core.admit_records([starter.memory_coalition[SOUTH].credential("operator/new")])
    assert starter.start() == 1
    assert starter.start() == 0


def test_tampered_signature_in_store_triggers_reverification(starter: NodeStarter) -> None:
    starter.start()
    changed = starter.memory_coalition[SOUTH].certificate
    signature = replace(changed.signatures[0], value=bytes(64))
    starter.store._records[changed.id] = replace(changed, signatures=(signature,))
    assert starter.start() >= len(starter.memory_coalition.common)
    assert starter.core.record_set.get(changed.id) is not None, "the world tells of it again"
    # The wrong copy stays in the store, so nothing from there on counts as verified.
    assert starter.start() > 0


def test_new_node_key_triggers_full_reverification(starter: NodeStarter) -> None:
    starter.start()
    north = starter.memory_coalition[NORTH]
    north.node = replace(north.node, salt_key=sha256(b"another"))
    assert starter.start() == len(starter.memory_coalition.common)


def test_verified_watermark_advances_only_after_enough_new_records(
    starter: NodeStarter, monkeypatch: pytest.MonkeyPatch
) -> None:
    starter.start()
    monkeypatch.setattr(verified_feed, "WATERMARK_INTERVAL", 3)
    starter.core.admit_records(
        [starter.memory_coalition[SOUTH].credential(f"operator/{number}") for number in range(2)]
    )
    assert [starter.start(), starter.start()] == [2, 2]
    starter.core.admit_records([starter.memory_coalition[SOUTH].credential("operator/last")])
    assert [starter.start(), starter.start()] == [3, 0]


def vote_for_south(starter: NodeStarter) -> OutcomeKind:
    """This node's vote on work of South, which is under South's credential for automation."""
    coalition = starter.memory_coalition
    south = starter.memory_coalition[SOUTH]
    intent = south.intent("plain/a")
    credential = south.credentials["automation/main"][1]
    epochs = (ScopeEpoch(scope=coalition.genesis.id, epoch=coalition.genesis.id),)
    body = VoteRequest(salt=NO_SALT, t=START, intent=intent.id, epochs=epochs, relied=(credential.id,))
    vote = starter.core.evaluate_vote_request(
        VoteRequestArrived(south.node.create_record("ask", body, START), (intent,))
    )
    assert isinstance(vote, SignedRecord), vote
    (evaluation,) = decode_body(vote).judgements
    return evaluation.outcome.mode


@pytest.mark.parametrize(("revoked", "mode"), [(False, OutcomeKind.EXECUTE), (True, OutcomeKind.REFUSE)])
def test_revocation_skipped_at_startup_still_applies_to_first_vote(
    starter: NodeStarter, mode: OutcomeKind, *, revoked: bool
) -> None:
    south = starter.memory_coalition[SOUTH]
    revocation = south.revoke(south.credentials["automation/main"][1].id)
    starter.core.admit_records([revocation] if revoked else [])
    starter.core.drain_outbox()
    starter.start()
    starter.core.drain_outbox()
    starter.core.run_maintenance()
    assert starter.start() == 0
    assert (revocation.id in starter.core.record_set.state.unread) is revoked
    assert vote_for_south(starter) is mode


def test_revocation_is_not_acknowledged_again_after_restart(starter: NodeStarter) -> None:
    south = starter.memory_coalition[SOUTH]
    starter.core.admit_records([south.revoke(south.credentials["automation/main"][1].id)])
    starter.core.drain_outbox()
    for _ in range(3):
        starter.start()
        starter.core.drain_outbox()
        starter.core.run_maintenance()
    assert starter.core.record_set.state.count("acknowledgement") == 1
