"""A development project for the `bridge` and `cost` benchmarks, whose first step starts a local node."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Final

from benches.bridge_job import COLUMNS, PURPOSE
from benches.coalition import build_cedar_rules

POLICY: Final = f"""\
rules = "policy.cedar"

[[assets]]
pattern = "*/**"
data_class = "plain"

[[purposes]]
name = "{PURPOSE}"
columns = {list(COLUMNS)}
"""


def create_local_project(place: Path, *, ruled: bool) -> dict[str, str]:
    """Copy the benchmark scripts into a new project. Return the environment that runs them with its local node."""
    code = place / "project" / "benches"
    shutil.copytree(Path(__file__).parent, code)
    (code.parent / "pyproject.toml").touch()
    if ruled:
        (code.parent / "comity").mkdir()
        (code.parent / "comity" / "policy.toml").write_text(POLICY)
        (code.parent / "comity" / "policy.cedar").write_text(build_cedar_rules())
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("COMITY_")}
    path = os.pathsep.join((str(code.parent), os.environ.get("PYTHONPATH", "")))
    return inherited | {"COMITY_LOCAL": "1", "XDG_STATE_HOME": str(place / "state"), "PYTHONPATH": path}


def kill_local_node(place: Path) -> None:
    """Kill the local node whose state is in `place`. Otherwise, it would keep running for ten minutes."""
    ps_result = subprocess.run(["ps", "-eww", "-o", "pid=,args="], capture_output=True, text=True, check=True)
    for line in ps_result.stdout.splitlines():
        if "comity.node.local_node" in line and f" {place}/state/" in line:
            os.kill(int(line.split()[0]), signal.SIGKILL)
