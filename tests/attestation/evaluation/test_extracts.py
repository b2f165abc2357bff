"""Tests that rules classify an extract like its source table, and that an extract can't be a step's input."""

from __future__ import annotations

import pytest

from comity.protocol.bodies.execution import OutputPartition, PartitionGroup
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.extracts import build_extract_id
from lineage_scenarios import obtain_permit
from memory_coalition import INSTITUTE, NORTH, MemoryCoalition, build_policy_body

pytestmark = pytest.mark.slow

RULES = """
@id("base") permit(principal, action, resource);
@id("stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"health")
when { resource.column_class == "personal" };
"""
ENTRIES = (
    AssetRule(f"{INSTITUTE}/patients", "health", (ColumnClass("name", "personal"),)),
    AssetRule("*/**", "internal"),
)
EXTRACT = PartitionGroup(
    build_extract_id(NORTH, f"{INSTITUTE}/patients"), (OutputPartition(generation=1),), ("name", "days")
)


@pytest.mark.parametrize("edition", [Edition.SECOND, Edition.THIRD])
def test_extract_is_classified_like_its_source_and_cannot_be_input(edition: Edition) -> None:
    coalition = MemoryCoalition((NORTH, INSTITUTE), build_policy_body(RULES, assets=ENTRIES), edition=edition)
    north = coalition[NORTH]
    is_supported = edition is Edition.THIRD

    def evaluate(intent: object) -> tuple:
        return next(iter(coalition.decide(intent).votes.values())).body.judgements

    child = PartitionGroup(f"{NORTH}/child", (OutputPartition(generation=1),), parents=(0,))
    extract, parent_evaluation = evaluate(north.intent(groups=(EXTRACT, child), run="both"))
    assert (extract.state.data_classes, extract.outcome.mode) == (
        (("health",), OutcomeKind.RESTRICT) if is_supported else (("internal",), OutcomeKind.EXECUTE)
    )
    materialization = north.record_materialization(
        obtain_permit(coalition, north.intent(groups=(EXTRACT,), run="promoted"))
    )
    (input_evaluation,) = evaluate(north.intent("reader", inputs=(materialization.id,), run="reader"))
    for evaluation in (parent_evaluation, input_evaluation):
        assert [cause.code for cause in evaluation.outcome.causes] == ["lineage_wrong"] * is_supported
