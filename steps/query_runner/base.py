"""Defines what the runners of agents' queries and pooled queries share: data sources, errors, and the job loop."""

from __future__ import annotations

import select
import shutil
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from comity.libraries.os_utils.request_pipe import take_standard_streams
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
from comity.node.client.runner_pipe import (
    DatabaseLoginsJob,
    Job,
    JobResult,
    RunnerSettings,
)
from comity.protocol.errors import ComityError, LocalProtocolError
from comity.steps.evidence.measurement import measure_code, measure_context
from comity.steps.lifecycle.errors import StepError
from comity.steps.lifecycle.input_evidence import InputFacts
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.query_runner.database_urls import DatabaseUrls
from comity.steps.query_runner.partitions import DataUnreadableError
from comity.steps.query_runner.project_loading import LazyProject
from comity.steps.query_runner.sources import DataSource, ListSource, PartitionLookup, create_sources
from comity.steps.query_runner.stored_lists import compare_filter_lists
from comity.steps.tables.formats import UnwritableError

IDLE_TIMEOUT_S: Final = 600.0
"""The time without a job after which the runner deletes its extracts and exits. It equals the lifetime of a permit."""


class JobCanceledError(BaseException):
    """Raised when a job is canceled because the caller that submitted it has gone away.

    This class doesn't derive from `Exception`, so that an IO manager's own error handling doesn't catch it.
    """


class _CancelableClient(RetryingClient):
    """A node client that stops reading inputs and recording outputs once the job is canceled."""

    def __init__(self, client: NodeClient, is_canceled: Callable[[], bool]) -> None:
        super().__init__(client, 0.0)
        self._is_canceled = is_canceled

    def verify_input(self, form: ReadRequest) -> ReadResponse:
        if self._is_canceled():
            raise JobCanceledError
        return super().verify_input(form)

    def record_materialization(self, form: MaterializationRequest) -> MaterializationResponse:
        if self._is_canceled():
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
    """A job handler that reads data from the configured locations. A subclass handles its jobs in `_dispatch_job`."""

    def __init__(self, settings: RunnerSettings) -> None:
        self._settings = settings
        self._is_canceled = settings.cancel_marker_path.exists
        self._client = _CancelableClient(NodeClient.from_directory(settings.home), self._is_canceled)
        self._projects = [
            LazyProject(Path(path), settings, self._client, lambda: self._folder, self._is_canceled)
            for path in settings.data
            if path.endswith(".py")
        ]
        self._databases = DatabaseUrls(self._is_canceled)
        # Measure all of `steps`, because a subclass's code is in another package.
        self._context = measure_context(measure_code(Path(__file__).parents[1]))
        self._create_folder(Path(settings.folder))

    def _create_folder(self, folder: Path) -> None:
        """Recreate `folder` as the runner's empty working directory."""
        shutil.rmtree(folder, ignore_errors=True)
        for path in (folder.parent, folder):
            path.mkdir(0o700, exist_ok=True)
        self._folder = folder

    def close(self) -> None:
        """Stop the projects' processes, and delete the working directory."""
        for project in self._projects:
            project.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    def handle_job(self, job: Job) -> JobResult:
        """Run a job and return its result. Expected errors are reported in the result instead of being raised."""
        if isinstance(job, DatabaseLoginsJob):
            self._databases.logins = job
            return JobResult()
        if any(project.has_changed() for project in self._projects):
            return JobResult(worn=True)
        was_loaded = any(project.is_loaded for project in self._projects)
        try:
            return self._dispatch_job(job)
        except JobCanceledError:
            return JobResult("runner_failed", "The call was canceled.")
        except DataUnreadableError as exc:
            if self._is_canceled():
                return JobResult("runner_failed", "The call was canceled.")
            # If a project was already loaded, request a new runner. Its definitions may be stale, because they can
            # depend on something other than the project's files.
            return JobResult("data_unreadable", str(exc), private=exc.private, worn=was_loaded)
        except UnwritableError as exc:
            return JobResult(exc.cause.code, exc.cause.describe())
        except StepError as exc:
            if exc.node_error:
                return _describe_node_error(exc.node_error)
            return JobResult(exc.codes[0], exc.causes[0].describe())
        except NodeError as exc:
            return _describe_node_error(exc)
        except (ComityError, OSError) as exc:
            return JobResult(
                "runner_failed", "Cannot write the query's input data or its result.", private=str(exc)
            )

    def _dispatch_job(self, job: Job) -> JobResult:
        raise LocalProtocolError(f"this runner does not support {type(job).__name__} jobs")

    def _compare_filter_lists(
        self, request: StepRequest, response: StepResponse, first: str = ""
    ) -> InputFacts:
        """Look for the lists that a step relies on in all data sources, and return what its start must report."""
        lifecycle = StepLifecycle(self._client, request, response, input_facts=InputFacts(stores=()))
        if response.filter_lists:
            with self._open_sources():
                compare_filter_lists(lifecycle, self._create_sources(first))
        return lifecycle.input_facts

    def _create_sources(self, first: str) -> list[ListSource | DatabaseUrls]:
        paths = [path for path in (first, self._settings.results, *self._settings.data) if path]
        files = create_sources([path for path in paths if not path.endswith(".py")])
        return [*files, self._databases, *self._projects]

    @contextmanager
    def _open_sources(self, first: str = "") -> Generator[list[DataSource]]:
        """Provide the list of data sources to search, based on the current state of the configured paths.

        Dagster projects come last, because they take seconds to load.
        """
        ordered_sources: list[DataSource] = []
        for source in self._create_sources(first):
            ordered_sources.append(_MoveToFrontSource(source, ordered_sources))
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


def serve_jobs(kind: type[Runner]) -> None:
    """Answer the node's jobs until it closes the pipe or the runner is idle. The first argument has the settings."""
    pipe = take_standard_streams()
    runner = kind(msgspec.json.decode(sys.argv[1], type=RunnerSettings))
    try:
        while select.select([pipe.incoming], [], [], IDLE_TIMEOUT_S)[0]:
            if not pipe.answer(Job, runner.handle_job):
                break
    finally:
        runner.close()
