"""Runs a demo's commands, prints its progress, and stops all its processes when it finishes."""

from __future__ import annotations

import argparse
import json
import shlex
import shutil
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from comity.node.dev.interrupts import defer_interrupts, ignore_interrupts, install_interrupt_handlers
from comity.node.dev.processes import ChildProcess, build_child_env, start_process, stop_processes
from comity.protocol.errors import ComityError

PROGRAMS: Final = Path(sys.executable).parent
FOLDER_PATH_BYTES_MAX: Final = 64
"""The maximum length of the demo folder's path. Node sockets are created under it, and a socket's path is limited to
103 bytes.
"""
STARTED_AT: Final = time.monotonic()
RUNNING: Final[list[ChildProcess]] = []
"""The commands that are running in the background. They are stopped when this program exits."""


class DemoError(ComityError):
    """An error raised when one of the demo's commands or checks fails."""


class CommandFolder:
    """A participant's working directory, in which the demo runs commands with that participant's environment."""

    def __init__(self, path: Path, **variables: str) -> None:
        self.path = path
        path.mkdir()
        homes = {"HOME": f"{path}", "COMITY_HOME": f"{path}/node", "DAGSTER_HOME": f"{path}/dagster"}
        plain = {"NO_COLOR": "1", "DAGSTER_DISABLE_TELEMETRY": "yes"}
        self._variables = build_child_env(**homes, **plain, **variables)

    def start(self, command: str, *, speaks: bool = False) -> ChildProcess:
        """Start a command in the background, with its log file in this folder."""
        program, *arguments = shlex.split(command)
        log = self.path / f"{program}.log"
        argv = [str(PROGRAMS / program), *arguments]
        with defer_interrupts():
            child = start_process(command, argv, log, self._variables, cwd=self.path, speaks=speaks)
            RUNNING.append(child)
        return child

    def run(self, command: str, status: int = 0) -> str:
        """Run a command, check that it exits with `status`, and return stdout, plus stderr if `status` is nonzero."""
        log = self.path / f"{command.split(maxsplit=1)[0]}.log"
        log_offset = log.stat().st_size if log.exists() else 0
        child = self.start(command, speaks=True)
        output = child.output.read().decode()
        require(child.process.wait() == status, f"`{command}` exits with status {status}:\n{output}")
        RUNNING.remove(child)
        child.wait_or_kill(0)
        return output + (log.read_bytes()[log_offset:].decode() if status else "")

    def run_json(self, command: str) -> Any:
        """Run a command with `--json` and return its parsed output."""
        return json.loads(self.run(f"{command} --json"))

    def run_and_excerpt(self, command: str, *keywords: str) -> str:
        """Run a command and return it with the output lines that contain a keyword, or all lines if none do.

        The result is for display only. Use `run_json` for checks, so that they don't depend on wording.
        """
        lines = [line.strip() for line in self.run(command).splitlines()]
        matches = [line for line in lines if any(keyword in line for keyword in keywords)]
        return "\n".join([f"$ {command}", *(matches or lines)])


def print_progress(sentence: str, shown: str = "") -> None:
    """Print a timestamped message, followed by an optional indented block such as a file excerpt or command output."""
    print(f"\n{time.monotonic() - STARTED_AT:4.0f} s  {sentence}", flush=True)
    if shown:
        print(textwrap.indent(shown, " " * 10), flush=True)


def require(holds: object, claim: str) -> None:
    """Raise `DemoError` with the description `claim` unless `holds` is truthy."""
    if not holds:
        raise DemoError(f"this check did not pass: {claim}")


def run_concurrently(commands: Mapping[CommandFolder, str]) -> None:
    """Run one command in each organization's folder, all at the same time."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(CommandFolder.run, commands, commands.values()))


def _parse_keep_folder(parser: argparse.ArgumentParser) -> Path | None:
    """Parse the command line, and create and return the `--keep` folder, or return `None` if there is none."""
    parser.add_argument(
        "--keep", type=Path, metavar="DIR", help="Keep all files in DIR, which must be new or empty."
    )
    keep: Path | None = parser.parse_args().keep
    if keep is None:
        return None
    if keep.exists() and (not keep.is_dir() or any(keep.iterdir())):
        parser.error(f"{keep} already exists and is not an empty directory.")
    if len(str(keep.absolute()).encode()) > FOLDER_PATH_BYTES_MAX:
        parser.error(
            f"The --keep path must be at most {FOLDER_PATH_BYTES_MAX} bytes long,"
            " because node sockets are created under it."
        )
    keep.mkdir(parents=True, exist_ok=True)
    return keep.absolute()


def run_demo(parser: argparse.ArgumentParser, tell: Callable[[Path], None], next_steps: str) -> int:
    """Run the demo function `tell`, clean up, and return the exit status, which is 0 only if every check passes."""
    keep = _parse_keep_folder(parser)
    folder = keep or Path(tempfile.mkdtemp(prefix="comity-demo-", dir="/tmp"))
    install_interrupt_handlers()
    try:
        tell(folder)
    except KeyboardInterrupt:
        return 130
    except (ComityError, OSError, subprocess.SubprocessError) as exc:
        print(
            f"\nThe demo failed: {exc}",
            *(program.format_log_tail() for program in RUNNING if program.process.poll()),
            file=sys.stderr,
        )
        return 1
    finally:
        ignore_interrupts()
        stop_processes(RUNNING)
        if keep is None:
            shutil.rmtree(folder, ignore_errors=True)
    print_progress("Next steps:", next_steps)
    return 0
