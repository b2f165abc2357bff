"""Tests realistic dbt setups: PostgreSQL, partitions, multiple steps and commands, and the dagster-dbt component."""

import importlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import psycopg2
import pytest
import trio
from dagster_dbt import DbtCliResource, dbt_assets

from api_calls import run_solo_node
from comity.dagster_bridge import govern
from comity.steps.evidence.sources_for_review import find_asset_sources
from dagster_runs import get_materialization_metadata, materialize_in_thread
from dbt_locations import DBT, use_forked_dbt, write_project
from postgresql_server import run_postgresql

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.slow,
    pytest.mark.xdist_group("dbt"),
]

FILES = {
    "seeds/patients.csv": "inst,time,status\n" + "1,5,1\n" * 5,
    "models/released.sql": "select * from {{ ref('patients') }}",
    "models/forbidden/secret.sql": "{{ config(schema='forbidden') }} select * from {{ ref('patients') }}",
    "models/below.sql": "select * from {{ ref('secret') }}",
    "models/growing.sql": """{{ config(materialized='incremental', schema='plain') }}
        select status, '{{ var("day", "none") }}' as day from {{ ref('released') }}""",
    "models/schema.yml": "models: [{name: growing, columns: [{name: status, data_tests: [not_null]}]}]",
}


async def test_postgresql_partitions_are_built_from_seeds_of_another_step(
    temp_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_forked_dbt(monkeypatch)
    with run_postgresql("UTC") as url:
        host = url.partition("host=")[2]
        target = "\n      ".join(
            f"{name}: {value}"
            for name, value in {
                "type": "postgres",
                "host": host,
                "port": 5432,
                "user": "comity",
                "password": "'-'",
                "dbname": "postgres",
                "schema": "main",
                "threads": 2,
            }.items()
        )
        manifest = write_project(tmp_path / "study", FILES, target)

        @dbt_assets(manifest=manifest, select="resource_type:seed")
        def seeds(context: dg.AssetExecutionContext, dbt: DbtCliResource) -> Iterator[Any]:
            yield from dbt.cli(["seed"], context=context).stream()

        days = dg.StaticPartitionsDefinition(["mon", "tue"])

        @dbt_assets(manifest=manifest, exclude="resource_type:seed", partitions_def=days)
        def models(context: dg.AssetExecutionContext, dbt: DbtCliResource) -> Iterator[Any]:
            day = ["--vars", json.dumps({"day": context.partition_key})]
            yield from dbt.cli(["run", *day], context=context).stream()
            yield from dbt.cli(["test", *day], context=context).stream()

        assets = [seeds, models]
        resources = {"dbt": DbtCliResource(project_dir=str(manifest.parents[1]), dbt_executable=DBT)}
        async with run_solo_node(temp_dir) as node:
            govern(
                dg.Definitions(assets=assets, resources=resources),
                home=str(node.home.path),
                purpose="survival_study",
                wait_max_s=20.0,
            )
            result = await materialize_in_thread(assets, resources=resources, partition_key="mon")
            materializations = get_materialization_metadata(result)
            assert " ".join(sorted(materializations)) == "patients plain/growing[mon] released[mon]"
            lineage = json.dumps(
                await node.call_api(lambda client: client.get_lineage("released", "mon"), "reader")
            )
            assert materializations["patients"]["comity/record"] in lineage
            (checked,) = result.get_asset_check_evaluations()
            assert checked.passed

            # A run of one model adds to its table, and leaves the others alone.
            second_result = await materialize_in_thread(
                assets,
                selection=dg.AssetSelection.assets(["plain", "growing"]),
                resources=resources,
                partition_key="mon",
            )
            assert " ".join(get_materialization_metadata(second_result)) == "plain/growing[mon]"
        connection = psycopg2.connect(host=host, user="comity", dbname="postgres")
        with connection, connection.cursor() as cursor:
            cursor.execute("select day, count(*) from main_plain.growing group by day order by day")
            assert cursor.fetchall() == [("mon", 10)]
            cursor.execute("select column_name from information_schema.columns where table_name = 'released'")
            assert sorted(cursor.fetchall()) == [("status",), ("time",)]
        connection.close()


COMPONENT = {
    "study/definitions.py": """
from pathlib import Path
import dagster as dg
from comity.dagster_bridge import govern

@dg.definitions
def defs():
    folder = dg.load_from_defs_folder(path_within_project=Path(__file__).parent)
    return govern(folder, home=HOME, purpose="survival_study", wait_max_s=20.0)
""",
    "study/defs/shop/defs.yaml": """
type: dagster_dbt.DbtProjectComponent
attributes: {project: "{{ project_root }}/shop"}
""",
    "pyproject.toml": """
[tool.dg]
directory_type = "project"
[tool.dg.project]
root_module = "study"
""",
}


async def test_dagster_dbt_component_is_governed(
    temp_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_forked_dbt(monkeypatch)
    monkeypatch.setenv("PATH", str(Path(DBT).parent), prepend=os.pathsep)
    monkeypatch.syspath_prepend(str(tmp_path))
    write_project(tmp_path / "shop", FILES)
    async with run_solo_node(temp_dir) as node:
        for name, text in COMPONENT.items():
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text.replace("HOME", repr(str(node.home.path))))
        defs = importlib.import_module("study.definitions").defs()
        job = defs.resolve_implicit_global_asset_job_def()
        result = await trio.to_thread.run_sync(job.execute_in_process)
        assert " ".join(sorted(get_materialization_metadata(result))) == "patients plain/growing released"
        # A reviewer gets the digest of each model from the files alone.
        (version, *_) = (await node.call_api(lambda client: client.get_lineage("released"), "reader"))[
            "actuations"
        ]
        intent = await node.call_api(lambda client: client.get_intent(version["intent"]), "reader")
        for group in intent["body"]["classes"]:
            (source,) = find_asset_sources(tmp_path, [group["asset"].partition("/")[2]])
            assert source.digest.hex() == group["source"]
