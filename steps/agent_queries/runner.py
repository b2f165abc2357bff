"""The runner process, which handles one agent's query jobs or builds previews of results for approvers.

The node starts the runner with the following command, and sends it jobs on standard input:

    python -m comity.steps.agent_queries.runner SETTINGS

The runner builds and caches extracts. Because it has credentials for the data stores, it never runs an agent's SQL
itself. It passes the SQL to a separate sandbox process, and enforces a timeout.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.node.client.result_preview_schemas import ResultPreviewJob
from comity.node.client.runner_pipe import (
    DescribeJob,
    Job,
    JobProcess,
    JobProcessError,
    JobResult,
    ParseJob,
    QueryJob,
    RunnerSettings,
    TableToDescribe,
    get_sealed_extracts_folder,
)
from comity.node.client.subject_client import fetch_permit_values
from comity.steps.agent_queries import extract_values, extracts
from comity.steps.agent_queries.approver_preview import preview_result
from comity.steps.agent_queries.extracts import Extract
from comity.steps.agent_queries.nested_columns import NestedColumnCheck
from comity.steps.agent_queries.nested_names import NestedNames
from comity.steps.agent_queries.table_schema import infer_column_types
from comity.steps.lifecycle.input_evidence import InputFacts
from comity.steps.query_runner.base import JobCanceledError, Runner, serve_jobs
from comity.steps.query_runner.partitions import SealedDataOnDiskError
from comity.steps.query_runner.sources import DataSource
from comity.steps.tables.formats import UnwritableError

EXTRACTS_MAX: Final = 8
"""The number of most recently used extracts to keep on disk."""
SANDBOX_START_TIMEOUT_S: Final = 10.0
"""The time that the sandbox is given to start, which allows for a busy machine."""
DESCRIBE_TIMEOUT_S: Final = 10.0
"""The time after which no more tables are read to determine their types. The next call continues with the rest."""
_SANDBOX_ENV_VARS: Final = ("LD_LIBRARY_PATH", "PYTHONPATH")
"""The only environment variables that the sandbox receives. Some installations need them to start."""


@dataclass(frozen=True, slots=True)
class _CachedExtract:
    cache_key: bytes
    extract: Extract


class AgentRunner(Runner):
    """The job handler that manages one agent's cached extracts and SQL sandbox."""

    def __init__(self, settings: RunnerSettings) -> None:
        super().__init__(settings)
        self._extracts: dict[str, _CachedExtract] = {}
        """The extract of each intent, from the least to the most recently used."""
        self._types: dict[str, tuple[TableToDescribe, dict[str, str]]] = {}
        self._nested_names: dict[str, NestedNames] = {}
        self._sandbox = self._create_sandbox()

    def _create_sandbox(self) -> JobProcess:
        """Set up a sandbox that is confined to the working directory. Its first job starts it."""
        for name in ("tables", "work"):
            (self._folder / name).mkdir(0o700, exist_ok=True)
        limits = (str(self._settings.memory_mb), str(self._settings.seconds))
        command = [sys.executable, "-P", "-m", f"{__package__}.sandbox", str(self._folder), *limits]
        environment = {name: os.environ[name] for name in _SANDBOX_ENV_VARS if name in os.environ}
        return JobProcess(command, environment)

    def close(self) -> None:
        """Stop the sandbox and the projects' processes, and delete the extracts."""
        self._sandbox.close()
        self._extracts.clear()
        super().close()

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
            self._create_folder(folder)
            self._sandbox = self._create_sandbox()

    def handle_job(self, job: Job) -> JobResult:
        if isinstance(job, ResultPreviewJob):
            return preview_result(job, self._settings)
        return super().handle_job(job)

    def _dispatch_job(self, job: Job) -> JobResult:
        match job:
            case ParseJob():
                result = self._call_sandbox(SANDBOX_START_TIMEOUT_S, sql=job.sql)
                return msgspec.structs.replace(result, context=self._context)
            case DescribeJob():
                return self._describe_tables(job)
            case QueryJob():
                return self._run_query(job)
            case _:
                return super()._dispatch_job(job)

    def _describe_tables(self, job: DescribeJob) -> JobResult:
        deadline = time.monotonic() + DESCRIBE_TIMEOUT_S
        types: dict[str, dict[str, str]] = {}
        unreadable: dict[str, str] = {}
        nested: dict[str, dict[str, str]] = {}
        with self._open_sources() as sources:
            for description in job.tables:
                asset = description.table.asset

                # Read the column types, unless they are cached or the time is up.
                types[asset] = self._get_cached_types(description)
                if not types[asset]:
                    self._nested_names[asset] = NestedNames()
                    if time.monotonic() < deadline:
                        types[asset], error_code = self._read_types(description, sources)
                        if error_code:
                            unreadable[asset] = error_code
                self._types[asset] = (description, types[asset])

                # Check the nested names each time, because the rules may have changed.
                if asset in job.steps:
                    check = NestedColumnCheck(self._client, job.steps[asset], description.table)
                    nested[asset] = check.find_withheld_columns(self._nested_names[asset])
        return JobResult(types=types, unreadable=unreadable, nested=nested)

    def _get_cached_types(self, description: TableToDescribe) -> dict[str, str]:
        """Return the column types that were read for the same version and permit, if any."""
        if description.table.asset not in self._types:
            return {}
        cached_description, types = self._types[description.table.asset]
        return types if cached_description == description else {}

    def _read_types(
        self, description: TableToDescribe, sources: list[DataSource]
    ) -> tuple[dict[str, str], str]:
        """Return a table's column types, and the error code with which a query of the table would fail, if any."""
        names = self._nested_names[description.table.asset]
        try:
            with tempfile.TemporaryDirectory(dir=self._folder, ignore_cleanup_errors=True) as folder:
                types = infer_column_types(description, self._client, sources, Path(folder), names)
        except UnwritableError as exc:
            return {}, exc.cause.code
        except (Exception, SystemExit):  # noqa: BLE001  # a query may still succeed, as when only a key is missing
            return {}, ""
        if not types:
            return {}, "data_unreadable"
        return types, ""

    def _call_sandbox(self, extra_s: float = 0.0, **job: Any) -> JobResult:
        seconds = self._settings.seconds
        try:
            result = self._sandbox.run_job(job, seconds + extra_s, self._is_canceled)
        except JobProcessError as exc:
            self._clear_work_folder()
            if self._is_canceled():
                raise JobCanceledError from exc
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
            self._sandbox.close()
        # Clear these fields, because only the runner, and never the sandbox, may report that a version was written.
        return msgspec.structs.replace(result, private="", version="", rows_made=0, worn=False, parts=[])

    def _clear_work_folder(self) -> None:
        for path in (self._folder / "work").iterdir():
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink()

    def _run_query(self, job: QueryJob) -> JobResult:
        # Get the extract, keeping sealed data off the disk.
        is_result_sealed = job.make is not None and job.make.answer.sealed
        if job.extract.answer.sealed_inputs or is_result_sealed:
            self._move_to_memory()
        try:
            extract = self._get_or_build_extract(job)
        except SealedDataOnDiskError:
            # The records don't reveal that a version was sealed in storage under another coalition's rules.
            self._move_to_memory()
            extract = self._get_or_build_extract(job)

        # Check the tables that the statement reads, and list their withheld nested columns.
        assets = dict.fromkeys(asset for _, asset in job.names)
        warning = extract_values.check_pseudonym_keys(extract.tables[asset] for asset in assets)
        nested = {asset: extract.withheld[asset] for asset in assets if extract.withheld[asset]}

        # Run the statement. The warning must not replace an error's message.
        result = self._run_query_on_extract(extract, job)
        if result.code:
            return msgspec.structs.replace(result, nested=nested)
        return msgspec.structs.replace(result, nested=nested, message=warning)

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
            self._sandbox.close()
            if result.code:
                pending.lifecycle.report_failure()
                return result
            with pending.lifecycle.report_errors():
                return extracts.commit_result(pending, self._folder / "work" / "result.parquet")
        finally:
            self._clear_work_folder()

    def _get_or_build_extract(self, job: QueryJob) -> Extract:
        """Return the extract for a job's permit, building the extract if necessary."""
        intent = job.extract.answer.intent
        for old_intent in job.outdated:
            self._evict_extract(old_intent)

        # Reuse the cached extract, or else replace it.
        cache_key = self._compute_extract_cache_key(job)
        facts = self._compare_filter_lists(job.extract.form, job.extract.answer)
        if self._can_reuse_extract(job, cache_key, facts):
            extract = self._extracts.pop(intent).extract
        else:
            self._evict_extract(intent)
            extract = self._build_extract(job, facts)

        # Cache it as the most recently used, and delete the oldest ones.
        self._extracts[intent] = _CachedExtract(cache_key, extract)
        for old_intent in list(self._extracts)[:-EXTRACTS_MAX]:
            self._evict_extract(old_intent)
        return extract

    def _can_reuse_extract(self, job: QueryJob, cache_key: bytes, facts: InputFacts) -> bool:
        """Check whether a job's extract is cached, and would be built in exactly the same way now."""
        cached = self._extracts.get(job.extract.answer.intent)
        if cached is None or cached.cache_key != cache_key:
            return False
        # The node hears of a stale list, and refuses the query, only when an extract is built.
        if any(report.state != "matches" for report in facts.build_list_reports()):
            return False
        return cached.extract.has_current_columns(self._client, job)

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
            shutil.rmtree(self._extracts.pop(intent).extract.folder, ignore_errors=True)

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


if __name__ == "__main__":
    serve_jobs(AgentRunner)
