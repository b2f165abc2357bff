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


def review(holder: CredentialHolder, *words: object, status: int = 0) -> Any:
    whose = ("--key", holder.key, "--credential", holder.credential, "--yes")
    return holder.member.comity("code", "review", *words, *whose, status=status)


def test_sql_review_covers_every_agent_but_only_exact_statement(here: StudyHarness) -> None:
    north = create_query_member(here, NORTH)
    here.create_coalition("home", [north], EVERYTHING, REVIEWED)
    write_asset_version(north, "notes", {"note": ["a", "b"]})
    one = create_agent(north)
    ann = create_officer(north)
    sql = "FROM notes WHERE note = 'a'"
    said = one.call_tool("query", sql=sql)
    (need,) = said["needs"]
    assert (said["outcome"], need["code"]) == ("defer", "code_review")
    assert ann.name in str(need)
    (intent,) = one.list_tool_calls()[0]["intents"]
    shown = north.comity("intent", "show", intent)
    file = here.place / "statement.json"
    told = north.run_for_output("code", "show", intent)
    assert "A review covers only this SQL" in told
    assert "These tables are not modified" in told
    file.write_text(json.dumps({"statement": shown["statement"] | {"text": "FROM notes"}}))
    assert "Nothing was signed" in review(ann, intent, "--file", file, status=2)["error"]["message"]
    file.write_text(json.dumps(shown))
    review(ann, intent, "--file", file)
    assert unwrap_cells(one.call_tool("wait", request=said["request"])["rows"]) == [("a",)]
    assert one.call_tool("query", sql="FROM notes")["outcome"] == "defer"

    two = create_agent(north)
    north.stop()
    for path in north.home.glob("agents.sqlite3*"):
        path.unlink()
    here.start(north)
    assert two.call_tool("explain", sql=sql)["outcome"] == "execute"
    assert two.query_rows(sql) == [("a",)]
    assert two.call_tool("make", sql=sql, asset="drafts/a")["rows_made"] == 1
    assert not any(sql.encode() in each.header_bytes + each.body_bytes for each in north.list_records("home"))


@pytest.mark.slow
def test_reviewed_command_runs_until_arguments_or_script_change(here: StudyHarness) -> None:
    north = here.member(NORTH)
    here.create_coalition("home", [north], EVERYTHING, REVIEWED)
    bench = ExecWorkspace(here.place / "work", north.home)
    ann = create_officer(north)
    made = '[outputs.out]\nasset = "out"\nfile = "out.csv"\nformat = "csv"\ncolumns = ["n"]\n'
    bench.intent.write_text(f'step = "count"\ncode = ["count.sh"]\n{made}')
    script = bench.folder / "count.sh"
    script.write_text('printf "n\\n1\\n" > "$COMITY_OUTPUT_OUT"\n')

    def outcome(*more: str) -> str:
        return bench.run("--json", "--wait", 1, command=("sh", script, *more)).json["outcome"]

    theirs = shutil.copytree(bench.folder, here.place / "theirs")
    (theirs / "count.sh").write_bytes(script.read_bytes().replace(b"\n", b"\r\n"))
    review(ann, "out", "--file", theirs / "release.toml", "--command", f"sh '{script}'")
    bench.work.write_text("unrelated")
    assert bench.run(command=("sh", script)).status == 0
    assert outcome("-x") == "defer"
    script.write_text(f"{script.read_text()}true\n")
    assert outcome() == "defer"
    assert "CREDENTIAL --file INTENT_FILE --command 'THE COMMAND'" in north.run_for_output("waiting")
    assert f"does not list {bench.work}" in bench.run("--wait", 1, command=("sh", bench.work)).errors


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
    here: StudyHarness, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    use_forked_dbt(monkeypatch)
    north = here.member(NORTH)
    ours = here.place / "ours"
    here.create_coalition("home", [north], EVERYTHING, REVIEWED)
    write_project(ours / "transform", MODELS)
    (ours / "pipeline").mkdir()
    (ours / "pipeline/__init__.py").touch()
    (ours / "pipeline/definitions.py").write_text(DEFINITIONS)
    theirs = shutil.copytree(ours, here.place / "theirs", ignore=shutil.ignore_patterns("target"))

    def loaded() -> dg.JobDefinition:
        names = runpy.run_path(str(ours / "pipeline/definitions.py"), {"HOME": str(north.home), "DBT": DBT})
        return names["defs"].resolve_implicit_global_asset_job_def()

    def made(job: dg.JobDefinition) -> list[str]:
        events = job.execute_in_process().get_asset_materialization_events()
        return sorted(each.asset_key.to_user_string() for each in events)

    job, ann = loaded(), create_officer(north)
    assert "review" in str(job.execute_in_process(raise_on_error=False).get_step_failure_events())
    review(ann, "wards", "past", "marts/**", "--checkout", theirs)
    (ours / "transform/models/other.sql").write_text("select 2 as n")
    assert made(job) == made(loaded()) == ["marts/stays", "past", "wards"]
    (ours / "transform/models/clean.sql").write_text(f"{MODELS['models/clean.sql']} where false")
    result = job.execute_in_process(raise_on_error=False)
    assert "models/clean.sql has changed" in str(result.get_step_failure_events()[0].step_failure_data.error)
    assert not result.get_asset_materialization_events()
    assert made(loaded()) == ["past", "wards"]
    assert ": changed models/clean.sql" in capsys.readouterr().err
