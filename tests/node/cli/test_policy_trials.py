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


def write_draft(directory: Path, rules: str = RULES) -> Path:
    (directory / "draft.toml").write_text(DRAFT)
    (directory / "draft.cedar").write_text(rules)
    return directory / "draft.toml"


async def test_explain_evaluates_step_under_unsigned_draft_policy(temp_dir: Path) -> None:
    policy = write_draft(temp_dir)
    explain_arguments = (
        "intent",
        "explain",
        "--asset",
        "released",
        "--input",
        "patients",
        "--purpose",
        "care",
    )
    async with run_solo_node(temp_dir) as node:
        assert "input_without_lineage" in (await run_cli(node, *explain_arguments, "--json", status=1)).output
        refused = (await run_cli(node, *explain_arguments, "--policy", policy, "--json", status=1)).json
        assert refused["outcome"] == "refuse"
        assert refused["inputs_supposed"] == ["clinic-north.example/patients"]
        assert [cause["rule"] for cause in refused["causes"]] == ["no-health"]
        write_draft(temp_dir, RULES.replace('contains("health")', 'contains("other")'))
        explanation = await run_cli(node, *explain_arguments, "--policy", policy)
        restricted = explanation.output
        assert "assuming that these inputs are written first: clinic-north.example/patients" in restricted
        assert (
            "filter out groups with fewer than 10 rows, grouped by month; the threshold counts rows"
            in restricted
        )
        assert "the column stays looks like a count" in explanation.errors
        misspelled_result = await run_cli(node, "intent", "explain", "--asset", "relesed", "--policy", policy)
        assert "No policy covers this step" in misspelled_result.output
        assert "asset relesed was not found in the draft; did you mean released?" in misspelled_result.errors
        # The input alone governs the step, so rules on the asset would not be asked.
        typo_result = await run_cli(
            node, *explain_arguments[:3], "relesed", *explain_arguments[4:], "--policy", policy
        )
        assert "asset relesed was not found in the draft; did you mean released?" in typo_result.errors
        unread = await run_cli(
            node, *explain_arguments[:5], "pateints", "--purpose", "care", "--policy", policy
        )
        assert "asset pateints was not found in the draft; did you mean patients?" in unread.errors
        # The policy in force stays as it was.
        assert (await submit_step(node, build_step_request("plain/a"))).outcome == "execute"
        failure = await run_cli(node, *explain_arguments, "--taxonomy", policy, status=2)
        assert "--taxonomy requires --policy" in failure.errors


async def test_policy_test_reevaluates_past_decisions_under_draft(temp_dir: Path) -> None:
    policy = write_draft(temp_dir)
    async with run_solo_node(temp_dir) as node:
        empty_result = await run_cli(node, "policy", "test", policy)
        assert "Re-evaluated 0 past decisions: 0 would have been different." in empty_result.output
        await materialize_released_asset(node)
        for name in ("run-2", "run-3"):
            await materialize_output(
                node, await submit_step(node, build_step_request("plain/a", run=name)), name.encode()
            )
        result = (await run_cli(node, "policy", "test", policy, "--json", status=1)).json
        assert (result["judged"], result["others"], result["unjudged"]) == (4, 1, [])
        (difference,) = result["differences"]
        assert (difference["asset"], difference["decided"], difference["foreseen"]) == (
            "clinic-north.example/released",
            "restrict",
            "refuse",
        )
        assert "no-health" in [cause["rule"] for cause in difference["causes"]]
        assert "quasi-identifiers" in [cause["rule"] for cause in difference["causes_gone"]]
        output = (await run_cli(node, "policy", "test", policy, status=1)).output
        assert "Re-evaluated 4 past decisions: 1 would have been different." in output
        assert "health_data" in output
        # The draft has other columns.
        assert "without time, status, sex" in output


async def test_withheld_rows_are_listed_only_by_writer_node(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        no_rows_message = f"No row filter has removed any rows from the tables of {NORTH}.\n"
        assert (await run_cli(node, "withheld")).output.startswith(no_rows_message)
        partners = (await run_cli(node, "withheld", f"{SOUTH}/released")).output
        assert (
            partners
            == f"Only the organization that writes {SOUTH}/released can see which rows were removed from it.\n"
        )
        await materialize_output(
            node,
            await submit_step(node, build_step_request("patients", purpose="survival_study")),
            b"patients",
        )
        response = await submit_step(
            node, build_step_request("released", "patients", purpose="survival_study")
        )
        (output,) = response.outputs
        started = await node.call_api(
            lambda client: client.start_output(StartRequest(response.intent, output.asset))
        )
        values = [str(value) for value in range(12)]
        request = MaterializationRequest(
            response.intent,
            started.start,
            output.asset,
            digest="00" * 32,
            size=1,
            media_type="text/csv",
            columns=output.columns,
            withheld=[WithheldData("min_group_rows", "inst", 20, values)],
        )
        await node.call_api(lambda client: client.record_materialization(request))
        listed = (await run_cli(node, "withheld", "released", "--json")).json
        assert listed["days"] == 30
        assert [(row["rows"], row["values"]) for row in listed["withheld"]] == [(20, values)]
        command_output = (await run_cli(node, "withheld")).output
        assert "0, 1, 2, 3, 4, 5, 6, 7, 8, 9 and 2 more" in command_output
        assert "Values are retained for 30 days" in command_output
        assert (await run_cli(node, "withheld", "patients", "--json")).json["withheld"] == []
        assert (await run_cli(node, "withheld", "released@2026", "--json")).json["withheld"] == []
        others = (await run_cli(node, "withheld", "patients")).output
        assert others.startswith("No row filter has removed any rows from patients.\n")
