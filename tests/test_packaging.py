"""Tests the wheel built from the sdist, installed in a clean environment without extras or with `tables`.

The wheel is deliberately built from the sdist: symlinked directories that a direct build follows can be silently lost
in the sdist. These tests need access to the package index.
"""

from __future__ import annotations

import dataclasses
import json
import os
import resource
import shutil
import signal
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from example_project import add_column_allowlist
from in_process_nodes import create_short_temp_dir
from local_nodes import find_local_node_pids
from terminal import Terminal
from transcripts import DocumentedFile, iter_page_steps

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = ("protocol", "attestation", "gossip", "libraries", "node", "steps", "dagster_bridge")
EXTRAS_ONLY = ("dagster", "hypercorn", "libp2p", "pandas", "pyarrow", "starlette", "trio")
HELP_FLOORS_MAX = 2.2
"""The half second that help may take, in imports of what draws it, which are 0.2 s of CPU. It is 1.4 of them."""

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("packaging")]


@dataclasses.dataclass(frozen=True)
class Installation:
    """A wheel, the sdist that it came from, and an environment that holds it and its dependencies."""

    sdist: Path
    wheel: Path
    programs: Path
    working_dir: Path

    def run(self, program: str, *arguments: str) -> str:
        """Run a program of the environment outside of the repository and return what it printed."""
        result = subprocess.run(
            [str(self.programs / program), *arguments],
            cwd=self.working_dir,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    def measure_cpu_time(self, program: str, *arguments: str) -> float:
        """The CPU time of a run, in seconds."""
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        self.run(program, *arguments)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime - before.ru_utime + after.ru_stime - before.ru_stime


def run_uv(*arguments: str | Path) -> None:
    result = subprocess.run(
        [str(ROOT / "scripts/_uv"), *map(str, arguments)], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr


def find_single_file(folder: Path, pattern: str) -> Path:
    (path,) = folder.glob(pattern)
    return path


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    directory = tmp_path_factory.mktemp("packaging")
    tree = directory / "tree"
    ignore = shutil.ignore_patterns("__pycache__", "*.egg-info")
    for folder in ("src", *PACKAGES):
        shutil.copytree(ROOT / folder, tree / folder, symlinks=True, ignore=ignore)
    for file in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy2(ROOT / file, tree)
    run_uv("build", "--quiet", "--python", sys.executable, "--out-dir", directory / "dist", tree)
    wheel = find_single_file(directory / "dist", "*.whl")
    run_uv("venv", "--quiet", "--python", sys.executable, directory / "venv")
    run_uv("pip", "install", "--quiet", "--python", directory / "venv/bin/python", wheel)
    working_dir = directory / "elsewhere"
    working_dir.mkdir()
    return Installation(
        find_single_file(directory / "dist", "*.tar.gz"), wheel, directory / "venv/bin", working_dir
    )


def test_wheel_contains_every_module_under_comity_package(installation: Installation) -> None:
    names = set(zipfile.ZipFile(installation.wheel).namelist())
    assert {name.split("/")[0].split("-")[0] for name in names} == {"comity"}
    source_files = {
        f"comity/{p.relative_to(ROOT)}" for package in PACKAGES for p in (ROOT / package).rglob("*.py")
    }
    # A browser asks an installed node for these.
    page = {f"comity/{p.relative_to(ROOT)}" for p in (ROOT / "node/web_ui/static").iterdir()}
    assert page <= names
    assert {"comity/node/messages/causes.json", "comity/node/maintenance/comity-node.service"} <= names
    assert "comity/node/web_ui/static/app.js" in page
    assert source_files | {"comity/__init__.py", "comity/py.typed"} <= names


def test_stale_module_from_earlier_build_is_removed() -> None:
    left = ROOT / "build/lib/comity/deleted_since.py"
    left.parent.mkdir(parents=True, exist_ok=True)
    left.touch()
    run_uv("--version")
    assert not left.exists()


def test_distributions_include_license_and_sdist_includes_readme(installation: Installation) -> None:
    wheel = [name.rpartition("/")[2] for name in zipfile.ZipFile(installation.wheel).namelist()]
    with tarfile.open(installation.sdist) as archive:
        sdist = [name.rpartition("/")[2] for name in archive.getnames()]
    assert "LICENSE" in wheel
    assert {"LICENSE", "README.md", "pyproject.toml"} <= set(sdist)


def test_protocol_and_attestation_import_without_extras(installation: Installation) -> None:
    """All of protocol and attestation imports without extras, and nothing that belongs to one is there."""
    program = f"""
import importlib, importlib.util, json, pkgutil
import comity, comity.protocol, comity.attestation
imported = [
    importlib.import_module(found.name).__name__
    for package in (comity.protocol, comity.attestation)
    for found in pkgutil.walk_packages(package.__path__, package.__name__ + ".")
]
present = [name for name in {(*PACKAGES, *EXTRAS_ONLY)!r} if importlib.util.find_spec(name)]
print(json.dumps({{"file": comity.__file__, "imported": imported, "present": present}}))
"""
    report = json.loads(installation.run("python", "-c", program))
    assert report["present"] == []
    assert not Path(report["file"]).is_relative_to(ROOT)
    expected = {
        ".".join(("comity", *path.relative_to(ROOT).with_suffix("").parts))
        for package in ("protocol", "attestation")
        for path in (ROOT / package).rglob("*.py")
        if path.stem != "__init__"
    }
    assert expected <= set(report["imported"])


def test_client_imports_without_extras(installation: Installation) -> None:
    installation.run("python", "-c", "import comity.node.client")


def test_cli_help_starts_quickly(installation: Installation) -> None:
    """It costs little more than what draws it, by turns in one run: a machine of another speed changes both."""
    assert "Usage" in installation.run("comity", "--help")
    ratios = (
        installation.measure_cpu_time("comity", "--help")
        / installation.measure_cpu_time("python", "-c", "import typer.main, typer.rich_utils")
        for _ in range(4)
    )
    assert any(ratio < HELP_FLOORS_MAX for ratio in ratios)


def test_import_error_reports_missing_extra(installation: Installation) -> None:
    program = "import comity\ntry: comity.step\nexcept ImportError as error: print(error)"
    assert "comity[tables]" in installation.run("python", "-c", program)


# The extra `tables`


def test_dagster_extra_includes_tables_extra() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert set(extras["tables"]) == set(extras["dagster"]) & set(extras["dbt"])


@pytest.fixture(scope="module")
def with_tables(installation: Installation) -> Path:
    """The programs of an environment with the extra `tables` alone."""
    environment = installation.working_dir.with_name("tables")
    run_uv("venv", "--quiet", "--python", sys.executable, environment)
    run_uv(
        "pip", "install", "--quiet", "--python", environment / "bin/python", f"{installation.wheel}[tables]"
    )
    for name in ("dagster", "libp2p", "duckdb"):
        assert not list(environment.glob(f"lib/*/site-packages/{name}"))
    return environment / "bin"


@pytest.fixture
def terminal(with_tables: Path) -> Iterator[Terminal]:
    with create_short_temp_dir() as directory:
        (directory / "project").mkdir()
        shell = Terminal(directory / "project")
        shell.type(f"export PATH={with_tables}:$PATH XDG_STATE_HOME={directory}/state")
        yield shell
        shell.close()
        for pid in find_local_node_pids(directory):
            os.kill(pid, signal.SIGKILL)


INTENT = """
step = "again"
inputs.export = { asset = "partner_export", file = "data/partner_export.parquet" }
outputs.again = { asset = "partner_export", file = "data/again.parquet", format = "parquet", partition = "again" }
"""
COPY_SCRIPT = """
import os, shutil
shutil.copy(os.environ["COMITY_INPUT_EXPORT"], os.environ["COMITY_OUTPUT_AGAIN"])
"""


def test_python_example_runs_without_dagster_on_local_and_production_nodes(terminal: Terminal) -> None:
    example = (ROOT / "docs/python.md").read_text().partition("## Airflow and Prefect")[0]
    for step in iter_page_steps(example):
        if isinstance(step, DocumentedFile):
            (terminal.folder / step.name).write_text(step.text)
        else:
            step.assert_output_matches(terminal.type(step.command))
            if "policy template" in step.command:
                add_column_allowlist(example, terminal.folder / "comity/policy.toml")
    assert not (terminal.folder / "data").exists()

    terminal.type(f"export COMITY_HOME={terminal.folder.parent}/home")
    assert "comity audit-mode start" in terminal.type("comity init clinic.example")
    terminal.type("comity node start")
    assert "restrict ('email', 'patient_id')" in terminal.type("python export.py")
    (terminal.folder / "again.toml").write_text(INTENT)
    (terminal.folder / "again.py").write_text(COPY_SCRIPT)
    terminal.type("comity exec --intent again.toml -- python again.py")
    assert (terminal.folder / "data/again.parquet").exists()
    assert "comity[tables,duckdb]" in terminal.type("COMITY_STORE=study.duckdb python export.py", status=1)
