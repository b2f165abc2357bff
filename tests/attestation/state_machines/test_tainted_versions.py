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


def build_consumer_scenario(rules: str = RULES) -> tuple[MemoryCoalition, bytes]:
    """The institute holds what Clinic North released under its automation's credential."""
    coalition = MemoryCoalition(policy=build_policy_body(rules))
    coalition.distribute_records(coalition[NORTH].owner_policy(released=("standing", START + YEAR)))
    materialization = materialize_released_asset(coalition, NORTH)
    copy_execution_records(coalition, NORTH, INSTITUTE)
    return coalition, materialization.id


def get_credential(coalition: MemoryCoalition, name: str) -> SignedRecord:
    return coalition[name].credentials["automation/main"][1]


def decide_on_input(coalition: MemoryCoalition, version_id: bytes, run: str = "use") -> Any:
    return coalition.decide(coalition[INSTITUTE].intent("plain/used", inputs=(version_id,), run=run))


def get_cause_codes(tracked: Any) -> set[str]:
    return {cause.code for cause in tracked.causes}


def test_tainted_input_is_usable_unless_rule_objects() -> None:
    coalition, version_id = build_consumer_scenario()
    revocation = coalition[NORTH].revoke(get_credential(coalition, NORTH).id)
    coalition.distribute_records(revocation)
    tracked = decide_on_input(coalition, version_id)
    assert tracked.status == "permitted"
    # The voters knew, and say so: whoever judges again knows, too.
    assert all(vote.body.adverse == (revocation.id,) for vote in tracked.votes.values())


def test_rule_can_defer_step_with_tainted_input() -> None:
    coalition, version_id = build_consumer_scenario(WARY)
    assert decide_on_input(coalition, version_id).status == "permitted"
    coalition.distribute_records(coalition[NORTH].revoke(get_credential(coalition, NORTH).id))
    tracked = decide_on_input(coalition, version_id, "again")
    assert tracked.status == "deferred"
    assert "input_marked_unseen" in get_cause_codes(tracked)


@pytest.mark.quick
def test_revocation_known_to_one_voter_affects_only_its_vote() -> None:
    coalition, version_id = build_consumer_scenario(WARY)
    coalition.distribute_records(
        coalition[NORTH].revoke(get_credential(coalition, NORTH).id), recipients=[BOARD]
    )
    tracked = decide_on_input(coalition, version_id)
    assert tracked.status == "permitted"
    assert tracked.votes[BOARD].body.judgements[0].outcome.mode == "defer"


@pytest.mark.parametrize("who", [SOUTH, INSTITUTE])
def test_revocation_by_another_member_does_not_taint(who: str) -> None:
    coalition, version_id = build_consumer_scenario(WARY)
    coalition.distribute_records(coalition[who].revoke(get_credential(coalition, NORTH).id))
    tracked = decide_on_input(coalition, version_id)
    assert tracked.status == "permitted"
    assert all(vote.body.adverse == () for vote in tracked.votes.values())


def test_revoked_node_certificate_taints_versions_it_requested() -> None:
    coalition, version_id = build_consumer_scenario(WARY)
    coalition.distribute_records(coalition[NORTH].revoke(coalition[NORTH].certificate.id))
    assert "input_marked_unseen" in get_cause_codes(decide_on_input(coalition, version_id))


@pytest.mark.quick
def test_revoked_parent_credential_taints_delegates_versions() -> None:
    coalition = MemoryCoalition(policy=build_policy_body(WARY))
    north = coalition[NORTH]
    coalition.distribute_records(north.owner_policy(released=("standing", START + YEAR)))
    north.credential("operator/lead", delegations=2)
    north.credential("agent/maker", kind="agent", delegator="operator/lead", delegations=0)
    coalition.distribute_records(*(record for _, record in north.credentials.values()))
    intent = north.intent("plain/base", who="agent/maker", run="agent")
    materialization = north.record_materialization(
        obtain_permit(coalition, intent, north.ticket("agent/maker", ["plain/base"], run="agent"))
    )
    copy_execution_records(coalition, NORTH, INSTITUTE)
    assert decide_on_input(coalition, materialization.id).status == "permitted"
    coalition.distribute_records(north.revoke(north.credentials["operator/lead"][1].id))
    assert "input_marked_unseen" in get_cause_codes(decide_on_input(coalition, materialization.id, "again"))


def test_suspension_taints_only_until_it_expires() -> None:
    coalition, version_id = build_consumer_scenario(WARY)
    coalition.distribute_records(coalition[NORTH].suspend(get_credential(coalition, NORTH).id, START + 60))
    assert "input_marked_unseen" in get_cause_codes(decide_on_input(coalition, version_id))
    later = coalition.decide(
        coalition[INSTITUTE].intent("plain/used", inputs=(version_id,), run="later"), now=float(START + 60)
    )
    assert later.status == "permitted"


def test_bundle_with_input_tainted_by_revocation_is_reevaluated() -> None:
    coalition, version_id = build_consumer_scenario(WARY)
    revocation = coalition[NORTH].revoke(get_credential(coalition, NORTH).id)
    coalition.distribute_records(revocation)
    institute = coalition[INSTITUTE]
    south = coalition[SOUTH]
    south.credential(
        "operator/dpo",
        classes=("data-protection-officer",),
        actions=("approve",),
        assets=(f"{INSTITUTE}/**",),
    )
    coalition.distribute_records(south.credentials["operator/dpo"][1])
    intent = institute.intent("plain/used", inputs=(version_id,))
    institute.record_set.admit([south.approve("operator/dpo", intent)])
    target = institute.record_materialization(obtain_permit(coalition, intent))
    bundle = export_bundle((target.id,), institute.record_set)
    assert revocation.id in {record.id for record in bundle.records}
    assert verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), ENGINES).level == "re-judged"


def create_taint_record(
    coalition: MemoryCoalition, who: str, subject: bytes, weight: int = 0
) -> SignedRecord:
    return coalition[who].observe(subject, "disputed", claim=ANCESTOR_FAILED, weight=weight)


@pytest.mark.parametrize("rules", [RULES, WARY])
def test_version_derived_from_invalidated_input_is_tainted_but_valid(rules: str) -> None:
    coalition, version_id = build_consumer_scenario(rules)
    taint_record = create_taint_record(coalition, NORTH, version_id)
    coalition.distribute_records(taint_record)
    tracked = decide_on_input(coalition, version_id)
    assert tracked.status == ("deferred" if rules == WARY else "permitted")
    assert ("input_marked_unseen" in get_cause_codes(tracked)) == (rules == WARY)
    assert all(vote.body.adverse == (taint_record.id,) for vote in tracked.votes.values())


@pytest.mark.parametrize("who", [SOUTH, INSTITUTE, BOARD])
def test_taint_report_from_non_owner_is_ignored(who: str) -> None:
    coalition, version_id = build_consumer_scenario(WARY)
    coalition.distribute_records(create_taint_record(coalition, who, version_id))
    tracked = decide_on_input(coalition, version_id)
    assert tracked.status == "permitted"
    assert all(vote.body.adverse == () for vote in tracked.votes.values())


def test_revoked_taint_report_has_no_effect() -> None:
    coalition, version_id = build_consumer_scenario(WARY)
    taint_record = create_taint_record(coalition, NORTH, version_id)
    coalition.distribute_records(taint_record, coalition[NORTH].revoke(taint_record.id))
    assert decide_on_input(coalition, version_id).status == "permitted"


def test_repeated_taint_reports_are_listed_once_per_vote() -> None:
    coalition, version_id = build_consumer_scenario(RULES)
    coalition.distribute_records(
        *(
            create_taint_record(coalition, NORTH, version_id, weight)
            for weight in range(ADVERSE_PER_VOTE_MAX + 8)
        )
    )
    tracked = decide_on_input(coalition, version_id)
    assert tracked.status == "permitted"
    assert all(len(vote.body.adverse) == 1 for vote in tracked.votes.values())


def test_taint_report_on_intent_acts_as_ordinary_dispute() -> None:
    """Else whoever disputes an intent with this word would be passed over."""
    coalition, version_id = build_consumer_scenario(RULES)
    intent = coalition[INSTITUTE].intent("plain/used", inputs=(version_id,))
    coalition.distribute_records(create_taint_record(coalition, INSTITUTE, intent.id))
    tracked = coalition.decide(intent)
    assert tracked.status == "refused"
    assert "observation_disputed" in get_cause_codes(tracked)


def test_dispute_of_tainted_version_still_causes_refusal() -> None:
    coalition, version_id = build_consumer_scenario(RULES)
    coalition.distribute_records(
        create_taint_record(coalition, NORTH, version_id), coalition[NORTH].observe(version_id, "disputed")
    )
    assert decide_on_input(coalition, version_id).status == "refused"


def test_bundle_with_input_tainted_by_report_is_reevaluated() -> None:
    coalition, version_id = build_consumer_scenario(RULES)
    taint_record = create_taint_record(coalition, NORTH, version_id)
    coalition.distribute_records(taint_record)
    institute = coalition[INSTITUTE]
    target = institute.record_materialization(
        obtain_permit(coalition, institute.intent("plain/used", inputs=(version_id,)))
    )
    bundle = export_bundle((target.id,), institute.record_set)
    assert taint_record.id in {record.id for record in bundle.records}
    assert verify_bundle(bundle.to_bytes(), build_genesis_roots(coalition), ENGINES).level == "re-judged"


@pytest.mark.quick
def test_node_and_voters_apply_report_again_after_suspension_expires() -> None:
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    materialization = institute.record_materialization(
        obtain_permit(coalition, institute.intent("plain/made", run="made"))
    )
    verification = institute.sign_verification(materialization.id, outcome="failed")
    coalition.distribute_records(verification, institute.suspend(verification.id, START))
    version = institute.record_set.get(materialization.id)
    assert version is not None
    before, after = (get_version_findings(institute.record_set, version, now) for now in (START - 1, START))
    assert before == VersionFindings()
    assert after == VersionFindings(frozenset({"verification_failed"}))
    assert "verification_failed" in get_cause_codes(decide_on_input(coalition, materialization.id))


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
    coalition = MemoryCoalition(policy=build_policy_body(rules))
    institute = coalition[INSTITUTE]
    previous: bytes | None = None
    for generation, purpose in enumerate(purposes, 1):
        items = (OutputPartition(generation=generation, previous=previous),)
        columns = COLUMNS if asset == "released" else ()
        group = PartitionGroup(asset=f"{INSTITUTE}/{asset}", items=items, columns=columns, reversible=True)
        intent = institute.intent(groups=(group,), purpose=purpose, run=f"run-{generation}")
        previous = institute.record_materialization(obtain_permit(coalition, intent)).id
    assert previous is not None
    coalition.distribute_records(institute.sign_verification(previous, outcome="failed"))
    version = institute.record_set.get(previous)
    assert version is not None
    retraction = retract_failed_version(
        institute.record_set, institute.node, version, START + 9, is_newest=True, passes_access_check=bool
    )
    assert retraction is not None
    assert retraction.header.outcome == outcome


@pytest.mark.quick
def test_version_is_rolled_back_only_if_its_partition_group_is_reversible() -> None:
    """Two classes of one asset, of which one is written for good."""
    coalition = MemoryCoalition()
    institute = coalition[INSTITUTE]
    partitions = ("kept", "sent")
    previous = dict[str, bytes]()
    for generation in (1, 2):
        groups = tuple(
            PartitionGroup(
                asset=f"{INSTITUTE}/plain/made",
                items=(
                    OutputPartition(
                        generation=generation, partition=partition, previous=previous.get(partition)
                    ),
                ),
                reversible=partition == "kept",
            )
            for partition in partitions
        )
        permit = obtain_permit(coalition, institute.intent(groups=groups, run=f"run-{generation}"))
        previous = {
            partition: institute.record_materialization(permit, i).id
            for i, partition in enumerate(partitions)
        }
    coalition.distribute_records(
        *(institute.sign_verification(version_id, outcome="failed") for version_id in previous.values())
    )
    outcomes: list[str | None] = []
    for version_id in previous.values():
        version = institute.record_set.get(version_id)
        assert version is not None
        retraction = retract_failed_version(
            institute.record_set, institute.node, version, START + 9, is_newest=True, passes_access_check=bool
        )
        outcomes.append(retraction.header.outcome if retraction is not None else None)
    assert outcomes == ["rolled_back", "quarantined"]


@pytest.mark.quick
def test_taint_persists_while_cross_coalition_origins_are_unknown() -> None:
    coalition, version_id = build_consumer_scenario()
    north = coalition[NORTH]
    about = (north.record_set, north.node, north.record_set.get(version_id), START)
    coalition.distribute_records(
        *invalidation.update_taint_records(*about, [(VersionValidity.WRONG, bytes(32))])
    )
    assert invalidation.update_taint_records(*about, knows_origins=False) == ()
    assert [record.header.kind for record in invalidation.update_taint_records(*about)] == ["revocation"]
