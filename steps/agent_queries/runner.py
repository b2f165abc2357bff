"""The runner process, which handles one agent's query jobs or builds previews of results for approvers.

The node starts the runner with the following command, and sends it jobs on standard input:

    python -m comity.steps.agent_queries.runner SETTINGS

The runner builds and caches extracts. Because it has credentials for the data stores, it never runs an agent's SQL
itself. It passes the SQL to a separate sandbox process, and enforces a timeout. The runner exits when its input is
closed or when it has been idle for too long.
"""

from __future__ import annotations

import hashlib
import os
import select
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.node.client import (
    MaterializationRequest,
    MaterializationResponse,
    NodeClient,
    NodeError,
    NotPermittedError,
    ReadRequest,
    ReadResponse,
    StepRequest,
    StepResponse,
)
from comity.node.client.problems import join_sentences
from comity.node.client.result_preview_schemas import ResultPreviewJob
from comity.node.client.runner_pipe import (
    DatabaseLoginsJob,
    DescribeJob,
    Job,
    JobProcess,
    JobProcessError,
    JobResult,
    ParseJob,
    QueryJob,
    RunnerSettings,
    get_sealed_extracts_folder,
)
from comity.node.client.subject_client import fetch_permit_values
from comity.protocol.errors import ComityError, LocalProtocolError
from comity.steps.agent_queries import extract_values, extracts
from comity.steps.agent_queries.approver_preview import preview_result
from comity.steps.agent_queries.database_source import DatabaseSource
from comity.steps.agent_queries.extracts import DataUnreadableError, Extract, SealedDataOnDiskError
from comity.steps.agent_queries.nested_columns import NestedColumnCheck
from comity.steps.agent_queries.nested_names import NestedNames
from comity.steps.agent_queries.project_loading import LazyProject
from comity.steps.agent_queries.sources import DataSource, ListSource, PartitionLookup, create_sources
from comity.steps.agent_queries.stored_lists import compare_filter_lists
from comity.steps.agent_queries.table_schema import infer_column_types
from comity.steps.evidence.measurement import measure_code, measure_context
from comity.steps.lifecycle.errors import StepError
from comity.steps.lifecycle.input_evidence import InputFacts
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.tables.formats import UnwritableError

IDLE_TIMEOUT_S: Final = 600.0
"""The time without a job after which the runner deletes its extracts and exits. It equals the lifetime of a permit."""
EXTRACTS_MAX: Final = 8
"""The number of most recently used extracts to keep on disk."""
SANDBOX_START_TIMEOUT_S: Final = 10.0
"""The time that the sandbox is given to start, which allows for a busy machine."""
DESCRIBE_TIMEOUT_S: Final = 10.0
"""The time after which no more tables are read to determine their types. The next call continues with the rest."""
_SANDBOX_ENV_VARS: Final = ("LD_LIBRARY_PATH", "PYTHONPATH")
"""The only environment variables that the sandbox receives. Some installations need them to start."""


class _JobCanceledError(BaseException):
    """Raised when a job is canceled because the caller that submitted it has gone away.

    This class doesn't derive from `Exception`, so that an IO manager's own error handling doesn't catch it.
    """


class _CancelableClient(RetryingClient):
    """A node client that stops reading inputs and recording outputs once the job is canceled."""

    def __init__(self, client: NodeClient, is_cancelled: Callable[[], bool]) -> None:
        super().__init__(client, 0.0)
        self._is_cancelled = is_cancelled

    def verify_input(self, form: ReadRequest) -> ReadResponse:
        if self._is_cancelled():
            raise _JobCanceledError
        return super().verify_input(form)

    def record_materialization(self, form: MaterializationRequest) -> MaterializationResponse:
        if self._is_cancelled():
            # Raise a denial, because a denial causes the staged version to be discarded.
            raise NotPermittedError("The call was canceled.", code="cancelled")
        return super().record_materialization(form)


@dataclass(frozen=True, slots=True, eq=False)
class _MoveToFrontSource:
    """A data source that moves to the front of the search order whenever it supplies a partition.

    A source that has one partition probably has the next partition too.
    """

    source: DataSource
    all_sources: list[DataSource]

    def read(self, request: PartitionLookup) -> object | None:
        value = self.source.read(request)
        if value is not None:
            self.all_sources.sort(key=lambda candidate: candidate is not self)
        return value


class Runner:
    """The job handler that manages one agent's cached extracts and SQL sandbox."""

    def __init__(self, settings: RunnerSettings) -> None:
        self._settings = settings
        self._is_cancelled = settings.cancel_marker_path.exists
        self._client = _CancelableClient(NodeClient.from_directory(settings.home), self._is_cancelled)
        self._projects = [
            LazyProject(Path(path), settings, self._client, lambda: self._folder, self._is_cancelled)
            for path in settings.data
            if path.endswith(".py")
        ]
        self._databases = DatabaseSource(self._is_cancelled)
        self._context = measure_context(measure_code(Path(__file__).parent))
        self._extracts: dict[str, tuple[bytes, Extract]] = {}
        self._types: dict[str, tuple[object, dict[str, str]]] = {}
        self._nested_names: dict[str, NestedNames] = {}
        self._init_workspace(Path(settings.folder))

    def _init_workspace(self, folder: Path) -> None:
        """Recreate `folder` as an empty working directory, and set up a sandbox that is confined to it."""
        shutil.rmtree(folder, ignore_errors=True)
        for path in (folder.parent, folder, folder / "tables", folder / "work"):
            path.mkdir(0o700, exist_ok=True)
        self._folder = folder
        self._extracts = {}
        limits = (str(self._settings.memory_mb), str(self._settings.seconds))
        command = [sys.executable, "-P", "-m", f"{__package__}.sandbox", str(folder), *limits]
        self.sandbox = JobProcess(
            command, {name: os.environ[name] for name in _SANDBOX_ENV_VARS if name in os.environ}
        )

    def close(self) -> None:
        """Stop the sandbox and the projects' processes, and delete the extracts."""
        for project in self._projects:
            project.close()
        self.sandbox.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    @property
    def _in_memory(self) -> bool:
        return self._folder != Path(self._settings.folder)

    def _move_to_memory(self) -> None:
        """Switch to a memory-backed directory for extracts, results, and the sandbox's spill files.

        The runner does this when it first encounters a sealed table, and never switches back to disk.
        """
        if not self._in_memory:
            folder = get_sealed_extracts_folder(self._folder.parent) / self._folder.name
            self.close()
            self._init_workspace(folder)

    def handle_job(self, job: Job) -> JobResult:
        """Run a job and return its result. Expected errors are reported in the result instead of being raised."""
        if isinstance(job, DatabaseLoginsJob):
            self._databases.logins = job
            return JobResult()
        if isinstance(job, ResultPreviewJob):
            return preview_result(job, self._settings)
        if any(project.has_changed() for project in self._projects):
            return JobResult(worn=True)
        was_loaded = any(project.is_loaded for project in self._projects)
        try:
            return self._dispatch_job(job)
        except _JobCanceledError:
            return JobResult("runner_failed", "The call was canceled.")
        except DataUnreadableError as exc:
            if self._is_cancelled():
                return JobResult("runner_failed", "The call was canceled.")
            # If a project was already loaded, request a new runner. Its definitions may be stale, because they can
            # depend on something other than the project's files.
            return JobResult("data_unreadable", str(exc), private=exc.private, worn=was_loaded)
        except UnwritableError as exc:
            return JobResult(exc.cause.code, exc.cause.describe())
        except StepError as exc:
            error = exc.node_error
            return _describe_node_error(error) if error else JobResult(exc.codes[0], exc.causes[0].describe())
        except NodeError as exc:
            return _describe_node_error(exc)
        except (ComityError, OSError) as exc:
            return JobResult(
                "runner_failed", "Cannot write the query's input data or its result.", private=str(exc)
            )

    def _dispatch_job(self, job: Job) -> JobResult:
        match job:
            case ParseJob():
                return msgspec.structs.replace(
                    self._call_sandbox(SANDBOX_START_TIMEOUT_S, sql=job.sql), context=self._context
                )
            case DescribeJob():
                return self._describe_tables(job)
            case QueryJob():
                return self._run_query(job)
            case _:
                raise LocalProtocolError(f"this runner does not support {type(job).__name__} jobs")

    def _describe_tables(self, job: DescribeJob) -> JobResult:
        deadline = time.monotonic() + DESCRIBE_TIMEOUT_S
        by_asset = dict[str, dict[str, str]]()
        unreadable: dict[str, str] = {}
        nested: dict[str, dict[str, str]] = {}
        with self._open_sources() as sources:
            for description in job.tables:
                asset = description.table.asset
                cached_description, types = self._types.get(asset, (None, dict[str, str]()))
                if cached_description != description or not types:
                    types = {}
                    names = self._nested_names[asset] = NestedNames()
                    # Ignore other errors, such as a missing key, because a query may still succeed.
                    with (
                        suppress(Exception, SystemExit),
                        tempfile.TemporaryDirectory(dir=self._folder) as folder,
                    ):
                        if time.monotonic() < deadline:
                            try:
                                types = infer_column_types(
                                    description, self._client, sources, Path(folder), names
                                )
                                unreadable |= {} if types else {asset: "data_unreadable"}
                            except UnwritableError as exc:
                                unreadable[asset] = exc.cause.code
                self._types[asset] = (description, types)
                by_asset[asset] = types
                if asset in job.steps:
                    check = NestedColumnCheck(self._client, job.steps[asset], description.table)
                    nested[asset] = check.find_withheld_columns(self._nested_names[asset])
        return JobResult(types=by_asset, unreadable=unreadable, nested=nested)

    def _call_sandbox(self, extra_s: float = 0.0, **job: Any) -> JobResult:
        seconds = self._settings.seconds
        try:
            result = self.sandbox.run_job(job, seconds + extra_s, self._is_cancelled)
        except JobProcessError as exc:
            self._clear_work_folder()
            if self._is_cancelled():
                raise _JobCanceledError from exc
            if exc.timed_out:
                return JobResult("query_timeout", f"The query timed out after {seconds} s.")
            if "views" not in job:
                return JobResult(
                    "runner_failed", "The sandbox exited before it ran a query.", private=str(exc)
                )
            return JobResult(
                "query_memory",
                "The query process exited unexpectedly, probably because it ran out of memory.",
                private=str(exc),
            )
        if result.worn:
            self.sandbox.close()
        # Clear these fields, because only the runner, and never the sandbox, may report that a version was written.
        return msgspec.structs.replace(result, private="", version="", rows_made=0, worn=False, parts=[])

    def _clear_work_folder(self) -> None:
        for path in (self._folder / "work").iterdir():
            shutil.rmtree(path, ignore_errors=True) if path.is_dir() else path.unlink()

    def _run_query(self, job: QueryJob) -> JobResult:
        if job.extract.answer.sealed_inputs or (job.make is not None and job.make.answer.sealed):
            self._move_to_memory()
        try:
            extract = self._get_or_build_extract(job)
        except SealedDataOnDiskError:
            # The records don't reveal that a version was sealed in storage under another coalition's rules.
            self._move_to_memory()
            extract = self._get_or_build_extract(job)
        warning = extract_values.check_pseudonym_keys(
            extract.tables[asset] for asset in {asset for _, asset in job.names}
        )
        nested = {asset: extract.withheld[asset] for _, asset in job.names if extract.withheld[asset]}
        result = msgspec.structs.replace(self._run_query_on_extract(extract, job), nested=nested)
        return result if result.code else msgspec.structs.replace(result, message=warning)

    def _run_query_on_extract(self, extract: Extract, job: QueryJob) -> JobResult:
        views = [(parts, extract.files[asset]) for parts, asset in job.names]
        if job.make is None:
            return self._call_sandbox(sql=job.sql, views=views, rows=job.rows, size=job.rows_bytes)
        # The result may be filtered with lists that the extract wasn't.
        facts = self._compare_filter_lists(job.make.form, job.make.answer)
        results = Path(self._settings.results)
        pending = extracts.begin_result_write(extract, self._client, job.make, results, facts)
        try:
            result = self._call_sandbox(sql=job.sql, views=views, keep=True)
            # Stop the sandbox, so that nothing can change the file while it is being read.
            self.sandbox.close()
            if result.code:
                pending.lifecycle.report_failure()
                return result
            with pending.lifecycle.report_errors():
                return extracts.commit_result(pending, self._folder / "work" / "result.parquet")
        finally:
            self._clear_work_folder()

    def _get_or_build_extract(self, job: QueryJob) -> Extract:
        """Return the extract for a job's permit, building the extract if necessary.

        A cached extract is reused only if it would be built in exactly the same way now.
        """
        intent = job.extract.answer.intent
        for old_intent in job.outdated:
            self._evict_extract(old_intent)
        cache_key = self._compute_extract_cache_key(job)
        extract = None
        cached = self._extracts.get(intent)
        facts = self._compare_filter_lists(job.extract.form, job.extract.answer)
        # The node hears of a stale list, and refuses the query, only when an extract is built.
        is_reusable = cached is not None and cached[0] == cache_key and not facts.build_list_reports()
        if cached and is_reusable and cached[1].has_current_columns(self._client, job):
            extract = self._extracts.pop(intent)[1]
        self._evict_extract(intent)
        self._extracts[intent] = cache_key, (extract := extract or self._build_extract(job, facts))
        for old in list(self._extracts)[:-EXTRACTS_MAX]:
            self._evict_extract(old)
        return extract

    def _compute_extract_cache_key(self, job: QueryJob) -> bytes:
        """Return the cache key for an extract: a digest of everything besides the intent that affects its content.

        The same intent can produce different extracts, because a later permit may allow less, or a pseudonym key may
        have changed.
        """
        response = job.extract.answer
        values = fetch_permit_values(self._client, response.intent) if response.intent else None
        tables = sorted(job.tables, key=lambda table: table.asset)
        return hashlib.sha256(
            msgspec.json.encode([response.outputs, tables, values], order="sorted")
        ).digest()

    def _evict_extract(self, intent: str) -> None:
        if intent in self._extracts:
            shutil.rmtree(self._extracts.pop(intent)[1].folder, ignore_errors=True)

    def _build_extract(self, job: QueryJob, facts: InputFacts) -> Extract:
        extract = Extract(Path(tempfile.mkdtemp(dir=self._folder / "tables")), self._in_memory)
        try:
            if job.tables:
                with self._open_sources() as sources:
                    extracts.write_extract(extract, self._client, job.extract, job.tables, sources, facts)
        except BaseException:
            shutil.rmtree(extract.folder, ignore_errors=True)
            raise
        return extract

    def _compare_filter_lists(
        self, request: StepRequest, response: StepResponse, first: str = ""
    ) -> InputFacts:
        """Look for the lists that a step relies on in all data sources, and return what its start must report."""
        lifecycle = StepLifecycle(self._client, request, response, input_facts=InputFacts(stores=()))
        if response.filter_lists:
            with self._open_sources():
                compare_filter_lists(lifecycle, self._create_sources(first))
        return lifecycle.input_facts

    def _create_sources(self, first: str) -> list[ListSource | DatabaseSource]:
        paths = [path for path in (first, self._settings.results, *self._settings.data) if path]
        files = create_sources([path for path in paths if not path.endswith(".py")])
        return [*files, self._databases, *self._projects]

    @contextmanager
    def _open_sources(self, first: str = "") -> Generator[list[DataSource]]:
        """Provide the list of data sources to search, based on the current state of the configured paths.

        Dagster projects come last, because they take seconds to load.
        """
        sources = self._create_sources(first)
        ordered_sources: list[DataSource] = []
        ordered_sources += [_MoveToFrontSource(source, ordered_sources) for source in sources]
        try:
            yield ordered_sources
        finally:
            self._databases.release()
            for project in self._projects:
                project.release()


def _describe_node_error(error: NodeError) -> JobResult:
    """Convert a refusal for an agent. Most hints are for the operator, and may contain counts or paths."""
    hint = error.hint if error.code == "input_without_lineage" else ""
    return JobResult(error.code, join_sentences(error.message, hint))


def main(settings: RunnerSettings, kind: type[Runner] = Runner) -> None:
    # Move the job and response pipes off the standard streams, so that libraries don't write to them.
    jobs = os.fdopen(os.dup(0), "rb")
    responses = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    runner = kind(settings)
    try:
        while select.select([jobs], [], [], IDLE_TIMEOUT_S)[0] and (line := jobs.readline()):
            responses.write(
                msgspec.json.encode(runner.handle_job(msgspec.json.decode(line, type=Job))) + b"\n"
            )
            responses.flush()
    finally:
        runner.close()


if __name__ == "__main__":
    main(msgspec.json.decode(sys.argv[1], type=RunnerSettings))
