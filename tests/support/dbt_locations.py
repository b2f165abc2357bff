"""dbt projects that tests write, and run through `dagster-dbt`."""

import subprocess
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import dagster as dg
from dagster_dbt import DbtCliResource, dbt_assets
from dagster_dbt.core import dbt_cli_invocation, resource
from dbt_common.tests import enable_test_caching

from dbt_processes import DBT, DbtProcess, run_dbt

UNREACHABLE_PROXY = "http://127.0.0.1:9"
"""For `HTTPS_PROXY`: nobody listens there. When Dagster asks dbt for its version, dbt looks online for newer ones."""


def stub_dbt_version() -> None:
    """Keep ungoverned steps from starting dbt to ask for its version, as governed steps do."""
    version = resource.version.parse(metadata.version("dbt-core"))
    DbtCliResource._cli_version = property(lambda _: version)


def use_forked_dbt(monkeypatch: Any) -> None:
    """Let steps of this process run dbt offline, and without importing it each time."""
    monkeypatch.setenv("HTTPS_PROXY", UNREACHABLE_PROXY)
    # dagster-dbt parses dbt's macros in this process, too. dbt then remembers each one by its text.
    enable_test_caching()
    fake_subprocess = SimpleNamespace(Popen=DbtProcess, PIPE=subprocess.PIPE, STDOUT=subprocess.STDOUT)
    monkeypatch.setattr(dbt_cli_invocation, "subprocess", fake_subprocess)
    # A governed step does not start dbt to ask for its version.
    monkeypatch.delattr(resource, "check_output")


def write_project(folder: Path, files: dict[str, str], target: str = "") -> Path:
    """Write a project with these files, parse it, and return the path of its manifest."""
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


def build_dbt_definitions(manifest: Path, *command: str, selects: bool = True) -> dg.Definitions:
    """A code location as people write it, with one step for the whole project."""

    @dbt_assets(manifest=manifest)
    def study(context: dg.AssetExecutionContext, dbt: DbtCliResource) -> Iterator[Any]:
        yield from dbt.cli([*(command or ("build",))], context=context if selects else None).stream()

    return dg.Definitions(
        assets=[study],
        resources={"dbt": DbtCliResource(project_dir=str(manifest.parents[1]), dbt_executable=DBT)},
    )
