"""Finds the local node processes that a test has started, which outlive the programs that start them."""

from __future__ import annotations

import subprocess
from pathlib import Path


def find_local_node_pids(directory: Path) -> list[int]:
    """Return the process IDs of the local nodes whose state is stored under the folder `directory`."""
    ps_output = subprocess.run(
        ["ps", "-eww", "-o", "pid=,args="], capture_output=True, text=True, check=True
    ).stdout
    return [
        int(line.split()[0])
        for line in ps_output.splitlines()
        if "comity.node.local_node" in line and f"{directory}/" in line
    ]
