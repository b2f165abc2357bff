"""Starts the runner, a subprocess that reads table data for the node, and defines the jobs that it receives.

The node sends jobs to the runner over a pipe. The runner executes agents' queries, previews versions for approvers, and
processes the tables that are offered for pooled queries. Its code is in `steps/query_runner`, which
`steps/agent_queries` and `steps/pooling` extend.

The runner in turn executes SQL statements in a sandbox subprocess, to which it also sends jobs over a pipe.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, TypeAlias

import msgspec

from comity.libraries.os_utils.memory_folder import prepare_memory_folder
from comity.libraries.os_utils.request_pipe import PIPE_ERRORS, RequestPipe
from comity.node.client.pool_schemas import OfferRequest
from comity.node.client.result_preview_schemas import ResultPreviewJob, ResultPreviewSection
from comity.node.client.share_schemas import CheckedFile
from comity.node.client.step_schemas import (
    CodedReason,
    ColumnAnnotationSpec,
    PermittedOutput,
    StepMeasurement,
    StepRequest,
    StepResponse,
)
from comity.protocol.errors import ComityError
from comity.protocol.pooling.files import AggregatesFile
from comity.protocol.pooling.terms import TableTerms
from comity.protocol.serialization.identifiers import sha256

RESULT_BYTES_MAX: Final = 64 * 1_048_576
"""The maximum size of a job result, which is far more than its rows need. The limit stops a sandbox that an agent has
compromised from exhausting memory.
"""
_FILE_CHECK_ENVIRONMENT: Final = {
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "ARROW_DEFAULT_MEMORY_POOL": "system",
}
"""Settings that keep a file check on one core, and keep Arrow from reserving memory that it doesn't use."""


class RunnerSettings(msgspec.Struct, frozen=True):
    """The settings for the runner, which is the subprocess that executes a node's queries.

    Most values come from the `[agents]` section of the node's settings, and all paths are absolute. `folder` is the
    directory for extracts, and exists only as long as the runner does. `private_paths` are the node's files that are
    outside `home`. `project_python` is the interpreter for Dagster projects, if it isn't the node's own.

    These settings appear on the runner's command line, so database URLs are sent in a `DatabaseLoginsJob` instead.
    """

    home: str
    folder: str
    data: list[str]
    results: str
    seconds: int
    memory_mb: int
    private_paths: list[str] = []
    project_python: str = ""

    @property
    def cancel_marker_path(self) -> Path:
        """The path of a marker file that exists while the current job is canceled."""
        return Path(f"{self.folder}.cancelled")


def get_sealed_extracts_folder(extracts: Path, *, create: bool = True) -> Path:
    """Return the in-memory folder for extracts of sealed data, used instead of the node's `extracts` folder on disk.

    Raises:
        `ConfigError`: if the user's in-memory directory cannot be created, or other users could access it.
    """
    return prepare_memory_folder(create=create) / f"extracts-{sha256(os.fsencode(extracts)).hex()[:16]}"


class DatabaseLoginsJob(msgspec.Struct, frozen=True, tag="DatabaseLogins"):
    """A job that gives the runner the database URLs from the node's settings, and the node's `PGPASSWORD`."""

    urls: list[str]
    default_password: str = ""

    def __repr__(self) -> str:
        return "DatabaseLoginsJob(...)"


class DatabaseVersion(msgspec.Struct, frozen=True):
    """The facts with which a version is looked up in a database.

    `table_name` is the database, schema, and name of its table, joined by dots, if it was written to PostgreSQL.
    """

    media_type: str
    rows: int | None = None
    table_name: str = ""


class ExtractTableSpec(msgspec.Struct, frozen=True):
    """One table of an extract, which is the policy-restricted copy of the data that a query runs against.

    The table is built from an asset's partitions, using one version of each partition.

    Attributes:
        asset: the fully qualified asset ID.
        path: the asset's name without the writer's domain.
        met: the obligations that all of the partitions already satisfy, because they were applied when the partitions
            were written.
        columns: the columns listed in the partitions' materialization records.
        upstream_classes: the classes that a column could inherit by name from the table or its ancestors. Each is
            paired with the hex keys (short hashes) of those names.
        database_versions: the facts with which each partition is looked up in a database.
    """

    asset: str
    path: str
    is_own: bool
    partitions: list[str]
    met: list[CodedReason]
    columns: list[str] = []
    upstream_classes: list[tuple[str, str]] = []
    database_versions: dict[str, DatabaseVersion] = {}


class PermittedStep(msgspec.Struct, frozen=True):
    """A step's request, together with the response that permits it."""

    form: StepRequest
    answer: StepResponse


class ParseJob(msgspec.Struct, frozen=True, tag="Parse"):
    """A runner job that finds the tables referenced by a SQL statement."""

    sql: str


class QueryJob(msgspec.Struct, frozen=True, tag="Run"):
    """A job for the node's runner subprocess that executes a SQL statement against an extract.

    Attributes:
        names: a pair for each table in the statement: the parts of its dotted name, and the asset that the name refers
            to.
        rows: the maximum number of rows to return. If 0, only the columns and their sources are returned.
        rows_bytes: the maximum size of the returned rows, as JSON.
        make: an optional permitted step. If set, the result is stored as a new asset version under that step's permit.
        outdated: the intents whose extracts should be deleted, because no query needs them anymore.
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
    """A table partition whose column types should be looked up by the node's query subprocess (the runner).

    `version` is the ID of the partition's version. `permitted` describes the part of the table that the policy would
    allow.
    """

    table: ExtractTableSpec
    version: str
    realm: str
    permitted: PermittedOutput


class DescribeJob(msgspec.Struct, frozen=True, tag="Describe"):
    """A runner job that finds the column types of as many tables as it can within a few seconds.

    `steps` has the step that would create each table's extract, keyed by asset.
    """

    tables: list[TableToDescribe]
    steps: dict[str, StepRequest] = {}


class OfferedData(msgspec.Struct, frozen=True):
    """The data behind a table that a site offers for pooled queries.

    Attributes:
        asset: the asset ID that policy rules use for the data.
        table: the asset's versions, or `None` if the data is a plain file.
        is_governed: whether a policy covers the asset. If not, no signed record mentions the source table, or any of
            its columns that aren't offered.
        stamp: a value that changes whenever the data changes.
        purpose: the purpose that the coalition's policies define, if there is exactly one. Otherwise empty.
        memory: the path of the response history, a file that tracks which rows earlier query responses were based on.
        key: the key with which rows are hashed.
        cut: the name under which the response history stores the offer's data cut, or empty if the offer has no data
            cut.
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
    """A job that checks whether a table offered for pooled queries matches the coalition's definition of the table.

    The node's runner subprocess executes the job. If `new_cut` is true, the job also makes a new data cut, so that rows
    added later are excluded from queries.
    """

    data: OfferedData
    least_group: int
    new_memory: bool = False
    new_cut: bool = False


class RebuildHistoryJob(msgspec.Struct, frozen=True, tag="Recall"):
    """A job that rebuilds a site's record of which rows its earlier pooled query responses were based on.

    The node's runner subprocess reruns the earlier queries on the current table. No data is sent to other members.
    """

    data: OfferedData
    questions: list[str]
    least_group: int


class SiteResponseJob(msgspec.Struct, frozen=True, tag="MakeAnswer"):
    """A job that computes a site's response to a pooled query, and writes it as a new version of `asset`.

    The node's runner subprocess executes the job. Normally, an aggregate is withheld if comparing it with the site's
    earlier responses could reveal too much. If `let_go` is true, earlier responses are ignored.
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


class RecordResponseJob(msgspec.Struct, frozen=True, tag="Remember"):
    """A job that adds a pooled query response to the site's history of responses, just before the response is sent.

    The node's runner subprocess executes the job. The site may have sent other responses since it computed this
    response. The job therefore first compares this response with those newer ones, to check that it may still be sent.
    """

    data: OfferedData
    digest: str
    lacks_memory: bool


class FileCheckJob(msgspec.Struct, frozen=True):
    """A job for `steps/share_checks`, which compares an uploaded file with its permit.

    Attributes:
        is_full: whether to run the checks that `check_shares = "required"` adds.
        is_salted: whether an unencrypted file ends with the salt of its digest.
        key: the key of a sealed file.
        is_received: whether the file's recipient runs the check, with only the permit from a bundle.
    """

    path: str
    permitted: PermittedOutput
    is_full: bool
    is_salted: bool = False
    key: bytes = b""
    is_received: bool = False


Job: TypeAlias = (
    ParseJob
    | QueryJob
    | DescribeJob
    | DatabaseLoginsJob
    | ResultPreviewJob
    | CheckOfferJob
    | RebuildHistoryJob
    | SiteResponseJob
    | RecordResponseJob
)


class JobResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of a job that ran in a subprocess.

    There are two such subprocesses: the runner, which reads table data for the node, and the sandbox, in which the
    runner executes SQL.

    If `code` is set, the job failed. `misfits` and the fields declared after it are used only for pooled queries.

    Attributes:
        detail: the database's error message, for the AI agent that sent the query.
        lacks_column: whether the query failed because it refers to a column that its tables don't have.
        private: error details for people only, which may include file names.
        types: the column types, keyed by asset and then by column.
        unreadable: the error code of each asset whose types could not be read, if a query would fail in the same way.
        nested: why each nested column was withheld although the permit lists it, keyed by asset and then by column.
        context: the measurement of the runner's code and packages.
        walls: the mechanisms that confine the sandbox.
        worn: whether the subprocess should be replaced. The sandbox sets this when it is near a limit. The runner sets
            this when it skipped the job because the project that it loaded is outdated. A new runner must then run the
            job.
        bytes_exceeded: the size limit at which the rows were truncated, or 0.
    """

    code: str = ""
    message: str = ""
    detail: str = ""
    lacks_column: bool = False
    private: str = ""
    names: list[list[str]] = []
    context: StepMeasurement | None = None
    walls: list[str] = []
    worn: bool = False
    columns: list[tuple[str, str]] = []
    types: dict[str, dict[str, str]] = {}
    unreadable: dict[str, str] = {}
    nested: dict[str, dict[str, str]] = {}
    notes: list[ColumnAnnotationSpec] = []
    rows: list[list[Any]] = []
    cut: str = ""
    bytes_exceeded: int = 0
    version: str = ""
    rows_made: int = 0
    parts: list[ResultPreviewSection] = []
    checked: CheckedFile | None = None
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

    The first job starts the process. Only one thread may run jobs on it, but any thread may shut it down.
    """

    _stderr: int | None = None

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self._command = command
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None
        self._lock = threading.RLock()
        self._is_shut_down = False

    def run_job(self, job: object, timeout_s: float, is_canceled: Callable[[], bool]) -> JobResult:
        """Send a job to the subprocess and wait for the result. Kill the process as soon as `is_canceled` returns true.

        Raises:
            `JobProcessError`: if the process fails to start, exits, times out, is canceled, or returns an invalid
                result.
        """
        try:
            return self.request(job, JobResult, timeout_s, is_canceled)
        except PIPE_ERRORS as exc:
            status = self.close()
            raise JobProcessError(
                f"{exc} (exit status {status})", timed_out=isinstance(exc, TimeoutError)
            ) from exc

    def start(self) -> None:
        """Start the subprocess, unless it is running.

        Raises:
            `OSError`: if it can't be started, or after `shut_down`.
        """
        with self._lock:
            if self._is_shut_down:
                raise InterruptedError("the node is stopping")
            if self._process is None or self._process.poll() is not None:
                self.close()
                self._process = self._spawn()

    def _spawn(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(  # noqa: S603  # the command is Comity's own
            self._command,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._stderr,
            env=self._environment,
            cwd="/",
            start_new_session=True,
        )

    def request[Response](
        self,
        message: object,
        response_type: type[Response],
        timeout_s: float,
        is_canceled: Callable[[], bool],
    ) -> Response:
        """Send a message and wait for its response. After any of `PIPE_ERRORS`, the caller must call `close`."""
        with self._lock:
            self.start()
            process: Any = self._process
            pipe = RequestPipe(process.stdin.fileno(), process.stdout.fileno(), bytes_max=RESULT_BYTES_MAX)
            return pipe.request(
                message, response_type, timeout_s, lambda: self._is_shut_down or is_canceled()
            )

    def shut_down(self) -> None:
        """Kill the subprocess and never start it again. A job that another thread is running fails."""
        self._is_shut_down = True
        self.close()

    def close(self) -> int | None:
        """Kill the subprocess and return its exit status, or `None` if there is no process."""
        with self._lock:
            process = self._process
            self._process = None
            if process is None:
                return None
            with contextlib.suppress(OSError), process:
                process.kill()
            return process.returncode


def can_check_files() -> bool:
    """Check for the `tables` extra and for memory limits, which Windows lacks. A `FileCheckJob` needs both."""
    try:
        return all(map(find_spec, ("resource", "pandas", "pyarrow", "phonenumbers", "stdnum")))
    except ImportError:
        return False


def create_file_check_process() -> JobProcess:
    command = [sys.executable, "-P", "-m", "comity.steps.share_checks"]
    return JobProcess(command, os.environ | _FILE_CHECK_ENVIRONMENT)
