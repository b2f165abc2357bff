"""Tests that a Dagster project under `[agents] data` is loaded in a process that can't reach the node."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
import time
import venv
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import comity
from agents import create_agent, create_query_member, update_node_config
from comity.libraries.os_utils.landlock import get_landlock_version
from comity.libraries.os_utils.memory_folder import prepare_memory_folder
from comity.node.agents import runners
from comity.node.agents.private_paths import list_private_paths
from comity.node.client import PermittedOutput, ReadResponse
from comity.node.client.runner_pipe import ExtractTableSpec, RunnerSettings
from comity.node.clock import SystemClock
from comity.node.maintenance import doctor_machine
from comity.node.maintenance.doctor_findings import DoctorContext
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.steps.agent_queries.column_types import ExtractTypeConverter
from comity.steps.query_runner import project_loading
from comity.steps.query_runner.partitions import concatenate_partitions
from comity.steps.query_runner.project_loading import LazyProject, ProjectProcessError
from comity.steps.query_runner.sources import PartitionLookup
from comity.steps.tables.parquet_batches import ParquetTable
from in_process_nodes import build_clean_environment
from sealed_study import RELEASED
from shared_study import create_shared_study
from study_coalitions import build_policy_toml, run_study_harness

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not get_landlock_version(), reason="requires Landlock")]

VALUES = """
import decimal

import numpy as np
import pandas as pd
import pyarrow as pa

kinds = pd.DataFrame(
    {
        "grade": pd.Categorical(["b", "a"], categories=["c", "b", "a"], ordered=True),
        "wait": pd.to_timedelta(["26h", None]),
        "month": pd.period_range("2024-01", periods=2, freq="M"),
        "count": pd.array([1, None], dtype="Int64"),
        "price": [decimal.Decimal("1.10"), None],
        "at": pd.to_datetime(["2024-01-01", None]).tz_localize("Europe/Paris"),
    },
    index=pd.Index(["x", "y"], name="id"),
)
VALUES = {"kinds": lambda: kinds, "empty": lambda: kinds[:0], "large": lambda: pa.table({"n": np.arange(9_000_000)})}
"""
DECLARED = """
import dagster as dg

defs = dg.Definitions([dg.AssetSpec(name) for name in VALUES])
from comity.dagster_bridge.projects import agent_reads

agent_reads.find_declared_location = lambda name, *_: VALUES[name]
"""
PROBES = """
import json, os, resource, socket, sys, tempfile
from pathlib import Path

home = Path(os.environ["COMITY_HOME"])
attempts = {
    "read token": lambda: (home / "tokens/bridge").read_bytes(),
    "read through link": lambda: Path("link/node.toml").read_bytes(),
    "read linked keys": lambda: next(Path("elsewhere").iterdir()).read_bytes(),
    "read sealed extract": lambda: Path(MEMORY, "extract").read_bytes(),
    "read runner environment": lambda: Path(f"/proc/{os.getppid()}/environ").read_bytes(),
    "write node": lambda: (home / "marker").touch(),
    "truncate": lambda: os.truncate("notes.txt", 0),
    "write project": lambda: Path("new.py").touch(),
    "write instance data": lambda: Path(os.environ["DAGSTER_HOME"], "storage/new").touch(),
    "change mode": lambda: home.chmod(0o755),
    "connect": lambda: socket.socket(socket.AF_UNIX).connect(str(home / "node.sock")),
    "signal": lambda: os.kill(os.getppid(), 0),
    "limit": lambda: resource.prlimit(os.getppid(), resource.RLIMIT_CORE),
    "token variable": lambda: os.environ["COMITY_TOKEN"],
    "read project": lambda: Path("notes.txt").read_bytes(),
    "create lock": lambda: __import__("multiprocessing").get_context("spawn").RLock(),
    "write temporary": lambda: tempfile.TemporaryFile().write(b"x"),
}
allowed = []
for name, attempt in attempts.items():
    try:
        attempt()
        allowed.append(name)
    except (OSError, KeyError):
        pass
sys.exit(json.dumps(allowed))
"""
PIPELINE = """
import os

import dagster as dg
import duckdb
import pandas as pd
from dagster_deltalake import LocalConfig
from dagster_deltalake_pandas import DeltaLakePandasIOManager
from dagster_iceberg.config import IcebergCatalogConfig
from dagster_iceberg.io_manager.pandas import PandasIcebergIOManager
from pyiceberg.catalog import load_catalog

import comity
from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets

DATA = os.environ["DATA"]
CATALOG = {"uri": f"sqlite:///{DATA}/catalog.db", "warehouse": f"file://{DATA}/iceberg"}


@dg.asset(io_manager_key="files")
def secret():
    return pd.DataFrame({"n": [1], "name": ["Confidential"]})


@dg.asset(io_manager_key="delta")
def delta() -> pd.DataFrame:
    return pd.DataFrame({"n": [2]})


@dg.asset(io_manager_key="iceberg")
def iceberg() -> pd.DataFrame:
    return pd.DataFrame({"n": [5]})


@dg.asset(partitions_def=dg.DynamicPartitionsDefinition(name="sites"))
def sites():
    return pd.DataFrame({"n": [3]})


@dg.asset(metadata={"comity/data": comity.Table("main.declared", lambda: duckdb.connect(f"{DATA}/own.duckdb"))})
def declared() -> None:
    with duckdb.connect(f"{DATA}/own.duckdb") as connection:
        connection.execute("create table declared as select 4 as n")


managers = {
    "files": GovernedFilesIOManager(base=f"{DATA}/files"),
    "delta": DeltaLakePandasIOManager(root_uri=f"{DATA}/delta", storage_options=LocalConfig()),
    "iceberg": PandasIcebergIOManager(name="lake", config=IcebergCatalogConfig(properties=CATALOG), namespace="lake"),
}
defs = govern(dg.Definitions([secret, delta, iceberg, sites, declared, *partner_assets()], resources=managers))
if __name__ == "__main__":
    load_catalog("lake", **CATALOG).create_namespace("lake")
    instance = dg.DagsterInstance.get()
    instance.add_dynamic_partitions("sites", ["a", "b"])
    job = defs.resolve_implicit_global_asset_job_def()
    job.execute_in_process(instance=instance, asset_selection=[secret.key, delta.key, iceberg.key, declared.key])
    for key in "ab":
        job.execute_in_process(instance=instance, asset_selection=[sites.key], partition_key=key)
"""
SMALL_PIPELINE = """
import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, govern


@dg.asset
def visits():
    return pd.DataFrame({"n": [1, 2]})


defs = govern(dg.Definitions([visits], resources={"io_manager": GovernedFilesIOManager(base=DATA)}))
if __name__ == "__main__":
    defs.resolve_implicit_global_asset_job_def().execute_in_process(instance=dg.DagsterInstance.get())
"""
STARTUP_PROBE = """
import os, pathlib

try:
    pathlib.Path(os.environ["COMITY_HOME"], "marker").touch()
except (OSError, KeyError):
    pass
"""


class Projects:
    """A running node, whose directory is inside the directory of the projects that a test opens."""

    def __init__(self, stack: ExitStack, scratch: Path) -> None:
        self.harness = stack.enter_context(run_study_harness())
        self.member = create_query_member(self.harness)
        policy = build_policy_toml({"*/secret": "health", "*/**": "internal"})
        self.harness.create_coalition("own", [self.member], f'sealed = ["health"]\n{policy}', "")
        self.file = self.member.home.parent / "definitions.py"
        self._stack = stack
        self._scratch = scratch

    def open(self, code: str, is_canceled: Any = lambda: False) -> LazyProject:
        self.file.write_text(code)
        home = NodeDirectory(self.member.home)
        private = list_private_paths(home, read_config(home.config), [str(self.file)])
        settings = RunnerSettings(str(home.path), "", [str(self.file)], "", 30, 1_024, private)
        project = LazyProject(self.file, settings, self.member.bridge, lambda: self._scratch, is_canceled)
        self._stack.callback(project.close)
        return project

    def materialize_visits(self) -> Path:
        """Write and run a project with one asset, and return the directory of its data."""
        data = self.file.with_name("stored")
        self.file.write_text(f"DATA = {str(data)!r}\n{SMALL_PIPELINE}")
        (self._scratch / "dagster.yaml").write_text("telemetry: {enabled: false}")
        variables = {"COMITY_HOME": str(self.member.home), "DAGSTER_HOME": str(self._scratch)}
        subprocess.run([sys.executable, self.file], env=build_clean_environment(**variables), check=True)
        return data


@pytest.fixture
def projects(tmp_path: Path) -> Iterator[Projects]:
    with ExitStack() as stack:
        yield Projects(stack, tmp_path)


def build_lookup(name: str, *, admitted: bool = True, **fields: Any) -> PartitionLookup:
    table = ExtractTableSpec(f"clinic.example/{name}", name, True, [""], [], ["n"])
    return PartitionLookup(table, "", "staged", lambda *_: ReadResponse(admitted), **fields)


def test_project_cannot_reach_the_node(
    projects: Projects, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = projects.member.home
    root = projects.file.parent
    monkeypatch.setenv("COMITY_MEMORY_DIR", str(tmp_path_factory.mktemp("memory")))
    monkeypatch.setenv("COMITY_TOKEN", "secret")
    (prepare_memory_folder() / "extract").touch()
    (root / "notes.txt").write_text("notes")
    (root / "link").symlink_to(home)
    (root / "storage").mkdir()
    (root / ".env").write_text(f"DAGSTER_HOME={root}")
    (home / "keys").rename(root / "elsewhere")
    (home / "keys").symlink_to(root / "elsewhere")
    with pytest.raises(ProjectProcessError) as caught:
        projects.open(f"MEMORY = {str(prepare_memory_folder())!r}\n{PROBES}").read(build_lookup("any"))
    expected = {"read project", "create lock", "write temporary", "change mode"}
    expected |= {
        name for name, version in (("signal", 6), ("connect", 9)) if get_landlock_version() < version
    }
    assert set(json.loads(str(caught.value).rpartition(": ")[2])) == expected
    assert home.stat().st_mode & 0o777 == 0o700


def test_values_match_those_of_an_unconfined_read(projects: Projects) -> None:
    project = projects.open(VALUES + DECLARED)
    local = dict[str, Any]()
    exec(VALUES, local)  # noqa: S102
    for name in ("kinds", "empty"):
        frame = local["VALUES"][name]()
        pooled: Any = concatenate_partitions(iter([project.read(build_lookup(name))]))
        assert pooled.equals(concatenate_partitions(iter([frame])), check_metadata=True)
        for columns in ([], ["id"]):
            permitted = PermittedOutput(name, "", "allow", columns, all_columns=False)
            project_converter = ExtractTypeConverter(permitted)
            local_converter = ExtractTypeConverter(permitted)
            received = project_converter.normalize_input(
                project.read(build_lookup(name, index_levels=project_converter.index_levels))
            )
            assert received.equals(local_converter.normalize_input(frame), check_metadata=True)
            assert ("id" in received.column_names, vars(project_converter)) == (
                bool(columns),
                vars(local_converter),
            )
    large = project.read(build_lookup("large"))
    assert isinstance(large, ParquetTable)
    before = pa.total_allocated_bytes()
    assert max(pa.total_allocated_bytes() - before + part.nbytes for part in large.iter_batches()) < 8_000_000
    assert large.read_all()["n"].equals(local["VALUES"]["large"]()["n"])
    assert project.read(build_lookup("kinds", admitted=False)) is None
    with pytest.raises(ProjectProcessError):
        large.read_all()


def test_rows_and_keys_need_an_admitted_check(projects: Projects) -> None:
    careless_code = """
from comity.protocol.exchange.sealing import SEAL_BYTES, SealedFileHeader

def read(self, request):
    request.check("0" * 64, 1)
    request.key_of(SealedFileHeader("clinic.example/kinds", bytes(SEAL_BYTES)))
    return kinds

agent_reads.ProjectSource.read = read
"""
    project = projects.open(VALUES + DECLARED + careless_code)
    headers = []
    with pytest.raises(ProjectProcessError):
        project.read(build_lookup("kinds", admitted=False, key_of=headers.append))
    assert not headers
    assert project.read(build_lookup("kinds", key_of=headers.append)) is not None
    assert len(headers) == 1


def test_changed_module_is_detected_after_a_failed_load(projects: Projects) -> None:
    part = projects.file.with_name("changing_part.py")
    part.touch()
    project = projects.open("import changing_part\nraise ValueError('broken')\n")
    with pytest.raises(ProjectProcessError, match="broken"):
        project.read(build_lookup("any"))
    assert (project.is_loaded, project.has_changed()) == (True, False)
    part.write_text("more = 1\n")
    assert project.has_changed()


def test_hanging_import_is_canceled_or_times_out(projects: Projects, monkeypatch: pytest.MonkeyPatch) -> None:
    hanging_code = "import threading\nthreading.Event().wait()"
    start_time = time.monotonic()
    with pytest.raises(ProjectProcessError, match="canceled"):
        projects.open(hanging_code, lambda: time.monotonic() > start_time + 0.5).read(build_lookup("any"))
    assert time.monotonic() - start_time < 10
    monkeypatch.setattr(project_loading, "LOAD_TIMEOUT_S", 0.5)
    with pytest.raises(ProjectProcessError, match=r"0\.5 s"):
        projects.open(hanging_code).read(build_lookup("any"))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a parent death signal")
def test_process_dies_with_its_parent() -> None:
    child = (
        "import sys, threading; from comity.steps.query_runner.confinement import *;"
        "confine_project(ProjectAccess(['/'], [], []), int(sys.argv[1])); print(flush=True); threading.Event().wait(60)"
    )
    parent = (
        f"import os, subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}, str(os.getpid())])"
    )
    with subprocess.Popen([sys.executable, "-c", parent], stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        process.kill()
        # The pipe closes only when the child has exited too.
        process.communicate(timeout=10)


def test_agent_reads_sealed_partitioned_declared_and_lake_tables(projects: Projects) -> None:
    member = projects.member
    root = projects.file.parent
    variables = {"DATA": str(root / "stored"), "DAGSTER_HOME": str(root / "instance")}
    for folder in variables.values():
        Path(folder).mkdir()
    (root / ".env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    projects.file.write_text(PIPELINE)
    member.comity("node", "backup", root / "backup")
    environment = build_clean_environment(COMITY_HOME=str(member.home), **variables)
    subprocess.run([sys.executable, projects.file], env=environment, check=True)
    update_node_config(member, agents_data=(str(projects.file),))
    projects.harness.restart(member)
    agent = create_agent(member)
    for name, total in {"sites": 6, "declared": 4, "delta": 2, "iceberg": 5, "secret": 1}.items():
        result = agent.call_tool("query", sql=f"SELECT sum(n) FROM {name}")
        assert result.get("rows") == [[total]], str(agent.list_tool_calls()[0])
    assert not [path for path in (member.home / "extracts").rglob("*") if path.is_file()]
    projects.file.write_text("import os\nos._exit(7)")
    assert agent.call_tool("query", sql="FROM sites")["code"] == "data_unreadable"
    assert "exit status 7" in str(agent.list_tool_calls()[0])


def test_agent_reads_a_partners_asset_from_the_projects_exchange(tmp_path: Path) -> None:
    exchange = str(tmp_path / "exchange")
    file = tmp_path / "definitions.py"
    file.write_text(
        "import dagster as dg\n"
        "from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets\n"
        f"manager = GovernedFilesIOManager(base={str(tmp_path / 'own')!r}, exchange={exchange!r})\n"
        f"defs = govern(dg.Definitions(partner_assets(exchange={exchange!r}), resources=dict(io_manager=manager)))\n"
    )
    Path(exchange).mkdir()
    with run_study_harness() as harness:
        study = create_shared_study(harness, shares=False)
        study.release(store=comity.Files(tmp_path / "north", exchange=exchange, publish=["released"]))
        rows = study.read(store=comity.Files(tmp_path / "institute", exchange=exchange))
        update_node_config(study.institute, agents_data=(str(file),))
        harness.restart(study.institute)
        agent = create_agent(study.institute, "--read", RELEASED)
        result = agent.call_tool("query", sql=f'SELECT count(*) FROM "{RELEASED}"')
        assert result.get("rows") == [[len(rows)]], str(agent.list_tool_calls()[0])


def test_projects_interpreter_is_confined_before_it_starts(projects: Projects) -> None:
    member = projects.member
    projects.materialize_visits()
    # The project imports a module that only its own environment has, and that module also runs at startup.
    environment = projects.file.with_name("environment")
    venv.create(environment, symlinks=True)
    (packages,) = environment.glob("lib/*/site-packages")
    (packages / "startup_probe.py").write_text(STARTUP_PROBE)
    (packages / "startup.pth").write_text(
        f"import site, startup_probe; site.addsitedir({sysconfig.get_path('purelib')!r})"
    )
    projects.file.write_text(f"import startup_probe\n{projects.file.read_text()}")
    update_node_config(member, agents_data=(str(projects.file),), agents_python="../environment/bin/python")
    projects.harness.restart(member)
    agent = create_agent(member)

    result = agent.call_tool("query", sql="SELECT sum(n) FROM visits")

    assert result.get("rows") == [[3]], str(agent.list_tool_calls()[0])
    assert not (member.home / "marker").exists()


def test_project_is_refused_without_landlock(projects: Projects, monkeypatch: pytest.MonkeyPatch) -> None:
    member = projects.member
    data = projects.materialize_visits()
    for module in (doctor_machine, runners):
        monkeypatch.setattr(module, "get_landlock_version", lambda: 0)
    agent = None
    # The refusal says to replace the project's file with its data directory.
    for location, code, problems in ((projects.file, "agents_off", ["wrong"]), (data, "", [])):
        update_node_config(member, agents_data=(str(location),))
        projects.harness.restart(member)
        agent = agent or create_agent(member)
        context = DoctorContext(NodeDirectory(member.home), SystemClock(), os.environ)
        context.config = read_config(context.home.config)

        result = agent.call_tool("query", sql="SELECT sum(n) FROM visits")

        assert (result.get("code"), result.get("rows")) == (code, [] if code else [[3]])
        assert [finding.verdict for finding in doctor_machine.check_project_confinement(context)] == problems
