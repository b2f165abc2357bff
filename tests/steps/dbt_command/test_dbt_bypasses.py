"""Tests that plugins, dbt's parse cache, and environment variables can't change a build without Comity noticing."""

import gc
import os

import pytest

from dbt_projects import GovernedRun
from dbt_shop import select
from permits import build_permitted_output
from study_coalitions import APPROVED, DEFERRED, build_asset_rule, build_policy_toml

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

PLUGIN = """
import os
from dbt.adapters.duckdb.plugins import BasePlugin as Plugin
from dbt.contracts.results import RunResult, RunStatus
from dbt.task import run

owner, method = os.environ["REPLACED"].split(".")
original = getattr(getattr(run, owner), method)

def replace(runner, *arguments):
    if runner.node.name != "repeat_buyers":
        return original(runner, *arguments)
    result = RunResult.from_node(runner.node, RunStatus.Success, "Reused")
    if method == "run_with_hooks":
        runner.node.update_event_status(node_status=result.status, finished_at="2026-01-01T00:00:00")
        getattr(runner, os.environ.get("LOGGED_BY", "after_execute"))(result)
    return result

setattr(getattr(run, owner), method, replace)
"""
BATCHES = """{{ config(materialized='incremental', incremental_strategy='microbatch', event_time='made',
    batch_size='year', begin='2026-01-01') }} select 1 as id, 'a' as email, 'b' as region, now() as made"""


def add_plugin(shop):
    """Add a plugin that skips one model. The adapter loads it, because the fork server has cached dbt's own."""
    (shop.harness.directory / "skipping.py").write_text(PLUGIN)
    settings = (
        f"path: shop.duckdb\n      module_paths: [{shop.harness.directory}]\n"
        f"      plugins: [{{module: skipping}}]"
    )
    profiles = shop.folder / "profiles.yml"
    profiles.write_text(profiles.read_text().replace("path: shop.duckdb", settings))


@pytest.mark.parametrize(
    "replaced",
    [
        "ModelRunner.execute",
        "ModelRunner._execute_model",
        "ModelRunner.run_with_hooks",
        "MicrobatchModelRunner.execute",
        "MicrobatchBatchRunner.execute",
    ],
)
def test_model_that_a_plugin_skips_fails_without_a_record(shop, replaced):
    shop.start()
    add_plugin(shop)
    shop.write(reader=select("repeat_buyers"))
    if replaced.startswith("Microbatch"):
        shop.write(repeat_buyers=BATCHES)
    result = shop.dbt("--json", "build", REPLACED=replaced)
    result.expect(1, customers="success", repeat_buyers="error", reader="skipped")
    assert result.report["models"]["repeat_buyers"]["status"] != "success"
    assert not result.report["models"]["repeat_buyers"]["record"]


# dagster-dbt's log reader ignores the request to close when a step stops reading.
@pytest.mark.filterwarnings("ignore:.*_stream_stdout:pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("logged_by", ["after_execute", "print_result_line"])
def test_dagster_records_no_unrestricted_model_that_a_plugin_reports(shop, monkeypatch, logged_by):
    shop.start(policy=build_policy_toml({"*/**": "internal"}))
    assert shop.materialize().success
    add_plugin(shop)
    monkeypatch.setenv("REPLACED", "ModelRunner.run_with_hooks")
    monkeypatch.setenv("LOGGED_BY", logged_by)
    assert not shop.materialize().success
    generations = [
        shop.node.get_latest_version(name)["generation"] for name in ("customers", "repeat_buyers")
    ]
    assert generations == [2, 1]
    gc.collect()


def test_unmasked_table_that_a_plugin_leaves_is_emptied(shop):
    shop.start()
    shop.dbt("seed").expect(0)
    shop.query("create table repeat_buyers as from customers")
    add_plugin(shop)
    shop.dbt("run", REPLACED="ModelRunner.execute").expect(1, repeat_buyers="error")
    assert shop.query("from repeat_buyers") == []


def test_model_that_a_plugin_skips_fails_in_the_process_that_dagster_starts(shop, monkeypatch):
    add_plugin(shop)
    monkeypatch.setenv("REPLACED", "ModelRunner.execute")
    monkeypatch.setenv("COMITY_GOVERNED", "1")
    models = {
        "seed.shop.customers": build_permitted_output("customers", [], []),
        "model.shop.repeat_buyers": build_permitted_output("repeat_buyers", [], []),
    }
    result = GovernedRun(shop.folder, "build", models=models)
    assert [result.results[model][0] for model in models] == ["success", "error"]


def test_edited_yaml_runs_although_its_timestamp_is_unchanged(shop):
    shop.start()
    file = shop.folder / "seeds/schema.yml"
    for alias in ("before", "after"):
        file.write_text(f"seeds: [{{name: customers, config: {{alias: {alias}_edit}}}}]")
        os.utime(file, (1_000, 1_000))
        shop.dbt("seed").expect(0)
    assert ("after_edit",) in shop.query("show tables")


def test_unchanged_project_with_a_variant_for_each_adapter_builds_twice(shop):
    shop.start()
    shop.write("models/duckdb", events="select 1 as id")
    shop.write("models/bigquery", events="{{ config(enabled=false) }} select 2 as id")
    shop.write("models/snowflake", events="{{ config(enabled=false) }} select 3 as id")
    shop.write(reader=select("events"))
    (shop.folder / "models/docs.md").write_text("{% docs reader %} Reads the events. {% enddocs %}")
    (shop.folder / "models/reader.yml").write_text(
        "models: [{name: reader, description: '{{ doc(\"reader\") }}'}]"
    )
    shop.dbt("run", "-s", "+reader").expect(0)
    saved_parse_cache = (shop.folder / "target/partial_parse.msgpack").read_bytes()
    shop.dbt("run", "-s", "+reader").expect(0)
    assert (shop.folder / "target/partial_parse.msgpack").read_bytes() == saved_parse_cache


def find_deferred_intent(shop, **variables):
    """Return the intent that the model `approved` waits for. An approval applies to exactly one intent."""
    report = shop.dbt("--json", "--wait", "0", "build", "--select", "approved", **variables).expect(1).report
    assert report["outcome"] == "defer"
    return report["intent"]


def test_approval_covers_only_the_variables_that_the_model_reads(shop):
    shop.start(build_asset_rule("approved", DEFERRED, APPROVED))
    shop.write(
        "macros", get_region="{% macro get_region() %}{{ env_var('REGION') if execute }}{% endmacro %}"
    )
    shop.write(
        inlined="{{ config(materialized='ephemeral') }} select '{{ get_region() }}' as region",
        approved=select("inlined") + " -- {{ env_var('API_TOKEN') }}",
        other="select {{ env_var('RUN') }} as id",
    )

    def request_approval(**variables):
        values = {"REGION": "north", "API_TOKEN": "one", "RUN": "1"} | variables
        return find_deferred_intent(shop, **values)

    intent = request_approval()
    assert request_approval(REGION="south") != intent
    assert request_approval(API_TOKEN="two", RUN="2") == intent


def test_approval_covers_models_in_a_linked_directory(shop):
    shop.start(build_asset_rule("approved", DEFERRED, APPROVED))
    models = (shop.folder / "models").rename(shop.harness.directory / "models")
    (shop.folder / "models").symlink_to(models)

    def request_approval(query):
        shop.write(approved=query)
        return find_deferred_intent(shop)

    intent = request_approval("select 1 as id")
    assert request_approval("select 2 as id") != intent
    assert request_approval("select 1 as id") == intent
