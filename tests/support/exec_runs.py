"""Runs `comity exec` as a separate process, in a folder with an intent file and a script that tests can edit."""

from __future__ import annotations

import hashlib
import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comity.steps.storage.disk.asset_folder import STAGING_FOLDER, get_sidecar_path
from comity_process import DEVNULL, PIPE, ComityProcess
from fake_node import MEMBER, FakeNode
from in_process_nodes import build_clean_environment

EXIT_TIMEOUT_S = 60.0
INTENT = """
step = "release"
purpose = "survival_study"
code = ["work.py"]

[inputs.patients]
asset = "patients"
file = "own/patients.csv"

[outputs.released]
asset = "released"
file = "own/released.csv"
format = "csv"
"""
WORK_SCRIPT = """
import os, pathlib
rows = pathlib.Path(os.environ["COMITY_INPUT_PATIENTS"]).read_text()
pathlib.Path(os.environ["COMITY_OUTPUT_RELEASED"]).write_text(rows)
"""
PATIENTS = "time,sex\n1,1\n2,1\n3,2\n"


@dataclass
class ExecResult:
    """The exit status and output of a `comity exec` run."""

    status: int
    output: str
    errors: str

    @property
    def json(self) -> Any:
        return json.loads(self.output)


class ExecWorkspace:
    """A folder with an intent file, a script, and input data, plus the node directory that `comity exec` uses."""

    def __init__(self, folder: Path, home: Path) -> None:
        self.folder = folder
        self.home = home
        self.own = folder / "own"
        self.own.mkdir(parents=True)
        self.intent = folder / "release.toml"
        self.intent.write_text(INTENT)
        self.work = folder / "work.py"
        self.work.write_text(WORK_SCRIPT)
        self.released = self.own / "released.csv"
        self.patients = self.own / "patients.csv"
        self.patients.write_text(PATIENTS)

    def start(
        self,
        *options: object,
        command: tuple[object, ...] = (),
        stdin: int = DEVNULL,
        stdout: int = PIPE,
        stderr: int = PIPE,
    ) -> ComityProcess:
        run = command or (sys.executable, self.work)
        arguments = ["exec", "--home", self.home, "--intent", self.intent, *options, "--", *run]
        argv = [str(argument) for argument in arguments]
        return ComityProcess(argv, build_clean_environment(), stdin=stdin, stdout=stdout, stderr=stderr)

    def run(self, *options: object, command: tuple[object, ...] = ()) -> ExecResult:
        return wait_for_result(self.start(*options, command=command))

    def list_staged_files(self) -> list[Path]:
        """List the entries that remain in the staging folder."""
        folder = self.own / STAGING_FOLDER
        return sorted(folder.iterdir()) if folder.is_dir() else []


def register_file_version(node: FakeNode, file: Path, asset: str) -> None:
    """Register `file` with the fake node as the recorded version of `asset`, and write its sidecar."""
    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    record_id = "ac" * 32
    node.ledger[f"{MEMBER}/{asset}", ""] = (digest, record_id)
    sidecar = {"asset": f"{MEMBER}/{asset}", "digest": digest, "actuation": record_id}
    get_sidecar_path(file).write_text(json.dumps(sidecar))


def wait_for_result(process: ComityProcess) -> ExecResult:
    output, errors = process.communicate(timeout=EXIT_TIMEOUT_S)
    return ExecResult(process.wait(), output, errors)
