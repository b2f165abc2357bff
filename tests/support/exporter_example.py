"""Runs the jobs in `examples/exporter` as workers of a real node, with the tokens from docs/release-gate.md."""

from __future__ import annotations

import io
import os
import runpy
import shlex
import shutil
from collections.abc import Generator
from contextlib import chdir, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pandas as pd

from comity.node.node_dir.config import read_config, write_config
from command_line import run_comity
from kubernetes_organizations import read_blocks
from ports import find_free_ports
from released_pipeline import override_environment
from study_coalitions import StudyMember, run_study_harness
from system_tools import ROOT

EXAMPLE = ROOT / "examples/exporter"
MATERIALIZE = "defs.resolve_implicit_global_asset_job_def().execute_in_process()\n"
EMAILS_IN_WARD = "table['ward'] = table.pop('email')"
REFERENCE_HEADINGS = ("Export a dbt model", "Run the exporter on Kubernetes")


def read_guide(heading: str, language: str) -> str:
    """Return the first code block under a heading of the guide, or of its continuation in the reference."""
    page = "exports-reference.md" if heading in REFERENCE_HEADINGS else "release-gate.md"
    return read_blocks(heading, language, page)[0]


def build_pipeline_script(change: str = "", *, is_governed: bool = True) -> str:
    """Return a script that runs the example's pipeline. `change` is a statement that modifies the asset's `table`."""
    code = (EXAMPLE / "pipeline/definitions.py").read_text()
    code = code.replace("return pd.DataFrame(", "table = pd.DataFrame(")
    code = code.replace("\n    )\n", f"\n    )\n    {change}\n    return table\n")
    return (code if is_governed else code.replace("defs = govern(defs)\n", "")) + MATERIALIZE


def assert_permit_applied(parquet: bytes) -> None:
    """Assert that an exported file is allowlisted, masked, pseudonymized, and filtered."""
    table = pd.read_parquet(io.BytesIO(parquet)).sort_values("days")
    assert table.pop("patient_id").str.fullmatch("p_[0-9a-f]{32}").all()
    assert table.to_dict("list") == {"email": ["hidden"] * 2, "ward": ["south", "north"], "days": [12, 306]}
    assert b"example.org" not in parquet


@dataclass(frozen=True)
class ExporterExample:
    """A copy of the example, its running node, and each job's environment variables."""

    directory: Path
    node: StudyMember
    variables: dict[str, dict[str, str]]

    def run(self, worker: str, script: str) -> None:
        """Run one of the copy's scripts in this process."""
        path = self.directory / script
        with override_environment(self.variables[worker]), chdir(path.parent):
            runpy.run_path(str(path), run_name="__main__")

    def run_as_pipeline(self, code: str) -> None:
        # Comity refuses code that was edited after it was loaded, so each script gets a new directory.
        folder = self.directory / f"pipeline-{len(list(self.directory.iterdir()))}"
        folder.mkdir()
        (folder / "job.py").write_text(code)
        self.run("pipeline", f"{folder.name}/job.py")

    def export(self, worker: str = "exporter", heading: str = "Run the exporter", status: int = 0) -> Any:
        """Run the command under a heading of the guide, and return its JSON report."""
        with override_environment(self.variables[worker]), chdir(self.directory):
            command = os.path.expandvars(read_guide(heading, "sh").replace("\\\n", ""))
            return run_comity(*shlex.split(command)[1:], "--json", status=status).json

    def list_refusal_codes(self, worker: str = "exporter", heading: str = "Run the exporter") -> list[str]:
        return [cause["code"] for cause in self.export(worker, heading, status=1)["causes"]]


@contextmanager
def run_exporter_example() -> Generator[ExporterExample]:
    """Start the example's node. The jobs use local directories, unless the test changes their variables."""
    with run_study_harness() as harness:
        directory = shutil.copytree(EXAMPLE, harness.directory / "example")
        (directory / "outbound").mkdir()
        node = StudyMember("clinic.example", harness.directory / "node")
        with chdir(directory):
            node.comity("init", node.name, "--address", "none")
            config = node.home / "node.toml"
            listen = f"127.0.0.1:{find_free_ports(1)[0]}"
            write_config(config, replace(read_config(config), workers_listen=listen), replace=True)
            harness.start(node)
            for command in read_guide("Separate the credentials", "sh").splitlines():
                node.comity(*shlex.split(command)[1:])
        urls = {
            "STAGING_URL": f"{directory}/staging",
            "OUTBOUND_URL": f"{directory}/outbound",
            "WITHDRAWALS_URL": f"{directory}/withdrawals.csv",
        }
        variables = {
            file.stem: urls
            | dict(line.split("=", 1) for line in shlex.split(file.read_text(), comments=True))
            for file in directory.glob("*.env")
        }
        yield ExporterExample(directory, node, variables)
