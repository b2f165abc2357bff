"""Runs `comity dbt` in a plain dbt project, and reads the artifacts that it leaves."""

from __future__ import annotations

import csv
import json
from pathlib import Path

from command_line import run_comity
from dbt_processes import DbtProcess
from in_process_nodes import build_clean_environment


def _get_node_name(unique_id):
    return unique_id.split(".")[3 if unique_id.startswith("unit_test.") else 2]


class DbtCommand:
    """A finished command, with the status and message of each of dbt's nodes, keyed by the node's name."""

    def __init__(
        self, folder: Path, *arguments: str, warehouse=None, program=("comity", "dbt"), **variables: str
    ):
        if warehouse is not None:
            process_result = warehouse.run_comity_dbt(*arguments, cwd=folder, **variables)
        else:
            process_result = DbtProcess(
                [*program, *arguments], env=build_clean_environment(**variables), cwd=folder
            ).read_result()
        self.status = process_result.returncode
        self.output = process_result.stdout.decode()
        # dbt catches the exceptions of its threads, and prints no traceback for them.
        assert not any(sign in self.output for sign in ("Traceback", "Unhandled error")), self.output
        file = folder / "target/run_results.json"
        self.artifact = json.loads(file.read_text()) if file.exists() else {"results": []}
        results = {_get_node_name(result["unique_id"]): result for result in self.artifact["results"]}
        self.statuses = {name: result["status"] for name, result in results.items()}
        self.messages = {name: result["message"] for name, result in results.items()}

    def expect(self, status: int = 0, **statuses: str) -> DbtCommand:
        assert (self.status, {name: self.statuses.get(name) for name in statuses}) == (status, statuses), (
            self.output
        )
        return self

    @property
    def report(self):
        """The output of `--json`, which follows dbt's log."""
        return json.loads(self.output[self.output.rindex("\n{") :])


def read_report_statuses(node, folder: Path):
    """Write and verify an audit report, and return the status and the stop causes in each asset's last row."""
    node.comity("audit", "--out", folder)
    run_comity("verify", folder, "--roots", node.home / "roots.toml", "--accept", "enforced,whole", status=0)
    with (folder / "decisions.csv").open(encoding="utf-8-sig", newline="") as file:
        return {
            row["asset"].partition("/")[2]: (row["status"], row["stop_causes"])
            for row in csv.DictReader(file)
        }
