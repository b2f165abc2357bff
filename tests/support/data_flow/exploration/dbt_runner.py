"""Builds an episode's dbt project, with `comity dbt` or with Dagster."""

from __future__ import annotations

import io
import json
from contextlib import redirect_stdout
from pathlib import Path

import dbt_locations
from data_flow.deployment import RunResult
from data_flow.exploration.dbt_project import DbtProject
from data_flow.exploration.layout import Layout
from data_flow.exploration.runners import ExplorationDeployment, Runner
from dbt_commands import DbtCommand


class DbtRunner(Runner):
    """Runs the steps of an episode whose export is a dbt model.

    Attributes:
        refreshed: the roles of the models that the next build rebuilds with `--full-refresh`, if any.
        is_retrying: whether the next build is `dbt retry`. Dagster doesn't support that command, so it selects only the
            export instead, like a re-execution from failure.
        was_full_refresh: whether the latest build was a full refresh. A retry inherits that flag.
    """

    def __init__(self, deployment: ExplorationDeployment, layout: Layout):
        super().__init__(deployment, layout)
        self.project = DbtProject(layout)
        self.refreshed = list[str]()
        self.is_retrying = False
        self.was_full_refresh = False

    def write_export(self) -> RunResult:
        self.project.is_paused = bool(self.job.interruption)
        with self._serve_interruption():
            run = self._build()
        self.project.is_paused = False
        return run

    def _build(self) -> RunResult:
        flags = ["--full-refresh"] if self.refreshed else []
        self.was_full_refresh = bool(flags)
        upstream = [] if self.job.skips_upstream else self.layout.upstream_roles
        roles = self.refreshed or [*upstream, "export"]
        if self.layout.uses_dagster:
            run = self._build_in_dagster("export", ["export"] if self.is_retrying else roles, flags)
            self.is_retrying = False
            return run
        # `dbt retry` accepts `--full-refresh`, but ignores it.
        if flags or not self.is_retrying:
            self.is_retrying = False
            selection = map(self.layout.get_table, roles)
            return _convert_result(self._run_dbt("export", "run", "--select", *selection, *flags))
        command = self._run_dbt("export", "retry")
        self.was_full_refresh = bool(command.artifact["args"].get("full_refresh"))
        self.is_retrying = command.statuses.get(self.layout.get_table("export")) != "success"
        return _convert_result(command)

    def _run_upload(self) -> RunResult:
        if self.layout.uses_dagster:
            return self._build_in_dagster("export", ["upload"], [])
        return super()._run_upload()

    def build_renamed_model(self) -> RunResult:
        """Build the export's table with a model that has another name."""
        if self.layout.uses_dagster:
            return self._build_in_dagster("renamed", ["renamed"], [])
        return _convert_result(self._run_dbt("renamed", "run", "--select", self.layout.get_table("renamed")))

    def _build_files(self, role: str) -> dict[str, str]:
        has_error = bool(self.job.failures)
        self.job.failures = 0
        return self.project.build_files(role, self.job.batch, has_error=has_error)

    def _write_project(self, role: str, folder: Path) -> Path:
        for name, text in self._build_files(role).items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)
        return folder

    def _run_dbt(self, role: str, *arguments: str) -> DbtCommand:
        folder = self._write_project(role, self.layout.folder / f"dbt-{role}")
        return DbtCommand(folder, "--wait", "3", *arguments, COMITY_HOME=str(self.layout.root / "clinic"))

    def _build_in_dagster(self, role: str, selected: list[str], flags: list[str]) -> RunResult:
        # Dagster caches a manifest by its path, so each build needs its own directory.
        folder = self.layout.folder / f"dbt-{next(self.deployment.numbers)}"
        manifest = dbt_locations.write_project(folder, self._build_files(role))
        dbt = dbt_locations.build_dbt_definitions(manifest, "run", *flags)
        with redirect_stdout(io.StringIO()) as output:
            run = self._materialize(
                self._select_with_lists(list(map(self.layout.get_asset, selected))), dbt=dbt
            )
        return RunResult(run.success, output.getvalue() + run.output)


def _convert_result(command: DbtCommand) -> RunResult:
    return RunResult(command.status == 0, json.dumps(command.artifact) + command.output)
