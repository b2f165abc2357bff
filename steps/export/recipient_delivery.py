"""Sends one recipient's files as one delivery: all are staged from one snapshot before any of them is uploaded."""

from __future__ import annotations

import secrets
import uuid
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.file_names import NameValues, format_file_name
from comity.node.client.lease_schemas import LeaseRequest
from comity.node.client.recipient_schemas import Feed, RecipientEntry
from comity.protocol.errors import ComityError
from comity.steps.export import feeds
from comity.steps.export.attempts import ExportAttempt, is_waiting_for_decision
from comity.steps.export.command import Export, report_file_errors
from comity.steps.export.delivery import Delivery, DeliveryError, ListChangedError
from comity.steps.export.destinations import require_reachable
from comity.steps.export.dry_run import DryRun
from comity.steps.export.erasure_notice import NOTICE_LABEL, ErasureList
from comity.steps.export.file_urls import FileUrl
from comity.steps.export.options import ExportOptions
from comity.steps.export.packing import StagedFile
from comity.steps.export.report import ExportReport
from comity.steps.lifecycle.errors import StepDeferred, StepRefused
from comity.steps.lifecycle.leases import hold_requested_lease
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.python_api.step import log

if TYPE_CHECKING:
    from comity.steps.export.shared_snapshot import SharedSnapshot

_INCOMPLETE: Final = "delivery_incomplete"


@dataclass(slots=True)
class FeedRun:
    """What has happened to one file of a delivery."""

    feed: Feed
    attempt: ExportAttempt
    report: ExportReport
    job: Export | None = None
    error: BaseException | None = None


def create_notice_run(entry: RecipientEntry) -> FeedRun:
    report = ExportReport(NOTICE_LABEL, destination=entry.to)
    return FeedRun(Feed(NOTICE_LABEL, "", ""), ExportAttempt("", None), report)


class RecipientDelivery:
    """One delivery to a recipient, or its dry run.

    Args:
        values: The values for the names. If the sequence number is 0, the node supplies it.
        imported_lists: As for `Export`.

    Attributes:
        runs: The result for each of the recipient's files.
        notice: The result for the erasure notice, unless there is nobody to list.
    """

    def __init__(
        self,
        client: RetryingClient,
        entry: RecipientEntry,
        common: ExportOptions,
        values: NameValues,
        imported_lists: dict[str, str],
        *,
        is_dry_run: bool,
    ) -> None:
        self._client = client
        self._entry = entry
        self._common = common
        self._values = values
        self._imported_lists = imported_lists
        self._is_dry_run = is_dry_run
        self.runs: list[FeedRun] = []
        self.notice: FeedRun | None = None
        self._erasures: ErasureList | None = None
        for feed in entry.files:
            # Until the names are known, a failure is reported for the directory.
            attempt = ExportAttempt(
                feed.export, common.home, entry.key, values.day.isoformat(), is_dry_run, destination=entry.to
            )
            self.runs.append(FeedRun(feed, attempt, ExportReport(feed.export, destination=entry.to)))

    @contextmanager
    def take_turn(self) -> Generator[None]:
        """Wait for any other job's delivery to the recipient, which may use up a number. Call `run` in the block."""
        run_id = self.runs[0].attempt.run
        key = self._entry.key
        request = LeaseRequest(secrets.token_hex(16), run_id, key, [], is_revocable=True, recipient=key)
        with ExitStack() as stack:
            if not self._is_dry_run:
                with self._blame(self.runs):
                    stack.enter_context(hold_requested_lease(self._client, request, log.warning))
            yield

    def run(self, require_current: Callable[[Feed], None], show_progress: Callable[[str], None]) -> None:
        """Send the files, and save each error in `runs` and on the node. Only an interrupt is raised.

        Args:
            require_current: Raises an error if a feed must not be sent.
        """
        if self.runs[0].error is not None:
            # The job didn't get its turn.
            self._report_failures()
            return
        try:
            for is_second_run in (False, True):
                with self._blame(self.runs):
                    self._assign_names()
                    self._run_once(require_current, show_progress, is_second_run=is_second_run)
                changes = [run.error for run in self.runs if isinstance(run.error, ListChangedError)]
                if is_second_run or not changes:
                    break
                log.warning("Comity: %s Running the export once more.", changes[0])
                self._prepare_second_run()
        except BaseException as exc:
            for run in self.runs:
                run.error = run.error or exc
            raise
        finally:
            self._report_failures()
        self._update_backlog()

    def _update_backlog(self) -> None:
        """Let the node work out whom the recipient still hasn't been told about, now that the delivery has ended."""
        settings = self._entry.erasures
        # An unreadable list has already failed the delivery.
        if settings is None or self._is_dry_run or (self._erasures is None and self.notice is not None):
            return
        try:
            # Even a delivery that failed early reads the list, which may no longer have today's people tomorrow.
            (self._erasures or ErasureList(self._client, self._entry, settings)).update_backlog()
        except ComityError as exc:
            log.warning(
                "Comity: The warnings about the erasures of %s may be outdated. %s", self._entry.key, exc
            )

    @contextmanager
    def _blame(self, runs: Sequence[FeedRun]) -> Generator[None]:
        """Save an error of the block as the error of `runs`, and continue."""
        try:
            yield
        except Exception as exc:  # noqa: BLE001  # one delivery's fault must not stop the job's others
            for run in runs:
                run.error = run.error or exc

    def _assign_names(self) -> None:
        if self._entry.has_sequence and not self._values.sequence:
            self._values = replace(
                self._values, sequence=feeds.fetch_next_sequence(self._client, self._entry.key)
            )
        # The node recognizes the files that may share a sequence number by their run.
        run_id = str(uuid.uuid4())
        for run in self.runs:
            destination = feeds.format_destination(self._entry, run.feed, self._values)
            run.attempt = replace(
                run.attempt, run=run_id, destination=destination, sequence=self._values.sequence
            )
            run.report.destination = destination

    def _prepare_second_run(self) -> None:
        if any(run.attempt.may_have_arrived for run in self.runs):
            self._values = replace(self._values, sequence=0)
        for run in self.runs:
            run.attempt.report_failure("input_without_lineage")
            run.report.withdraw_version()
            run.error = None
            for each in run.feed.lists:
                self._imported_lists.pop(each.asset, None)

    def _run_once(
        self,
        require_current: Callable[[Feed], None],
        show_progress: Callable[[str], None],
        *,
        is_second_run: bool,
    ) -> None:
        # Check every file even after an error, so that one run reports all mistakes, and requests all approvals.
        self.notice = None
        snapshots = {} if self._is_dry_run else _create_snapshots(self._entry.files)
        jobs: list[tuple[FeedRun, Export]] = []
        for run in self.runs:
            with self._blame([run]):
                require_current(run.feed)
                job = self._create_job(run, show_progress, snapshots.get(run.feed.source))
                if self._is_dry_run:
                    job.run()
                else:
                    job.prepare()
                jobs.append((run, job))
        if len(jobs) < len(self.runs) or not self._read_erasures():
            return
        manifest = self._locate_manifest()
        if self._is_dry_run:
            for run in self.runs:
                run.report.manifest = manifest.display if manifest else ""
            return

        with ExitStack() as open_files:
            staged = self._stage(jobs, list(snapshots.values()), open_files, is_second_run=is_second_run)
            if len(staged) < len(self.runs):
                return
            runs = list(self.runs)
            if notice := self._stage_notice(staged):
                runs.append(notice[0])
                staged.append(notice[1])
            elif self._has_notice_failed:
                return
            is_direct = self._entry.direct_upload
            delivery = Delivery(jobs[0][1].client, staged, show_progress, manifest, is_direct=is_direct)
            try:
                delivery.send()
            except Exception as exc:  # noqa: BLE001  # as in `_blame`
                for run, file in zip(runs, staged, strict=True):
                    run.error = exc if file in delivery.current else None

    @property
    def _has_notice_failed(self) -> bool:
        """Whether the notice stops the delivery. One that only waits doesn't."""
        error = self.notice.error if self.notice else None
        return error is not None and not is_waiting_for_decision(error)

    def _read_erasures(self) -> bool:
        """Read the recipient's list of erasures, if it has one, and return whether the delivery can continue."""
        run = create_notice_run(self._entry)
        if self._entry.erasures is not None:
            with self._blame([run]):
                self._erasures = ErasureList(self._client, self._entry, self._entry.erasures)
        self.notice = run if run.error else None
        return run.error is None

    def _stage_notice(self, staged: Sequence[StagedFile]) -> tuple[FeedRun, StagedFile] | None:
        if self._erasures is None:
            return None
        files: list[tuple[Feed, StagedFile, PermittedOutput]] = []
        for each, file in zip(self.runs, staged, strict=True):
            assert each.job is not None and each.job.permitted is not None  # noqa: S101, PT018  # the file is staged
            files.append((each.feed, file, each.job.permitted))
        self.notice = run = create_notice_run(self._entry)
        with self._blame([run]):
            notice = self._erasures.stage_notice(
                files, self._values, self._common.confirmed_erasures, run.report
            )
            if notice is not None:
                return run, notice
            self.notice = None
        return None

    def _create_job(
        self, run: FeedRun, show_progress: Callable[[str], None], snapshot: SharedSnapshot | None
    ) -> Export:
        options = feeds.build_feed_options(self._common, self._entry, run.feed, self._values)
        job_type = DryRun if self._is_dry_run else Export
        job = job_type(replace(options, snapshot=snapshot), run.attempt, show_progress, self._imported_lists)
        job.report.lists = run.report.lists
        job.report.undelivered = run.report.undelivered
        run.job = job
        run.report = job.report
        return job

    def _locate_manifest(self) -> FileUrl | None:
        if not self._entry.manifest:
            return None
        name = format_file_name(self._entry.manifest, self._values)
        manifest = FileUrl.parse(feeds.convert_to_driver_url(self._entry.to + name))
        with report_file_errors("The manifest's destination is not usable"):
            require_reachable(manifest)
        return manifest

    def _stage(
        self,
        jobs: Sequence[tuple[FeedRun, Export]],
        snapshots: Sequence[SharedSnapshot],
        open_files: ExitStack,
        *,
        is_second_run: bool,
    ) -> list[StagedFile]:
        staged: list[StagedFile] = []
        with ExitStack() as stack:
            # Take all turns first, so that a later snapshot's files are all recorded later. Sorting prevents deadlocks.
            for run, job in sorted(jobs, key=lambda pair: pair[0].feed.export):
                with self._blame([run]):
                    stack.enter_context(job.take_turn())
                if run.error is not None:
                    return []
            for snapshot in snapshots:
                stack.enter_context(closing(snapshot))
            for run, job in jobs:
                with self._blame([run]):
                    staged.append(job.stage(open_files, is_second_run=is_second_run))
        return staged

    def _report_failures(self) -> None:
        """Give an error to each file that another one has stopped, and report all errors to the node."""
        runs = list(self.runs)
        if self.notice is not None and (self.notice.error is None or self._has_notice_failed):
            runs.append(self.notice)
        stopped = [run for run in runs if run.error is not None]
        if not stopped:
            return
        failed = [run for run in stopped if run.error and not is_waiting_for_decision(run.error)]
        for run in runs:
            if run.error is None:
                run.error = _build_incomplete_error(
                    run.report, (failed or stopped)[0].feed.export, is_waiting=not failed
                )
            if not run.report.has_begun_upload:
                run.report.withdraw_version()
            # A recorded version without a reported end would count as a possible disclosure.
            if run.attempt.version or not is_waiting_for_decision(run.error):
                run.attempt.report_error(run.error)


def _create_snapshots(files: Sequence[Feed]) -> dict[str, SharedSnapshot]:
    """Return a snapshot for each database from which several files are read, by its URL."""
    tables = defaultdict[str, list[str]](list)
    for feed in files:
        if feed.table:
            tables[feed.source].append(feed.table)
    if not tables:
        return {}
    from comity.steps.export.shared_snapshot import SharedSnapshot

    return {url: SharedSnapshot(url, names) for url, names in tables.items() if len(names) > 1}


def _build_incomplete_error(report: ExportReport, culprit: str, *, is_waiting: bool) -> Exception:
    if report.sha256:
        return DeliveryError(
            f"The file was uploaded, but its delivery is incomplete, because {culprit} failed."
        )
    if is_waiting:
        text = f"The file waits, because it belongs to the same delivery as {culprit}, which is waiting."
        return StepDeferred(text, [CodedReason(_INCOMPLETE, message=text)])
    text = (
        f"The file can't be sent, because it belongs to the same delivery as {culprit}, which failed. Resolve that"
        " error, and run the export again."
    )
    return StepRefused(text, [CodedReason(_INCOMPLETE, message=text)])
