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


class Starts:
    """Starts of one node over one store. Each returns how many signatures it verified, without those of the genesis."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.world = MemoryCoalition()
        self.store = MemoryStore(bytes(16))
        self.verified = 0
        verify = verification.verify_signature

        def counted(key: PublicKey, message: bytes, signature: bytes) -> bool:
            self.verified += 1
            return verify(key, message, signature)

        self.core = create_standalone_core(self.world, NORTH, self.store)
        monkeypatch.setattr(verification, "verify_signature", counted)

    def start(self) -> int:
        self.verified = 0
        self.core = create_standalone_core(self.world, NORTH, self.store)
        verified = self.verified - len(self.world.genesis.signatures)
        self.core.run_maintenance()
        return verified


@pytest.fixture
def starts(monkeypatch: pytest.MonkeyPatch) -> Starts:
    monkeypatch.setattr(verified_feed, "WATERMARK_INTERVAL", 1)
    return Starts(monkeypatch)


def test_record_is_verified_at_only_one_startup(starts: Starts) -> None:
    records = len(starts.world.common)
    assert starts.start() == records
    assert starts.start() == 0
    assert len(starts.core.record_set.state) == records
    starts.core.admit_records([starts.world[SOUTH].credential("operator/new")])
    assert starts.start() == 1
    assert starts.start() == 0


def test_tampered_signature_in_store_triggers_reverification(starts: Starts) -> None:
    starts.start()
    changed = starts.world[SOUTH].certificate
    signature = replace(changed.signatures[0], value=bytes(64))
    starts.store._records[changed.id] = replace(changed, signatures=(signature,))
    assert starts.start() >= len(starts.world.common)
    assert starts.core.record_set.get(changed.id) is not None, "the world tells of it again"
    # The wrong copy stays in the store, so nothing from there on counts as verified.
    assert starts.start() > 0


def test_new_node_key_triggers_full_reverification(starts: Starts) -> None:
    starts.start()
    north = starts.world[NORTH]
    north.node = replace(north.node, salt_key=sha256(b"another"))
    assert starts.start() == len(starts.world.common)


def test_verified_watermark_advances_only_after_enough_new_records(
    starts: Starts, monkeypatch: pytest.MonkeyPatch
) -> None:
    starts.start()
    monkeypatch.setattr(verified_feed, "WATERMARK_INTERVAL", 3)
    starts.core.admit_records([starts.world[SOUTH].credential(f"operator/{number}") for number in range(2)])
    assert [starts.start(), starts.start()] == [2, 2]
    starts.core.admit_records([starts.world[SOUTH].credential("operator/last")])
    assert [starts.start(), starts.start()] == [3, 0]


def vote_for_south(starts: Starts) -> OutcomeKind:
    """This node's vote on work of South, which is under South's credential for automation."""
    world = starts.world
    south = starts.world[SOUTH]
    intent = south.intent("plain/a")
    credential = south.credentials["automation/main"][1]
    epochs = (ScopeEpoch(scope=world.genesis.id, epoch=world.genesis.id),)
    body = VoteRequest(salt=NO_SALT, t=START, intent=intent.id, epochs=epochs, relied=(credential.id,))
    said = starts.core.evaluate_vote_request(
        VoteRequestArrived(south.node.create_record("ask", body, START), (intent,))
    )
    assert isinstance(said, SignedRecord), said
    (judged,) = decode_body(said).judgements
    return judged.outcome.mode


@pytest.mark.parametrize(("revoked", "mode"), [(False, OutcomeKind.EXECUTE), (True, OutcomeKind.REFUSE)])
def test_revocation_skipped_at_startup_still_applies_to_first_vote(
    starts: Starts, mode: OutcomeKind, *, revoked: bool
) -> None:
    south = starts.world[SOUTH]
    revocation = south.revoke(south.credentials["automation/main"][1].id)
    starts.core.admit_records([revocation] if revoked else [])
    starts.core.drain_outbox()
    starts.start()
    starts.core.drain_outbox()
    starts.core.run_maintenance()
    assert starts.start() == 0
    assert (revocation.id in starts.core.record_set.state.unread) is revoked
    assert vote_for_south(starts) is mode


def test_revocation_is_not_acknowledged_again_after_restart(starts: Starts) -> None:
    south = starts.world[SOUTH]
    starts.core.admit_records([south.revoke(south.credentials["automation/main"][1].id)])
    starts.core.drain_outbox()
    for _ in range(3):
        starts.start()
        starts.core.drain_outbox()
        starts.core.run_maintenance()
    assert starts.core.record_set.state.count("acknowledgement") == 1
