"""Detects whether a project has chosen dbt 2 (Fusion), and warns that Comity runs dbt 1 instead."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import dagster as dg

from comity.libraries.sql_tracing.dbt_environment import DBT_PACKAGES

VERSION_TIMEOUT_S: Final = 10.0
"""How long to wait for an unrecognized executable to print its version. A wrapper around dbt 1 takes a few seconds."""
_LAUNCHER_BYTES_MAX: Final = 4_096
"""How much of an executable to read. The launcher scripts that pip and uv generate have a few hundred bytes."""
_LAUNCHER_IMPORT: Final = b"from dbt.cli.main import cli"
"""The line by which the launcher scripts of both dbt 1 and dbt 2 start dbt."""


def warn_if_dbt_2(log: dg.DagsterLogManager, executable: str) -> None:
    """Log a warning if the dbt executable that Comity is replacing is dbt 2 or later."""
    if is_dbt_2(executable):
        log.warning(
            "Comity: This project's dbt executable, %s, is dbt 2 (Fusion), in which Comity cannot enforce"
            " permits. This step runs dbt 1 from the dbt-core package instead, so features that require"
            " dbt 2 are unavailable. To silence this warning, set `dbt_executable` in DbtCliResource to the"
            " path of dbt 1.",
            executable,
        )


def is_in_this_environment(executable: str) -> bool:
    """Check whether an executable runs the dbt that is installed in this Python environment."""
    path = Path(shutil.which(executable) or executable)
    folder = Path(sys.executable).parent
    with suppress(OSError), path.open("rb") as file:
        return path.parent == folder or file.read(_LAUNCHER_BYTES_MAX).startswith(
            b"#!" + bytes(folder / "python")
        )
    return False


def _has_only_dbt_1(launcher: Path) -> bool:
    """Check whether the Python environment that contains a launcher script has dbt 1, and no later dbt."""
    major_versions = set[str]()
    for metadata in launcher.resolve().parent.parent.glob("lib/python*/*-packages/dbt*.dist-info"):
        package, _, version = metadata.name.partition("-")
        if package.replace("_", "-") in DBT_PACKAGES:
            major_versions.add(version.partition(".")[0])
    return major_versions == {"1"}


def is_dbt_2(executable: str) -> bool:
    """Check whether an executable is dbt 2 or later. Return `False` if its version can't be determined.

    Starting dbt 1 takes seconds, so its launcher script is recognized by its content and its environment's packages.
    Only an unrecognized executable is run with `--version`, as `dagster-dbt` would do without Comity.
    """
    path = Path(shutil.which(executable) or executable)
    try:
        with path.open("rb") as file:
            if _LAUNCHER_IMPORT in file.read(_LAUNCHER_BYTES_MAX) and _has_only_dbt_1(path):
                return False
        if path.name == "dbtf":
            return True
        output = subprocess.check_output(  # noqa: S603  # the project configured this executable
            [path.absolute(), "--version"],
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=VERSION_TIMEOUT_S,
        )
    except (OSError, subprocess.SubprocessError):
        return False
    match = re.search(rb"(\d+)\.\d+\.\d+", output)
    return match is not None and int(match[1]) > 1
