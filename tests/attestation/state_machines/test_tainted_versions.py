"""Tests versions that are tainted by a revoked authority or an invalidated input, and their rollback.

A tainted version remains valid, but the policy is evaluated with the taint at the version's next use.
"""

from __future__ import annotations

from typing import Any

import pytest

from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.evaluation.adverse import ANCESTOR_FAILED
from comity.attestation.state_machines import invalidation
from comity.attestation.state_machines.invalidation import (
    VersionFindings,
    VersionValidity,
    get_version_findings,
    retract_failed_version,
)
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.limits import ADVERSE_PER_VOTE_MAX
from comity.protocol.serialization.envelope import SignedRecord
from lineage_scenarios import (
    build_genesis_roots,
    copy_execution_records,
    materialize_released_asset,
    obtain_permit,
)
from memory_coalition import (
    BOARD,
    COLUMNS,
    ENGINES,
    INSTITUTE,
    NORTH,
    RULES,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    build_policy_body,
)

pytestmark = pytest.mark.slow_file

WARY = RULES + (
    '@id("wary") @mode("defer") @reason("input_marked_unseen") @needs("approval(class=data-protection-officer)")\n'
    'forbid(principal, action == Action::"materialize", resource is Asset)\n'
    'when { context.input_marked } unless { context.approvals.contains("data-protection-officer") };\n'
)


def consumer(rules: str = RULES) -> tuple[MemoryCoalition, bytes]:
    """The institute holds what Clinic North released under its automation's credential."""
    world = MemoryCoalition(policy=build_policy_body(rules))
    world.distribute_records(world[NORTH].owner_policy(released=("standing", START + YEAR)))
    made = materialize_released_asset(world, NORTH)
    copy_execution_records(world, NORTH, INSTITUTE)
    return world, made.id


def credential(world: MemoryCoalition, name: str) -> SignedRecord:
    return world[name].credentials["automation/main"][1]


def asked(world: MemoryCoalition, made: bytes, run: str = "use") -> Any:
    return world.decide(world[INSTITUTE].intent("plain/used", inputs=(made,), run=run))


def codes(tracked: Any) -> set[str]:
    return {cause.code for cause in tracked.causes}


def test_tainted_input_is_usable_unless_rule_objects() -> None:
    world, made = consumer()
    revocation = world[NORTH].revoke(credential(world, NORTH).id)
    world.distribute_records(revocation)
    tracked = asked(world, made)
    assert tracked.status == "permitted"
    # The voters knew, and say so: whoever judges again knows, too.
    assert all(vote.body.adverse == (revocation.id,) for vote in tracked.votes.values())


def test_rule_can_defer_step_with_tainted_input() -> None:
    world, made = consumer(WARY)
    assert asked(world, made).status == "permitted"
    world.distribute_records(world[NORTH].revoke(credential(world, NORTH).id))
    tracked = asked(world, made, "again")
    assert tracked.status == "deferred"
    assert "input_marked_unseen" in codes(tracked)


@pytest.mark.quick
def test_revocation_known_to_one_voter_affects_only_its_vote() -> None:
    world, made = consumer(WARY)
    world.distribute_records(world[NORTH].revoke(credential(world, NORTH).id), only=[BOARD])
    tracked = asked(world, made)
    assert tracked.status == "permitted"
    assert tracked.votes[BOARD].body.judgements[0].outcome.mode == "defer"


@pytest.mark.parametrize("who", [SOUTH, INSTITUTE])
def test_revocation_by_another_member_does_not_taint(who: str) -> None:
    world, made = consumer(WARY)
    world.distribute_records(world[who].revoke(credential(world, NORTH).id))
    tracked = asked(world, made)
    assert tracked.status == "permitted"
    assert all(vote.body.adverse == () for vote in tracked.votes.values())


def test_revoked_node_certificate_taints_versions_it_requested() -> None:
    world, made = consumer(WARY)
    world.distribute_records(world[NORTH].revoke(world[NORTH].certificate.id))
    assert "input_marked_unseen" in codes(asked(world, made))


@pytest.mark.quick
def test_revoked_parent_credential_taints_delegates_versions() -> None:
    world = MemoryCoalition(policy=build_policy_body(WARY))
    north = world[NORTH]
    world.distribute_records(north.owner_policy(released=("standing", START + YEAR)))
    north.credential("operator/lead", delegations=2)
    north.credential("agent/maker", kind="agent", under="operator/lead", delegations=0)
    world.distribute_records(*(record for _, record in north.credentials.values()))
    intent = north.intent("plain/base", who="agent/maker", run="agent")
    made = north.record_materialization(
        obtain_permit(world, intent, north.ticket("agent/maker", ["plain/base"], run="agent"))
    )
    copy_execution_records(world, NORTH, INSTITUTE)
    assert asked(world, made.id).status == "permitted"
    world.distribute_records(north.revoke(north.credentials["operator/lead"][1].id))
    assert "input_marked_unseen" in codes(asked(world, made.id, "again"))


def test_suspension_taints_only_until_it_expires() -> None:
    world, made = consumer(WARY)
    world.distribute_records(world[NORTH].suspend(credential(world, NORTH).id, START + 60))
    assert "input_marked_unseen" in codes(asked(world, made))
    later = world.decide(
        world[INSTITUTE].intent("plain/used", inputs=(made,), run="later"), now=float(START + 60)
    )
    assert later.status == "permitted"


def test_bundle_with_input_tainted_by_revocation_is_reevaluated() -> None:
    world, made = consumer(WARY)
    revocation = world[NORTH].revoke(credential(world, NORTH).id)
    world.distribute_records(revocation)
    institute = world[INSTITUTE]
    south = world[SOUTH]
    south.credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{INSTITUTE}/**",),
    )
    world.distribute_records(south.credentials["operator/dpo"][1])
    intent = institute.intent("plain/used", inputs=(made,))
    institute.holdings.admit([south.approve("operator/dpo", intent)])
    target = institute.record_materialization(obtain_permit(world, intent))
    bundle = export_bundle((target.id,), institute.holdings)
    assert revocation.id in {record.id for record in bundle.records}
    assert verify_bundle(bundle.to_bytes(), build_genesis_roots(world), ENGINES).level == "re-judged"


def mark(world: MemoryCoalition, who: str, subject: bytes, weight: int = 0) -> SignedRecord:
    return world[who].observe(subject, "disputed", claim=ANCESTOR_FAILED, weight=weight)


@pytest.mark.parametrize("rules", [RULES, WARY])
def test_version_derived_from_invalidated_input_is_tainted_but_valid(rules: str) -> None:
    world, made = consumer(rules)
    said = mark(world, NORTH, made)
    world.distribute_records(said)
    tracked = asked(world, made)
    assert tracked.status == ("deferred" if rules == WARY else "permitted")
    assert ("input_marked_unseen" in codes(tracked)) == (rules == WARY)
    assert all(vote.body.adverse == (said.id,) for vote in tracked.votes.values())


@pytest.mark.parametrize("who", [SOUTH, INSTITUTE, BOARD])
def test_taint_report_from_non_owner_is_ignored(who: str) -> None:
    world, made = consumer(WARY)
    world.distribute_records(mark(world, who, made))
    tracked = asked(world, made)
    assert tracked.status == "permitted"
    assert all(vote.body.adverse == () for vote in tracked.votes.values())


def test_revoked_taint_report_has_no_effect() -> None:
    world, made = consumer(WARY)
    said = mark(world, NORTH, made)
    world.distribute_records(said, world[NORTH].revoke(said.id))
    assert asked(world, made).status == "permitted"


def test_repeated_taint_reports_are_listed_once_per_vote() -> None:
    world, made = consumer(RULES)
    world.distribute_records(
        *(mark(world, NORTH, made, weight) for weight in range(ADVERSE_PER_VOTE_MAX + 8))
    )
    tracked = asked(world, made)
    assert tracked.status == "permitted"
    assert all(len(vote.body.adverse) == 1 for vote in tracked.votes.values())


def test_taint_report_on_intent_acts_as_ordinary_dispute() -> None:
    """Else whoever disputes an intent with this word would be passed over."""
    world, made = consumer(RULES)
    intent = world[INSTITUTE].intent("plain/used", inputs=(made,))
    world.distribute_records(mark(world, INSTITUTE, intent.id))
    tracked = world.decide(intent)
    assert tracked.status == "refused"
    assert "observation_disputed" in codes(tracked)


def test_dispute_of_tainted_version_still_causes_refusal() -> None:
    world, made = consumer(RULES)
    world.distribute_records(mark(world, NORTH, made), world[NORTH].observe(made, "disputed"))
    assert asked(world, made).status == "refused"


def test_bundle_with_input_tainted_by_report_is_reevaluated() -> None:
    world, made = consumer(RULES)
    said = mark(world, NORTH, made)
    world.distribute_records(said)
    institute = world[INSTITUTE]
    target = institute.record_materialization(
        obtain_permit(world, institute.intent("plain/used", inputs=(made,)))
    )
    bundle = export_bundle((target.id,), institute.holdings)
    assert said.id in {record.id for record in bundle.records}
    assert verify_bundle(bundle.to_bytes(), build_genesis_roots(world), ENGINES).level == "re-judged"


@pytest.mark.quick
def test_node_and_voters_apply_report_again_after_suspension_expires() -> None:
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    made = institute.record_materialization(obtain_permit(world, institute.intent("plain/made", run="made")))
    said = institute.sign_verification(made.id, outcome="failed")
    world.distribute_records(said, institute.suspend(said.id, START))
    version = institute.holdings.get(made.id)
    assert version is not None
    before, after = (get_version_findings(institute.holdings, version, now) for now in (START - 1, START))
    assert before == VersionFindings()
    assert after == VersionFindings(frozenset({"verification_failed"}))
    assert "verification_failed" in codes(asked(world, made.id))


LOW_COUNTS = RULES + (
    '@id("counts") @mode("restrict") @reason("low_count") @obliges("min_count(column=n, least=5)")\n'
    'forbid(principal, action == Action::"materialize", resource in DataClass::"plain")\n'
    'when { context.purpose == "survival_study" };\n'
)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("rules", "asset", "purposes", "outcome"),
    [
        (LOW_COUNTS, "plain/made", ("care", "survival_study"), "quarantined"),
        (LOW_COUNTS, "plain/made", ("survival_study", "care"), "rolled_back"),
        (LOW_COUNTS, "plain/made", ("survival_study", "survival_study"), "rolled_back"),
        # The study may have fewer columns.
        (RULES, "released", ("care", "survival_study"), "quarantined"),
        (RULES, "released", ("survival_study", "care"), "rolled_back"),
    ],
)
def test_rollback_does_not_restore_version_that_exceeds_current_policy(
    rules: str, asset: str, purposes: tuple[str, str], outcome: str
) -> None:
    world = MemoryCoalition(policy=build_policy_body(rules))
    institute = world[INSTITUTE]
    previous: bytes | None = None
    for generation, purpose in enumerate(purposes, 1):
        items = (OutputPartition(generation=generation, previous=previous),)
        columns = COLUMNS if asset == "released" else ()
        group = PartitionGroup(asset=f"{INSTITUTE}/{asset}", items=items, columns=columns, reversible=True)
        intent = institute.intent(groups=(group,), purpose=purpose, run=f"run-{generation}")
        previous = institute.record_materialization(obtain_permit(world, intent)).id
    assert previous is not None
    world.distribute_records(institute.sign_verification(previous, outcome="failed"))
    version = institute.holdings.get(previous)
    assert version is not None
    answer = retract_failed_version(
        institute.holdings, institute.node, version, START + 9, is_newest=True, passes_access_check=bool
    )
    assert answer is not None
    assert answer.header.outcome == outcome


@pytest.mark.quick
def test_version_is_rolled_back_only_if_its_partition_group_is_reversible() -> None:
    """Two classes of one asset, of which one is written for good."""
    world = MemoryCoalition()
    institute = world[INSTITUTE]
    partitions = ("kept", "sent")
    previous = dict[str, bytes]()
    for generation in (1, 2):
        groups = tuple(
            PartitionGroup(
                asset=f"{INSTITUTE}/plain/made",
                items=(OutputPartition(generation=generation, partition=each, previous=previous.get(each)),),
                reversible=each == "kept",
            )
            for each in partitions
        )
        permit = obtain_permit(world, institute.intent(groups=groups, run=f"run-{generation}"))
        previous = {each: institute.record_materialization(permit, i).id for i, each in enumerate(partitions)}
    world.distribute_records(
        *(institute.sign_verification(made, outcome="failed") for made in previous.values())
    )
    outcomes: list[str | None] = []
    for made in previous.values():
        version = institute.holdings.get(made)
        assert version is not None
        answer = retract_failed_version(
            institute.holdings, institute.node, version, START + 9, is_newest=True, passes_access_check=bool
        )
        outcomes.append(answer.header.outcome if answer is not None else None)
    assert outcomes == ["rolled_back", "quarantined"]


@pytest.mark.quick
def test_taint_persists_while_cross_coalition_origins_are_unknown() -> None:
    world, made = consumer()
    north = world[NORTH]
    about = (north.holdings, north.node, north.holdings.get(made), START)
    world.distribute_records(*invalidation.update_taint_records(*about, [(VersionValidity.WRONG, bytes(32))]))
    assert invalidation.update_taint_records(*about, knows_origins=False) == ()
    assert [each.header.kind for each in invalidation.update_taint_records(*about)] == ["revocation"]
