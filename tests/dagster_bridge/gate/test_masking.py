"""Tests masking and row filtering with real Dagster, `comity exec`, and a real node."""

from __future__ import annotations

import csv
import pickle
import sys
from pathlib import Path
from typing import Any

import dagster as dg
import duckdb
import pandas as pd
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
import trio
from dagster_duckdb_pandas import DuckDBPandasIOManager
from structlog.testing import capture_logs

from api_calls import build_step_request, publish_automation_credential, run_solo_node, submit_step
from api_calls import materialize_output as record
from audit_scenario import CONTEXT
from audit_scenario import run_cli as command
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from comity.node.client import OutputSpec
from comity.node.client.permit_values import compute_pseudonym_key_id
from comity.node.maintenance.backup import unpack_backup, write_backup
from comity.node.node_dir.data_keys import derive_data_key, load_shared_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity_process import PIPE, ComityProcess
from command_line import confirm_list_losses, run_comity
from dagster_runs import get_step_failure
from in_process_nodes import build_clean_environment, create_coalition, run_connected_nodes
from masking_samples import build_expected_rows, build_input_table, build_masking_policy, normalize_rows
from memory_coalition import NORTH, SOUTH

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]
in_thread = trio.to_thread.run_sync


@pytest.fixture(autouse=True)
def captured_logs():
    with capture_logs():
        yield


def materialize_value(
    home: NodeDirectory, store: Any, name: str, value: Any, purpose="survival_study", **metadata
) -> Any:
    executions = []

    @dg.asset(key=name.split("/"), metadata={f"comity/{key}": setting for key, setting in metadata.items()})
    def asset() -> Any:
        executions.append(True)
        return value

    govern(dg.Definitions([asset]), home=home.path, purpose=purpose, wait_max_s=10.0)
    result = dg.materialize([asset], resources={"io_manager": store}, raise_on_error=False)
    return (
        result
        if result.success
        else f"{'after' if executions else 'before'} the work: {get_step_failure(result, name.replace('/', '__'))}"
    )


def build_files_manager(home: NodeDirectory, base: Path, **options: Any) -> GovernedFilesIOManager:
    return GovernedFilesIOManager(base=str(base), home=str(home.path), **options)


def withdraw(home: NodeDirectory, base: Path, *ids: int) -> None:
    listed = pd.DataFrame({"patient": pd.array(ids, "int64")})
    assert materialize_value(
        home, build_files_manager(home, base), "plain/withdrawals", listed, subject="patient"
    ).success


def read_parquet_rows(path: Path) -> Any:
    return normalize_rows(row.values() for row in pq.read_table(path).to_pylist())


def read_csv_rows(path: Path) -> Any:
    return normalize_rows(list(csv.reader(path.read_text().splitlines()))[1:])


def read_database_rows(path: Path, table: str) -> Any:
    with duckdb.connect(path) as connection:
        return normalize_rows(connection.sql(f"SELECT id, born, zip, cost, notes FROM {table}").fetchall())


async def test_every_store_writes_same_masked_values(temp_dir: Path) -> None:
    def test(home: NodeDirectory) -> None:
        withdraw(home, temp_dir, 4)
        stores = {
            "a": build_files_manager(home, temp_dir),
            "b": build_files_manager(home, temp_dir, format="csv"),
            "c": GovernedDuckDBIOManager(database=str(temp_dir / "governed.duckdb"), home=str(home.path)),
            "d": dg.FilesystemIOManager(base_dir=str(temp_dir)),
            "e": DuckDBPandasIOManager(database=str(temp_dir / "plain.duckdb")),
        }
        results = [
            materialize_value(home, store, f"released/{name}", build_input_table().to_pandas())
            for name, store in stores.items()
        ]
        assert [result for result in results if isinstance(result, str)] == []
        key = derive_data_key(home, "pseudonym survival_study")
        assert read_parquet_rows(temp_dir / "released/a.parquet") == build_expected_rows(key)
        assert read_csv_rows(temp_dir / "released/b.csv") == build_expected_rows(key)
        assert read_database_rows(temp_dir / "governed.duckdb", "released.c") == build_expected_rows(key)
        assert normalize_rows(
            pickle.loads((temp_dir / "released/d").read_bytes()).values  # noqa: S301
        ) == build_expected_rows(key)
        assert read_database_rows(temp_dir / "plain.duckdb", "released.e") == build_expected_rows(key)
        metadata = results[0].asset_materializations_for_node("released__a")[0].metadata
        assert metadata["comity/rows_withheld"].value == 4
        assert key.hex() not in str(metadata)
        versions = run_comity("lineage", "show", "released/a", "--home", home.path, "--json").json[
            "actuations"
        ]
        assert [version["asset"] for version in versions] == [
            f"{NORTH}/released/a",
            f"{NORTH}/plain/withdrawals",
        ]
        record = run_comity("record", "show", versions[0]["actuation"], "--home", home.path, "--json").json
        assert record["body"]["pseudonym_keys"] == [compute_pseudonym_key_id(key).hex()]
        arguments = ("--asset", "released/a", "--purpose", "care", "--home", home.path)
        assert (
            "replace id with a purpose-specific pseudonym"
            in run_comity("intent", "explain", *arguments).output
        )
        # Another purpose has other pseudonyms, and the next version follows the list.
        withdraw(home, temp_dir)
        confirm_list_losses(home.path)
        assert materialize_value(home, stores["a"], "released/a", build_input_table(), "care").success
        rows = read_parquet_rows(temp_dir / "released/a.parquet")
        assert [row[1] for row in rows] == ["1970", "1984", "1990"]
        assert (
            rows[1:]
            == build_expected_rows(derive_data_key(home, "pseudonym care"))
            != build_expected_rows(key)
        )

    async with run_solo_node(temp_dir, policy=build_masking_policy()) as node:
        await in_thread(test, node.home)


async def test_step_with_missing_filter_list_or_invalid_column_writes_nothing(temp_dir: Path) -> None:
    def test(home: NodeDirectory) -> None:
        store = build_files_manager(home, temp_dir)
        result = run_comity(
            "intent", "explain", "--asset", "released/a", "--purpose", "care", "--home", home.path, status=1
        )
        assert "defer" in result.output
        assert "plain/withdrawals" in result.output
        assert "before the work" in materialize_value(home, store, "released/a", build_input_table())
        assert materialize_value(home, store, "plain/withdrawals", pd.DataFrame({"id": [1]})).success
        result = materialize_value(home, store, "released/a", build_input_table())
        assert "before the work" in result
        assert "has no data subject index" in result
        withdraw(home, temp_dir)
        for column, values, why in (("zip", [1067] * 6, "leading zeros"), ("id", [0.5] * 6, "not a string")):
            result = materialize_value(
                home, store, "released/a", build_input_table().to_pandas().assign(**{column: values})
            )
            assert f"'{column}'" in result
            assert why in result
        assert not (temp_dir / "released/a.parquet").exists()

    async with run_solo_node(temp_dir, policy=build_masking_policy()) as node:
        await in_thread(test, node.home)


async def test_exec_restricts_output_of_command_unaware_of_permit(temp_dir: Path) -> None:
    def run(home: NodeDirectory, file_format: str, setting: str = "", status: int = 0) -> Any:
        output = f'asset = "released/x"\nfile = "x.{file_format}"\nformat = "{file_format}"\n{setting}'
        (temp_dir / "intent.toml").write_text(f'step = "x"\npurpose = "care"\n[outputs.out]\n{output}')
        program = "import os, shutil, sys; shutil.copy(sys.argv[1], os.environ['COMITY_OUTPUT_OUT'])"
        copy = (sys.executable, "-c", program, str(temp_dir / f"raw.{file_format}"))
        arguments = ["exec", "--home", str(home.path), "--intent", str(temp_dir / "intent.toml"), "--", *copy]
        process = ComityProcess(arguments, build_clean_environment(), stdout=PIPE, stderr=PIPE)
        _, errors = process.communicate()
        assert process.returncode == status, errors
        return errors

    def test(home: NodeDirectory) -> None:
        withdraw(home, temp_dir, 4)
        pq.write_table(build_input_table(), temp_dir / "raw.parquet")
        pyarrow.csv.write_csv(build_input_table(), temp_dir / "raw.csv")
        errors = run(home, "csv", 'beyond_permit = "discard"', status=1)
        assert "only Comity can do" in errors
        for file_format, rows in (("parquet", read_parquet_rows), ("csv", read_csv_rows)):
            run(home, file_format)
            assert rows(temp_dir / f"x.{file_format}") == build_expected_rows(
                derive_data_key(home, "pseudonym care")
            )
        assert "without_listed" in run_comity("withheld", "--home", home.path, "--json").output

    async with run_solo_node(temp_dir, policy=build_masking_policy()) as node:
        await in_thread(test, node.home)


async def test_owners_with_shared_key_produce_matching_pseudonyms(temp_dir: Path) -> None:
    def test(north: NodeDirectory, south: NodeDirectory) -> None:
        for home in (north, south):
            withdraw(home, home.path / "data", 4)
        result = materialize_value(
            north, build_files_manager(north, temp_dir), "released/a", build_input_table()
        )
        assert "before the work" in result
        assert "comity key share survival_study" in result
        key_file = temp_dir / "study.key"
        assert not run_comity(
            "key", "share", "survival_study", "--out", key_file, "--home", north.path
        ).errors
        mistyped_result = run_comity(
            "key", "share", "survival", "--out", temp_dir / "other.key", "--home", north.path
        )
        assert (
            "'survival' was not found in any active policy or credential; known purposes: survival_study"
            in mistyped_result.errors
        )
        assert key_file.stat().st_mode & 0o077 == 0
        run_comity("key", "import", key_file, "--home", south.path)
        key = load_shared_key(north, "survival_study")
        for home in (north, south):
            assert materialize_value(
                home, build_files_manager(home, home.path / "data"), "released/a", build_input_table()
            ).success
            assert read_parquet_rows(home.path / "data/released/a.parquet") == build_expected_rows(key)
            assert not any(
                key in path.read_bytes() or key.hex().encode() in path.read_bytes()
                for path in home.path.glob("store*")
            )
        run_comity(
            "key", "share", "survival_study", "--new", "--out", temp_dir / "new.key", "--home", north.path
        )
        assert (
            "a different key"
            in run_comity("key", "import", temp_dir / "new.key", "--home", south.path, status=2).errors
        )
        key_file.write_text(key_file.read_text().replace(key.hex(), key[::-1].hex()))
        assert (
            "has been modified"
            in run_comity("key", "import", key_file, "--home", south.path, status=2).errors
        )
        write_backup(south, temp_dir / "backup")
        (temp_dir / "restored").mkdir()
        unpack_backup(temp_dir / "backup", NodeDirectory(temp_dir / "restored"))
        assert load_shared_key(NodeDirectory(temp_dir / "restored"), "survival_study") == key

    async with run_connected_nodes(
        create_coalition(temp_dir, (NORTH, SOUTH), policy=build_masking_policy("shared"))
    ) as nodes:
        for node in nodes.values():
            await publish_automation_credential(node)
        await in_thread(test, nodes[NORTH].home, nodes[SOUTH].home)


async def test_asset_with_withdrawal_filter_is_quarantined_instead_of_rolled_back(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=build_masking_policy()) as node:
        await in_thread(withdraw, node.home, temp_dir)
        for name, expected in (("plain/a", "rolled_back"), ("released/a", "quarantined")):
            for run in ("1", "2"):
                outputs = [OutputSpec(name, media_type="text/csv", reversible=True)]
                request = build_step_request(name, run=run, purpose="care", context=CONTEXT, outputs=outputs)
                await record(node, await submit_step(node, request), run.encode())
            version = (await command(node, "lineage", "show", name, "--json")).json["target"]
            await command(node, "verification", "publish", name, "--failed", "--check", "wrong")
            lineage = (await command(node, "lineage", "show", version, "--json")).json
            assert lineage["actuations"][0]["state"] == expected
