"""Tests bundles with a permit that mixes two intents, or with many records under delegated credentials."""

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.waiting_records import WAITING_RECORDS_MAX
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.protocol.errors import VerificationError
from lineage_scenarios import build_genesis_roots
from memory_coalition import ENGINES, NORTH, START, MemoryCoalition


def test_permit_that_cites_the_vote_request_of_another_intent_fails_with_ask_mixed():
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    version = north.record_materialization(coalition.decide(north.intent("plain/a")).permit.record)
    tracked = coalition.decide(north.intent("plain/b", inputs=[version.id]))
    assert tracked.ask.body.lineage
    other = north.intent("plain/c", inputs=[bytes(32)])
    body = msgspec.structs.replace(tracked.permit.body, salt=NO_SALT, intent=other.id)
    permit = north.node.create_record("permit", body, START, subject=(other.id,))
    north.record_set.admit([other, permit])
    data = export_bundle([permit.id], north.record_set).to_bytes()
    with pytest.raises(VerificationError) as caught:
        verify_bundle(data, build_genesis_roots(coalition), ENGINES)
    assert caught.value.reason == "ask_mixed"


def test_bundle_verifies_if_many_credentials_sort_before_their_delegator():
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    root = north.credential("operator/root", delegations=2)
    # A bundle is sorted by ID, so choose a delegator that comes after most records.
    candidates = {
        f"operator/{n}": north.credential(f"operator/{n}", delegator="operator/root") for n in range(50)
    }
    name = max(candidates, key=lambda name: candidates[name].id)
    agents = [
        north.credential(f"agent/{n}", delegator=name, delegations=0)
        for n in range(WAITING_RECORDS_MAX + 100)
    ]
    assert sum(agent.id < candidates[name].id for agent in agents) > WAITING_RECORDS_MAX
    north.record_set.admit([root, candidates[name], *agents])
    data = export_bundle([agent.id for agent in agents], north.record_set).to_bytes()
    assert verify_bundle(data, build_genesis_roots(coalition), ENGINES).records == len(agents) + 2
