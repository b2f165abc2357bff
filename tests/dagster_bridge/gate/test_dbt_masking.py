"""Tests masking and row filtering with real dbt on DuckDB and PostgreSQL, real Dagster, and a real node."""

from __future__ import annotations

import json
import tempfile
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import psycopg2
import pytest

from api_calls import run_solo_node
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.node.node_dir.data_keys import derive_data_key
from comity.steps.dbt import step_plan
from dagster_runs import get_materialization_metadata, materialize_in_thread
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project
from masking_samples import INPUT_COLUMNS, build_expected_rows, build_masking_policy, normalize_rows
from postgresql_server import run_postgresql

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.slow,
    pytest.mark.xdist_group("dbt"),
]

READ = "select * from main.patients"
FILES = {
    "models/table.sql": """{{ config(schema='released', materialized='table', contract={'enforced': true},
        pre_hook='create temporary table prepared as select * from main.patients') }} select * from prepared""",
    "models/schema.yml": """
models:
- name: table
  columns: [{name: id, data_type: text}, {name: born, data_type: bigint}, {name: zip, data_type: text},
    {name: cost, data_type: int}, {name: notes, data_type: text}, {name: refused, data_type: boolean}]
""",
    "models/growing.sql": "{{ config(schema='released', materialized='incremental', unique_key='id') }}"
    + READ,
    "models/shown.sql": "{{ config(schema='released') }}" + READ,
    "models/hooked.sql": """{{ config(schema='released', materialized='table',
        post_hook='update {{ this }} set zip = (select min(zip) from main.patients)') }}"""
    + READ,
    "models/below.sql": "{{ config(schema='plain') }} select * from {{ ref('table') }}",
}


@pytest.fixture(params=["duckdb", "postgres"])
def project(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The manifest of a project, and a function that connects to its database."""
    use_forked_dbt(monkeypatch)
    monkeypatch.setattr(step_plan, "mkdtemp", partial(tempfile.mkdtemp, dir=tmp_path))
    folder = tmp_path / "study"
    if request.param == "duckdb":
        yield write_project(folder, FILES), lambda: duckdb.connect(folder / "study.duckdb")
        return
    with run_postgresql("UTC") as url:
        connection_options = {
            "host": url.partition("host=")[2],
            "port": 5432,
            "user": "comity",
            "dbname": "postgres",
        }
        target = json.dumps(
            {"type": "postgres", "password": "-", "schema": "main", "threads": 2, **connection_options}
        )
        yield write_project(folder, FILES, target), lambda: psycopg2.connect(**connection_options)


def load(connect: Any) -> None:
    with closing(connect()) as connection:
        cursor = connection.cursor()
        cursor.execute("create schema if not exists main")
        cursor.execute(
            "create table main.patients (id int, born date, zip varchar(5), cost int, notes text, refused boolean)"
        )
        marks = ", ".join(["?" if hasattr(cursor, "sql") else "%s"] * len(INPUT_COLUMNS))
        cursor.executemany(
            f"insert into main.patients values ({marks})", list(zip(*INPUT_COLUMNS.values(), strict=True))
        )
        connection.commit()


def read_rows(connect: Any, table: str) -> Any:
    with closing(connect()) as connection:
        cursor = connection.cursor()
        cursor.execute(f"select * from {table}")
        return normalize_rows(row[:5] for row in cursor.fetchall())


async def test_dbt_models_are_masked_and_filtered_by_withdrawal_list(
    project: Any, temp_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    manifest, connect = project
    load(connect)
    withdrawn = [4]

    @dg.asset(key=["plain", "withdrawals"], metadata={"comity/subject": "patient"})
    def withdrawals() -> pd.DataFrame:
        return pd.DataFrame({"patient": withdrawn})

    defs = build_dbt_definitions(manifest)
    assets = [*(defs.assets or ()), withdrawals]
    async with run_solo_node(temp_dir, policy=build_masking_policy()) as node:
        home = str(node.home.path)
        resources = {
            **(defs.resources or {}),
            "io_manager": GovernedFilesIOManager(base=str(temp_dir), home=home),
        }
        govern(
            dg.Definitions(assets, resources=resources), home=home, purpose="survival_study", wait_max_s=20.0
        )

        async def run(*selection: str) -> Any:
            return get_materialization_metadata(
                await materialize_in_thread(assets, resources=resources, selection=selection)
            )

        listed = await run("plain/withdrawals")
        materializations = await run(
            "released/table", "released/growing", "released/shown", "released/hooked", "plain/below"
        )
        output = "".join(capsys.readouterr())
        assert sorted(materializations) == ["plain/below", "released/growing", "released/table"], output
        key = derive_data_key(node.home, "pseudonym survival_study")
        for table in ('main_released."table"', "main_released.growing", "main_plain.below"):
            assert read_rows(connect, table) == build_expected_rows(key)
        assert materializations["released/growing"]["comity/columns_withheld"] == ["refused"]
        assert materializations["released/table"]["comity/rows_withheld"] == 4
        for name in ("released/table", "released/growing"):
            summary = next(iter(materializations[name].values()))
            assert summary.startswith("Allowed with restrictions. Withheld columns: refused. ")
            assert "Masked columns: notes. Pseudonymized columns: id." in summary
        lineage = json.dumps(
            await node.call_api(lambda client: client.get_lineage("released/table"), "reader")
        )
        assert listed["plain/withdrawals"]["comity/record"] in lineage
        assert "materialized as view. Set materialized='table'" in output
        assert "table is now empty" in output
        assert read_rows(connect, "main_released.hooked") == []

        # Patient 1 withdraws, and patient 4 consents again. The incremental model would keep patient 1.
        withdrawn[:] = [1]
        await run("plain/withdrawals")
        assert list(await run("released/table", "released/growing")) == ["released/table"]
        assert [row[1] for row in read_rows(connect, 'main_released."table"')] == ["1970", "1990"]
        output += "".join(capsys.readouterr())
        assert "Run dbt with --full-refresh, or set" in output

    require_no_trace(key, output, manifest.parents[1])


def require_no_trace(key: bytes, output: str, project: Path) -> None:
    """Check that dbt's files, the plans and the run's log have no key and no original value."""
    files = [
        *project.glob("target/**/*"),
        *project.glob("logs/*"),
        *project.parent.glob("comity-dbt-*/*"),
    ]
    assert any(path.name == "dbt.log" for path in files)
    contents = [output.encode()]
    for file in files:
        # The garbage collector may remove a folder of plans meanwhile.
        with suppress(FileNotFoundError, IsADirectoryError):
            contents.append(file.read_bytes())
    for text in contents:
        for secret in (key, key.hex().encode(), b64encode(key), b"has asthma", b"1984-03-12", b"'01067'"):
            assert secret not in text
