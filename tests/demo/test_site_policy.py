"""Tests that the demo's policy, evaluated as its nodes evaluate it, produces the outcomes that the demo claims."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from comity.attestation.policy.nesting_guard import run_on_deep_stack
from comity.attestation.state_machines.requester import RevoteRequested
from comity.node.coalition.governance_files import read_policy, read_taxonomy
from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.bodies.outcome import convert_ranges_to_indices
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.envelope import SignedRecord
from demo_main.phases_governing import build_amended_policy
from lineage_scenarios import build_crossing_input, copy_execution_records
from memory_coalition import (
    BOARD,
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    SOUTH,
    START,
    YEAR,
    MemoryCoalition,
    MemoryOrganization,
)

SITE = Path(__file__).parents[2] / "scripts/demo_main/site"
STUDY = "survival_study"
PATIENTS = {"tier": 1, "data_classes": ("health",)}
STEWARD = "steward/2c90"
RELEASED = ("time", "status", "sex", "ph.ecog", "age_decade")


@pytest.fixture
def world() -> MemoryCoalition:
    policy = read_policy(SITE / "policy.toml").policy
    taxonomy = read_taxonomy(SITE / "taxonomy.toml")
    world = MemoryCoalition(FOUR_MEMBERS, policy=policy, taxonomy=taxonomy, edition=Edition.FOURTH)
    world.distribute_records(world[NORTH].owner_policy(any_=("live", 0)))
    world.distribute_records(world[SOUTH].owner_policy(any_=("standing", START + YEAR)))
    for name in (NORTH, SOUTH):
        assets = (f"{name}/**",)
        world.distribute_records(
            world[name].credential(STEWARD, classes=("data-steward",), assets=assets, purposes=(STUDY,))
        )
    return world


def columns_of(world: MemoryCoalition, asset: str) -> tuple[str, ...]:
    return next(tuple(c.name for c in rule.columns) for rule in world.policy.assets if rule.pattern == asset)


def ask(
    world: MemoryCoalition,
    member: MemoryOrganization,
    asset: str,
    inputs: tuple[bytes, ...] = (),
    **more: Any,
) -> tuple[SignedRecord, Any]:
    """File an intent for the study, with its evidence, and carry it to where it stands."""
    down = more.pop("down", ())
    offered = more.pop("offered", ())
    columns = columns_of(world, "*/released") if asset == "released" else ()
    crossings = more.pop(
        "crossings", (build_crossing_input(member.name, **PATIENTS),) if asset == "released" else ()
    )
    name = f"{member.name}/{asset}"
    items = (OutputPartition(generation=1),)
    group = PartitionGroup(
        asset=name,
        items=items,
        columns=columns,
        inputs=tuple(sorted(inputs)),
        reversible=True,
        crossings=crossings,
    )
    intent = member.intent(groups=(group,), purpose=STUDY, **more)
    return intent, world.decide(intent, (member.evidence(intent), *offered), down=down)


def made(
    world: MemoryCoalition,
    member: MemoryOrganization,
    asset: str,
    inputs: tuple[bytes, ...] = (),
    **more: Any,
) -> SignedRecord:
    _, tracked = ask(world, member, asset, inputs, **more)
    assert tracked.status == "permitted", (tracked.causes, tracked.needs)
    return member.record_materialization(tracked.permit.record)


def by_steward(clinic: MemoryOrganization) -> dict[str, Any]:
    """What makes an intent one that a clinic's data steward has asked for."""
    return {"who": STEWARD, "offered": (clinic.ticket(STEWARD, ["released"]),)}


def released(world: MemoryCoalition) -> tuple[bytes, ...]:
    found = []
    for name in (NORTH, SOUTH):
        found.append(made(world, world[name], "released", **by_steward(world[name])).id)
        copy_execution_records(world, name, INSTITUTE)
    return tuple(found)


def tell_of_officer(world: MemoryCoalition, who: str, asset: str) -> None:
    world.distribute_records(
        world[SOUTH].credential(
            who,
            classes=("data-protection-officer",),
            actions=("approve",),
            assets=(f"{INSTITUTE}/{asset}",),
            purposes=(STUDY,),
        )
    )


def pooled(world: MemoryCoalition, inputs: tuple[bytes, ...]) -> SignedRecord:
    intent, tracked = ask(world, world[INSTITUTE], "pooled", inputs)
    assert tracked.status == "deferred"
    assert [need.parameters for need in tracked.needs] == [{"class": "data-protection-officer"}]
    again = approved(world, intent, "officer/4d11")
    assert again.status == "permitted", (again.causes, again.needs)
    return world[INSTITUTE].record_materialization(again.permit.record)


def approved(world: MemoryCoalition, intent: SignedRecord, who: str) -> Any:
    """Where an intent of the institute stands after somebody of Clinic South has approved it."""
    world.distribute_records(world[SOUTH].approve(who, intent))
    requester = world[INSTITUTE].requester
    now = START + 2
    world.dispatch_effects(requester, requester.handle(now, RevoteRequested(intent.id)), now, frozenset())
    return requester.get_tracked_intent(intent.id)


def test_demo_policy_passes_validation() -> None:
    source = read_policy(SITE / "policy.toml")
    taxonomy = read_taxonomy(SITE / "taxonomy.toml")
    assert run_on_deep_stack(lambda: source.lint_rules(taxonomy)) == ()


def test_released_asset_is_restricted_by_columns_and_group_size(world: MemoryCoalition) -> None:
    _, tracked = ask(world, world[NORTH], "released", **by_steward(world[NORTH]))
    (claim,) = tracked.permit.body.claims
    columns = columns_of(world, "*/released")
    assert tuple(columns[i] for i in sorted(convert_ranges_to_indices(claim.extent.columns))) == RELEASED
    (obligation,) = claim.obligations
    assert (obligation.code, obligation.parameters) == ("min_group_rows", {"column": "inst", "rows": 5})


def test_release_without_steward_ticket_is_refused(world: MemoryCoalition) -> None:
    _, tracked = ask(world, world[NORTH], "released")
    assert tracked.status == "refused"
    assert "nobody_asked" in {cause.code for cause in tracked.causes}


def test_health_data_is_refused_outside_its_organization(world: MemoryCoalition) -> None:
    _, tracked = ask(
        world, world[INSTITUTE], "enrolment", crossings=(build_crossing_input(SOUTH, **PATIENTS),)
    )
    assert tracked.status == "refused"
    assert {cause.code for cause in tracked.causes} == {"health_data_leaves_home"}


@pytest.mark.slow
def test_pooling_needs_officer_and_both_clinics_waive_ownership_of_survival(world: MemoryCoalition) -> None:
    tell_of_officer(world, "officer/4d11", "pooled")
    pool = pooled(world, released(world))
    assert pool.header.governance is not None
    assert set(pool.header.governance.owners) == {NORTH, SOUTH, INSTITUTE}
    for name in (NORTH, SOUTH):
        world.distribute_records(world[name].transition(f"{INSTITUTE}/survival", purpose=STUDY))
    survival = made(world, world[INSTITUTE], "survival", (pool.id,))
    assert survival.header.governance is not None
    assert survival.header.governance.owners == (INSTITUTE,)


@pytest.mark.slow
def test_officer_cannot_approve_asset_outside_credential_scope(world: MemoryCoalition) -> None:
    tell_of_officer(world, "officer/other", "survival")
    intent, _ = ask(world, world[INSTITUTE], "pooled", released(world))
    again = approved(world, intent, "officer/other")
    assert again.status == "deferred"
    assert ("approval_not_counted", "credential_bound") in {
        (cause.code, cause.parameters.get("reason")) for cause in again.causes
    }


@pytest.mark.slow
def test_agent_is_limited_to_delegated_scope(world: MemoryCoalition) -> None:
    institute = world[INSTITUTE]
    operator = institute.credential(
        "operator/7f3a",
        classes=("analyst", "analyst/agent"),
        assets=(f"{INSTITUTE}/drafts/**",),
        delegations=1,
    )
    agent = institute.credential(
        "agent/finder",
        kind="agent",
        under="operator/7f3a",
        classes=("analyst/agent",),
        assets=(f"{INSTITUTE}/drafts/**",),
        delegations=0,
    )
    world.distribute_records(operator, agent)
    inputs = released(world)

    def as_agent(asset: str) -> Any:
        ticket = institute.ticket("agent/finder", [asset], run=asset)
        return ask(world, institute, asset, inputs, who="agent/finder", run=asset, offered=(ticket,))[1]

    assert as_agent("drafts/events").status == "permitted"
    tracked = as_agent("survival")
    assert tracked.status == "refused"
    assert [(c.code, c.parameters["bound"]) for c in tracked.causes] == [("credential_bound", "assets")]


@pytest.mark.slow
def test_one_member_offline_defers_only_if_its_live_consent_is_required(world: MemoryCoalition) -> None:
    inputs = released(world)
    _, tracked = ask(world, world[INSTITUTE], "enrolment", inputs, down=(BOARD,))
    assert tracked.status == "permitted"
    _, tracked = ask(world, world[INSTITUTE], "enrolment", inputs, down=(NORTH,), run="run-2")
    assert tracked.status == "deferred"
    assert [(need.code, need.parameters) for need in tracked.needs] == [("consent", {"member": NORTH})]
    _, tracked = ask(world, world[INSTITUTE], "enrolment", inputs, down=(SOUTH,), run="run-3")
    assert tracked.status == "permitted"


def test_outcomes_asset_is_deferred_for_clinic_code_review(world: MemoryCoalition) -> None:
    _, tracked = ask(world, world[INSTITUTE], "outcomes", released(world)[1:])
    assert tracked.status == "deferred"
    assert [(need.code, need.parameters) for need in tracked.needs] == [("code_review", {"member": SOUTH})]


def test_step_without_measured_code_is_deferred(world: MemoryCoalition) -> None:
    intent = world[NORTH].intent("follow_up", purpose=STUDY)
    tracked = world.decide(intent)
    assert tracked.status == "deferred"
    assert [need.code for need in tracked.needs] == ["tier"]


def test_rule_added_by_clinic_suppresses_small_counts_in_drafts(tmp_path: Path) -> None:
    for name, content in build_amended_policy().items():
        (tmp_path / name).write_bytes(content)
    policy = read_policy(tmp_path / "policy.toml").policy
    taxonomy = read_taxonomy(SITE / "taxonomy.toml")
    world = MemoryCoalition(FOUR_MEMBERS, policy=policy, taxonomy=taxonomy, edition=Edition.FOURTH)
    _, tracked = ask(world, world[INSTITUTE], "drafts/events")
    (claim,) = tracked.permit.body.claims
    assert [(each.code, dict(each.parameters)) for each in claim.obligations] == [
        ("min_count", {"column": "patients", "least": 5})
    ]
    assert policy.sentences.keys() == {"small-counts"}
