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


def materialize(coalition: MemoryCoalition, asset: str = "plain/own", run: str = "made") -> SignedRecord:
    institute = coalition[INSTITUTE]
    return institute.record_materialization(obtain_permit(coalition, institute.intent(asset, run=run)))


def get_cause_codes(tracked: Any) -> set[str]:
    return {cause.code for cause in tracked.causes}


@pytest.fixture
def coalition() -> MemoryCoalition:
    return MemoryCoalition()


@pytest.mark.slow
def test_junk_revocations_cannot_crowd_out_failed_check(coalition: MemoryCoalition) -> None:
    """Relying on junk that one revokes oneself does not crowd out an owner's failed check."""
    institute = coalition[INSTITUTE]
    own_version = materialize(coalition)
    coalition.distribute_records(institute.observe(own_version.id, "failed"))
    flood = []
    for number in range(ADVERSE_PER_VOTE_MAX + 3):
        credential = institute.credential(
            f"automation/junk-{number}", kind="automation", holder_key="node/n1"
        )
        flood.append(credential)
        coalition.distribute_records(credential, institute.revoke(credential.id))
    tracked = coalition.decide(institute.intent("plain/x", inputs=(own_version.id,)), flood)
    assert tracked.status == "refused"
    assert {"adverse_many", "observation_failed"} & get_cause_codes(tracked)


@pytest.mark.slow
def test_withdrawn_standing_consent_requires_owner_vote(coalition: MemoryCoalition) -> None:
    """The requester goes on naming the older policy; whoever holds the newer one defers for the owner's vote."""
    institute = coalition[INSTITUTE]
    south = coalition[SOUTH]
    source = materialize_released_asset(coalition, SOUTH)
    copy_execution_records(coalition, SOUTH, INSTITUTE)
    coalition.distribute_records(south.owner_policy(1, released=("standing", START + YEAR)))
    coalition.distribute_records(
        south.owner_policy(2, released=("live", 0)), recipients=[NORTH, BOARD, SOUTH]
    )
    tracked = coalition.decide(institute.intent("plain/x", inputs=(source.id,)), down=[SOUTH])
    assert tracked.status == "deferred"
    assert {n.parameters["member"] for n in tracked.needs} == {SOUTH}
    second_decision = coalition.decide(institute.intent("plain/y", inputs=(source.id,)))
    assert second_decision.status == "permitted"
    assert SOUTH in {vote.member for vote in second_decision.votes.values()}


def test_input_without_valid_start_record_is_not_permitted(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    honest_version = materialize(coalition)
    record = institute.record_set.get(honest_version.id)
    assert record is not None
    for number, start in enumerate((sha256(b"no such start"), _create_late_start(coalition, honest_version))):
        forged_version = institute.node.create_record(
            "actuation",
            msgspec.structs.replace(record.body, start=start, salt=NO_SALT),
            START + 300 * 86_400,
            outcome="promoted",
            governance=honest_version.header.governance,
        )
        institute.record_set.admit([forged_version])
        tracked = coalition.decide(
            institute.intent("plain/x", inputs=(forged_version.id,), run=f"x-{number}")
        )
        assert tracked.status != "permitted"
        assert get_cause_codes(tracked) & {"lineage_missing", "permit_expired", "input_struck"}


def _create_late_start(coalition: MemoryCoalition, actuation: SignedRecord) -> bytes:
    institute = coalition[INSTITUTE]
    body = institute.record_set.get(actuation.id).body
    start = institute.record_set.get(body.start)
    assert start is not None
    late_start = institute.node.create_record(
        "start", msgspec.structs.replace(start.body, salt=NO_SALT), START + 299 * 86_400
    )
    institute.record_set.admit([late_start])
    return late_start.id


@pytest.mark.slow
def test_two_committed_materializations_of_one_slot_are_both_refused(coalition: MemoryCoalition) -> None:
    """Whoever holds both admits neither."""
    institute = coalition[INSTITUTE]
    first = materialize(coalition, run="one")
    second = materialize(coalition, run="two")
    assert first.id != second.id
    copy_execution_records(coalition, INSTITUTE, NORTH)
    tracked = coalition.decide(institute.intent("plain/x", inputs=(first.id,)))
    assert tracked.votes[NORTH].body.judgements[0].outcome.mode is OutcomeKind.REFUSE
    assert second.id in tracked.votes[NORTH].body.adverse
    decision = coalition.decide(institute.intent("plain/y", inputs=(first.id, second.id)))
    assert decision.status == "refused"
    assert "input_struck" in get_cause_codes(decision)


@pytest.mark.slow
def test_bogus_misbehavior_record_blocks_nobody(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    own_version = materialize(coalition)
    for number, rule in enumerate(("two_votes", "two_asks", "two_actuations", "two_of_something")):
        body = MisbehaviorProof(salt=NO_SALT, rule=rule, records=(b"one", b"two"))
        false_proof = coalition[BOARD].node.create_record(
            "misbehaviour", body, START, subject=(own_version.id,)
        )
        for member in coalition.members.values():
            member.record_set.admit([false_proof])
        tracked = coalition.decide(institute.intent("plain/x", inputs=(own_version.id,), run=f"run-{number}"))
        assert tracked.status == "permitted"
        assert all(vote.body.adverse == () for vote in tracked.votes.values())


@pytest.mark.slow
def test_own_or_expired_observations_add_no_weight() -> None:
    """Only other members, under keys in force, and not out of date."""
    coalition = MemoryCoalition(policy=build_policy_body(observation_weight=200_000))
    institute = coalition[INSTITUTE]
    north = coalition[NORTH]
    own_version = materialize(coalition)

    def get_weight(run: str) -> int:
        tracked = coalition.decide(institute.intent("plain/x", inputs=(own_version.id,), run=run))
        return int(tracked.votes[BOARD].body.judgements[0].weight)

    base = get_weight("base")
    institute.record_set.admit([institute.observe(own_version.id, "passed", weight=200_000)])
    assert get_weight("own") == base
    expired_certificate = north.certify("n2", not_after=START - 5)
    coalition.distribute_records(expired_certificate)
    expired_identity = north.build_node_identity("n2", expired_certificate)
    observation = expired_identity.create_record(
        "observation",
        Observation(salt=NO_SALT, claim="check", weight=200_000),
        START - 10,
        subject=(own_version.id,),
        outcome="passed",
    )
    old = north.node.create_record(
        "observation",
        Observation(salt=NO_SALT, claim="check", weight=200_000, not_after=START - 1),
        START - 10,
        subject=(own_version.id,),
        outcome="passed",
    )
    institute.record_set.admit([observation, old])
    assert get_weight("stale") == base
    institute.record_set.admit([north.observe(own_version.id, "passed", weight=200_000)])
    assert get_weight("north") > base


@pytest.mark.slow
def test_decision_with_conflicting_owner_policies_verifies_offline(coalition: MemoryCoalition) -> None:
    """Rivals that the ask names itself strike each other for whoever judges again, too."""
    institute = coalition[INSTITUTE]
    south = coalition[SOUTH]
    source = materialize_released_asset(coalition, SOUTH)
    copy_execution_records(coalition, SOUTH, INSTITUTE)
    coalition.distribute_records(
        south.owner_policy(1, released=("standing", START + YEAR)),
        south.owner_policy(1, released=("standing", START + YEAR - 1)),
    )
    permit = obtain_permit(coalition, institute.intent("plain/x", inputs=(source.id,)))
    bundle = export_bundle((permit.id,), institute.record_set)
    assert verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), ENGINES).level == "re-judged"


def test_revoked_node_certificate_blocks_new_work_but_not_lineage(coalition: MemoryCoalition) -> None:
    """What was voted for and made under a key that was in force stands; new work under it does not."""
    institute = coalition[INSTITUTE]
    own_version = materialize(coalition)
    coalition.distribute_records(coalition[NORTH].revoke(coalition[NORTH].certificate.id))
    assert coalition.decide(institute.intent("plain/x", inputs=(own_version.id,))).status == "permitted"
    refused = coalition.decide(coalition[NORTH].intent("plain/y"))
    assert refused.status == "refused"
    assert "node_key_revoked" in get_cause_codes(refused)


def test_revoked_grandparent_credential_is_reported_as_revoked(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    institute.credential("operator/a", delegations=3)
    institute.credential("operator/b", delegator="operator/a", delegations=2)
    institute.credential(
        "automation/c", kind="automation", holder_key="node/n1", delegator="operator/b", delegations=1
    )
    coalition.distribute_records(*(record for _, record in institute.credentials.values()))
    coalition.distribute_records(institute.revoke(institute.credentials["operator/a"][1].id))
    tracked = coalition.decide(institute.intent("plain/x", who="automation/c"))
    assert tracked.status == "refused"
    assert get_cause_codes(tracked) == {"credential_revoked"}


def test_unauthorized_certificate_revocation_does_not_remove_peer(coalition: MemoryCoalition) -> None:
    north = coalition[NORTH]
    core = CoalitionCore(
        NodeIdentity(NORTH, f"spiffe://{NORTH}/node/n1", north.node),
        MemoryStore(),
        ManualClock(START),
        ENGINES,
        (coalition.genesis,),
        callbacks=DENY_ALL,
    )
    core.admit_records(coalition.common)
    all_peers = {peer.name for peer in build_peer_list(core, {})}
    core.admit_records([coalition[BOARD].revoke(coalition[SOUTH].certificate.id)])
    assert {peer.name for peer in build_peer_list(core, {})} == all_peers
    agent = coalition[SOUTH].credential("agent/a", kind="agent")
    core.admit_records([agent])
    core.admit_records(
        [
            coalition[SOUTH].revoke(
                coalition[SOUTH].certificate.id, signer=coalition[SOUTH].credentials["agent/a"][0]
            )
        ]
    )
    core.admit_records(
        [coalition[SOUTH].revoke(coalition[SOUTH].certificate.id, signer=coalition[SOUTH].node)]
    )
    assert {peer.name for peer in build_peer_list(core, {})} == all_peers
    core.admit_records([coalition[SOUTH].revoke(coalition[SOUTH].certificate.id)])
    assert len(build_peer_list(core, {})) == len(all_peers) - 1


def test_approval_under_revoked_credential_defers_instead_of_refusing(coalition: MemoryCoalition) -> None:
    """The meet of *execute* and *defer* is *defer*, with what is needed named."""
    institute = coalition[INSTITUTE]
    south = coalition[SOUTH]
    south.credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{INSTITUTE}/**",),
    )
    credential = south.credentials["operator/dpo"][1]
    coalition.distribute_records(credential, south.revoke(credential.id))
    intent = institute.intent("pooled")
    institute.record_set.admit([south.approve("operator/dpo", intent)])
    tracked = coalition.decide(intent)
    assert tracked.status == "deferred"
    assert {need.code for need in tracked.needs} == {"approval"}
    assert all(v.body.adverse for v in tracked.votes.values())


def test_rejects_owner_policy_that_does_not_compile(coalition: MemoryCoalition) -> None:
    broken_policy = coalition[NORTH].owner_policy(
        rules="forbid(principal, action, resource) when { nonsense };"
    )
    admission = coalition[SOUTH].record_set.admit([broken_policy])
    assert [record.id for record, _ in admission.rejected] == [broken_policy.id]


@pytest.mark.slow
def test_newer_owner_policy_applies_when_requester_cites_older(coalition: MemoryCoalition) -> None:
    """A requester that names an owner's superseded policy is judged with the newer one."""
    institute = coalition[INSTITUTE]
    south = materialize_released_asset(coalition, SOUTH)
    copy_execution_records(coalition, SOUTH, INSTITUTE)
    old = coalition[SOUTH].owner_policy(1, released=("standing", START + YEAR))
    new = coalition[SOUTH].owner_policy(
        2,
        released=("standing", START + YEAR),
        rules='@id("stop") @mode("refuse") @reason("owner_stopped")\n'
        'forbid(principal, action == Action::"materialize", resource);\n'
        '@id("ok") permit(principal, action, resource);',
    )
    coalition.distribute_records(old)
    coalition.distribute_records(new, recipients=[NORTH, SOUTH, BOARD])
    tracked = coalition.decide(institute.intent("plain/x", inputs=(south.id,)))
    assert tracked.status == "refused"
    assert "owner_stopped" in get_cause_codes(tracked)
    assert all(new.id in v.body.adverse for m, v in tracked.votes.items() if m != INSTITUTE)


@pytest.mark.slow
def test_revoking_vote_does_not_invalidate_lineage(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    north = coalition[NORTH]
    own_version = materialize(coalition)
    permit = institute.record_set.get(institute.record_set.get(own_version.id).body.permit)
    assert permit is not None
    votes = [institute.record_set.get(i) for i in permit.body.votes]
    north_vote = next(vote for vote in votes if vote is not None and vote.member == NORTH)
    coalition.distribute_records(north.revoke(north_vote.id, north.node))
    assert coalition.decide(institute.intent("plain/x", inputs=(own_version.id,))).status == "permitted"
