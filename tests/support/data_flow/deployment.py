"""Runs a clinic's real nodes for the data leak test, and drives them as users, Dagster, and an agent would.

The clinic is either alone or also in a study with an institute. Its logs have an external witness, and the institute
also cosigns the log of the clinic's own coalition.

Nodes, `comity exec`, and `comity mcp` run as separate processes. Dagster, the script, and the other commands run in the
test process.
"""

from __future__ import annotations

import io
import itertools
import json
import logging
import os
import runpy
import shutil
import signal
import sys
import threading
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import dagster as dg
import pytest

import dbt_locations
from comity import StepError
from comity.dagster_bridge import govern
from comity.node.clock import DAY_S
from comity.node.node_dir.node_directory import NodeDirectory
from comity_process import DEVNULL, PIPE, ComityProcess
from command_line import run_comity
from data_flow.oracle import PEOPLE, Rules, build_person_row
from data_flow.policies import write_alliance, write_policy
from dbt_commands import DbtCommand
from http_witness import run_http_witness
from in_process_nodes import build_clean_environment as without_settings
from ports import find_free_ports
from released_pipeline import Agent, override_environment
from shifted_clock import ShiftedClock
from trusted_workload import TrustedWorkload
from web_ui_actions import enable_web_ui
from workload_issuer import run_workload_issuer

OWN = "clinic.example"
STUDY = "study"
ADDRESSES = [build_person_row(person)["email"] for person in PEOPLE]
INTENT = """
step = "command"
purpose = "research"
[inputs.people]
asset = "people"
file = "own/people.parquet"
[outputs.out]
asset = "out/command"
file = "own/out/command.csv"
format = "csv"
"""
COMMAND = """
import csv, os, pyarrow.parquet as pq
rows = [row | {"batch": os.environ["BATCH"]} for row in pq.read_table(os.environ["COMITY_INPUT_PEOPLE"]).to_pylist()]
with open(os.environ["COMITY_OUTPUT_OUT"], "w", newline="") as file:
    writer = csv.DictWriter(file, list(rows[0]), quoting=csv.QUOTE_ALL)
    writer.writeheader()
    writer.writerows(rows)
"""
DBT = {
    "dbt_project.yml": "name: study\nprofile: study\nflags: {send_anonymous_usage_stats: false}\n"
    "seeds: {study: {+column_types: {code: varchar}}}\nmodels: {study: {+schema: out, +materialized: table}}\n",
    "seeds/seed.csv": "pid,email,note,code\n"
    + "".join(",".join(build_person_row(person).values()) + "\n" for person in PEOPLE),
    "models/dbt_union.sql": "with nobody as (select 'x' as pid, 'x' as note, 'x' as code, 'x' as contact where false),"
    " everybody as (select pid, note, code, email from {{ ref('seed') }})"
    " select * from nobody union all select * from everybody",
    "models/dbt_view.sql": "{{ config(materialized='view') }} select * from {{ ref('seed') }}",
    "models/dbt_json.sql": "with m as (select note, email from {{ ref('seed') }})"
    " select s.pid, s.note, s.code, to_json(m) as doc from {{ ref('seed') }} s join m on m.note = s.note",
}


@dataclass
class RunResult:
    """Whether a run succeeded, all text that it logged or attached to its events, and its warnings in Dagster."""

    success: bool
    output: str
    warnings: tuple = ()


class Deployment:
    share_check = "required"
    agent_assets = ("out/made", "guess")
    node_variables: ClassVar = {}

    def __init__(self, directory, coalitions):
        self.directory = directory
        self.coalitions = (OWN, STUDY)[:coalitions]
        self.members = ("clinic", "institute")[:coalitions]
        self.nodes = {}
        self.loaded = {}
        self._agent = None
        self._rules = {}
        self._log_read = 0
        self.numbers = itertools.count(1)
        self._stack = ExitStack()
        self.witness = self._workload = None

    def comity(self, *arguments, member="clinic", status=0):
        return run_comity(*arguments, "--home", self.directory / member, status=status)

    def run_json_command(self, *arguments, member="clinic"):
        """Run a `comity` command with `--json`, and return its parsed output, or `None` if the command fails."""
        result = self.comity(*arguments, "--json", member=member, status=None)
        return None if result.status else result.json

    # Creating coalitions and changing rules

    def create_coalitions(self, rules):
        worker_port, web_ui_port, *ports = find_free_ports(4)
        for member, port in zip(self.members, ports, strict=False):
            options = (
                "--member",
                f"{member}.example",
                "--listen",
                f"127.0.0.1:{port}",
                "--purpose",
                "research",
            )
            run_comity("node", "init", *options, self.directory / member)
        self.witness = self._stack.enter_context(run_http_witness())
        path = self.directory / "clinic/node.toml"
        checks = f'check_shares = "{self.share_check}"\nshares_harmless = {ADDRESSES}\n'
        path.write_text(checks + path.read_text())
        with path.open("a") as settings:
            outside = f'key = "{self.witness.format_verifier_key()}", url = "{self.witness.url}"'
            settings.write(f"\n[witness]\npartners = true\noutside = [{{ {outside} }}]\n")
            settings.write('\n[agents]\ndata = ["../own"]\nresults = "../own"\n')
            settings.write(f'\n[workers]\nlisten = "127.0.0.1:{worker_port}"\n')
        enable_web_ui(NodeDirectory(self.directory / "clinic"), f"127.0.0.1:{web_ui_port}")
        for coalition in self.coalitions:
            site = self._write_policy_files(coalition, rules if coalition == OWN else Rules())
            cards = [
                word
                for member in self._list_members(coalition)
                for word in ("--card", self.directory / member / "card.toml")
            ]
            files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml")
            self.comity("coalition", "new", "--name", coalition, *cards, *files, "--out", site / "epoch.toml")
            self._sign_and_join(coalition, site / "epoch.toml")
        self.start(*self.members)
        run_comity("key", "new", self.directory / "agent.pem")
        for coalition in self.coalitions:
            issue = ("credential", "issue", "--coalition", coalition, "--class", "data-steward", "--subject")
            for member in self._list_members(coalition):
                self.comity(*issue, "automation/dagster", "--kind", "automation", "--node-key", member=member)
            key = ["--public", self.directory / "agent.pub.json", "--read", "**", "--allow-personal"]
            for asset in self.agent_assets:
                key += ["--asset", asset]
            self.comity(*issue, "agent/a1", "--kind", "agent", *key)
        (self.directory / "code").mkdir(exist_ok=True)
        for code in ("project.py", "table_project.py", "script.py"):
            shutil.copy(Path(__file__).with_name(code), self.directory / "code")
        (self.directory / "command.toml").write_text(INTENT)

    def create_alliance(self):
        """Create an alliance of the clinic and a ministry, whose policy recognizes the study coalition."""
        site = self.directory / "site-alliance"
        within = ("--coalition", "alliance")
        site.mkdir()
        self.comity("coalition", "roots", "--coalition", STUDY, "--out", site / "roots.toml")
        write_alliance(site)
        listen = ("--listen", f"127.0.0.1:{find_free_ports(1)[0]}")
        run_comity("node", "init", "--member", "ministry.example", *listen, self.directory / "ministry")
        cards = (
            "--card",
            self.directory / "clinic/card.toml",
            "--card",
            self.directory / "ministry/card.toml",
        )
        files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml")
        self.comity("coalition", "new", "--name", "alliance", *cards, *files, "--out", site / "epoch.toml")
        self.comity("coalition", "sign", site / "epoch.toml", "--yes", member="ministry")
        self.comity("coalition", "join", site / "epoch.toml", member="ministry")
        self._launch("ministry")
        self.comity("coalition", "join", site / "epoch.toml")
        self.comity("node", "status", *within, "--until", "all", "--within", 90)
        terms = ("--subject", "automation/dagster", "--kind", "automation", "--class", "data-steward")
        self.comity("credential", "issue", *terms, "--node-key", *within)

    def change_policy(self, coalition, rules):
        site = self._write_policy_files(coalition, rules)
        self.comity(
            "policy",
            "publish",
            site / "policy.toml",
            "--coalition",
            coalition,
            "--out",
            site / "epoch.toml",
            "--accept-loss",
        )
        self._sign_and_join(coalition, site / "epoch.toml")

    def _list_members(self, coalition):
        return self.members if coalition == STUDY else self.members[:1]

    def _write_policy_files(self, coalition, rules):
        number = next(self.numbers)
        write_policy(self.directory / f"site-{number}", rules, is_own=coalition == OWN, number=number)
        self._rules[coalition] = rules
        self._exempt_addresses_while_open()
        return self.directory / f"site-{number}"

    def _exempt_addresses_while_open(self):
        """Let open exports contain addresses, so that the PII scan doesn't hide a rule that fails to withhold them."""
        for project in (self.directory, self.directory / "code"):
            file = project / "comity/policy.toml"
            file.unlink(missing_ok=True)
            if not any(rules.closed for rules in self._rules.values()):
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(f"harmless = {ADDRESSES}\n")

    def _sign_and_join(self, coalition, file):
        for member in self._list_members(coalition)[1:]:
            self.comity("coalition", "sign", file, "--accept-loss", member=member)
        for member in self._list_members(coalition):
            self.comity("coalition", "join", file, member=member)

    # Nodes

    def start(self, *members, coalitions=()):
        """Start nodes, wait until all members reach each other, and register their logs with the witness."""
        self._launch(*members)
        for coalition in coalitions or self.coalitions:
            for member in self._list_members(coalition):
                args = ("node", "status", "--coalition", coalition, "--until", "all", "--within", 90)
                self.witness.register(self.comity(*args, "--json", member=member).json["log"]["key"])

    def _launch(self, *members):
        for member in members:
            with (self.directory / f"{member}.log").open("a") as log:
                args = ["node", "start", "--home", str(self.directory / member)]
                variables = without_settings(**self.node_variables)
                self.nodes[member] = ComityProcess(
                    args, variables, stdin=DEVNULL, stdout=PIPE, stderr=log.fileno()
                )
        for member in members:
            assert "ready" in self.nodes[member].stdout.readline(), self.read_new_log_output()

    def stop(self, member, number=signal.SIGTERM):
        with self.nodes.pop(member) as node:
            node.send_signal(number)

    def pass_day(self):
        """Restart the nodes a day later, and keep the clock of this process and of new ones in step with theirs."""
        for member in self.members:
            self.stop(member)
        patch = self._stack.enter_context(pytest.MonkeyPatch.context())
        ShiftedClock(patch).day = 1
        patch.setenv("TEST_CLOCK_AHEAD_S", str(int(os.environ.get("TEST_CLOCK_AHEAD_S", "0")) + DAY_S))
        self.start(*self.members)

    def close(self):
        if self._agent:
            self._agent.__exit__()
        for member in list(self.nodes):
            self.stop(member)
        self._stack.close()

    def read_new_log_output(self):
        """Return the text that the clinic's node has logged since the previous call."""
        log = (self.directory / "clinic.log").read_text()
        new = log[self._log_read :]
        self._log_read = len(log)
        return new

    @contextmanager
    def kill_after_commits(self, commits):
        """Kill the clinic's node after its stores have made `commits` more commits, and restart it immediately.

        Yields a list to which the caller can add other processes to kill at the same time. The commit count comes from
        the header of each SQLite `-shm` file.
        """
        finished_event = threading.Event()
        victims = []

        def count_commits():
            return sum(int.from_bytes(_read_shm_header(path)[8:], sys.byteorder) for path in stores)

        def kill():
            while count_commits() < until and not finished_event.wait(0.0002):
                pass
            for process in (self.nodes["clinic"], *victims):
                process.kill()
            self.stop("clinic", signal.SIGKILL)
            self._launch("clinic")

        stores = list((self.directory / "clinic").glob("store*.sqlite3-shm"))
        until = count_commits() + commits
        killer = threading.Thread(target=kill)
        killer.start()
        try:
            yield victims
        finally:
            finished_event.set()
            killer.join()
        self.start()

    def restore(self, backup):
        """Simulate the loss of the clinic's node directory, and restore the directory from `backup`."""
        self.stop("clinic", signal.SIGKILL)
        lost = (self.directory / "clinic").rename(self.directory / f"lost-{next(self.numbers)}")
        run_comity(
            "node",
            "restore",
            backup,
            self.directory / "clinic",
            "--organization-key",
            lost / "keys/organization.pem",
        )
        shutil.copy(lost / "keys/organization.pem", self.directory / "clinic/keys")
        # The restored node directory has new tokens, which Dagster reads only when it loads the definitions.
        self.loaded.clear()
        self.start("clinic")

    # Running steps

    @contextmanager
    def use_workload(self):
        """Trust a workload, and run the clinic's steps as that workload until the block exits."""
        loaded = self.loaded
        self.loaded = {}
        with run_workload_issuer() as issuer:
            self._workload = TrustedWorkload(self.directory / "clinic", issuer, "--class", "data-steward")
            try:
                yield self._workload
            finally:
                self._workload = None
                self.loaded = loaded

    def _build_node_variables(self, member):
        if self._workload and member == "clinic":
            return self._workload.build_variables()
        return {"COMITY_HOME": str(self.directory / member)}

    def materialize(self, *assets, member="clinic", test_inputs=None, preview="", partition=None):
        variables = {
            "FOLLOWED": str(self.directory),
            **self._build_node_variables(member),
            "GIVEN": json.dumps(test_inputs),
        }
        project = "dbt" if assets[0] == "seed" else member
        with override_environment(variables | ({"COMITY_PREVIEW": preview} if preview else {})):
            if (project, preview) not in self.loaded:
                self.loaded[project, preview] = self._load(project)
            return run_assets(self.loaded[project, preview], assets, partition)

    def evaluate_sensors(self):
        """Evaluate the clinic's Dagster sensors, which copy approved versions to the exchange."""
        for sensor in self.loaded["clinic", ""].sensors:
            sensor(dg.build_sensor_context())

    def _load(self, project):
        if project != "dbt":
            return runpy.run_path(str(self.directory / "code/project.py"))["definitions"](project)
        manifest = dbt_locations.write_project(self.directory / "dbt", DBT)
        return govern(dbt_locations.build_dbt_definitions(manifest), purpose="research", wait_max_s=3.0)

    def run_dbt_command(self, project, *arguments):
        if not (self.directory / project).exists():
            dbt_locations.write_project(self.directory / project, DBT)
        command = DbtCommand(
            self.directory / project, "--wait", "3", *arguments, **self._build_node_variables("clinic")
        )
        return RunResult(command.status == 0, command.output + json.dumps(command.artifact))

    def run_script_step(self, name, source, batch):
        return self.call_script_function("make", name, source, batch)

    def call_script_function(self, function, *arguments, member="clinic"):
        """Call the function named `function` in the deployment's `script.py`, and return its result and log output."""
        try:
            with capture_step_log() as log_output, override_environment(self._build_node_variables(member)):
                runpy.run_path(str(self.directory / "code/script.py"))[function](self.directory, *arguments)
        except StepError as exc:
            return RunResult(success=False, output=f"{log_output.getvalue()}Comity: {exc} {exc.causes}")
        return RunResult(success=True, output=log_output.getvalue())

    def execute(self, batch, victims=None):
        args = ["exec", "--intent", "command.toml", "--wait", "3", "--", sys.executable, "-c", COMMAND]
        variables = without_settings(**self._build_node_variables("clinic"), BATCH=str(batch))
        with ComityProcess(
            args, variables, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, folder=self.directory
        ) as process:
            if victims is not None:
                victims.append(process)
            output = process.communicate(timeout=120)
            return RunResult(process.wait() == 0, "".join(output))

    @property
    def agent(self):
        self._agent = self._agent or Agent(self.directory / "clinic", self.directory / "agent.pem")
        return self._agent


@contextmanager
def capture_step_log():
    """Yield a buffer that receives what Comity logs in this process."""
    output = io.StringIO()
    handler = logging.StreamHandler(output)
    logging.getLogger("comity").addHandler(handler)
    try:
        yield output
    finally:
        logging.getLogger("comity").removeHandler(handler)


def run_assets(definitions, assets, partition=None, instance=None, tags=None):
    """Materialize `assets` in one run, in a temporary Dagster instance unless `instance` is set."""
    with instance or dg.DagsterInstance.ephemeral() as active_instance:
        result = dg.materialize(
            list(definitions.assets),
            selection=dg.AssetSelection.assets(*(asset.split("/") for asset in assets)),
            partition_key=partition,
            resources=dict(definitions.resources),
            instance=active_instance,
            tags=tags,
            raise_on_error=False,
            run_config={"loggers": {"console": {"config": {"log_level": "CRITICAL"}}}},
        )
        entries = active_instance.all_logs(result.run_id)
    warnings = tuple(entry.user_message for entry in entries if entry.level == logging.WARNING)
    return RunResult(result.success, "\n".join(map(dg.serialize_value, entries)), warnings)


def _read_shm_header(path):
    with path.open("rb") as file:
        return file.read(12)
