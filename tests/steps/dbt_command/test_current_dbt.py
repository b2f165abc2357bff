"""Tests the newest supported dbt, in new processes, because it can't be forked like the test environment's dbt."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from dbt_shop import Shop, select
from in_process_nodes import build_clean_environment
from study_coalitions import run_study_harness
from system_tools import skip_or_fail_in_ci

pytestmark = pytest.mark.slow

PACKAGES = Path(sys.prefix, "current-dbt")
PROGRAMS = Path(sys.executable).parent
MASKED_ROWS = [(1, "hidden", "north"), (3, "hidden", "south")]
STATE_PLUGIN = """
import os

if os.environ.get("DBT_ENGINE_MANAGE_STATE") != "false":
    raise RuntimeError("The plugin is on.")
"""
SKIPPING_PLUGIN = """
from dbt.contracts.results import RunResult, RunStatus
from dbt.task.run import MicrobatchBatchRunner, ModelRunner

def replace_build(owner):
    original = owner._execute_model

    def build(self, hook_ctx, context_config, model, context, *more, **options):
        if not model.name.startswith("kept"):
            return original(self, hook_ctx, context_config, model, context, *more, **options)
        if owner is ModelRunner:
            return RunResult.from_node(model, RunStatus.Success, "Reused")
        context["store_raw_result"]("main", "Reused")
        return self._build_succesful_run_batch_result(model, context, self.batches[self.batch_idx], 0)

    owner._execute_model = build

replace_build(ModelRunner)
replace_build(MicrobatchBatchRunner)
"""
BATCHES = """{{ config(materialized='incremental', incremental_strategy='microbatch', event_time='made',
    batch_size='year', begin='2024-01-01') }} select now() as made"""
DEFINITIONS = """
import dagster as dg
from dagster_dbt import DbtCliResource, dbt_assets
from comity.dagster_bridge import govern

@dbt_assets(manifest="target/manifest.json")
def shop(context, dbt: DbtCliResource):
    yield from dbt.cli(["build"], context=context).stream()

defs = govern(dg.Definitions(assets=[shop], resources={"dbt": DbtCliResource(project_dir=".")}))
"""


@pytest.fixture
def shop():
    if not PACKAGES.exists():
        skip_or_fail_in_ci(f"{PACKAGES} is missing: scripts/test --landing installs it")
    with run_study_harness() as harness:
        yield Shop(harness)


def run_program(shop, program, *arguments, status=0, **variables):
    """Run a program in the project with the newest dbt, and return its standard output."""
    inherited = build_clean_environment()
    settings = {
        "COMITY_HOME": str(shop.node.home),
        "PATH": f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": f"{PACKAGES}{os.pathsep}{shop.harness.directory}",
        "DAGSTER_DISABLE_TELEMETRY": "1",
    }
    result = subprocess.run(
        [PROGRAMS / program, *arguments],
        cwd=shop.folder,
        env=inherited | settings | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout


def test_plain_project_is_initialized_built_adopted_and_inspected(shop):
    new_home = str(shop.harness.directory / "new")
    run_program(shop, "comity", "init", "shop.example", "--closed", "--address", "none", COMITY_HOME=new_home)
    assert "*/repeat_buyers" in (shop.folder / "comity/policy.toml").read_text()

    # The shop's own node has another policy.
    shutil.rmtree(shop.folder / "comity")
    shop.start()
    (shop.harness.directory / "dbt_state.py").write_text(STATE_PLUGIN)
    run_program(shop, "comity-dbt", "--warn-error", "build")
    artifact = json.loads((shop.folder / "target/run_results.json").read_text())
    assert artifact["metadata"]["dbt_version"].startswith("1.12.")
    assert shop.query("from repeat_buyers") == MASKED_ROWS

    # Only dbt's `.env` file leads to the profile with the real database.
    profiles = shop.folder / "profiles.yml"
    (shop.harness.directory / "profiles.yml").write_text(profiles.read_text())
    profiles.write_text(profiles.read_text().replace("shop.duckdb", "other.duckdb"))
    (shop.folder / ".env").write_text(f"DBT_ENGINE_PROFILES_DIR={shop.harness.directory}")
    shop.write(older=select("repeat_buyers"))
    shop.query("create table older as from repeat_buyers")
    assert len(json.loads(run_program(shop, "comity", "adopt", "older", "--json"))["adopted"]) == 1
    report = json.loads(run_program(shop, "comity", "inspect", "*", "--json"))
    assert [entry["status"] for entry in report["assets"]] == ["matches"] * 3


def test_dagster_run_masks_the_model_as_it_is_now_written(shop):
    shop.start()
    shop.write(repeat_buyers=select("customers") + " -- Repeat buyers: where orders > 1")
    (shop.folder / "definitions.py").write_text(DEFINITIONS)
    run_program(shop, "dbt", "parse")
    # This edit changes only whitespace, which dbt's partial parsing ignores.
    shop.write(repeat_buyers=select("customers") + " -- Repeat buyers:\nwhere orders > 1")
    (shop.harness.directory / "dbt_state.py").write_text(
        STATE_PLUGIN.replace("if ", 'if "DAGSTER_DBT_CLI" in os.environ and ')
    )
    run_program(shop, "dagster", "asset", "materialize", "-f", "definitions.py", "--select", "*")
    assert shop.query("from repeat_buyers") == MASKED_ROWS
    assert shop.node.get_latest_version("repeat_buyers")["rows"] == 2


def test_table_that_a_plugin_keeps_from_inside_the_hook_gets_no_record(shop):
    shop.start()
    shop.write(kept="select now() as made", kept_batches=BATCHES, batches=BATCHES)
    shop.query("create table kept as select now() as made; create table kept_batches as from kept")
    (shop.harness.directory / "dbt_skipping.py").write_text(SKIPPING_PLUGIN)
    models = json.loads(run_program(shop, "comity", "dbt", "--json", "build", status=1))["models"]
    assert {name: (model["status"], bool(model["record"])) for name, model in models.items()} == {
        **dict.fromkeys(("customers", "repeat_buyers", "batches"), ("success", True)),
        **dict.fromkeys(("kept", "kept_batches"), ("error", False)),
    }


def test_v2_parser_is_refused(shop):
    shop.start()
    run_program(shop, "dbt", "parse")
    parser = shop.harness.directory / "parser"
    parser.write_text(
        '#!/bin/sh\nwhile [ "$1" != --target-path ]; do shift; done\ncp target/manifest.json "$2"\n'
    )
    parser.chmod(0o755)
    output = run_program(shop, "comity", "dbt", "--use-v2-parser", "--v2-parser", parser, "build", status=2)
    assert "--no-use-v2-parser" in output
    assert shop.query("show tables") == []
