"""Detects Landlock, the Linux feature with which a process restricts its own access to files."""

from __future__ import annotations

import ctypes
import platform
import sys
from typing import Final

CREATE_RULESET: Final = 444
LANDLOCK_SIGNALS_VERSION: Final = 6
"""The first version that can keep a process from signaling others, and from using their abstract sockets."""
NO_LANDLOCK_PROBLEM: Final = (
    "This node can't load a Dagster project, because without Landlock the project's code could use the node's"
    " keys."
)
NO_LANDLOCK_HINT: Final = (
    "In `data` under [agents] in node.toml, replace the .py file with the project's data directory or database, and"
    " restart the node."
)


def get_landlock_version() -> int:
    """Return the kernel's Landlock ABI version, or 0 if Comity can't use Landlock on this machine."""
    if sys.platform != "linux" or platform.machine() not in ("x86_64", "aarch64"):
        return 0
    return max(0, int(ctypes.CDLL(None).syscall(*map(ctypes.c_long, (CREATE_RULESET, 0, 0, 1)))))
