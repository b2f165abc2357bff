"""Tests the recipes in `docs/python.md` and `docs/dbt.md` with a real Airflow scheduler and Prefect server."""

import contextlib
import fcntl
import os
import shutil
import socket
import subprocess
import textwrap

import duckdb
import pandas as pd
import pytest

from comity.node.dev.processes import build_child_env, start_process, stop_processes
from ports import find_free_ports
from script_clinic import list_code_blocks, run_script_clinic, run_source_step
from study_coalitions import (
    NORTH,
    REFUSED,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    run_study_harness,
)
from third_party_environments import ROOT, install_python_environment
from waiting import PollTimer

pytestmark = pytest.mark.xdist_group("orchestrators")

PACKAGES = {
    "airflow-3.3": ["apache-airflow==3.3.*"],
    "airflow-3.4": ["apache-airflow==3.4.*"],
    "prefect-3.9": ["prefect==3.9.*"],
}
OUTPUTS = {
    "restricted": "released",
    "deferred": "own/approved",
    "refused": "own/refused",
    "locked": "own/locked",
}
OUTPUTS |= {"misconfigured": "own/misconfigured"}
PLUGIN = """
import contextlib, os

def shape(table):
    return table.assign(edition=1)

@contextlib.contextmanager
def noted(name):
    with open(f"{os.environ['HOME']}/{name}.tries", "a") as file:
        try:
            yield
        except Exception as error:
            print(type(error).__name__, getattr(error, "intent", ""), file=file)
            raise
        print("done", file=file)
"""
HEAD = """
import os, comity, duckdb
from shaping import noted, shape
LOCKED = comity.Asset("own/locked", table=comity.Table("t", lambda: duckdb.connect(os.environ["HOME"] + "/w.duckdb")))
"""
DAG = """
import datetime
from airflow.sdk import DAG

with DAG("exports", schedule="@once", start_date=datetime.datetime(2025, 1, 1), default_args={"retry_delay": 3}):
    @task(trigger_rule="all_done")
    def end():
        with noted("end"): ...

    [restricted(), deferred(), refused(), locked(), misconfigured()] >> end()
"""
DBT_DAG = """
import datetime
from airflow.sdk import DAG

with DAG("shop", schedule="@once", start_date=datetime.datetime(2025, 1, 1)):
{recipe}
    build.env, build.append_env = dict(PATH={path!r}), True
    build >> BashOperator(task_id="end", bash_command="echo failed >> ~/build.tries", trigger_rule="all_failed")
"""
FLOW = """
from prefect import flow

@flow(persist_result=True)
def exports():
    restricted()
    for work in (restricted, refused, misconfigured, deferred, locked, refused_async):
        work.submit().wait()
    with noted("end"): ...

exports()
"""


def build_task(recipe, name, output):
    """The manual's task with another output and shorter waits. It notes how each try ends."""
    text = recipe.replace("def export", f"def {name}").replace("partner_export", output)
    text = text.replace("with comity", f"with noted({name!r}), comity").replace("seconds=300", "seconds=2")
    text = text.replace(" run=", f" wait_max_s={-1 if name == 'misconfigured' else 2}, run=")
    table = 'comity.Query("select 1 as n")' if name == "locked" else 'shape(step.read("patients"))'
    return text.replace('["own/locked"]', "[LOCKED]").replace('step.read("patients")', table)


class Site:
    """An orchestrator's folder and processes."""

    def __init__(self, name, folder, home):
        self.name = name
        self.folder = folder
        self.children = []
        self.programs = install_python_environment(name, *PACKAGES[name], "-e", ".[tables,duckdb]")
        (self.port,) = find_free_ports(1)
        self.variables = build_child_env(
            HOME=str(folder),
            COMITY_HOME=str(home),
            COMITY_STORE=str(folder / "data"),
            DO_NOT_TRACK="1",
            PYTHONDONTWRITEBYTECODE="",
        )
        self.variables["PATH"] = f"{self.programs}:{self.variables['PATH']}"

    def run(self, *arguments):
        subprocess.run(arguments, env=self.variables, cwd=self.folder, check=True, timeout=300)

    def start(self, *arguments):
        log = self.folder / f"process-{len(self.children)}.log"
        self.children.append(start_process(arguments[0], arguments, log, self.variables, cwd=self.folder))

    def serve(self, *arguments):
        self.start(*arguments, "--host", "127.0.0.1", "--port", str(self.port))
        wait = PollTimer(120)
        while True:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
                return
            assert self.children[-1].process.poll() is None, f"see the logs in {self.folder}"
            wait.pause()

    def read_attempts(self, name, at_least=1):
        file = self.folder / f"{name}.tries"
        wait = PollTimer(150)
        file.touch()
        while len(lines := file.read_text().splitlines()) < at_least:
            wait.pause(f"{name} has only the tries {lines}: see the logs in {self.folder}")
        return [line.split() for line in lines]

    def list_outcomes(self, name):
        return [fields[0] for fields in self.read_attempts(name)]

    def write_code(self, recipe, rest):
        tasks = "".join(build_task(recipe, name, output) for name, output in OUTPUTS.items())
        for name, text in {"plugins/shaping.py": PLUGIN, "dags/exports.py": HEAD + tasks + rest}.items():
            (self.folder / name).parent.mkdir()
            (self.folder / name).write_text(text)


def start_airflow(site):
    site.write_code(list_code_blocks("python")[-2], DAG)
    serve_airflow(site)


def serve_airflow(site):
    site.variables |= {
        "AIRFLOW_HOME": str(site.folder),
        "AIRFLOW__API__BASE_URL": f"http://127.0.0.1:{site.port}",
        "AIRFLOW__API_AUTH__JWT_SECRET": "made-up-" * 8,
        "AIRFLOW__CORE__DAGS_ARE_PAUSED_AT_CREATION": "false",
        "AIRFLOW__CORE__EXECUTION_API_SERVER_URL": f"http://127.0.0.1:{site.port}/execution/",
        "AIRFLOW__CORE__HOSTNAME_CALLABLE": "socket.gethostname",
        "AIRFLOW__CORE__LOAD_EXAMPLES": "false",
        "AIRFLOW__CORE__PARALLELISM": "2",
    }
    site.run("airflow", "db", "migrate")
    site.serve("airflow", "api-server", "--workers", "1")
    site.start("airflow", "dag-processor")
    # The server of logs would listen on all addresses.
    site.start("airflow", "scheduler", "--skip-serve-logs")


def start_prefect(site):
    recipe = list_code_blocks("python")[-1]
    async_task = build_task(recipe.replace("def export", "async def export"), "refused_async", "own/refused")
    site.write_code(recipe, async_task + FLOW)
    site.variables |= {
        "PREFECT_API_URL": f"http://127.0.0.1:{site.port}/api",
        "PREFECT_CLOUD_ENABLE_ORCHESTRATION_TELEMETRY": "false",
        "PREFECT_SERVER_ANALYTICS_ENABLED": "false",
        "PREFECT_SERVER_UI_ENABLED": "false",
        "PYTHONPATH": str(site.folder / "plugins"),
    }
    site.serve("prefect", "server", "start", "--no-services")
    site.start("python", "dags/exports.py")


@pytest.fixture(scope="module", params=PACKAGES)
def site(request, tmp_path_factory):
    """A finished run. The officer has approved after two tries, and a database was locked for at least one."""
    with run_script_clinic() as clinic, contextlib.ExitStack() as stack:
        site = Site(request.param, tmp_path_factory.mktemp(request.param), clinic.node.home)
        stack.callback(stop_processes, site.children)
        run_source_step("patients", home=clinic.node.home, store=site.folder / "data")
        approve = create_approver(clinic.node, clinic.coalition)
        site.run("python", "-c", "import duckdb; duckdb.connect('w.duckdb').close()")
        with (site.folder / "w.duckdb").open("r+b") as database:
            fcntl.lockf(database, fcntl.LOCK_EX)
            (start_airflow if "airflow" in site.name else start_prefect)(site)
            approve(site.read_attempts("deferred", 2)[0][1])
            site.read_attempts("locked")
        site.read_attempts("end")
        yield site


def test_task_is_restricted_and_never_served_from_cache(site):
    assert list(pd.read_parquet(site.folder / "data/released.parquet")) == ["days", "edition"]
    assert site.list_outcomes("restricted") == ["done"] * (2 if "prefect" in site.name else 1)


def test_deferred_task_completes_after_approval(site):
    *deferrals, last = site.list_outcomes("deferred")
    assert (set(deferrals), last) == ({"StepDeferred"}, "done")


def test_refusal_and_config_error_are_not_retried(site):
    assert site.list_outcomes("refused") == ["StepRefused"]
    assert site.list_outcomes("misconfigured") == ["ConfigError"]
    if "prefect" in site.name:
        assert site.list_outcomes("refused_async") == ["StepRefused"]


def test_task_is_retried_after_database_outage(site):
    *outages, last = site.list_outcomes("locked")
    assert (set(outages), last) == ({"WriteRefused"}, "done")


def test_airflow_task_masks_an_export_and_fails_for_a_refused_model_without_dagster(tmp_path):
    programs = install_python_environment(
        "dbt-command", "-e", ".[dbt]", "dbt-duckdb", "--only-binary", "dbt-core-experimental-parser"
    )
    assert not (programs / "dagster").exists()
    project = shutil.copytree(ROOT / "examples/dbt-command", tmp_path / "shop")
    (project / "models/refused.sql").write_text("select * from {{ ref('customers') }}")
    recipe = (ROOT / "docs/dbt.md").read_text().split("```python")[1].split("```")[0]
    recipe = textwrap.indent(recipe.replace("/opt/dbt/shop", str(project)), "    ")
    (tmp_path / "dags").mkdir()
    (tmp_path / "dags/shop.py").write_text(DBT_DAG.format(recipe=recipe, path=f"{programs}:{os.defpath}"))
    policy = build_policy_toml(
        {"*/repeat_buyers": 'outgoing\nkeep = ["id"]\nmask = { email = "hidden" }', "*/**": "internal"}
    )
    with run_study_harness() as harness, contextlib.ExitStack() as stack:
        harness.create_coalition(
            "home", [node := harness.member(NORTH)], policy, build_asset_rule("refused", REFUSED)
        )
        site = Site("airflow-3.3", tmp_path, node.home)
        stack.callback(stop_processes, site.children)
        serve_airflow(site)

        assert site.list_outcomes("build") == ["failed"]
        assert node.get_latest_version("repeat_buyers")["columns"] == ["id", "email"]
    with duckdb.connect(project / "shop.duckdb") as database:
        assert sorted(database.sql("from repeat_buyers").fetchall()) == [(1, "hidden"), (3, "hidden")]
        assert ("refused",) not in database.sql("show tables").fetchall()
