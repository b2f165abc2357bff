"""Tests trying an unsigned draft policy on a running node, and listing the rows that a policy withheld."""

from __future__ import annotations

from pathlib import Path

import pytest

from api_calls import (
    build_step_request,
    materialize_output,
    materialize_released_asset,
    run_solo_node,
    submit_step,
)
from audit_scenario import run_cli
from comity.node.client import MaterializationRequest, StartRequest, WithheldData
from memory_coalition import NORTH, SOUTH

pytestmark = pytest.mark.slow

DRAFT = """
rules = "draft.cedar"
[[assets]]
pattern = "*/patients"
data_class = "health"
[[assets]]
pattern = "*/released"
data_class = "released"
columns = { month = "plain", stays = "count" }
rows_by = "month"
[[assets]]
pattern = "*/plain/**"
data_class = "plain"
"""
RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
@id("small") @mode("restrict") @reason("small_group") @obliges("min_group_rows(rows=10)")
forbid(principal, action == Action::"materialize", resource in DataClass::"released");
@id("no-health") @mode("refuse") @reason("health_data")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.input_classes.contains("health") };
"""


def draft(place: Path, rules: str = RULES) -> Path:
    (place / "draft.toml").write_text(DRAFT)
    (place / "draft.cedar").write_text(rules)
    return place / "draft.toml"


async def test_explain_evaluates_step_under_unsigned_draft_policy(place: Path) -> None:
    policy = draft(place)
    explain = ("intent", "explain", "--asset", "released", "--input", "patients", "--purpose", "care")
    async with run_solo_node(place) as house:
        assert "input_without_lineage" in (await run_cli(house, *explain, "--json", status=1)).output
        refused = (await run_cli(house, *explain, "--policy", policy, "--json", status=1)).json
        assert refused["outcome"] == "refuse"
        assert refused["inputs_supposed"] == ["clinic-north.example/patients"]
        assert [cause["rule"] for cause in refused["causes"]] == ["no-health"]
        draft(place, RULES.replace('contains("health")', 'contains("other")'))
        explained = await run_cli(house, *explain, "--policy", policy)
        restricted = explained.output
        assert "assuming that these inputs are written first: clinic-north.example/patients" in restricted
        assert (
            "filter out groups with fewer than 10 rows, grouped by month; the threshold counts rows"
            in restricted
        )
        assert "the column stays looks like a count" in explained.errors
        misspelled = await run_cli(house, "intent", "explain", "--asset", "relesed", "--policy", policy)
        assert "No policy covers this step" in misspelled.output
        assert "asset relesed was not found in the draft; did you mean released?" in misspelled.errors
        # The input alone governs the step, so rules on the asset would not be asked.
        slips = await run_cli(house, *explain[:3], "relesed", *explain[4:], "--policy", policy)
        assert "asset relesed was not found in the draft; did you mean released?" in slips.errors
        unread = await run_cli(house, *explain[:5], "pateints", "--purpose", "care", "--policy", policy)
        assert "asset pateints was not found in the draft; did you mean patients?" in unread.errors
        # The policy in force stays as it was.
        assert (await submit_step(house, build_step_request("plain/a"))).outcome == "execute"
        wrong = await run_cli(house, *explain, "--taxonomy", policy, status=2)
        assert "--taxonomy requires --policy" in wrong.errors


async def test_policy_test_reevaluates_past_decisions_under_draft(place: Path) -> None:
    policy = draft(place)
    async with run_solo_node(place) as house:
        nothing = await run_cli(house, "policy", "test", policy)
        assert "Re-evaluated 0 past decisions: 0 would have been different." in nothing.output
        await materialize_released_asset(house)
        for name in ("run-2", "run-3"):
            await materialize_output(
                house, await submit_step(house, build_step_request("plain/a", run=name)), name.encode()
            )
        found = (await run_cli(house, "policy", "test", policy, "--json", status=1)).json
        assert (found["judged"], found["others"], found["unjudged"]) == (4, 1, [])
        (difference,) = found["differences"]
        assert (difference["asset"], difference["decided"], difference["foreseen"]) == (
            "clinic-north.example/released",
            "restrict",
            "refuse",
        )
        assert "no-health" in [cause["rule"] for cause in difference["causes"]]
        assert "quasi-identifiers" in [cause["rule"] for cause in difference["causes_gone"]]
        shown = (await run_cli(house, "policy", "test", policy, status=1)).output
        assert "Re-evaluated 4 past decisions: 1 would have been different." in shown
        assert "health_data" in shown
        # The draft has other columns.
        assert "without time, status, sex" in shown


async def test_withheld_rows_are_listed_only_by_writer_node(place: Path) -> None:
    async with run_solo_node(place) as house:
        nothing = f"No row filter has removed any rows from the tables of {NORTH}.\n"
        assert (await run_cli(house, "withheld")).output.startswith(nothing)
        partners = (await run_cli(house, "withheld", f"{SOUTH}/released")).output
        assert (
            partners
            == f"Only the organization that writes {SOUTH}/released can see which rows were removed from it.\n"
        )
        await materialize_output(
            house,
            await submit_step(house, build_step_request("patients", purpose="survival_study")),
            b"patients",
        )
        answer = await submit_step(
            house, build_step_request("released", "patients", purpose="survival_study")
        )
        (output,) = answer.outputs
        started = await house.call_api(
            lambda client: client.start_output(StartRequest(answer.intent, output.asset))
        )
        values = [str(value) for value in range(12)]
        form = MaterializationRequest(
            answer.intent,
            started.start,
            output.asset,
            digest="00" * 32,
            size=1,
            media_type="text/csv",
            columns=output.columns,
            withheld=[WithheldData("min_group_rows", "inst", 20, values)],
        )
        await house.call_api(lambda client: client.record_materialization(form))
        listed = (await run_cli(house, "withheld", "released", "--json")).json
        assert listed["days"] == 30
        assert [(row["rows"], row["values"]) for row in listed["withheld"]] == [(20, values)]
        shown = (await run_cli(house, "withheld")).output
        assert "0, 1, 2, 3, 4, 5, 6, 7, 8, 9, and 2 more" in shown
        assert "Values are retained for 30 days" in shown
        assert (await run_cli(house, "withheld", "patients", "--json")).json["withheld"] == []
        assert (await run_cli(house, "withheld", "released@2026", "--json")).json["withheld"] == []
        others = (await run_cli(house, "withheld", "patients")).output
        assert others.startswith("No row filter has removed any rows from patients.\n")
