"""Sends the published feeds of some or all recipients, for `comity export --recipient` and `--all`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, date, datetime

import typer

from comity.node.cli.running import export_output
from comity.node.cli.running.export_lists import convert_advice_to_entry
from comity.node.cli.running.export_unpublished import require_feed_in_file
from comity.node.cli.terminal.errors import DEFERRED, NEGATIVE, describe_error
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import print_json, print_to_stderr, show_lines
from comity.node.cli.terminal.risks import confirm_risk
from comity.node.client import CodedReason
from comity.node.client.file_names import NameValues
from comity.node.client.recipient_client import fetch_job_recipients
from comity.node.client.recipient_schemas import Feed, PublishedRecipient
from comity.protocol.errors import ComityError, ConfigError
from comity.steps.export import feeds
from comity.steps.export.attempts import is_waiting_for_decision
from comity.steps.export.command import connect_to_node
from comity.steps.export.erasure_notice import ErasureList
from comity.steps.export.options import ExportOptions
from comity.steps.export.project import find_export_project
from comity.steps.export.recipient_delivery import FeedRun, RecipientDelivery
from comity.steps.lifecycle.errors import StepError, StepRefused
from comity.steps.node_access.node_location import find_configured_node


@dataclass(frozen=True, slots=True)
class FeedSelection:
    """The options that choose what a job sends. Without `keys`, the job serves all recipients."""

    keys: list[str]
    day: str
    is_missing_only: bool
    is_dry_run: bool
    is_confirmed: bool
    sequence: int


class FeedJob:
    """One run of `comity export` for recipients. It continues after a failed delivery."""

    def __init__(self, at: CommonOptions, common: ExportOptions, selection: FeedSelection) -> None:
        self._at = at
        self._common = common
        self._selection = selection
        self._client = connect_to_node(common)
        published = fetch_job_recipients(self._client)
        self._recipients = feeds.select_recipients(published.recipients, selection.keys)
        self._project = find_export_project(find_configured_node(common.home))
        self._today = published.today
        self._day = _parse_day(selection.day or published.today)
        self._started_at = datetime.now(UTC)
        if selection.sequence and not (len(selection.keys) == 1 and self._recipients[0].entry.has_sequence):
            raise ConfigError("--sequence needs exactly one --recipient, which has {sequence} in a name.")
        self._imported_lists: dict[str, str] = {}
        self._results: list[dict[str, object]] = []

    def run(self) -> None:
        """Send each recipient's files and print their results, and then exit with the status of the worst one."""
        skipped = self._plan()
        for recipient in self._recipients:
            if reason := skipped.get(recipient.entry.key):
                for feed in recipient.entry.files:
                    result = {"outcome": "skipped", "reason": reason}
                    self._show(recipient, feed, "skipped", result, f"Skipped. {reason}")
                self._report_untold(recipient)
            else:
                self._send(recipient)

        counts = Counter(str(result["status"]) for result in self._results)
        if self._at.as_json:
            print_json({"date": self._day.isoformat(), "feeds": self._results})
        if counts["failed"]:
            print_to_stderr(f"{counts['failed']} of {counts.total() - counts['skipped']} feeds failed.")
            raise typer.Exit(NEGATIVE)
        if counts["waiting"]:
            raise typer.Exit(DEFERRED)

    def _report_untold(self, recipient: PublishedRecipient) -> None:
        """Let the node warn about the erasures of a recipient that gets no notices anymore."""
        entry = recipient.entry
        if entry.erasures is None or self._selection.is_dry_run or not feeds.describe_stop(recipient):
            return
        try:
            ErasureList(self._client, entry, entry.erasures).report()
        except ComityError as exc:
            print_to_stderr(f"The warnings about the erasures of {entry.key} may be outdated. {exc}")

    def _plan(self) -> dict[str, str]:
        """Return why each skipped recipient is skipped, by key, and confirm an outdated date for the others."""
        selection = self._selection
        day = self._day.isoformat()
        skipped: dict[str, str] = {}
        ahead: list[str] = []
        for recipient in self._recipients:
            key = recipient.entry.key
            if reason := feeds.describe_stop(recipient):
                if not selection.keys:
                    skipped[key] = reason
            elif selection.is_missing_only or selection.day:
                dates, latest = feeds.fetch_delivered_dates(self._client, recipient.entry)
                if selection.is_missing_only and day in dates:
                    skipped[key] = f"Already delivered for {day}."
                elif selection.day and latest > day:
                    ahead.append(f"{key} ({latest})")
        if ahead and not (selection.is_confirmed or selection.is_dry_run):
            risk = (
                f"--date only names the files, so the files for {day} would contain today's data. A later date has"
                f" already been delivered to {', '.join(ahead)}."
            )
            confirm_risk(self._at, risk, "Send them anyway?")
        return skipped

    def _send(self, recipient: PublishedRecipient) -> None:
        entry = recipient.entry
        selection = self._selection

        def require_current(feed: Feed) -> None:
            feeds.require_not_stopped(recipient)
            feeds.require_all_files_in_scope(recipient)
            require_feed_in_file(self._project, entry, feed, self._today)

        values = NameValues(self._day, self._started_at, selection.sequence)
        delivery = RecipientDelivery(
            self._client, entry, self._common, values, self._imported_lists, is_dry_run=selection.is_dry_run
        )
        try:
            with export_output.show_export_progress(as_json=self._at.as_json) as progress:
                delivery.run(require_current, progress.update)
        except KeyboardInterrupt:
            states = dict.fromkeys(run.report.describe_failure() for run in delivery.runs)
            print_to_stderr(f"Interrupted. {' '.join(states)} The remaining recipients were not tried.")
            raise
        for run in delivery.runs:
            self._show_result(recipient, run)
        if delivery.notice is not None:
            self._show_result(recipient, delivery.notice)
        if (manifest := delivery.runs[0].report.manifest) and not self._at.as_json:
            verb = "Would send" if selection.is_dry_run else "Sent"
            show_lines({}, self._at.as_json, f"{entry.key}: {verb} the manifest to {manifest}.")

    def _show_result(self, recipient: PublishedRecipient, run: FeedRun) -> None:
        report = run.report
        if run.error is None:
            is_dry_run = self._selection.is_dry_run
            lines = (
                export_output.describe_preview(report)
                if is_dry_run
                else [export_output.describe_delivery(report)]
            )
            self._show(recipient, run.feed, report.outcome, asdict(report), *lines)
            return
        error = _convert_to_step_error(run.error)
        message = convert_advice_to_entry(
            str(error), recipient.entry.key, run.job.current_list if run.job else None
        )
        result = export_output.build_failure_json(report, error, message)
        status = "waiting" if is_waiting_for_decision(error) else "failed"
        self._show(
            recipient, run.feed, status, result, f"{status.capitalize()}. {' '.join(message.splitlines())}"
        )

    def _show(
        self,
        recipient: PublishedRecipient,
        feed: Feed,
        status: str,
        result: Mapping[str, object],
        *lines: str,
    ) -> None:
        key = recipient.entry.key
        self._results.append({"recipient": key, "asset": feed.export, "status": status, **result})
        if not self._at.as_json:
            show_lines({}, self._at.as_json, f"{key} {feed.export}: {lines[0]}", *lines[1:])


def _parse_day(text: str) -> date:
    try:
        return date.fromisoformat(text)
    except ValueError:
        raise ConfigError(f"--date must be a date such as 2027-01-31, but is {text!r}.") from None


def _convert_to_step_error(error: BaseException) -> StepError:
    if isinstance(error, StepError):
        return error
    code = "export_failed"
    # The message of an unexpected exception may quote the data.
    text = f"The export stopped with an unexpected {type(error).__name__}."
    if isinstance(error, ComityError):
        code = describe_error(error)[0]
        text = str(error)
    elif isinstance(error, OSError) and error.strerror:
        text = f"The export stopped: {error.strerror}."
    return StepRefused(text, [CodedReason(code, message=text)])
