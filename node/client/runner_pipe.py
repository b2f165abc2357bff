"""Defines the jobs that a node sends to its runner, and starts that subprocess and talks to it over a pipe.

The runner, which is in `steps/agent_queries`, executes agent queries, result previews, and work on tables offered for
pooled queries. It uses the same mechanism to pass SQL statements to its sandbox.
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
"""The maximum size of a job result, which is far more than its rows need. The limit stops a sandbox that an agent has
compromised from exhausting memory.
"""
POLL_INTERVAL_S: Final = 0.02
"""The interval between checks for whether a job has been canceled."""


class RunnerSettings(msgspec.Struct, frozen=True):
    """The `[agents]` settings for the runner process, with absolute paths.

    `folder` contains the extracts, and exists only as long as the runner does.
    """

    home: str
    folder: str
    data: list[str]
    results: str
    seconds: int
    memory_mb: int

    @property
    def cancel_marker_path(self) -> Path:
        """The path of a marker file that exists while the current job is canceled."""
        return Path(f"{self.folder}.cancelled")


def get_sealed_extracts_folder(extracts: Path, *, create: bool = True) -> Path:
    """Return the in-memory folder that replaces a node directory's `extracts` folder for sealed data.

    This raises the same errors as `prepare_memory_folder`.
    """
    return prepare_memory_folder(create=create) / f"extracts-{sha256(os.fsencode(extracts)).hex()[:16]}"


class ExtractTableSpec(msgspec.Struct, frozen=True):
    """One table of an extract, which is the policy-restricted copy of the data that a query runs against.

    Attributes:
        asset: the fully qualified asset ID. `path` is the asset's name within its writer's organization.
        met: the obligations that had already been applied when all of these versions were created.
        columns: the columns listed in the versions' records.
        met_groups: like `met`, but for groups over several columns. Older runners would skip these if they were in
            `met`.
    """

    asset: str
    path: str
    is_own: bool
    partitions: list[str]
    met: list[CodedReason]
    columns: list[str] = []
    met_groups: list[CodedReason] = []


class PermittedStep(msgspec.Struct, frozen=True):
    """A step's request, together with the response that permits it."""

    form: StepRequest
    answer: StepResponse


class ParseJob(msgspec.Struct, frozen=True, tag="Parse"):
    """A runner job that finds the tables referenced by a SQL statement."""

    sql: str


class QueryJob(msgspec.Struct, frozen=True, tag="Run"):
    """A runner job that executes a SQL statement against an extract.

    Attributes:
        names: each table name in the statement, split into its parts, with the asset that it refers to.
        rows: the maximum number of rows to return. If 0, only the columns and their sources are returned.
        rows_bytes: the maximum size of the returned rows, as JSON.
        make: if set, the result is stored as a new asset version under this permit.
        outdated: the intents whose extracts are no longer needed by any query, and are to be deleted.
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
    """One partition of a table whose column types are needed, with its version ID and what the policy would permit."""

    table: ExtractTableSpec
    version: str
    realm: str
    permitted: PermittedOutput


class DescribeJob(msgspec.Struct, frozen=True, tag="Describe"):
    """A runner job that finds the column types of as many tables as it can within a few seconds."""

    tables: list[TableToDescribe]


class OfferedData(msgspec.Struct, frozen=True):
    """The data behind a table that a site offers for pooled queries.

    Attributes:
        asset: the asset ID under which rules see the data. `table` lists its versions, unless the data is a file.
        is_governed: whether a policy covers that ID. If not, no record mentions the table or its additional columns.
        stamp: a value that changes whenever the data changes.
        purpose: the purpose of the offer's coalition if it has only one, and otherwise empty.
        memory: the response history file, which tracks the rows that earlier responses were based on.
        key: the key with which rows are hashed.
        cut: the name of the offer's data cut in the response history, or empty if it has none.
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
    """A runner job that validates an offered table against its table definition.

    With `new_cut`, the job also makes a data cut from the current rows.
    """

    data: OfferedData
    least_group: int
    new_memory: bool = False
    new_cut: bool = False


class RebuildHistoryJob(msgspec.Struct, frozen=True, tag="Recall"):
    """A runner job that builds a new response history by rerunning earlier pooled queries on the current table.

    No data is sent to other members.
    """

    data: OfferedData
    questions: list[str]
    least_group: int


class SiteResponseJob(msgspec.Struct, frozen=True, tag="MakeAnswer"):
    """A runner job that computes a site's response to a pooled query and writes it as a new version of `asset`.

    With `let_go`, no aggregates are withheld on account of earlier responses.
    """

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
    """A runner job that adds a pooled query response to the response history just before the response is sent.

    The job first compares the response with any others that were sent since it was computed.
    """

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
    """The result of any runner job. If `code` is set, the job failed.

    The fields from `misfits` onward describe an offered table and its response to a pooled query.

    Attributes:
        detail: the database's error message, for the agent.
        private: error details for people only, which may include file names.
        types: the column types, keyed by asset and then by column.
        context: the measurement of the runner process.
        walls: the mechanisms that confine the runner's sandbox.
        worn: from a sandbox, whether it is near a limit and should be replaced. From a runner, whether it skipped the
            job because its project is outdated, so that a new runner must run the job.
        bytes_exceeded: the size limit at which the rows were truncated, or 0.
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
    """A job's subprocess returned no result. The process has been stopped, and the next job restarts it."""

    def __init__(self, message: str, *, timed_out: bool = False) -> None:
        super().__init__(message)
        self.timed_out = timed_out


class JobProcess:
    """A subprocess that reads one JSON job per line and writes one JSON result per line.

    The first job starts the process. Only one thread may run jobs on it.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self._command, self._environment = command, environment
        self._process: subprocess.Popen[bytes] | None = None

    def run_job(self, job: object, timeout_s: float, is_canceled: Callable[[], bool]) -> JobResult:
        """Send a job to the subprocess and wait for the result. Kill the process as soon as `is_canceled` returns true.

        Raises:
            `JobProcessError`: if the process fails to start, exits, times out, is canceled, or returns an invalid
                result.
        """
        try:
            line = self._send_and_receive(msgspec.json.encode(job), timeout_s, is_canceled)
            return msgspec.json.decode(line, type=JobResult)
        except (OSError, EOFError, RecursionError, msgspec.DecodeError) as exc:
            status = self.close()
            raise JobProcessError(
                f"{exc} (exit status {status})", timed_out=isinstance(exc, TimeoutError)
            ) from exc

    def _send_and_receive(self, line: bytes, timeout_s: float, is_canceled: Callable[[], bool]) -> bytearray:
        if self._process is None or self._process.poll() is not None:
            self.close()
            self._process = subprocess.Popen(  # noqa: S603  # the command is Comity's own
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
        """Kill the subprocess. This is safe to call from any thread."""
        process = self._process
        if process is not None and process.poll() is None:
            with contextlib.suppress(OSError):
                os.kill(process.pid, signal.SIGKILL)

    def close(self) -> int | None:
        """Kill the subprocess and return its exit status, or `None` if there is no process."""
        self.kill()
        process, self._process = self._process, None
        if process is None:
            return None
        with contextlib.suppress(OSError), process:
            pass
        return process.returncode
