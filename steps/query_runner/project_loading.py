"""Reads tables through a Dagster project in a confined process, and detects changes to the project's files."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

import msgspec

from comity.libraries.os_utils.request_pipe import PIPE_ERRORS
from comity.node.client import NodeClient, ReadResponse
from comity.node.client.connections import HOME_VARIABLE
from comity.node.client.runner_pipe import JobProcess, RunnerSettings
from comity.protocol.errors import ComityError
from comity.steps.lifecycle.stored_lists import ListCopy
from comity.steps.query_runner.project_access import plan_project_access
from comity.steps.query_runner.project_process import (
    MODULE_NAME,
    Fetch,
    HashList,
    Load,
    Read,
    Release,
    Reply,
    Restart,
)
from comity.steps.query_runner.project_rows import StreamedTable
from comity.steps.query_runner.sources import PartitionLookup

LOAD_TIMEOUT_S: Final = 180.0
"""The time allowed for importing a project, which is what Dagster allows a code server."""
READ_TIMEOUT_S: Final = 3_600.0
RELEASE_TIMEOUT_S: Final = 10.0
ERROR_CHARS_MAX: Final = 2_000
_ROOT_FILES: Final = ("pyproject.toml", "setup.py", "workspace.yaml", "dagster.yaml")
_SETTINGS_PATTERNS: Final = (".env", "*.json", "*.toml", "*.yaml", "*.yml")
"""Patterns for the files next to a project's code that its definitions are typically built from."""


class ProjectProcessError(ComityError):
    """A project raised an error, or its process failed. The message is for people only."""


class _ProjectProcess(JobProcess):
    # The runner's standard error may be a file in the node directory.
    _stderr = subprocess.DEVNULL

    def start(self) -> None:
        # Don't replace a process that has exited, because the new one wouldn't have loaded the project.
        if self._process is None:
            super().start()

    def close(self) -> int | None:
        if self._process is not None:
            with suppress(OSError):
                os.killpg(self._process.pid, signal.SIGKILL)
        return super().close()


class LazyProject:
    """The Dagster definitions in a Python file, which a confined process loads on first use.

    `get_folder` returns the directory in which to create that process's temporary directory.
    """

    def __init__(
        self,
        file: Path,
        settings: RunnerSettings,
        client: NodeClient,
        get_folder: Callable[[], Path],
        is_canceled: Callable[[], bool],
    ) -> None:
        roots = (folder for folder in file.parents if any((folder / name).exists() for name in _ROOT_FILES))
        self._file = file
        self._root = next(roots, file.parent)
        self._settings = settings
        self._client = client
        self._get_folder = get_folder
        self._is_canceled = is_canceled
        self._process: _ProjectProcess | None = None
        self._files: dict[Path, tuple[int, int] | None] = {}
        self._load_error = ""
        self._current_read: Read | None = None
        self._stream_ids = itertools.count()

    @property
    def is_loaded(self) -> bool:
        """Whether any of the project's code has run, even if loading failed."""
        return bool(self._files)

    def has_changed(self) -> bool:
        return self._files != _stat_files(self._files)

    def read(self, request: PartitionLookup) -> object | None:
        """Return a partition's rows. A large table can be read only until the next call of `read` or `release`."""
        self._require_loaded()
        has_keys = request.key_of is not None
        is_admitted = False
        read = Read(request.table, request.partition, request.way, request.index_levels, has_keys)
        self._current_read = read

        def answer(question: Reply) -> object:
            nonlocal is_admitted
            if question.content is not None:
                response = request.check(*question.content)
                is_admitted = response.admitted
                return response
            if question.header is not None and request.key_of is not None and is_admitted:
                return request.key_of(question.header)
            return None

        reply = self._call(read, READ_TIMEOUT_S, answer)
        if reply.rows is None:
            return None
        if not is_admitted:
            raise ProjectProcessError(f"{self._file} returned rows that the node has not verified.")
        table = StreamedTable(b"", open_chunks=lambda: self._iter_chunks(read), rows=max(0, reply.rows))
        return table if reply.is_large else table.read_all()

    def iter_list_copies(self, asset: str, record: ReadResponse) -> Iterator[ListCopy | None]:
        self._require_loaded()
        reply = self._call(HashList(asset, record.media_type), READ_TIMEOUT_S)
        yield msgspec.convert(reply.list_copy, ListCopy | None)

    def _require_loaded(self) -> None:
        if self._process is None and not self._load_error:
            self._load()
        if self._load_error:
            raise ProjectProcessError(f"Cannot load {self._file}: {self._load_error}")

    def release(self) -> None:
        """Close the project's Dagster instance and resources, which stay open between partition reads."""
        if self._process is not None and self._current_read is not None:
            with suppress(ProjectProcessError):
                self._call(Release(), RELEASE_TIMEOUT_S)
        self._load_error = ""
        self._current_read = None

    def close(self) -> int | None:
        """Kill the project's process, and return its exit status. The next read loads the project again."""
        process = self._process
        self._process = None
        self._current_read = None
        return process.close() if process is not None else None

    def _load(self) -> None:
        scratch = Path(tempfile.mkdtemp(prefix="project-", dir=self._get_folder()))
        access = plan_project_access(self._settings, self._file, self._root, scratch)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("COMITY_")}
        environment |= {HOME_VARIABLE: self._settings.home, "TMPDIR": str(scratch)}
        self._process = _ProjectProcess([sys.executable, "-P", "-m", MODULE_NAME], environment)
        try:
            if python := self._settings.project_python:
                self._call(Restart(python, access, os.getpid()), LOAD_TIMEOUT_S)
            self._call(Load(str(self._file), str(self._root), access, os.getpid()), LOAD_TIMEOUT_S)
        except ProjectProcessError as exc:
            self._load_error = str(exc)
            self.close()

    def _iter_chunks(self, read: Read) -> Iterator[bytes]:
        fetch = Fetch(next(self._stream_ids))
        while self._current_read is read and (data := self._call(fetch, READ_TIMEOUT_S).data):
            yield data
        raise ProjectProcessError(f"{self._file} returned an incomplete table.")

    def _call(
        self, message: object, timeout_s: float, answer: Callable[[Reply], object] = lambda _: None
    ) -> Reply:
        """Send a message, answer the process's questions, and return its result."""
        process = cast("_ProjectProcess", self._process)
        try:
            reply = process.request(message, Reply, timeout_s, self._is_canceled)
            while reply.content or reply.header or reply.needs_partner_assets:
                if reply.needs_partner_assets:
                    response: object = self._client.list_partner_assets(out_of_date=True, complete=True)
                else:
                    response = answer(reply)
                reply = process.request(response, Reply, timeout_s, self._is_canceled)
        except PIPE_ERRORS as exc:
            status = self.close()
            problem = f"did not respond within {timeout_s:g} s" if isinstance(exc, TimeoutError) else ""
            problem = problem or f"failed with exit status {status} ({exc})"
            if isinstance(message, Load) and self._settings.project_python:
                problem += f". Check that the node's version of Comity is installed for {self._settings.project_python}"
            raise ProjectProcessError(f"The project's process {problem}.") from exc
        except BaseException:
            # The process is still waiting for an answer.
            self.close()
            raise
        if isinstance(message, Load):
            self._files |= _stat_files(self._iter_source_files(reply.modules))
        if reply.error:
            raise ProjectProcessError(reply.error[:ERROR_CHARS_MAX])
        return reply

    def _iter_source_files(self, names: Iterable[str]) -> Iterator[Path]:
        """Yield the project's own source files among the files of its modules, and any settings files next to them.

        Modules that belong to installed packages are skipped.
        """
        installed = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
        if self._settings.project_python:
            installed += (os.path.normpath(f"{self._settings.project_python}/../../lib"),)
        code = {self._file, *(Path(name) for name in names if not name.startswith(installed))}
        yield from (*code, self._root / ".env")
        for folder in {self._root, *(file.parent for file in code)}:
            yield from (path for pattern in _SETTINGS_PATTERNS for path in folder.glob(pattern))


def _stat_files(files: Iterable[Path]) -> dict[Path, tuple[int, int] | None]:
    return {path: _stat_file(path) for path in files}


def _stat_file(path: Path) -> tuple[int, int] | None:
    try:
        status = path.stat()
    except (OSError, ValueError):
        return None
    return status.st_ctime_ns, status.st_size
