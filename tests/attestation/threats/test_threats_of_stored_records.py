"""Tests attacks that use the records that a voter stores.

The attacks use adverse records, conflicting records, forged lineage, and statements that are no longer valid.
"""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.peers import build_peer_list
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.limits import ADVERSE_PER_VOTE_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from core_callbacks import DENY_ALL
from lineage_scenarios import (
    build_genesis_roots,
    copy_execution_records,
    materialize_released_asset,
    obtain_permit,
)
from manual_clock import ManualClock
from memory_coalition import (
    BOARD,
    ENGINES,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    build_policy_body,
)
from memory_store import MemoryStore


def made(world: MemoryCoalition, asset: str = "plain/own", run: str = "made") -> SignedRecord:
    institute = world[INSTITUTE]
    return institute.record_materialization(obtain_permit(world, institute.intent(asset, run=run)))


def codes(tracked: Any) -> set[str]:
    return {cause.code for cause in tracked.causes}


@pytest.fixture
def world() -> MemoryCoalition:
    return MemoryCoalition()


@pytest.mark.slow
def test_junk_revocations_cannot_crowd_out_failed_check(world: MemoryCoalition) -> None:
    """Relying on junk that one revokes oneself does not crowd out an owner's failed check."""
    institute = world[INSTITUTE]
    own = made(world)
    world.distribute_records(institute.observe(own.id, "failed"))
    junk = []
    for number in range(ADVERSE_PER_VOTE_MAX + 3):
        credential = institute.credential(f"automation/junk-{number}", kind="automation", held_by="node/n1")
        junk.append(credential)
        world.distribute_records(credential, institute.revoke(credential.id))
    tracked = world.decide(institute.intent("plain/x", inputs=(own.id,)), junk)
    assert tracked.status == "refused"
    assert {"adverse_many", "observation_failed"} & codes(tracked)


@pytest.mark.slow
def test_withdrawn_standing_consent_requires_owner_vote(world: MemoryCoalition) -> None:
    """The requester goes on naming the older policy; whoever holds the newer one defers for the owner's vote."""
    institute = world[INSTITUTE]
    south = world[SOUTH]
    source = materialize_released_asset(world, SOUTH)
    copy_execution_records(world, SOUTH, INSTITUTE)
    world.distribute_records(south.owner_policy(1, released=("standing", START + YEAR)))
    world.distribute_records(south.owner_policy(2, released=("live", 0)), only=[NORTH, BOARD, SOUTH])
    tracked = world.decide(institute.intent("plain/x", inputs=(source.id,)), down=[SOUTH])
    assert tracked.status == "deferred"
    assert {n.parameters["member"] for n in tracked.needs} == {SOUTH}
    again = world.decide(institute.intent("plain/y", inputs=(source.id,)))
    assert again.status == "permitted"
    assert SOUTH in {world_vote.member for world_vote in again.votes.values()}


def test_input_without_valid_start_record_is_not_permitted(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    honest = made(world)
    record = institute.holdings.get(honest.id)
    assert record is not None
    for number, start in enumerate((sha256(b"no such start"), _late_start(world, honest))):
        forged = institute.node.create_record(
            "actuation",
            msgspec.structs.replace(record.body, start=start, salt=NO_SALT),
            START + 300 * 86_400,
            outcome="promoted",
            governance=honest.header.governance,
        )
        institute.holdings.admit([forged])
        tracked = world.decide(institute.intent("plain/x", inputs=(forged.id,), run=f"x-{number}"))
        assert tracked.status != "permitted"
        assert codes(tracked) & {"lineage_missing", "permit_expired", "input_struck"}


def _late_start(world: MemoryCoalition, actuation: SignedRecord) -> bytes:
    institute = world[INSTITUTE]
    body = institute.holdings.get(actuation.id).body
    start = institute.holdings.get(body.start)
    assert start is not None
    late = institute.node.create_record(
        "start", msgspec.structs.replace(start.body, salt=NO_SALT), START + 299 * 86_400
    )
    institute.holdings.admit([late])
    return late.id


@pytest.mark.slow
def test_two_committed_materializations_of_one_slot_are_both_refused(world: MemoryCoalition) -> None:
    """Whoever holds both admits neither."""
    institute = world[INSTITUTE]
    one = made(world, run="one")
    two = made(world, run="two")
    assert one.id != two.id
    copy_execution_records(world, INSTITUTE, NORTH)
    tracked = world.decide(institute.intent("plain/x", inputs=(one.id,)))
    assert tracked.votes[NORTH].body.judgements[0].outcome.mode is OutcomeKind.REFUSE
    assert two.id in tracked.votes[NORTH].body.adverse
    both = world.decide(institute.intent("plain/y", inputs=(one.id, two.id)))
    assert both.status == "refused"
    assert "input_struck" in codes(both)


@pytest.mark.slow
def test_bogus_misbehavior_record_blocks_nobody(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    own = made(world)
    for number, rule in enumerate(("two_votes", "two_asks", "two_actuations", "two_of_something")):
        body = MisbehaviorProof(salt=NO_SALT, rule=rule, records=(b"one", b"two"))
        invented = world[BOARD].node.create_record("misbehaviour", body, START, subject=(own.id,))
        for member in world.members.values():
            member.holdings.admit([invented])
        tracked = world.decide(institute.intent("plain/x", inputs=(own.id,), run=f"run-{number}"))
        assert tracked.status == "permitted"
        assert all(vote.body.adverse == () for vote in tracked.votes.values())


@pytest.mark.slow
def test_own_or_expired_observations_add_no_weight() -> None:
    """Only other members, under keys in force, and not out of date."""
    world = MemoryCoalition(policy=build_policy_body(observation_weight=200_000))
    institute = world[INSTITUTE]
    north = world[NORTH]
    own = made(world)

    def weight(run: str) -> int:
        tracked = world.decide(institute.intent("plain/x", inputs=(own.id,), run=run))
        return int(tracked.votes[BOARD].body.judgements[0].weight)

    base = weight("base")
    institute.holdings.admit([institute.observe(own.id, "passed", weight=200_000)])
    assert weight("own") == base
    lapsed = north.certify("n2", not_after=START - 5)
    world.distribute_records(lapsed)
    stale = north.build_node_identity("n2", lapsed)
    said = stale.create_record(
        "observation",
        Observation(salt=NO_SALT, claim="check", weight=200_000),
        START - 10,
        subject=(own.id,),
        outcome="passed",
    )
    old = north.node.create_record(
        "observation",
        Observation(salt=NO_SALT, claim="check", weight=200_000, not_after=START - 1),
        START - 10,
        subject=(own.id,),
        outcome="passed",
    )
    institute.holdings.admit([said, old])
    assert weight("stale") == base
    institute.holdings.admit([north.observe(own.id, "passed", weight=200_000)])
    assert weight("north") > base


@pytest.mark.slow
def test_decision_with_conflicting_owner_policies_verifies_offline(world: MemoryCoalition) -> None:
    """Rivals that the ask names itself strike each other for whoever judges again, too."""
    institute = world[INSTITUTE]
    south = world[SOUTH]
    source = materialize_released_asset(world, SOUTH)
    copy_execution_records(world, SOUTH, INSTITUTE)
    world.distribute_records(
        south.owner_policy(1, released=("standing", START + YEAR)),
        south.owner_policy(1, released=("standing", START + YEAR - 1)),
    )
    permit = obtain_permit(world, institute.intent("plain/x", inputs=(source.id,)))
    bundle = export_bundle((permit.id,), institute.holdings)
    assert verify_bundle(bundle.to_bytes(), build_genesis_roots(world), ENGINES).level == "re-judged"


def test_revoked_node_certificate_blocks_new_work_but_not_lineage(world: MemoryCoalition) -> None:
    """What was voted for and made under a key that was in force stands; new work under it does not."""
    institute = world[INSTITUTE]
    own = made(world)
    world.distribute_records(world[NORTH].revoke(world[NORTH].certificate.id))
    assert world.decide(institute.intent("plain/x", inputs=(own.id,))).status == "permitted"
    refused = world.decide(world[NORTH].intent("plain/y"))
    assert refused.status == "refused"
    assert "node_key_revoked" in codes(refused)


def test_revoked_grandparent_credential_is_reported_as_revoked(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    institute.credential("operator/a", delegations=3)
    institute.credential("operator/b", under="operator/a", delegations=2)
    institute.credential(
        "automation/c", kind="automation", held_by="node/n1", under="operator/b", delegations=1
    )
    world.distribute_records(*(record for _, record in institute.credentials.values()))
    world.distribute_records(institute.revoke(institute.credentials["operator/a"][1].id))
    tracked = world.decide(institute.intent("plain/x", who="automation/c"))
    assert tracked.status == "refused"
    assert codes(tracked) == {"credential_revoked"}


def test_unauthorized_certificate_revocation_does_not_remove_peer(world: MemoryCoalition) -> None:
    north = world[NORTH]
    core = CoalitionCore(
        NodeIdentity(NORTH, f"spiffe://{NORTH}/node/n1", north.node),
        MemoryStore(),
        ManualClock(START),
        ENGINES,
        (world.genesis,),
        callbacks=DENY_ALL,
    )
    core.admit_records(world.common)
    everybody = {peer.name for peer in build_peer_list(core, {})}
    core.admit_records([world[BOARD].revoke(world[SOUTH].certificate.id)])
    assert {peer.name for peer in build_peer_list(core, {})} == everybody
    agent = world[SOUTH].credential("agent/a", kind="agent")
    core.admit_records([agent])
    core.admit_records(
        [world[SOUTH].revoke(world[SOUTH].certificate.id, by=world[SOUTH].credentials["agent/a"][0])]
    )
    core.admit_records([world[SOUTH].revoke(world[SOUTH].certificate.id, by=world[SOUTH].node)])
    assert {peer.name for peer in build_peer_list(core, {})} == everybody
    core.admit_records([world[SOUTH].revoke(world[SOUTH].certificate.id)])
    assert len(build_peer_list(core, {})) == len(everybody) - 1


def test_approval_under_revoked_credential_defers_instead_of_refusing(world: MemoryCoalition) -> None:
    """The meet of *execute* and *defer* is *defer*, with what is needed named."""
    institute = world[INSTITUTE]
    south = world[SOUTH]
    south.credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{INSTITUTE}/**",),
    )
    credential = south.credentials["operator/dpo"][1]
    world.distribute_records(credential, south.revoke(credential.id))
    intent = institute.intent("pooled")
    institute.holdings.admit([south.approve("operator/dpo", intent)])
    tracked = world.decide(intent)
    assert tracked.status == "deferred"
    assert {need.code for need in tracked.needs} == {"approval"}
    assert all(v.body.adverse for v in tracked.votes.values())


def test_rejects_owner_policy_that_does_not_compile(world: MemoryCoalition) -> None:
    broken = world[NORTH].owner_policy(rules="forbid(principal, action, resource) when { nonsense };")
    admission = world[SOUTH].holdings.admit([broken])
    assert [record.id for record, _ in admission.rejected] == [broken.id]


@pytest.mark.slow
def test_newer_owner_policy_applies_when_requester_cites_older(world: MemoryCoalition) -> None:
    """A requester that names an owner's superseded policy is judged with the newer one."""
    institute = world[INSTITUTE]
    south = materialize_released_asset(world, SOUTH)
    copy_execution_records(world, SOUTH, INSTITUTE)
    old = world[SOUTH].owner_policy(1, released=("standing", START + YEAR))
    new = world[SOUTH].owner_policy(
        2,
        released=("standing", START + YEAR),
        rules='@id("stop") @mode("refuse") @reason("owner_stopped")\n'
        'forbid(principal, action == Action::"materialize", resource);\n'
        '@id("ok") permit(principal, action, resource);',
    )
    world.distribute_records(old)
    world.distribute_records(new, only=[NORTH, SOUTH, BOARD])
    tracked = world.decide(institute.intent("plain/x", inputs=(south.id,)))
    assert tracked.status == "refused"
    assert "owner_stopped" in codes(tracked)
    assert all(new.id in v.body.adverse for m, v in tracked.votes.items() if m != INSTITUTE)


@pytest.mark.slow
def test_revoking_vote_does_not_invalidate_lineage(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    north = world[NORTH]
    own = made(world)
    permit = institute.holdings.get(institute.holdings.get(own.id).body.permit)
    assert permit is not None
    votes = [institute.holdings.get(i) for i in permit.body.votes]
    mine = next(vote for vote in votes if vote is not None and vote.member == NORTH)
    world.distribute_records(north.revoke(mine.id, north.node))
    assert world.decide(institute.intent("plain/x", inputs=(own.id,))).status == "permitted"
