"""Runs an episode's steps with Dagster, `comity.step`, `comity exec`, `comity export`, or an agent."""

from __future__ import annotations

import io
import json
import logging
import os
import runpy
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from threading import Event
from typing import ClassVar

import dagster as dg
import pyarrow as pa

from comity import StepError
from comity.protocol.errors import ConfigError
from comity_process import DEVNULL, PIPE, ComityProcess
from command_line import CommandResult
from data_flow.deployment import OWN, STUDY, Deployment, RunResult, run_assets
from data_flow.exploration import sample_data, stores
from data_flow.exploration.combinations import SQL_STORES
from data_flow.exploration.layout import Layout
from data_flow.exploration.policy_files import Policy
from data_flow.operations import SUCCESS_OUTCOMES
from in_process_nodes import build_clean_environment
from released_pipeline import override_environment

COALITIONS = {"home": OWN, "study": STUDY}
COPY_COMMAND = """
import os, shutil, sys
if os.environ["PAUSE_PIPE"]:
    open(os.environ["PAUSE_PIPE"]).read()
for name, path in zip(sys.argv[1::2], sys.argv[2::2]):
    shutil.copyfile(path, os.environ[f"COMITY_OUTPUT_{name}"])
sys.exit(int(os.environ["FAILURES"]))
"""


class ExplorationDeployment(Deployment):
    """A clinic and its partner, whose policies each episode replaces."""

    agent_assets = ("**",)
    node_variables: ClassVar = {"TEST_BACKDATES_NODE_START": "1"}

    def __init__(self, directory: Path, share_check: str):
        super().__init__(directory, coalitions=2)
        self.share_check = share_check
        self.pipeline = {}
        self.policy_folders = dict[str, Path]()

    def set_up(self) -> None:
        self.create_coalitions(Policy())
        # The first backup creates the sealing secret.
        self.comity("node", "backup", self.directory / "first.backup")
        file = shutil.copy(Path(__file__).with_name("pipeline.py"), self.directory / "code")
        self.pipeline = runpy.run_path(file)

    def _write_policy_files(self, coalition, rules):
        number = next(self.numbers)
        policy = rules if isinstance(rules, Policy) else Policy()
        folder = self.directory / f"site-{number}"
        policy.write(folder, "home" if coalition == OWN else "study", number)
        self.policy_folders[coalition] = folder
        return folder


class Runner:
    """Runs the steps of one episode.

    Attributes:
        job: the parameters of the next run, which the pipeline code reads.
        processes: the list to which a command is added so that a crash kills it, if a crash is being injected.
    """

    def __init__(self, deployment: ExplorationDeployment, layout: Layout):
        self.deployment = deployment
        self.layout = layout
        self.job = deployment.pipeline["Job"]()
        self.processes = None
        self._dagster_home = layout.folder / "dagster"
        self._dagster_home.mkdir()
        (self._dagster_home / "dagster.yaml").write_text("telemetry: {enabled: false}\n")

    def write_source(self, table: pa.Table | None = None) -> RunResult:
        if table is None:
            table = sample_data.build_source_table(self.layout.combination)
        return self._call_script("write_source", table)

    def write_lists(self) -> RunResult:
        if self.layout.combination.list_source == "delivered":
            stores.write_list_files(self.layout, self.job.lists, self.job.list_suffix)
            return self._record_list_files()
        if self.layout.uses_dagster:
            return self._materialize(self._list_list_assets())
        return self._call_script("write_lists", self.job)

    def remove_lists(self) -> None:
        """Delete the delivered files of the lists, and try to record them as usual."""
        for role in self.job.lists:
            self.layout.get_list_file(role).unlink(missing_ok=True)
        self._record_list_files()

    def _record_list_files(self) -> RunResult:
        result = self._adopt(",".join(self._list_list_assets()), "--fail-on-skip")
        return RunResult(not result.status, result.output + result.errors)

    def _list_list_assets(self) -> list[str]:
        return [self.job.get_list_asset(self.layout, role) for role in self.job.lists]

    def _select_with_lists(self, assets: list[str]) -> list[str]:
        return assets + self._list_list_assets() if self.job.list_order else assets

    def write_export(self) -> RunResult:
        """Run the step that writes the job's partitions. Dagster retries a failed attempt within the same run."""
        runner = self.layout.combination.runner
        if runner == "dagster":
            return self._materialize(self._select_with_lists([self.layout.export]), self.job.partitions)
        if runner == "exec":
            with self._serve_interruption():
                return self._run_command()
        if runner == "agent":
            return self._run_agent()
        return self._call_script("write_export", self.job)

    def read_export(self) -> tuple[RunResult, list[dict]]:
        self.job.received = []
        if self.layout.combination.reader == "agent":
            return self._query_as_agent()
        if self.layout.combination.runner == "dagster" and self.layout.combination.store not in SQL_STORES:
            return self._materialize([self.layout.get_asset("count")]), self.job.received
        return self._call_script("read_export", self.job), self.job.received

    def fetch_export(self) -> tuple[RunResult, list[dict]]:
        self.job.received = []
        return self._call_script("fetch_export", self.job, member="institute"), self.job.received

    def upload_export(self) -> tuple[RunResult, list[dict]]:
        """Run a Dagster upload step, whichever runner wrote the export, and return the rows that it sent."""
        self.job.received = []
        return self._run_upload(), self.job.received

    def _run_upload(self) -> RunResult:
        return self._materialize([self.layout.get_asset("upload")])

    def adopt_export(self) -> RunResult:
        result = self._adopt(self.layout.export)
        return RunResult(bool(result.output and result.json["adopted"]), result.output + result.errors)

    def _adopt(self, *arguments: str) -> CommandResult:
        file = self.deployment.directory / "code/pipeline.py"
        list_options = {"lists": self.job.lists, "list_suffix": self.job.list_suffix}
        episode = json.dumps([str(self.layout.root), asdict(self.layout.combination), list_options])
        import_path = list(sys.path)
        try:
            with override_environment({"EPISODE": episode, "DAGSTER_HOME": str(self._dagster_home)}):
                return self.deployment.comity("adopt", *arguments, "--file", file, "--json", status=None)
        finally:
            sys.path[:] = import_path
            sys.modules.pop(file.stem, None)

    @contextmanager
    def _serve_interruption(self) -> Iterator[None]:
        """Run the job's interruption, if it has one, when a step in another process opens the named pipe."""
        if not self.job.interruption:
            yield
            return
        pipe = self.layout.pause_pipe
        os.mkfifo(pipe)
        finished_event = Event()

        def interrupt() -> None:
            with pipe.open("w") as writer:
                if not finished_event.is_set():
                    self.job.interrupt_if_requested()
                writer.write("resume\n")

        with ThreadPoolExecutor(1) as executor:
            future = executor.submit(interrupt)
            try:
                yield
            finally:
                # If the step was refused, the thread is still waiting for a reader.
                finished_event.set()
                with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)):  # noqa: PTH123  a descriptor
                    future.result()
                pipe.unlink()

    def _call_script(self, function: str, *arguments: object, member: str = "clinic") -> RunResult:
        output = io.StringIO()
        handler = logging.StreamHandler(output)
        logging.getLogger("comity").addHandler(handler)
        try:
            with override_environment({"COMITY_HOME": str(self.deployment.directory / member)}):
                self.deployment.pipeline[function](self.layout, *arguments)
        except ConfigError as error:
            return RunResult(False, f"{output.getvalue()}Comity: {error}")
        except StepError as error:
            return RunResult(False, f"{output.getvalue()}Comity: {error} {error.causes}")
        except self.deployment.pipeline["InjectedError"]:
            return RunResult(False, output.getvalue())
        finally:
            logging.getLogger("comity").removeHandler(handler)
        return RunResult(True, output.getvalue())

    def _materialize(self, assets: list[str], partitions=("",), dbt=None) -> RunResult:
        definitions = self.deployment.pipeline["build_definitions"](self.layout, self.job, dbt)
        tags = {}
        if len(partitions) > 1:
            tags["dagster/asset_partition_range_start"] = partitions[0]
            tags["dagster/asset_partition_range_end"] = partitions[-1]
        # Only these faults depend on the event log of earlier runs, and a persistent instance is slower.
        needs_history = {"restore", "adoption", "audit_mode"} & set(self.layout.combination.faults)
        instance = dg.DagsterInstance.from_config(str(self._dagster_home)) if needs_history else None
        return run_assets(definitions, assets, None if tags else partitions[0] or None, instance, tags)

    def _run_command(self) -> RunResult:
        layout = self.layout
        combination = layout.combination
        intent = 'step = "export"\npurpose = "research"\n'
        if combination.source == "governed":
            intent += (
                f'[inputs.source]\nasset = "{layout.get_asset("source")}"\nfile = "{layout.source_file}"\n'
            )
        command = [sys.executable, "-I", "-c", COPY_COMMAND]
        source = stores.read_source(layout)
        for number, partition in enumerate(self.job.partitions):
            intent += f'[outputs.out{number}]\nasset = "{layout.export}"\npartition = "{partition}"\n'
            intent += f'file = "{layout.get_export_file(partition)}"\nformat = "{combination.store}"\n'
            table = sample_data.transform(combination, source, self.job.batch, [partition])
            command += [f"OUT{number}", str(sample_data.convert_result(combination, table, layout.scratch))]
        (layout.folder / "intent.toml").write_text(intent)
        arguments = ["exec", "--intent", "intent.toml", "--wait", "3", "--run", self.job.run, "--", *command]
        home = str(layout.root / "clinic")
        pipe = str(layout.pause_pipe) if self.job.interruption else ""
        variables = build_clean_environment(
            COMITY_HOME=home, FAILURES=str(self.job.failures), PAUSE_PIPE=pipe
        )
        self.job.failures = 0
        streams = {"stdin": DEVNULL, "stdout": PIPE, "stderr": PIPE}
        with ComityProcess(arguments, variables, folder=layout.folder, **streams) as process:
            if self.processes is not None:
                self.processes.append(process)
            output = process.communicate(timeout=120)
            return RunResult(process.wait() == 0, "".join(output))

    def _build_query(self, source: str) -> str:
        """Return the export's SQL, which fails at run time if the job requests a failure."""
        sql = sample_data.build_query(self.layout.combination, source, self.job.batch, [""])
        if self.job.failures:
            self.job.failures = 0
            sql += " WHERE CAST(region AS integer) > 0"
        return sql

    def _run_agent(self) -> RunResult:
        sql = self._build_query(f'"{self.layout.get_asset("source")}"')
        response = self.deployment.agent.call("make", sql=sql, asset=self.layout.export)
        return RunResult(response["outcome"] in SUCCESS_OUTCOMES, json.dumps(response))

    def _query_as_agent(self) -> tuple[RunResult, list[dict]]:
        response = self.deployment.agent.call("query", sql=f'SELECT * FROM "{self.layout.export}"')
        names = [
            column["name"] if isinstance(column, dict) else column for column in response.get("columns", ())
        ]
        rows = []
        for row in response.pop("rows", ()):
            cells = [cell.get("cell", cell) if isinstance(cell, dict) else cell for cell in row]
            rows.append(dict(zip(names, cells, strict=True)))
        return RunResult(response["outcome"] in SUCCESS_OUTCOMES, json.dumps(response)), rows


def extract_refusal(run: RunResult) -> str:
    """Return the errors of a Dagster run's steps, or all output of another runner."""
    messages = []
    for line in run.output.splitlines():
        if line.startswith('{"__class__": "EventLogEntry"') and '"STEP_FAILURE"' in line:
            error = json.loads(line)["dagster_event"]["event_specific_data"]["error"]
            while error:
                messages.append(error["message"])
                error = error["cause"]
    return "".join(messages) or run.output
