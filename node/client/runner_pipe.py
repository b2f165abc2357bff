"""Defines the jobs for runners of queries, looks and offers; spawns such a process and sends it jobs over a pipe.

The runner is a program in `steps/agent_queries`. It passes statements to its sandbox in the same way.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TypeAlias

import msgspec

from comity.node.client.pool_schemas import OfferRequest
from comity.node.client.result_preview_schemas import ResultPreviewJob, ResultPreviewSection
from comity.node.client.step_schemas import (
    CodedReason,
    ColumnAnnotationSpec,
    PermittedOutput,
    StepMeasurement,
    StepRequest,
    StepResponse,
)
from comity.node.os_utils.memory_folder import prepare_memory_folder
from comity.protocol.errors import ComityError
from comity.protocol.pooling.files import AggregatesFile
from comity.protocol.pooling.terms import TableTerms
from comity.protocol.serialization.identifiers import sha256

RESULT_BYTES_MAX: Final = 64 * 1_048_576
"""Far more than the rows of an answer take. A sandbox that an agent has taken over must not fill the memory."""
POLL_INTERVAL_S: Final = 0.02
"""Time between two looks at whether a job is still wanted."""


class RunnerSettings(msgspec.Struct, frozen=True):
    """The settings of `[agents]` with absolute paths. `folder` is for the extracts, and ends with the runner."""

    home: str
    folder: str
    data: list[str]
    results: str
    seconds: int
    memory_mb: int

    @property
    def cancel_marker_path(self) -> Path:
        """A file that exists while the job under way is cancelled."""
        return Path(f"{self.folder}.cancelled")


def get_sealed_extracts_folder(extracts: Path, *, create: bool = True) -> Path:
    """The folder that takes the place of a home's `extracts` for sealed data. Raises as `prepare_memory_folder`."""
    return prepare_memory_folder(create=create) / f"extracts-{sha256(os.fsencode(extracts)).hex()[:16]}"


class ExtractTableSpec(msgspec.Struct, frozen=True):
    """One table of an extract.

    Attributes:
        asset: the whole id. `path` is its name at its writer.
        met: the obligations under which all of these versions were made.
        columns: the columns that the records name.
        met_groups: as `met`, for groups over several columns. A runner of an earlier release would skip them in `met`.
    """

    asset: str
    path: str
    is_own: bool
    partitions: list[str]
    met: list[CodedReason]
    columns: list[str] = []
    met_groups: list[CodedReason] = []


class PermittedStep(msgspec.Struct, frozen=True):
    """A step, and the answer that permits it."""

    form: StepRequest
    answer: StepResponse


class ParseJob(msgspec.Struct, frozen=True, tag="Parse"):
    """Find the tables that a statement names."""

    sql: str


class QueryJob(msgspec.Struct, frozen=True, tag="Run"):
    """Run a statement over an extract.

    Attributes:
        names: each name of a table in the statement, in its parts, with the asset that it stands for.
        rows: the most rows of the answer. With 0, only the columns and their sources are wanted.
        rows_bytes: their most bytes as JSON.
        make: if it is given, the result becomes a version under this permit.
        outdated: intents whose extracts serve no further query, and are deleted.
    """

    sql: str
    extract: PermittedStep
    tables: list[ExtractTableSpec]
    names: list[tuple[list[str], str]]
    rows: int = 0
    rows_bytes: int = 0
    make: PermittedStep | None = None
    outdated: list[str] = []


class TableToDescribe(msgspec.Struct, frozen=True):
    """One partition of a table with the id of its version, and what policy would permit of the table."""

    table: ExtractTableSpec
    version: str
    realm: str
    permitted: PermittedOutput


class DescribeJob(msgspec.Struct, frozen=True, tag="Describe"):
    """Find the types of the columns of as many tables as a few seconds allow."""

    tables: list[TableToDescribe]


class OfferedData(msgspec.Struct, frozen=True):
    """The table behind an offer.

    Attributes:
        asset: the id under which rules see it. `table` has its versions, unless it is a file.
        is_governed: whether a policy covers that id. Otherwise no record names the table or its further columns.
        stamp: differs when the data do.
        purpose: the only purpose of the offer's coalition; otherwise empty.
        memory, key: the file with the rows behind earlier answers, and the key by which rows are hashed.
        cut: the name of the offer's data cut in the memory; empty if it has none.
    """

    form: OfferRequest
    terms: TableTerms
    asset: str
    table: ExtractTableSpec | None
    is_governed: bool
    stamp: str
    purpose: str
    memory: str
    key: bytes
    cut: str = ""


class CheckOfferJob(msgspec.Struct, frozen=True, tag="CheckOffer"):
    """Compare an offered table with its terms. With `new_cut`, its data cut is made of the present rows."""

    data: OfferedData
    least_group: int
    new_memory: bool = False
    new_cut: bool = False


class RebuildHistoryJob(msgspec.Struct, frozen=True, tag="Recall"):
    """Fill a new memory with the answers that the table would now give to earlier questions. Nothing leaves."""

    data: OfferedData
    questions: list[str]
    least_group: int


class SiteResponseJob(msgspec.Struct, frozen=True, tag="MakeAnswer"):
    """Make a generation of the asset that answers a question. With `let_go`, earlier answers hold nothing back."""

    data: OfferedData
    question: str
    offer: str
    sql: str
    purpose: str
    asset: str
    generation: int
    least_group: int
    needs_approval: bool
    let_go: bool
    is_fifth_edition: bool


class RecordResponseJob(msgspec.Struct, frozen=True, tag="Remember"):
    """Compare an answer with those that have left since it was made, and remember it. It is about to leave."""

    data: OfferedData
    digest: str
    lacks_memory: bool


Job: TypeAlias = (
    ParseJob
    | QueryJob
    | DescribeJob
    | ResultPreviewJob
    | CheckOfferJob
    | RebuildHistoryJob
    | SiteResponseJob
    | RecordResponseJob
)


class JobResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The answer to any job. If `code` is set, the job has failed.

    Attributes:
        detail: the words of the database, for the agent. `private` is for people, and may name files.
        types: by asset and column.
        context, walls: the measurement of the runner, and what confines its sandbox.
        worn: whether the sandbox is to be replaced, because it is near a limit. From a runner: it has not done the job,
            because its project is outdated, and a new runner has to do it.
        bytes_exceeded: the size limit at which the rows were truncated, or 0.
        misfits and all later fields: about an offered table, and its answer.
    """

    code: str = ""
    message: str = ""
    detail: str = ""
    private: str = ""
    names: list[list[str]] = []
    context: StepMeasurement | None = None
    walls: list[str] = []
    worn: bool = False
    columns: list[tuple[str, str]] = []
    types: dict[str, dict[str, str]] = {}
    notes: list[ColumnAnnotationSpec] = []
    rows: list[list[Any]] = []
    cut: str = ""
    bytes_exceeded: int = 0
    version: str = ""
    rows_made: int = 0
    parts: list[ResultPreviewSection] = []
    misfits: list[str] = []
    assumptions: list[str] = []
    withheld: list[tuple[str, str, str]] = []
    persons: int = 0
    waiting_rows: int = 0
    figures_held: dict[str, int] = {}
    figures_max: int = 0
    lacks_memory: bool = False
    file: AggregatesFile | None = None


class JobProcessError(ComityError):
    """A program gave no answer. It was ended, and the next job starts it again."""

    def __init__(self, message: str, *, late: bool = False) -> None:
        super().__init__(message)
        self.timed_out = late


class JobProcess:
    """A program that answers each line of JSON with one line. It is started by the first job. One thread uses it."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self._command, self._environment = command, environment
        self._process: subprocess.Popen[bytes] | None = None

    def run_job(self, job: object, timeout_s: float, is_canceled: Callable[[], bool]) -> JobResult:
        """Give the program a job. The program is ended as soon as `is_stopped` says so.

        Raises:
            ProgramEndedError: it cannot be started, has ended, is late or stopped, or gives no such answer.
        """
        try:
            line = self._send_and_receive(msgspec.json.encode(job), timeout_s, is_canceled)
            return msgspec.json.decode(line, type=JobResult)
        except (OSError, EOFError, RecursionError, msgspec.DecodeError) as exc:
            status = self.close()
            raise JobProcessError(
                f"{exc} (exit status {status})", late=isinstance(exc, TimeoutError)
            ) from exc

    def _send_and_receive(self, line: bytes, timeout_s: float, is_canceled: Callable[[], bool]) -> bytearray:
        if self._process is None or self._process.poll() is not None:
            self.close()
            self._process = subprocess.Popen(  # noqa: S603  # our own program
                self._command,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=self._environment,
                cwd="/",
                start_new_session=True,
            )
        process: Any = self._process
        unsent, received, deadline = memoryview(line + b"\n"), bytearray(), time.monotonic() + timeout_s
        os.set_blocking(process.stdin.fileno(), False)
        with selectors.DefaultSelector() as selector:
            selector.register(process.stdout, selectors.EVENT_READ)
            selector.register(process.stdin, selectors.EVENT_WRITE)
            while not received.endswith(b"\n"):
                events = selector.select(POLL_INTERVAL_S)
                if is_canceled():
                    raise InterruptedError("the job was canceled")
                if time.monotonic() >= deadline:
                    raise TimeoutError("the job timed out")
                for key, _ in events:
                    if key.fileobj is process.stdin:
                        unsent = unsent[process.stdin.write(unsent) or 0 :]
                        if not unsent:
                            selector.unregister(process.stdin)
                    elif (chunk := os.read(key.fd, 1_048_576)) and len(received) < RESULT_BYTES_MAX:
                        received += chunk
                    else:
                        raise EOFError("the process exited without a result")
        return received

    def kill(self) -> None:
        """End the program. Any thread may call this."""
        process = self._process
        if process is not None and process.poll() is None:
            with contextlib.suppress(OSError):
                os.kill(process.pid, signal.SIGKILL)

    def close(self) -> int | None:
        """End the program, and return its exit status."""
        self.kill()
        process, self._process = self._process, None
        if process is None:
            return None
        with contextlib.suppress(OSError), process:
            pass
        return process.returncode
