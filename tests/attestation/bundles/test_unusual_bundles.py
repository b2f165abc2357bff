"""Tests bundles with a permit that mixes two intents, or with many records under delegated credentials."""

from functools import partial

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
    chain = [north.credential("operator/root", delegations=3)]
    # A bundle is sorted by ID. Put the first delegate last, and the second in the middle of the agents.
    for name, delegator, delegations, rank in (("a", "root", 2, -1), ("b", "a", 1, 50)):
        issue = partial(
            north.credential, f"operator/{name}", delegator=f"operator/{delegator}", delegations=delegations
        )
        limits = sorted(range(100), key=lambda limit, issue=issue: issue(rows_max=limit).id)
        chain.append(issue(rows_max=limits[rank]))
    agents = []
    targets = []
    for number in range(800):
        agents.append(north.credential(f"agent/{number}", delegator="operator/b"))
        agents.append(north.credential(f"agent/sub{number}", delegator=f"agent/{number}", delegations=0))
        targets.append(agents[-1].id)
    assert sum(agent.id < chain[2].id for agent in agents) > WAITING_RECORDS_MAX
    assert sum(chain[2].id < agent.id < chain[1].id for agent in agents) > WAITING_RECORDS_MAX
    north.record_set.admit([*chain, *agents])
    data = export_bundle(targets, north.record_set).to_bytes()
    assert verify_bundle(data, build_genesis_roots(coalition), ENGINES).records == len(agents) + len(chain)
