"""Tests the warning and the command for data that an asset leaves behind when its partitioning changes."""

from __future__ import annotations

import shlex
from pathlib import Path

import dagster as dg
import duckdb
import pandas as pd
import pytest

import comity
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from comity.steps.storage.interfaces import AssetPartition
from command_line import run_comity
from script_clinic import read_all_files, run_script_clinic, run_source_step

OLD, NEW = (pd.DataFrame({"note": [text]}) for text in ("old_zq", "new_zq"))


@pytest.fixture(autouse=True)
def project_cwd(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def clinic():
    with run_script_clinic() as script_clinic:
        yield script_clinic


def write(store, table, *partitions, path=("own", "my orders")):
    """Write a table to each partition, and return the commands that the warnings suggest."""
    warnings = []
    for slot in (AssetPartition(path, partition) for partition in partitions):
        store.write_ungoverned({slot: table})
        store.primary_storage.warn_about_leftover_data(slot, warnings.append)
    return list_commands(warnings)


def list_commands(messages):
    return [shlex.split(text.partition(": comity ")[2]) for text in messages if "node prune" in text]


def has_old_rows():
    return any(b"old_zq" in data for data in read_all_files().values())


@pytest.mark.parametrize("kind", ["files", "duckdb"])
@pytest.mark.parametrize(("before", "after"), [(("a", "B/c", "x" * 300, "y" * 225), ""), (("",), "a")])
def test_suggested_command_deletes_only_the_old_data(kind, before, after):
    store = comity.Files("my data", format="csv") if kind == "files" else comity.DuckDB("my data.duckdb")
    others = [AssetPartition(("own", "my orders", "nested"), "a"), AssetPartition(("own", "my orders.csv"))]
    for other in others:
        write(store, NEW, other.partition, path=other.path)
    assert write(store, OLD, *before) == []
    (command,) = write(store, NEW, after)
    assert not run_comity(*command, "--json").json["removed"]
    assert has_old_rows()
    run_comity(*command, "--yes")
    assert not has_old_rows()
    for slot in (*others, AssetPartition(("own", "my orders"), after)):
        store.primary_storage.read_current(slot, "")
    if kind == "duckdb":
        with duckdb.connect(store.database) as connection:
            assert connection.sql('select note from own."my orders"').fetchall() == [("new_zq",)]
    assert write(store, NEW, after) == []

    # After another change of partitioning, the same command would delete the current data.
    assert write(store, OLD, before[0])
    assert run_comity(*command, "--yes", "--json", status=None).json["error"]
    assert has_old_rows()


def test_files_that_the_store_did_not_write_are_not_leftovers():
    Path("data/orders/partition=2020").mkdir(parents=True)
    for name in ("orders.csv", "orders/partition=2020/part-0.parquet", "orders/readme.txt"):
        Path("data", name).write_text("mine")
    files_before = read_all_files()
    store = comity.Files("data")
    assert write(store, OLD, "", path=("orders",)) == []
    for partition in ("a", ""):
        run_comity(*write(store, NEW, partition, path=("orders",))[0], "--yes")
    assert read_all_files().keys() == {*files_before, "data/orders.parquet"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["own/orders", "ungoverned"])
def test_script_is_warned_and_earlier_versions_are_deleted(clinic, name, caplog, monkeypatch):
    monkeypatch.setenv("COMITY_HOME", str(clinic.node.home))
    store = comity.Files("data", format="csv")
    for table, partition in ((OLD, "a"), (OLD, "a"), (NEW, "")):
        run_source_step(comity.Asset(name, partition=partition), table, store=store)
    (command,) = list_commands(caplog.messages)
    # A worker has the data, but no node directory.
    monkeypatch.setenv("COMITY_NODE", "https://127.0.0.1:1")
    run_comity(*command, "--yes")
    assert not has_old_rows()
    assert not Path("data", name).exists()


@pytest.mark.slow
@pytest.mark.parametrize("key", [["own", "daily"], ["free"]])
@pytest.mark.parametrize("kind", ["files", "duckdb"])
def test_dagster_run_warns_about_old_partitions(clinic, key, kind, monkeypatch):
    manager = (
        GovernedFilesIOManager(base="data")
        if kind == "files"
        else GovernedDuckDBIOManager(database="a.duckdb")
    )
    monkeypatch.setenv("COMITY_HOME", str(clinic.node.home))

    def run(partition):
        @dg.asset(key=key, partitions_def=dg.StaticPartitionsDefinition(["a"]) if partition else None)
        def table():
            return NEW

        defs = dg.Definitions([table], resources={"io_manager": manager})
        job = govern(defs, code_root=Path(__file__).parent).resolve_implicit_global_asset_job_def()
        with dg.DagsterInstance.ephemeral() as instance:
            result = job.execute_in_process(instance=instance, partition_key=partition)
            return list_commands(entry.user_message for entry in instance.all_logs(result.run_id))

    assert run("a") == []
    run_comity(*run(None)[0], "--yes")
    assert run(None) == []
