"""Tests `docs/launch.md` by running its launch gate commands as written, with real programs."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from example_project import read_example_definitions
from ports import find_free_ports
from quick_terminal import QuickTerminal
from transcripts import DocumentedFile, iter_page_steps

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs" / "launch.md").read_text(encoding="utf-8")
BEFORE = (
    "export DAGSTER_HOME=$PWD/dagster COMITY_HOME=$PWD/node",
    "mkdir dagster",
    "comity init clinic.example --open --listen 127.0.0.1:0",
    "comity node start",
)


def test_launch_walkthrough_starts_run_through_gate(temp_dir: Path) -> None:
    (port,) = find_free_ports(1)
    (temp_dir / "definitions.py").write_text(read_example_definitions())
    terminal = QuickTerminal(temp_dir)
    typed = 0
    try:
        for command in BEFORE:
            terminal.type(command)
        for step in iter_page_steps(PAGE):
            if isinstance(step, DocumentedFile):
                (temp_dir / step.name).write_text(step.text)
                continue
            step.assert_output_matches(terminal.type(re.sub(r"\b3000\b", str(port), step.command)))
            typed += 1
    finally:
        for process in terminal.nodes:
            if isinstance(process, subprocess.Popen):
                # Dagster takes 20 seconds to end by itself.
                os.killpg(process.pid, signal.SIGKILL)
        terminal.close()
    assert typed >= 5
