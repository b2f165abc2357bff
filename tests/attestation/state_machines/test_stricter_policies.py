"""Tests which columns of existing versions would be withheld after the coalition's policies become stricter."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from comity.attestation.evaluation.evaluation_context import CompiledPolicy, Governance
from comity.attestation.policy.rules import compile_rules
from comity.attestation.state_machines.stricter_policies import find_newly_withheld_columns
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Policy
from comity.protocol.decision_inputs.editions import Edition
from lineage_scenarios import copy_execution_records, materialize_released_asset, obtain_permit
from memory_coalition import COLUMNS, INSTITUTE, NORTH, RULES, MemoryCoalition, build_policy_body, hash_body

OFFICER = """
@id("officer") @mode("restrict") @reason("column_not_needed")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "plain" && resource.named }
unless { context.approvals.contains("data-protection-officer") };
"""
CHECKED = """
@id("checked") @mode("restrict") @reason("column_not_needed")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "checked" } unless { context.input_checks.contains("patients:counted") };
"""


def with_policy(governance: Governance, policy: Policy) -> Governance:
    compiled = CompiledPolicy(hash_body(policy), policy, compile_rules(policy.rules), Edition.THIRD)
    return replace(governance, policies=(compiled,))


def build_reclassified_policy(rules: str = RULES, **classes: str) -> Policy:
    """The policy of the tests, with other classes of some columns."""
    body = build_policy_body(rules)
    columns = {c.name: c.column_class for rule in body.assets for c in rule.columns} | classes
    rule = AssetRule(
        "*/released", "released", columns=tuple(ColumnClass(*c) for c in columns.items()), rows_by="inst"
    )
    return build_policy_body(
        rules,
        assets=(rule, *(asset_rule for asset_rule in body.assets if asset_rule.pattern != rule.pattern)),
    )


def build_scenario() -> tuple[MemoryCoalition, Any]:
    """The institute holds the lineage of a table that Clinic North has released."""
    coalition = MemoryCoalition()
    materialization = materialize_released_asset(coalition, NORTH)
    copy_execution_records(coalition, NORTH, INSTITUTE)
    return coalition, materialization


@pytest.mark.parametrize("who", [NORTH, INSTITUTE])
def test_writer_and_reader_detect_columns_withheld_by_new_policy(who: str) -> None:
    coalition, materialization = build_scenario()
    record_set = coalition[who].record_set
    version = record_set.get(materialization.id)
    current_governance = record_set.get_governance()
    assert current_governance is not None
    assert version.body.content.columns == ("time", "status", "sex", "ph_ecog", "age_decade")
    assert find_newly_withheld_columns(record_set, current_governance, version) == ()
    stricter_governance = with_policy(
        current_governance, build_reclassified_policy(sex="quasi_identifier", time="quasi_identifier")
    )
    assert find_newly_withheld_columns(record_set, stricter_governance, version) == ("time", "sex")
    governance_without_rule = with_policy(
        current_governance, build_policy_body(assets=(AssetRule("other/**", "other"),))
    )
    assert find_newly_withheld_columns(record_set, governance_without_rule, version) == (), (
        "no policy covers the asset"
    )


def test_column_that_rerun_would_keep_is_not_reported_as_withheld() -> None:
    """Nobody would get rid of such a finding by making the version again."""
    coalition, materialization = build_scenario()
    record_set = coalition[NORTH].record_set
    version = record_set.get(materialization.id)
    current_governance = record_set.get_governance()
    assert current_governance is not None
    assert (
        find_newly_withheld_columns(
            record_set, with_policy(current_governance, build_reclassified_policy(RULES + OFFICER)), version
        )
        == ()
    )
    assert find_newly_withheld_columns(
        record_set,
        with_policy(current_governance, build_reclassified_policy(RULES + CHECKED, sex="checked")),
        version,
    ) == ("sex",)


@pytest.mark.slow
def test_previously_passed_check_is_not_required_again() -> None:
    """The step had it, and the lineage does not say so. Both policies ask for it."""
    coalition = MemoryCoalition(policy=build_reclassified_policy(RULES + CHECKED, sex="checked"))
    clinic = coalition[NORTH]
    patients = clinic.record_materialization(obtain_permit(coalition, clinic.intent("patients")))
    coalition.distribute_records(clinic.sign_check_result(patients.id, "counted"))
    intent = clinic.intent("released", inputs=(patients.id,), columns=COLUMNS, purpose="survival_study")
    version = clinic.record_set.get(clinic.record_materialization(obtain_permit(coalition, intent)).id)
    current_governance = clinic.record_set.get_governance()
    assert current_governance is not None
    assert version is not None
    assert "sex" in version.body.content.columns
    changed = with_policy(
        current_governance, build_reclassified_policy(RULES + CHECKED, sex="checked", time="quasi_identifier")
    )
    assert find_newly_withheld_columns(clinic.record_set, changed, version) == ("time",)
