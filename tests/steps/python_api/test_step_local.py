"""Tests `comity.step` with a developer's local node.

The documented example is run against a local node in `tests/test_packaging.py`.
"""

from __future__ import annotations

import os
import signal

import dagster as dg
import pandas as pd
import polars as pl
import pytest

import comity
from comity.dagster_bridge import govern
from comity.node.client.local_node import find_local_node_for_code
from command_line import run_comity as command
from in_process_nodes import create_short_temp_dir
from local_nodes import find_local_node_pids
from script_clinic import (
    NAMES,
    NO_NAMES,
    POLICY,
    build_patients_table,
    read_all_files,
    run_copy_step,
    run_source_step,
)
from study_coalitions import BASE

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.xdist_group("step_local"),
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
]


@pytest.fixture(scope="module")
def project():
    """A project with rules. Its local node ends with the tests."""
    with create_short_temp_dir() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("COMITY_LOCAL", "1")
        patch.setenv("XDG_STATE_HOME", str(directory / "state"))
        (directory / "project/comity").mkdir(parents=True)
        (directory / "project/comity/policy.toml").write_text(POLICY)
        (directory / "project/comity/policy.cedar").write_text(BASE + NO_NAMES)
        patch.chdir(directory / "project")
        yield directory / "project"
        for pid in find_local_node_pids(directory):
            os.kill(pid, signal.SIGKILL)


@pytest.fixture
def step_options(project):
    run_source_step("patients", code_root=project)
    return {"code_root": project}


def test_outputs_go_to_local_node_directory_regardless_of_location(project, step_options):
    files_before = read_all_files()
    saved_tables = []
    locations = [
        {},
        {"store": "study.duckdb"},
        {"file": "out.csv"},
        {"load": build_patients_table, "save": saved_tables.append},
    ]
    for location in locations:
        asset = comity.Asset("released", **location)
        assert run_copy_step("patients", asset, **step_options).versions[0].columns_withheld == ("name",)
        assert run_copy_step(asset, "own/next", **step_options).versions[0].columns == ("days",)
    run_source_step("free", **step_options)
    assert (read_all_files(), saved_tables) == (files_before, [])
    assert NAMES[0].encode() not in (find_local_node_for_code(project).data_dir / "released").read_bytes()


def test_accepts_written_file_and_lazy_frame(step_options, tmp_path):
    build_patients_table().to_csv(tmp_path / "written.csv", index=False)
    for table in (
        comity.WrittenFile(tmp_path / "written.csv"),
        pl.from_pandas(build_patients_table()).lazy(),
    ):
        assert run_source_step("own/taken", table, **step_options).versions[0].rows == 3
        assert run_copy_step("own/taken", "own/next", **step_options).versions[0].rows == 3


def test_input_unknown_to_local_node_is_read_from_location_or_sample(project, step_options, tmp_path, caplog):
    build_patients_table().to_parquet(tmp_path / "real.parquet")
    assert run_copy_step(
        comity.Asset("own/real", file=tmp_path / "real.parquet"), "own/next", **step_options
    ).versions
    assert "read without verification" in caplog.text
    with pytest.raises(comity.InputMissing, match="comity/samples"):
        run_copy_step("south.example/released", "own/next", **step_options)
    (project / "comity/samples/south.example").mkdir(parents=True)
    (project / "comity/samples/south.example/released.csv").write_text("days\n1\n")
    assert run_copy_step("south.example/released", "own/next", **step_options).versions[0].rows == 1


def test_code_review_rules_are_skipped_with_single_warning(project, step_options, caplog):
    rule = '@id("read") @mode("defer") @reason("unread") @needs("code_review") forbid(principal, action, resource);'
    (project / "comity/policy.cedar").write_text(f"{BASE}{rule}{NO_NAMES}")
    for _ in range(2):
        assert run_copy_step("patients", "released", **step_options).versions[0].columns_withheld == ("name",)
    assert caplog.text.count("skips rules that require a code review") == 1


def test_tampered_result_is_not_unpickled(project, step_options):
    (find_local_node_for_code(project).data_dir / "patients").write_bytes(b"no pickle")
    with pytest.raises(comity.ReadRefused):
        run_copy_step("patients", "released", **step_options)


@pytest.mark.quick
@pytest.mark.parametrize("partition", ["", "a"])
@pytest.mark.mostly_slow(2)
def test_script_and_dagster_share_results_and_lineage(project, step_options, partition):
    parts = {"partitions_def": dg.StaticPartitionsDefinition(["a"])} if partition else {}
    first = f"first{partition}"
    second = f"second{partition}"

    @dg.asset(key=["own", first], **parts)
    def never_run() -> pd.DataFrame:
        raise NotImplementedError

    @dg.asset(key=["own", second], ins={"table": dg.AssetIn(never_run.key)}, **parts)
    def passed_on(table: pd.DataFrame) -> pd.DataFrame:
        return table

    run_copy_step("patients", comity.Asset(f"own/{first}", partition=partition), **step_options)
    governed = govern(dg.Definitions(assets=[never_run, passed_on]), **step_options)
    job = governed.resolve_implicit_global_asset_job_def()
    assert job.execute_in_process(asset_selection=[passed_on.key], partition_key=partition or None).success
    step = run_copy_step(comity.Asset(f"own/{second}", partition=partition), "released", **step_options)
    assert step.versions[0].columns_withheld == ("name",)
    lineage = command(
        "lineage", "show", "released", "--home", find_local_node_for_code(project).home, "--json"
    ).json
    assert len(lineage["actuations"]) == 4


def test_node_commands_find_the_local_node_and_stop_ends_it(project, step_options, monkeypatch):
    monkeypatch.setenv("HOME", str(project.parent))
    home = str(find_local_node_for_code(project).home)
    assert command("config", "check", "--json").json["home"] == home
    assert command("node", "doctor", "--json", status=None).json["home"] == home
    assert f"--home {home}" in command("waive", "--asset", "released", status=2).errors
    assert command("node", "stop", "--json").json == {"home": home, "stopped": True}
    assert command("node", "stop", "--json").json == {"home": home, "stopped": False}
    assert command("node", "status", "--json").json["node"], "a query restarts the node"
