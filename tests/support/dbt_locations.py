"""Writes dbt projects and builds Dagster code locations for them, for tests that use `dagster-dbt`."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import dagster as dg
from dagster_dbt import DbtCliResource, dbt_assets
from dagster_dbt.core import dbt_cli_invocation, resource
from dbt_common.tests import enable_test_caching

from comity.steps.dbt import inspection_process
from dbt_processes import DBT, DbtProcess, run_dbt

UNREACHABLE_PROXY = "http://127.0.0.1:9"
"""A value for `HTTPS_PROXY` at which nothing listens. It keeps dbt from checking online for updates when Dagster
queries dbt's version.
"""


def use_forked_dbt(monkeypatch: Any) -> None:
    """Make steps in this process run dbt offline, in forked processes that don't have to import dbt again."""
    monkeypatch.setenv("HTTPS_PROXY", UNREACHABLE_PROXY)
    # dagster-dbt also parses dbt's macros in this process. This makes dbt cache each parsed macro by its text.
    enable_test_caching()
    fake_subprocess = SimpleNamespace(Popen=DbtProcess, PIPE=subprocess.PIPE, STDOUT=subprocess.STDOUT)
    monkeypatch.setattr(dbt_cli_invocation, "subprocess", fake_subprocess)
    monkeypatch.setattr(inspection_process, "subprocess", fake_subprocess)
    # A governed step must not start dbt to query its version.
    monkeypatch.delattr(resource, "check_output")


def write_project(folder: Path, files: dict[str, str], target: str = "") -> Path:
    """Write a dbt project that contains `files`, parse it, and return the path of its manifest."""
    target = target or f"type: duckdb\n      path: {folder / 'study.duckdb'}\n      threads: 2"
    all_files = {
        "dbt_project.yml": "name: study\nprofile: study\nversion: '1.0'\nflags: {send_anonymous_usage_stats: false}\n",
        "profiles.yml": f"study:\n  target: dev\n  outputs:\n    dev:\n      {target}\n",
        **files,
    }
    for name, text in all_files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    run_dbt([DBT, "parse", "--quiet"], folder).check_returncode()
    return folder / "target/manifest.json"


def build_dbt_definitions(
    manifest: Path, *command: str, selects: bool = True, exclude: str | None = None
) -> dg.Definitions:
    """Build typical Dagster definitions for a dbt project, with one step for the whole project."""

    @dbt_assets(manifest=manifest, exclude=exclude)
    def study(context: dg.AssetExecutionContext, dbt: DbtCliResource) -> Iterator[Any]:
        yield from dbt.cli([*(command or ("build",))], context=context if selects else None).stream()

    return dg.Definitions(
        assets=[study],
        resources={"dbt": DbtCliResource(project_dir=str(manifest.parents[1]), dbt_executable=DBT)},
    )
