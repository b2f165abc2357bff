"""Tests that the dbt command of a governed step reuses dbt's partial parse, and warns if it replaces dbt 2."""

import subprocess
from pathlib import Path

import dagster as dg
import pytest
from dagster_dbt import DbtCliResource
from dagster_dbt.core import resource

from comity.dagster_bridge.introspection import dbt_executable
from comity.dagster_bridge.introspection.dbt_executable import is_dbt_2
from dagster_runs import get_materialization_metadata
from dbt_locations import build_dbt_definitions, use_forked_dbt, write_project
from dbt_processes import DBT
from warehouse_clinic import materialize_governed, run_warehouse_clinic

pytestmark = [
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
    pytest.mark.xdist_group("dbt"),
]

FILES = {"models/one.sql": "{{ config(schema='own') }} select 1 as n"}


def write_executable(path: Path, script: str) -> str:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edit", "options", "expected"),
    [
        ("", (), "Nothing changed, skipping partial parsing"),
        (" where true", (), "0 files added, 1 files changed"),
        ("", ("--vars", "{a: 1}"), "Unable to do partial parsing"),
    ],
)
def test_governed_run_reuses_partial_parse_like_ungoverned_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, edit: str, options: tuple[str, ...], expected: str
) -> None:
    use_forked_dbt(monkeypatch)
    monkeypatch.setattr(resource, "check_output", lambda _: b"1.11.0", raising=False)
    defs = build_dbt_definitions(write_project(tmp_path, FILES), "build", *options)
    (tmp_path / "models/one.sql").write_text(FILES["models/one.sql"] + edit)
    dg.materialize(defs.assets, resources=defs.resources)
    with run_warehouse_clinic() as node:
        result = materialize_governed(node, defs.assets, resources=defs.resources)
    assert get_materialization_metadata(result)["own/one"]["comity/content"] == "bound"
    assert [expected in log.read_text() for log in tmp_path.glob("target/*/dbt.log")] == [True, True]


@pytest.mark.slow
@pytest.mark.parametrize("has_fusion", [True, False])
def test_run_warns_only_if_dbt_2_was_chosen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *, has_fusion: bool
) -> None:
    use_forked_dbt(monkeypatch)
    defs = build_dbt_definitions(write_project(tmp_path, FILES))
    if has_fusion:
        write_executable(tmp_path / "dbtf", "exit 1")
    monkeypatch.setenv("PATH", f"{tmp_path}:{Path(DBT).parent}", prepend=":")
    # dagster-dbt looks up its default executable on import, so repeat the lookup.
    dbt = DbtCliResource(tmp_path, dbt_executable=resource._get_dbt_executable.__wrapped__())
    with run_warehouse_clinic() as node:
        result = materialize_governed(node, defs.assets, resources={"dbt": dbt})
    assert get_materialization_metadata(result)["own/one"]["comity/content"] == "bound"
    assert capsys.readouterr().err.count("is dbt 2 (Fusion)") == has_fusion


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("echo dbt-fusion 2.0.0-preview.45", True),
        ("echo 'installed: 1.11.2, latest: 2.0.1'", False),
        ("echo unknown", False),
        ("exit 1", False),
    ],
)
def test_unrecognized_executable_is_identified_by_version(
    tmp_path: Path, script: str, *, expected: bool
) -> None:
    assert is_dbt_2(write_executable(tmp_path / "dbt", script)) == expected


def test_missing_or_hanging_executable_is_not_dbt_2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dbt_executable, "VERSION_TIMEOUT_S", 0.02)
    assert not is_dbt_2(str(tmp_path / "dbt"))
    assert not is_dbt_2(write_executable(tmp_path / "dbt", "echo 2.0.0; exec sleep 5"))


def test_dbt_1_is_recognized_without_starting_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(subprocess, "Popen")
    assert not is_dbt_2(DBT)


@pytest.mark.parametrize("packages", [["dbt_core-2.0.0b2"], ["dbt_core-1.12.8", "dbt_oss-2.0.8"]])
def test_dbt_2_is_recognized_with_the_launcher_of_dbt_1(tmp_path: Path, packages: list[str]) -> None:
    for package in packages:
        (tmp_path / f"lib/python3.13/site-packages/{package}.dist-info").mkdir(parents=True)
    (tmp_path / "bin").mkdir()
    assert is_dbt_2(write_executable(tmp_path / "bin/dbt", "# from dbt.cli.main import cli\necho dbt 2.0.0"))
