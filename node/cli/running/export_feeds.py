"""Sends the published feeds of some or all recipients, for `comity export --recipient` and `--all`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, date, datetime, timedelta
from typing import Final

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
from comity.steps.export.attempts import ExportAttempt, is_waiting_for_decision
from comity.steps.export.command import connect_to_node
from comity.steps.export.erasure_notice import NOTICE_LABEL, ErasureList, build_confirmation_error
from comity.steps.export.filter_lists import ListImport
from comity.steps.export.options import ExportOptions
from comity.steps.export.project import find_export_project
from comity.steps.export.recipient_delivery import FeedRun, RecipientDelivery, create_notice_run
from comity.steps.export.report import ExportReport
from comity.steps.lifecycle.errors import StepError, StepRefused
from comity.steps.node_access.node_location import find_configured_node

_DATE_QUESTION: Final = "Send them anyway?"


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
        self._feed_counts = Counter[str]()

    def run(self) -> None:
        """Send each recipient's files and print their results, and then exit with the status of the worst one."""
        risks = self._confirm_date()
        for recipient in self._recipients:
            if risk := risks.get(recipient.entry.key):
                self._refuse_date(recipient, risk)
            elif reason := self._find_skip_reason(recipient):
                self._skip(recipient, reason)
            else:
                self._send(recipient)

        counts = Counter(str(result["status"]) for result in self._results)
        if self._at.as_json:
            print_json({"date": self._day.isoformat(), "feeds": self._results})
        if counts["failed"]:
            tried = self._feed_counts.total() - self._feed_counts["skipped"]
            print_to_stderr(f"{self._feed_counts['failed']} of {tried} feeds failed.")
            raise typer.Exit(NEGATIVE)
        if counts["waiting"]:
            raise typer.Exit(DEFERRED)

    def _report_untold(self, recipient: PublishedRecipient) -> None:
        """Let the node warn about a skipped recipient's erasures, and show a notice that awaits a confirmation."""
        entry = recipient.entry
        if entry.erasures is None or self._selection.is_dry_run:
            return
        try:
            erasures = ErasureList(self._client, entry, entry.erasures)
            if feeds.describe_stop(recipient):
                erasures.update_backlog()
            elif waiting := erasures.report().waiting:
                notice = create_notice_run(entry)
                notice.error = build_confirmation_error(entry.key, waiting)
                self._show_result(recipient, notice)
        except ComityError as exc:
            print_to_stderr(f"The warnings about the erasures of {entry.key} may be outdated. {exc}")

    def _find_skip_reason(self, recipient: PublishedRecipient) -> str:
        """Return why the job sends a recipient nothing, or an empty string."""
        if reason := feeds.describe_stop(recipient):
            return "" if self._selection.keys else reason
        if self._selection.is_missing_only:
            dates, _ = feeds.fetch_delivered_dates(self._client, recipient.entry)
            if self._day.isoformat() in dates:
                return f"Already delivered for {self._day}."
        return ""

    def _confirm_date(self) -> dict[str, str]:
        """Confirm a doubtful date, and return the risk for each recipient that lacks its confirmation, by key."""
        selection = self._selection
        if not selection.day or selection.is_confirmed or selection.is_dry_run:
            return {}
        risk = f"--date only names the files, so the files for {self._day} would contain today's data."

        # The next day has already begun in some time zones.
        today = date.fromisoformat(self._today)
        if self._day > today + timedelta(days=1):
            confirm_risk(self._at, f"{risk} Today is {today}.", _DATE_QUESTION)
        if self._day >= today:
            return {}

        due = [each for each in self._recipients if not self._find_skip_reason(each)]
        ahead: dict[str, str] = {}
        for recipient in due:
            _, latest = feeds.fetch_delivered_dates(self._client, recipient.entry)
            if latest > self._day.isoformat() and not feeds.describe_stop(recipient):
                ahead[recipient.entry.key] = f"{recipient.entry.key} ({latest})"
        if not ahead:
            return {}
        risk += " A later date has already been delivered to"
        summary = f"{risk} {', '.join(ahead.values())}."
        if len(ahead) == len(due):
            confirm_risk(self._at, summary, _DATE_QUESTION)
            return {}

        # The other recipients get their files whatever the answer is.
        if self._at.is_interactive and typer.confirm(f"{summary} {_DATE_QUESTION}"):
            return {}
        return {key: f"{risk} {label}." for key, label in ahead.items()}

    def _skip(self, recipient: PublishedRecipient, reason: str) -> None:
        for feed in recipient.entry.files:
            result = {"outcome": "skipped", "reason": reason}
            self._show(recipient, feed, "skipped", result, f"Skipped. {reason}")
        self._report_untold(recipient)

    def _refuse_date(self, recipient: PublishedRecipient, risk: str) -> None:
        """Show that a recipient's files weren't sent. No attempt is saved, because its feeds are healthy."""
        entry = recipient.entry
        command = f"comity export --recipient {entry.key} --date {self._day} --yes"
        error = ConfigError(f"{risk} To accept this risk, run `{command}`.")
        for feed in entry.files:
            report = ExportReport(feed.export, destination=entry.to)
            self._show_result(recipient, FeedRun(feed, ExportAttempt("", None), report, error=error))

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
            with (
                export_output.show_export_progress(as_json=self._at.as_json) as progress,
                delivery.take_turn(),
            ):
                # An overlapping job may have delivered the files while this one waited.
                reason = self._find_skip_reason(recipient)
                if not reason:
                    delivery.run(require_current, progress.update)
        except KeyboardInterrupt:
            states = dict.fromkeys(run.report.describe_failure() for run in delivery.runs)
            print_to_stderr(f"Interrupted. {' '.join(states)} The remaining recipients were not tried.")
            raise
        if reason:
            self._skip(recipient, reason)
            return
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
        failed_list = run.job.current_list if run.job else None
        if run.job is None and run.feed.export == NOTICE_LABEL:
            failed_list = ListImport(f"{recipient.entry.key}.erasures", "", "")
        message = convert_advice_to_entry(str(error), recipient.entry.key, failed_list)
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
        # An erasure notice has a result too, but isn't a feed.
        if feed in recipient.entry.files:
            self._feed_counts[status] += 1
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
