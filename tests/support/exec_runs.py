"""`comity exec` as a process of its own, on a folder with an intent file and programs that write what tests want."""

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
from houses import environment

END_S = 60.0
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
WORK = """
import os, pathlib
rows = pathlib.Path(os.environ["COMITY_INPUT_PATIENTS"]).read_text()
pathlib.Path(os.environ["COMITY_OUTPUT_RELEASED"]).write_text(rows)
"""
PATIENTS = "time,sex\n1,1\n2,1\n3,2\n"


@dataclass
class Done:
    """How a run ended, and what it said."""

    status: int
    output: str
    errors: str

    @property
    def json(self) -> Any:
        return json.loads(self.output)


class Bench:
    """A folder with an intent file and a program, and the home of a node."""

    def __init__(self, folder: Path, home: Path) -> None:
        self.folder = folder
        self.home = home
        self.own = folder / "own"
        self.own.mkdir(parents=True)
        self.intent = folder / "release.toml"
        self.intent.write_text(INTENT)
        self.work = folder / "work.py"
        self.work.write_text(WORK)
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
        given = ["exec", "--home", self.home, "--intent", self.intent, *options, "--", *run]
        words = [str(each) for each in given]
        return ComityProcess(words, environment(), stdin=stdin, stdout=stdout, stderr=stderr)

    def run(self, *options: object, command: tuple[object, ...] = ()) -> Done:
        return ended(self.start(*options, command=command))

    def left_over(self) -> list[Path]:
        """What lies in staging."""
        folder = self.own / STAGING_FOLDER
        return sorted(folder.iterdir()) if folder.is_dir() else []


def vouch(node: FakeNode, file: Path, asset: str) -> None:
    """Have a file be what the node has recorded."""
    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    actuation = "ac" * 32
    node.ledger[f"{MEMBER}/{asset}", ""] = (digest, actuation)
    said = {"asset": f"{MEMBER}/{asset}", "digest": digest, "actuation": actuation}
    get_sidecar_path(file).write_text(json.dumps(said))


def ended(process: ComityProcess) -> Done:
    output, errors = process.communicate(timeout=END_S)
    return Done(process.wait(), output, errors)
