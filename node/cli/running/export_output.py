"""Shows the progress of `comity export`, and describes the result of each export."""

from __future__ import annotations

import logging
import signal
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.formatting import shorten_id
from comity.node.cli.terminal.invocation import get_running_command
from comity.node.cli.terminal.progress import ProgressLine, show_progress

if TYPE_CHECKING:
    from comity.steps.export.report import ExportReport
    from comity.steps.lifecycle.errors import StepError


@contextmanager
def show_export_progress(*, as_json: bool) -> Generator[ProgressLine]:
    """Show a progress line with the steps' warnings above it, and treat SIGTERM like Ctrl-C."""
    with (
        _interrupt_on_termination(),
        show_progress("starting", as_json=as_json) as progress,
        _print_warnings_above(progress),
    ):
        yield progress


@contextmanager
def _print_warnings_above(progress: ProgressLine) -> Generator[None]:
    """Print each of the steps' warnings once, without disturbing the progress line.

    A message that only says that the policy was applied needs `--verbose`.
    """
    printed: set[str] = set()
    is_brief = get_running_command().is_brief

    def print_instead(record: logging.LogRecord) -> bool:
        if is_brief and getattr(record, "is_routine", False):
            return False
        if (text := record.getMessage()) not in printed:
            printed.add(text)
            progress.print_above(text)
        return False

    logger = logging.getLogger("comity")
    logger.addFilter(print_instead)
    try:
        yield
    finally:
        logger.removeFilter(print_instead)


@contextmanager
def _interrupt_on_termination() -> Generator[None]:
    """Treat SIGTERM like Ctrl-C, so that a job that its scheduler stops removes its temporary files."""
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)


def build_failure_json(report: ExportReport, error: StepError, message: str) -> dict[str, object]:
    """Complete the report of an export that `error` stopped, and return it with the error's causes and needs."""
    report.outcome = error.outcome
    report.intent = report.intent or error.intent
    problem = {"code": next(iter(error.codes), error.outcome), "message": message, "hint": ""}
    causes = [asdict(cause) for cause in error.causes]
    needs = [asdict(need) for need in error.needs]
    return {**asdict(report), "causes": causes, "needs": needs, "error": problem}


def describe_imports(report: ExportReport) -> list[str]:
    return [f"Imported {format_count(each.rows, 'row')} into {each.asset}." for each in report.lists]


def describe_delivery(report: ExportReport) -> str:
    version = report.version
    assert version is not None  # noqa: S101  # a delivered export has a version
    sent = f"{format_count(version.rows, 'row')} and {format_count(len(version.columns), 'column')}"
    return f"Sent {sent} to {report.describe_destination()} (record {shorten_id(version.record)})."


def describe_preview(report: ExportReport) -> list[str]:
    """Return a dry run's summary, followed by its indented details."""
    preview = report.preview
    assert preview is not None  # noqa: S101  # a successful dry run has a preview
    size = f"{format_count(preview.rows, 'row')} and {format_count(len(preview.columns), 'column')}"
    withheld = ", ".join([format_count(preview.rows_withheld, "row"), *preview.columns_withheld])
    details = [f"Columns: {', '.join(preview.columns)}", f"Withheld: {withheld}"]
    if preview.unapplied_lists:
        details.append(f"The row count doesn't reflect these lists: {', '.join(preview.unapplied_lists)}")
    if preview.last_delivery is None:
        details.append("No earlier delivery is recorded.")
    else:
        gained = preview.rows - preview.last_delivery.rows
        rows = f"{format_count(abs(gained), 'row')} {'more' if gained > 0 else 'fewer'}"
        changes = [
            rows if gained else "the same number of rows",
            *(f"adds {name}" for name in preview.added_columns),
            *(f"drops {name}" for name in preview.removed_columns),
        ]
        details.append(f"Since the last delivery: {', '.join(changes)}")
    details += (f"Each run needs: {need}" for need in preview.needs)
    return [f"Would send {size} to {report.describe_destination()}.", *(f"  {line}" for line in details)]
