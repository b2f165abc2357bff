"""Writes small dbt projects and runs them under a Comity plan, without Dagster or a node."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from comity.node.client import PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.steps.dbt.follow_up_channel import FollowUpServer
from comity.steps.dbt.follow_ups import FollowUpResponse
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile, write_plan
from dbt_processes import GOVERNED_DBT_COMMAND, run_dbt
from dbt_warehouses import DbtWarehouse

PROJECT = """\
name: shop
version: 1.0.0
profile: shop
flags: {send_anonymous_usage_stats: false, use_colors: false}
seeds: {shop: {quote_columns: false}}
"""


def write_project(folder: Path, target: Mapping[str, Any], files: Mapping[str, str]) -> Path:
    """Write a dbt project with one target, such as `{"type": "duckdb", "path": ...}`."""
    profiles = {"shop": {"target": "test", "outputs": {"test": target}}}
    all_files = {"dbt_project.yml": PROJECT, "profiles.yml": msgspec.json.encode(profiles).decode(), **files}
    for name, text in all_files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    return folder


class GovernedRun:
    """A completed dbt run under a Comity plan, with its exit status, its log, and the models that it built."""

    def __init__(
        self,
        project: Path,
        *arguments: str,
        models: Mapping[str, PermittedOutput],
        left_out: tuple[str, ...] = (),
        warehouse: DbtWarehouse | None = None,
        values: PermitValues | None = None,
        with_lost_rows: tuple[str, ...] = (),
        **fields: Any,
    ) -> None:
        plan = project / "plan.json"
        results = project / "results.jsonl"
        results.unlink(missing_ok=True)
        stack = ExitStack()
        write_plan(
            plan,
            DbtPlan(
                dict(models),
                list(left_out),
                str(results),
                values,
                with_lost_rows=list(with_lost_rows),
                channel=stack.enter_context(serve_idle_step()),
                **fields,
            ),
        )
        arguments = (*arguments, "--log-format", "json", "--debug")
        with stack:
            if warehouse:
                result = warehouse.run_governed_dbt(plan, *arguments, cwd=project)
            else:
                result = run_dbt(
                    [*GOVERNED_DBT_COMMAND, str(plan), *arguments],
                    project,
                    DBT_PROFILES_DIR=str(project),
                    DBT_SEND_ANONYMOUS_USAGE_STATS="false",
                )
        self.status = result.returncode
        self.output = result.stdout.decode()
        self.built: dict[str, ModelResult] = ModelResultsFile(results).read_latest()
        self.results = self._parse_node_results()

    def _parse_node_results(self) -> dict[str, tuple[str, str]]:
        """Return the status and message of each dbt node in the run's log, keyed by the node's unique ID."""
        node_results: dict[str, tuple[str, str]] = {}
        for line in self.output.splitlines():
            event = msgspec.json.decode(line) if line.startswith("{") else {"info": {"name": ""}}
            if event["info"]["name"] == "NodeFinished":
                data = event["data"]
                node_results[data["node_info"]["unique_id"]] = (
                    data["run_result"]["status"],
                    data["run_result"].get("message", ""),
                )
        return node_results


@contextmanager
def serve_idle_step():
    """Yield the channel of a stand-in for a step, which accepts every report and grants no follow-up decision."""
    with TemporaryDirectory() as folder:
        step = FollowUpServer(f"{folder}/step", lambda request: FollowUpResponse(request.revision))
        with closing(step):
            yield step.path
