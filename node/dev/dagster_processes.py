"""Starts Dagster for `comity dev` and `comity init`: the program that reads or runs a project, and the webserver.

That program is part of the bridge.
"""

from __future__ import annotations

import http.client
import os
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from comity.node.client.export_signs import MadeTable
from comity.node.dev.folder import OUTSIDE, PURPOSE, DevFolder
from comity.node.dev.lifeline import lifeline_command
from comity.node.dev.processes import (
    POLL_S,
    Child,
    DevProcesses,
    ProcessEndedError,
    end_processes,
    environment,
    start_process,
)
from comity.node.dev.project import Project
from comity.node.home.private_files import write_file
from comity.protocol.errors import ConfigError

LOAD_S: Final = 300.0
"""Importing Dagster and a code location, or starting the webserver."""
RUN_S_MAX: Final = 24 * 3_600.0
"""One run of `--once` or `--materialize` may take a day."""
ASK_S: Final = 2.0
_PROGRAM: Final = "comity.dagster_bridge.projects.program"
"""Runs as a program. Nothing here imports it."""
_LOCATION: Final = f'''\
"""Made by `comity dev` at every start: the definitions of a project, governed by a throw-away node."""

from {_PROGRAM} import governed_project

defs = governed_project(**{{!r}})
'''


class ProjectFailedError(ConfigError):
    """The project does not load, or does not have the job or asset that was asked for."""

    of_lines = True


def _command(**request: object) -> tuple[str, ...]:
    return (sys.executable, "-P", "-m", _PROGRAM, msgspec.json.encode(request).decode())


def answer_of(program: Child, within_s: float = LOAD_S) -> Any:
    """The next answer of the bridge's program.

    Raises:
        ProjectFailedError: the project does not load, or does not have the part that was asked for.
        ProcessEndedError: the program gives no answer.
    """
    answer: Any = msgspec.json.decode(program.line(within_s))
    if "problem" in answer:
        raise ProjectFailedError("\n  ".join([answer["problem"], *answer.get("traceback", [])]))
    return answer


# For `comity init`


class Location(msgspec.Struct, frozen=True):
    """One code location, as the bridge describes it.

    Attributes:
        read: the assets that it reads and does not make.
        problem: why it could not be loaded, and in further lines the traceback; empty if it was loaded.
    """

    tables: tuple[MadeTable, ...] = ()
    read: tuple[str, ...] = ()
    problem: str = ""


def read_tables(projects: list[Project], *, traces: bool = False) -> dict[str, Location]:
    """Read the tables of code locations, by their file or module.

    Each is loaded in a process of its own, because two can have a module of the same name. With `traces`, SQL is
    parsed for its columns, too.
    """
    locations: dict[str, Location] = {}
    at_once = os.cpu_count() or 1
    with tempfile.TemporaryDirectory(prefix="comity-init-") as logs:
        programs: list[Child] = []
        try:
            for number, project in enumerate(projects):
                for next_project in projects[len(programs) : number + at_once]:
                    log = Path(logs, str(len(programs)))
                    programs.append(
                        start_process(
                            "Dagster",
                            _command(project=next_project, traces=traces),
                            log,
                            os.environ,
                            speaks=True,
                        )
                    )
                name = project.file or project.module
                name = f"{name} in {project.directory}" if name in locations else name
                try:
                    locations[name] = msgspec.convert(answer_of(programs[number]), Location)
                except (ProjectFailedError, ProcessEndedError) as exc:
                    locations[name] = Location(problem=str(exc))
        finally:
            end_processes(programs)
    return locations


# For `comity dev`


@dataclass(frozen=True, slots=True)
class ProjectWork:
    """The options for a project.

    Attributes:
        run: the `job`, `select` and `partition` to run once. None to start the webserver.
    """

    project: Project
    run: Mapping[str, str] | None
    port: int
    unbound: Literal["refuse", "allow"]


def load(processes: DevProcesses, work: ProjectWork) -> Child:
    """Write the governed code location, and begin to load it. The program runs the project when it gets a line.

    Raises:
        ConfigError: the generated code location cannot be written.
        ProcessEndedError: Python cannot be started.
    """
    folder = processes.folder
    # The coalition of a folder that an earlier release has kept has no such domain.
    has_outside = not folder.coalition.exists() or OUTSIDE in folder.coalition.read_text(encoding="utf-8")
    project = msgspec.structs.asdict(work.project) | {"directory": str(Path.cwd())}
    trial = {
        "home": str(folder.first.home.path),
        "base": str(folder.assets),
        "purpose": PURPOSE,
        "unbound": work.unbound,
        "outside": OUTSIDE if has_outside else "",
    }
    write_file(folder.location, _LOCATION.format(project | trial).encode())
    write_file(folder.dagster_home / "dagster.yaml", b"telemetry:\n  enabled: false\n")
    words = _command(project=project, trial=trial, run=work.run)
    return processes.start("Dagster", words, folder.logs / "dagster.log", _environment(folder), speaks=True)


def serve(processes: DevProcesses, port: int) -> str:
    """Start Dagster's webserver and daemon. Returns the address of the webserver as soon as it answers.

    Raises:
        ProcessEndedError: the webserver does not answer.
    """
    folder = processes.folder
    location, log = folder.location, folder.logs / "webserver.log"
    words = lifeline_command(
        sys.executable, "-m", "dagster", "dev", "-f", str(location), "-h", "127.0.0.1", "-p", str(port)
    )
    # Dagster reads `.env` in its directory. That of the project may name another instance, with real runs.
    child = processes.start("Dagster's webserver", words, log, _environment(folder), cwd=location.parent)
    deadline = time.monotonic() + LOAD_S
    while not _webserver_answers(port):
        if child.process.poll() is not None:
            raise ProcessEndedError(f"{child.name} has ended{child.tail()}")
        if time.monotonic() > deadline:
            raise ProcessEndedError(f"{child.name} does not answer within {LOAD_S:g} s{child.tail()}")
        time.sleep(POLL_S)
    return f"http://127.0.0.1:{port}"


def _environment(folder: DevFolder) -> dict[str, str]:
    home, instance = str(folder.first.home.path), str(folder.dagster_home)
    return environment(COMITY_HOME=home, DAGSTER_HOME=instance, DAGSTER_DISABLE_TELEMETRY="1")


def _webserver_answers(port: int) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=ASK_S)
    try:
        connection.request("GET", "/server_info")
        return connection.getresponse().status == http.client.OK
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()
