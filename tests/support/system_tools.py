"""Finds and runs the system programs that tests need, skipping the test (or failing in CI) if one is missing."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from typing import NoReturn

import pytest

ROOT = Path(__file__).resolve().parents[2]
TOOL_TIMEOUT_S = 60.0


def skip_or_fail_in_ci(reason: str) -> NoReturn:
    """Skip the test because this machine lacks something, or fail the test if `CI=true`."""
    if os.environ.get("CI") == "true":
        pytest.fail(f"{reason}; CI has it")
    pytest.skip(reason)


def require_tool(name: str, package: str) -> str:
    """Return the path of a program that is on `PATH` or was unpacked by `scripts/_machine_tools`.

    If the program is missing, skip the test, or fail it in CI.
    """
    unpacked_path = ROOT / f".venv-{name}/usr/bin/{name}"
    path = shutil.which(name) or (str(unpacked_path) if unpacked_path.exists() else "")
    return path or skip_or_fail_in_ci(f"no {name} is on this machine: apt-get install {package}")


def run_tool(*arguments: str | Path, status: int | None = 0) -> str:
    """Run a program and return its stdout and stderr, asserting that it exits with `status` unless that is `None`."""
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=TOOL_TIMEOUT_S, check=False)
    output = result.stdout + result.stderr
    assert status is None or result.returncode == status, output
    return output
