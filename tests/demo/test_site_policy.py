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
def coalition() -> MemoryCoalition:
    policy = read_policy(SITE / "policy.toml").policy
    taxonomy = read_taxonomy(SITE / "taxonomy.toml")
    coalition = MemoryCoalition(FOUR_MEMBERS, policy=policy, taxonomy=taxonomy, edition=Edition.FOURTH)
    coalition.distribute_records(coalition[NORTH].owner_policy(any_=("live", 0)))
    coalition.distribute_records(coalition[SOUTH].owner_policy(any_=("standing", START + YEAR)))
    for name in (NORTH, SOUTH):
        assets = (f"{name}/**",)
        coalition.distribute_records(
            coalition[name].credential(STEWARD, classes=("data-steward",), assets=assets, purposes=(STUDY,))
        )
    return coalition


def get_columns(coalition: MemoryCoalition, asset: str) -> tuple[str, ...]:
    return next(
        tuple(c.name for c in rule.columns) for rule in coalition.policy.assets if rule.pattern == asset
    )


def submit_intent(
    coalition: MemoryCoalition,
    member: MemoryOrganization,
    asset: str,
    inputs: tuple[bytes, ...] = (),
    **more: Any,
) -> tuple[SignedRecord, Any]:
    """File an intent for the study, with its evidence, and carry it to where it stands."""
    offline_members = more.pop("down", ())
    offered = more.pop("offered", ())
    columns = get_columns(coalition, "*/released") if asset == "released" else ()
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
    return intent, coalition.decide(intent, (member.evidence(intent), *offered), down=offline_members)


def materialize(
    coalition: MemoryCoalition,
    member: MemoryOrganization,
    asset: str,
    inputs: tuple[bytes, ...] = (),
    **more: Any,
) -> SignedRecord:
    _, tracked = submit_intent(coalition, member, asset, inputs, **more)
    assert tracked.status == "permitted", (tracked.causes, tracked.needs)
    return member.record_materialization(tracked.permit.record)


def build_steward_options(clinic: MemoryOrganization) -> dict[str, Any]:
    """What makes an intent one that a clinic's data steward has asked for."""
    return {"who": STEWARD, "offered": (clinic.ticket(STEWARD, ["released"]),)}


def release_tables(coalition: MemoryCoalition) -> tuple[bytes, ...]:
    record_ids = []
    for name in (NORTH, SOUTH):
        record_ids.append(
            materialize(coalition, coalition[name], "released", **build_steward_options(coalition[name])).id
        )
        copy_execution_records(coalition, name, INSTITUTE)
    return tuple(record_ids)


def distribute_officer_credential(coalition: MemoryCoalition, who: str, asset: str) -> None:
    coalition.distribute_records(
        coalition[SOUTH].credential(
            who,
            classes=("data-protection-officer",),
            actions=("approve",),
            assets=(f"{INSTITUTE}/{asset}",),
            purposes=(STUDY,),
        )
    )


def materialize_pool(coalition: MemoryCoalition, inputs: tuple[bytes, ...]) -> SignedRecord:
    intent, tracked = submit_intent(coalition, coalition[INSTITUTE], "pooled", inputs)
    assert tracked.status == "deferred"
    assert [need.parameters for need in tracked.needs] == [{"class": "data-protection-officer"}]
    approved_intent = approve_intent(coalition, intent, "officer/4d11")
    assert approved_intent.status == "permitted", (approved_intent.causes, approved_intent.needs)
    return coalition[INSTITUTE].record_materialization(approved_intent.permit.record)


def approve_intent(coalition: MemoryCoalition, intent: SignedRecord, who: str) -> Any:
    """Where an intent of the institute stands after somebody of Clinic South has approved it."""
    coalition.distribute_records(coalition[SOUTH].approve(who, intent))
    requester = coalition[INSTITUTE].requester
    now = START + 2
    coalition.dispatch_effects(requester, requester.handle(now, RevoteRequested(intent.id)), now, frozenset())
    return requester.get_tracked_intent(intent.id)


def test_demo_policy_passes_validation() -> None:
    source = read_policy(SITE / "policy.toml")
    taxonomy = read_taxonomy(SITE / "taxonomy.toml")
    assert run_on_deep_stack(lambda: source.lint_rules(taxonomy)) == ()


def test_released_asset_is_restricted_by_columns_and_group_size(coalition: MemoryCoalition) -> None:
    _, tracked = submit_intent(
        coalition, coalition[NORTH], "released", **build_steward_options(coalition[NORTH])
    )
    (claim,) = tracked.permit.body.claims
    columns = get_columns(coalition, "*/released")
    assert tuple(columns[i] for i in sorted(convert_ranges_to_indices(claim.extent.columns))) == RELEASED
    (obligation,) = claim.obligations
    assert (obligation.code, obligation.parameters) == ("min_group_rows", {"column": "inst", "rows": 5})


def test_release_without_steward_ticket_is_refused(coalition: MemoryCoalition) -> None:
    _, tracked = submit_intent(coalition, coalition[NORTH], "released")
    assert tracked.status == "refused"
    assert "nobody_asked" in {cause.code for cause in tracked.causes}


def test_health_data_is_refused_outside_its_organization(coalition: MemoryCoalition) -> None:
    _, tracked = submit_intent(
        coalition, coalition[INSTITUTE], "enrolment", crossings=(build_crossing_input(SOUTH, **PATIENTS),)
    )
    assert tracked.status == "refused"
    assert {cause.code for cause in tracked.causes} == {"health_data_leaves_home"}


@pytest.mark.slow
def test_pooling_needs_officer_and_both_clinics_waive_ownership_of_survival(
    coalition: MemoryCoalition,
) -> None:
    distribute_officer_credential(coalition, "officer/4d11", "pooled")
    pool = materialize_pool(coalition, release_tables(coalition))
    assert pool.header.governance is not None
    assert set(pool.header.governance.owners) == {NORTH, SOUTH, INSTITUTE}
    for name in (NORTH, SOUTH):
        coalition.distribute_records(coalition[name].transition(f"{INSTITUTE}/survival", purpose=STUDY))
    survival = materialize(coalition, coalition[INSTITUTE], "survival", (pool.id,))
    assert survival.header.governance is not None
    assert survival.header.governance.owners == (INSTITUTE,)


@pytest.mark.slow
def test_officer_cannot_approve_asset_outside_credential_scope(coalition: MemoryCoalition) -> None:
    distribute_officer_credential(coalition, "officer/other", "survival")
    intent, _ = submit_intent(coalition, coalition[INSTITUTE], "pooled", release_tables(coalition))
    approved_intent = approve_intent(coalition, intent, "officer/other")
    assert approved_intent.status == "deferred"
    assert ("approval_not_counted", "credential_bound") in {
        (cause.code, cause.parameters.get("reason")) for cause in approved_intent.causes
    }


@pytest.mark.slow
def test_agent_is_limited_to_delegated_scope(coalition: MemoryCoalition) -> None:
    institute = coalition[INSTITUTE]
    operator = institute.credential(
        "operator/7f3a",
        classes=("analyst", "analyst/agent"),
        assets=(f"{INSTITUTE}/drafts/**",),
        delegations=1,
    )
    agent = institute.credential(
        "agent/finder",
        kind="agent",
        delegator="operator/7f3a",
        classes=("analyst/agent",),
        assets=(f"{INSTITUTE}/drafts/**",),
        delegations=0,
    )
    coalition.distribute_records(operator, agent)
    inputs = release_tables(coalition)

    def as_agent(asset: str) -> Any:
        ticket = institute.ticket("agent/finder", [asset], run=asset)
        return submit_intent(
            coalition, institute, asset, inputs, who="agent/finder", run=asset, offered=(ticket,)
        )[1]

    assert as_agent("drafts/events").status == "permitted"
    tracked = as_agent("survival")
    assert tracked.status == "refused"
    assert [(c.code, c.parameters["bound"]) for c in tracked.causes] == [("credential_bound", "assets")]


@pytest.mark.slow
def test_one_member_offline_defers_only_if_its_live_consent_is_required(coalition: MemoryCoalition) -> None:
    inputs = release_tables(coalition)
    _, tracked = submit_intent(coalition, coalition[INSTITUTE], "enrolment", inputs, down=(BOARD,))
    assert tracked.status == "permitted"
    _, tracked = submit_intent(
        coalition, coalition[INSTITUTE], "enrolment", inputs, down=(NORTH,), run="run-2"
    )
    assert tracked.status == "deferred"
    assert [(need.code, need.parameters) for need in tracked.needs] == [("consent", {"member": NORTH})]
    _, tracked = submit_intent(
        coalition, coalition[INSTITUTE], "enrolment", inputs, down=(SOUTH,), run="run-3"
    )
    assert tracked.status == "permitted"


def test_outcomes_asset_is_deferred_for_clinic_code_review(coalition: MemoryCoalition) -> None:
    _, tracked = submit_intent(coalition, coalition[INSTITUTE], "outcomes", release_tables(coalition)[1:])
    assert tracked.status == "deferred"
    assert [(need.code, need.parameters) for need in tracked.needs] == [("code_review", {"member": SOUTH})]


def test_step_without_measured_code_is_deferred(coalition: MemoryCoalition) -> None:
    intent = coalition[NORTH].intent("follow_up", purpose=STUDY)
    tracked = coalition.decide(intent)
    assert tracked.status == "deferred"
    assert [need.code for need in tracked.needs] == ["tier"]


def test_rule_added_by_clinic_suppresses_small_counts_in_drafts(tmp_path: Path) -> None:
    for name, content in build_amended_policy().items():
        (tmp_path / name).write_bytes(content)
    policy = read_policy(tmp_path / "policy.toml").policy
    taxonomy = read_taxonomy(SITE / "taxonomy.toml")
    coalition = MemoryCoalition(FOUR_MEMBERS, policy=policy, taxonomy=taxonomy, edition=Edition.FOURTH)
    _, tracked = submit_intent(coalition, coalition[INSTITUTE], "drafts/events")
    (claim,) = tracked.permit.body.claims
    assert [(obligation.code, dict(obligation.parameters)) for obligation in claim.obligations] == [
        ("min_count", {"column": "patients", "least": 5})
    ]
    assert policy.sentences.keys() == {"small-counts"}
