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
from command_line import run_comity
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
def quiet():
    with capture_logs():
        yield


def make(home: NodeDirectory, store: Any, name: str, value: Any, purpose="survival_study", **metadata) -> Any:
    ran = []

    @dg.asset(key=name.split("/"), metadata={f"comity/{key}": each for key, each in metadata.items()})
    def asset() -> Any:
        ran.append(True)
        return value

    govern(dg.Definitions([asset]), home=home.path, purpose=purpose, wait_max_s=10.0)
    result = dg.materialize([asset], resources={"io_manager": store}, raise_on_error=False)
    return (
        result
        if result.success
        else f"{'after' if ran else 'before'} the work: {get_step_failure(result, name.replace('/', '__'))}"
    )


def files(home: NodeDirectory, base: Path, **options: Any) -> GovernedFilesIOManager:
    return GovernedFilesIOManager(base=str(base), home=str(home.path), **options)


def withdraw(home: NodeDirectory, base: Path, *ids: int) -> None:
    listed = pd.DataFrame({"patient": pd.array(ids, "int64")})
    assert make(home, files(home, base), "plain/withdrawals", listed, subject="patient").success


def parquet_rows(path: Path) -> Any:
    return normalize_rows(row.values() for row in pq.read_table(path).to_pylist())


def csv_rows(path: Path) -> Any:
    return normalize_rows(list(csv.reader(path.read_text().splitlines()))[1:])


def database_rows(path: Path, table: str) -> Any:
    with duckdb.connect(path) as connection:
        return normalize_rows(connection.sql(f"SELECT id, born, zip, cost, notes FROM {table}").fetchall())


async def test_every_store_writes_same_masked_values(place: Path) -> None:
    def test(home: NodeDirectory) -> None:
        withdraw(home, place, 4)
        stores = {
            "a": files(home, place),
            "b": files(home, place, format="csv"),
            "c": GovernedDuckDBIOManager(database=str(place / "governed.duckdb"), home=str(home.path)),
            "d": dg.FilesystemIOManager(base_dir=str(place)),
            "e": DuckDBPandasIOManager(database=str(place / "plain.duckdb")),
        }
        results = [
            make(home, store, f"released/{name}", build_input_table().to_pandas())
            for name, store in stores.items()
        ]
        assert [each for each in results if isinstance(each, str)] == []
        key = derive_data_key(home, "pseudonym survival_study")
        assert parquet_rows(place / "released/a.parquet") == build_expected_rows(key)
        assert csv_rows(place / "released/b.csv") == build_expected_rows(key)
        assert database_rows(place / "governed.duckdb", "released.c") == build_expected_rows(key)
        assert normalize_rows(
            pickle.loads((place / "released/d").read_bytes()).values  # noqa: S301
        ) == build_expected_rows(key)
        assert database_rows(place / "plain.duckdb", "released.e") == build_expected_rows(key)
        said = results[0].asset_materializations_for_node("released__a")[0].metadata
        assert said["comity/rows_withheld"].value == 4
        assert key.hex() not in str(said)
        made = run_comity("lineage", "show", "released/a", "--home", home.path, "--json").json["actuations"]
        assert [each["asset"] for each in made] == [f"{NORTH}/released/a", f"{NORTH}/plain/withdrawals"]
        record = run_comity("record", "show", made[0]["actuation"], "--home", home.path, "--json").json
        assert record["body"]["pseudonym_keys"] == [compute_pseudonym_key_id(key).hex()]
        words = ("--asset", "released/a", "--purpose", "care", "--home", home.path)
        assert (
            "replace id with a purpose-specific pseudonym" in run_comity("intent", "explain", *words).output
        )
        # Another purpose has other pseudonyms, and the next version follows the list.
        withdraw(home, place)
        assert make(home, stores["a"], "released/a", build_input_table(), "care").success
        rows = parquet_rows(place / "released/a.parquet")
        assert [row[1] for row in rows] == ["1970", "1984", "1990"]
        assert (
            rows[1:]
            == build_expected_rows(derive_data_key(home, "pseudonym care"))
            != build_expected_rows(key)
        )

    async with run_solo_node(place, policy=build_masking_policy()) as house:
        await in_thread(test, house.home)


async def test_step_with_missing_filter_list_or_invalid_column_writes_nothing(place: Path) -> None:
    def test(home: NodeDirectory) -> None:
        store = files(home, place)
        said = run_comity(
            "intent", "explain", "--asset", "released/a", "--purpose", "care", "--home", home.path, status=1
        )
        assert "defer" in said.output
        assert "plain/withdrawals" in said.output
        assert "before the work" in make(home, store, "released/a", build_input_table())
        assert make(home, store, "plain/withdrawals", pd.DataFrame({"id": [1]})).success
        said = make(home, store, "released/a", build_input_table())
        assert "before the work" in said
        assert "has no data subject index" in said
        withdraw(home, place)
        for column, values, why in (("zip", [1067] * 6, "leading zeros"), ("id", [0.5] * 6, "not a string")):
            said = make(home, store, "released/a", build_input_table().to_pandas().assign(**{column: values}))
            assert f"'{column}'" in said
            assert why in said
        assert not (place / "released/a.parquet").exists()

    async with run_solo_node(place, policy=build_masking_policy()) as house:
        await in_thread(test, house.home)


async def test_exec_restricts_output_of_command_unaware_of_permit(place: Path) -> None:
    def run(home: NodeDirectory, form: str, setting: str = "", status: int = 0) -> Any:
        output = f'asset = "released/x"\nfile = "x.{form}"\nformat = "{form}"\n{setting}'
        (place / "intent.toml").write_text(f'step = "x"\npurpose = "care"\n[outputs.out]\n{output}')
        program = "import os, shutil, sys; shutil.copy(sys.argv[1], os.environ['COMITY_OUTPUT_OUT'])"
        copy = (sys.executable, "-c", program, str(place / f"raw.{form}"))
        words = ["exec", "--home", str(home.path), "--intent", str(place / "intent.toml"), "--", *copy]
        process = ComityProcess(words, build_clean_environment(), stdout=PIPE, stderr=PIPE)
        _, errors = process.communicate()
        assert process.returncode == status, errors
        return errors

    def test(home: NodeDirectory) -> None:
        withdraw(home, place, 4)
        pq.write_table(build_input_table(), place / "raw.parquet")
        pyarrow.csv.write_csv(build_input_table(), place / "raw.csv")
        said = run(home, "csv", 'beyond_permit = "discard"', status=1)
        assert "only Comity can do" in said
        for form, rows in (("parquet", parquet_rows), ("csv", csv_rows)):
            run(home, form)
            assert rows(place / f"x.{form}") == build_expected_rows(derive_data_key(home, "pseudonym care"))
        assert "without_listed" in run_comity("withheld", "--home", home.path, "--json").output

    async with run_solo_node(place, policy=build_masking_policy()) as house:
        await in_thread(test, house.home)


async def test_owners_with_shared_key_produce_matching_pseudonyms(place: Path) -> None:
    def test(north: NodeDirectory, south: NodeDirectory) -> None:
        for home in (north, south):
            withdraw(home, home.path / "data", 4)
        said = make(north, files(north, place), "released/a", build_input_table())
        assert "before the work" in said
        assert "comity key share survival_study" in said
        handed = place / "study.key"
        assert not run_comity("key", "share", "survival_study", "--out", handed, "--home", north.path).errors
        mistyped = run_comity("key", "share", "survival", "--out", place / "other.key", "--home", north.path)
        assert (
            "'survival' was not found in any active policy or credential; known purposes: survival_study"
            in mistyped.errors
        )
        assert handed.stat().st_mode & 0o077 == 0
        run_comity("key", "take", handed, "--home", south.path)
        key = load_shared_key(north, "survival_study")
        for home in (north, south):
            assert make(home, files(home, home.path / "data"), "released/a", build_input_table()).success
            assert parquet_rows(home.path / "data/released/a.parquet") == build_expected_rows(key)
            assert not any(
                key in each.read_bytes() or key.hex().encode() in each.read_bytes()
                for each in home.path.glob("store*")
            )
        run_comity(
            "key", "share", "survival_study", "--new", "--out", place / "new.key", "--home", north.path
        )
        assert (
            "a different key"
            in run_comity("key", "take", place / "new.key", "--home", south.path, status=2).errors
        )
        handed.write_text(handed.read_text().replace(key.hex(), key[::-1].hex()))
        assert "has been modified" in run_comity("key", "take", handed, "--home", south.path, status=2).errors
        write_backup(south, place / "backup")
        (place / "restored").mkdir()
        unpack_backup(place / "backup", NodeDirectory(place / "restored"))
        assert load_shared_key(NodeDirectory(place / "restored"), "survival_study") == key

    async with run_connected_nodes(
        create_coalition(place, (NORTH, SOUTH), policy=build_masking_policy("shared"))
    ) as houses:
        for house in houses.values():
            await publish_automation_credential(house)
        await in_thread(test, houses[NORTH].home, houses[SOUTH].home)


async def test_asset_with_withdrawal_filter_is_quarantined_instead_of_rolled_back(place: Path) -> None:
    async with run_solo_node(place, policy=build_masking_policy()) as house:
        await in_thread(withdraw, house.home, place)
        for name, expected in (("plain/a", "rolled_back"), ("released/a", "quarantined")):
            for run in ("1", "2"):
                outputs = [OutputSpec(name, media_type="text/csv", reversible=True)]
                form = build_step_request(name, run=run, purpose="care", context=CONTEXT, outputs=outputs)
                await record(house, await submit_step(house, form), run.encode())
            version = (await command(house, "lineage", "show", name, "--json")).json["target"]
            await command(house, "verification", "publish", name, "--failed", "--check", "wrong")
            said = (await command(house, "lineage", "show", version, "--json")).json
            assert said["actuations"][0]["state"] == expected
