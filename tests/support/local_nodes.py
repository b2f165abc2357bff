"""Local nodes that a test has started. They outlive the programs that start them."""

from __future__ import annotations

import subprocess
from pathlib import Path


def processes(place: Path) -> list[int]:
    """The processes of local nodes whose state is in a folder."""
    listed = subprocess.run(
        ["ps", "-eww", "-o", "pid=,args="], capture_output=True, text=True, check=True
    ).stdout
    return [
        int(line.split()[0])
        for line in listed.splitlines()
        if "comity.node.local_node" in line and f"{place}/" in line
    ]
