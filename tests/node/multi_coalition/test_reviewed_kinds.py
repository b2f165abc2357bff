"""Tests code reviews of an agent's SQL statement, a command, and dbt models, with full nodes."""

from __future__ import annotations

import json
import runpy
import shutil
from typing import Any

import dagster as dg
import pytest

from agents import (
    CredentialHolder,
    create_agent,
    create_officer,
    create_query_member,
    unwrap_cells,
    write_asset_version,
)
from dbt_locations import use_forked_dbt, write_project
from dbt_processes import DBT
from exec_runs import ExecWorkspace
from study_coalitions import NORTH, StudyHarness, build_policy_toml

EVERYTHING = build_policy_toml({"*/**": "internal"})
REVIEWED = """
@id("reviewed") @mode("defer") @reason("code_not_reviewed") @needs("code_review")
forbid(principal, action == Action::"materialize", resource is Asset)
when { !(resource.name like "*.example/notes") || principal.kind == "agent" }
unless { context.code_reviewer_members.contains(principal.member) };
"""


def review(holder: CredentialHolder, *arguments: object, status: int = 0) -> Any:
    signer_options = ("--key", holder.key, "--credential", holder.credential, "--yes")
    return holder.member.comity("code", "review", *arguments, *signer_options, status=status)


def test_sql_review_covers_every_agent_but_only_exact_statement(study_harness: StudyHarness) -> None:
    north = create_query_member(study_harness, NORTH)
    study_harness.create_coalition("home", [north], EVERYTHING, REVIEWED)
    write_asset_version(north, "notes", {"note": ["a", "b"]})
    first_agent = create_agent(north)
    ann = create_officer(north)
    sql = "FROM notes WHERE note = 'a'"
    response = first_agent.call_tool("query", sql=sql)
    (need,) = response["needs"]
    assert (response["outcome"], need["code"]) == ("defer", "code_review")
    assert ann.name in str(need)
    (intent,) = first_agent.list_tool_calls()[0]["intents"]
    details = north.comity("intent", "show", intent)
    file = study_harness.directory / "statement.json"
    output = north.run_for_output("code", "show", intent)
    assert "A review covers only this SQL" in output
    assert "These tables are not modified" in output
    file.write_text(json.dumps({"statement": details["statement"] | {"text": "FROM notes"}}))
    assert "Nothing was signed" in review(ann, intent, "--file", file, status=2)["error"]["message"]
    file.write_text(json.dumps(details))
    review(ann, intent, "--file", file)
    assert unwrap_cells(first_agent.call_tool("wait", request=response["request"])["rows"]) == [("a",)]
    assert first_agent.call_tool("query", sql="FROM notes")["outcome"] == "defer"

    second_agent = create_agent(north)
    north.stop()
    for path in north.home.glob("agents.sqlite3*"):
        path.unlink()
    study_harness.start(north)
    assert second_agent.call_tool("explain", sql=sql)["outcome"] == "execute"
    assert second_agent.query_rows(sql) == [("a",)]
    assert second_agent.call_tool("make", sql=sql, asset="drafts/a")["rows_made"] == 1
    assert not any(
        sql.encode() in record.header_bytes + record.body_bytes for record in north.list_records("home")
    )


@pytest.mark.slow
def test_reviewed_command_runs_until_arguments_or_script_change(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    study_harness.create_coalition("home", [north], EVERYTHING, REVIEWED)
    workspace = ExecWorkspace(study_harness.directory / "work", north.home)
    ann = create_officer(north)
    outputs_toml = '[outputs.out]\nasset = "out"\nfile = "out.csv"\nformat = "csv"\ncolumns = ["n"]\n'
    workspace.intent.write_text(f'step = "count"\ncode = ["count.sh"]\n{outputs_toml}')
    script = workspace.folder / "count.sh"
    script.write_text('printf "n\\n1\\n" > "$COMITY_OUTPUT_OUT"\n')

    def run_for_outcome(*more: str) -> str:
        return workspace.run("--json", "--wait", 1, command=("sh", script, *more)).json["outcome"]

    other_checkout = shutil.copytree(workspace.folder, study_harness.directory / "theirs")
    (other_checkout / "count.sh").write_bytes(script.read_bytes().replace(b"\n", b"\r\n"))
    review(ann, "out", "--file", other_checkout / "release.toml", "--command", f"sh '{script}'")
    workspace.work.write_text("unrelated")
    assert workspace.run(command=("sh", script)).status == 0
    assert run_for_outcome("-x") == "defer"
    script.write_text(f"{script.read_text()}true\n")
    assert run_for_outcome() == "defer"
    assert "CREDENTIAL --file INTENT_FILE --command 'THE COMMAND'" in north.run_for_output("waiting")
    assert (
        f"does not list {workspace.work}" in workspace.run("--wait", 1, command=("sh", workspace.work)).errors
    )


DEFINITIONS = """
from pathlib import Path
import dagster as dg
from dagster_dbt import DbtCliResource, dbt_assets
from comity.dagster_bridge import govern

PROJECT = Path(__file__).parents[1] / "transform"

@dbt_assets(manifest=PROJECT / "target/manifest.json")
def study(context: dg.AssetExecutionContext, dbt: DbtCliResource):
    yield from dbt.cli(["build"], context=context).stream()

resources = {"dbt": DbtCliResource(project_dir=str(PROJECT), dbt_executable=DBT)}
defs = govern(dg.Definitions(assets=[study], resources=resources), home=HOME, wait_max_s=2.0)
"""
MODELS = {
    "seeds/wards.csv": "ward\n1\n",
    "macros/one.sql": "{% macro one() %} 1 {% endmacro %}",
    "models/clean.sql": "{{ config(materialized='ephemeral') }} select * from {{ ref('wards') }}",
    "models/stays.sql": "{{ config(schema='marts') }} select {{ one() }} as n from {{ ref('clean') }}",
    "models/other.sql": "select 1 as n",
    "snapshots/past.yml": "snapshots: [{name: past, relation: ref('wards'),"
    " config: {strategy: check, check_cols: all, unique_key: ward}}]",
}


@pytest.mark.slow
@pytest.mark.xdist_group("dbt")
@pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")
def test_reviewed_models_run_and_dbt_compiles_only_measured_files(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    use_forked_dbt(monkeypatch)
    north = study_harness.member(NORTH)
    own_checkout = study_harness.directory / "ours"
    study_harness.create_coalition("home", [north], EVERYTHING, REVIEWED)
    write_project(own_checkout / "transform", MODELS)
    (own_checkout / "pipeline").mkdir()
    (own_checkout / "pipeline/__init__.py").touch()
    (own_checkout / "pipeline/definitions.py").write_text(DEFINITIONS)
    other_checkout = shutil.copytree(
        own_checkout, study_harness.directory / "theirs", ignore=shutil.ignore_patterns("target")
    )

    def load_job() -> dg.JobDefinition:
        names = runpy.run_path(
            str(own_checkout / "pipeline/definitions.py"), {"HOME": str(north.home), "DBT": DBT}
        )
        return names["defs"].resolve_implicit_global_asset_job_def()

    def list_materialized_assets(job: dg.JobDefinition) -> list[str]:
        events = job.execute_in_process().get_asset_materialization_events()
        return sorted(event.asset_key.to_user_string() for event in events)

    job, ann = load_job(), create_officer(north)
    assert "review" in str(job.execute_in_process(raise_on_error=False).get_step_failure_events())
    review(ann, "wards", "past", "marts/**", "--checkout", other_checkout)
    (own_checkout / "transform/models/other.sql").write_text("select 2 as n")
    assert (
        list_materialized_assets(job)
        == list_materialized_assets(load_job())
        == ["marts/stays", "past", "wards"]
    )
    (own_checkout / "transform/models/clean.sql").write_text(f"{MODELS['models/clean.sql']} where false")
    result = job.execute_in_process(raise_on_error=False)
    assert "models/clean.sql has changed" in str(result.get_step_failure_events()[0].step_failure_data.error)
    assert not result.get_asset_materialization_events()
    assert list_materialized_assets(load_job()) == ["past", "wards"]
    assert ": changed models/clean.sql" in capsys.readouterr().err
