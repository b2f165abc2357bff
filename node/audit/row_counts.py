"""Counts an audit report's rows by day, outcome, status, and purpose, and selects the rows for its HTML page."""

from __future__ import annotations

from collections import Counter
from typing import Final

from comity.node.audit.csv_escaping import format_csv_cell
from comity.node.audit.out_of_date_versions import OutOfDateVersions
from comity.node.audit.recipient_counts import RecipientTally, format_recipient_cell
from comity.node.audit.row_filter import ReportQuery
from comity.node.audit.rows import (
    DELIVERY_NOT_CONFIRMED,
    DELIVERY_OUTCOME,
    OUTCOMES,
    RECIPIENTS_FORMAT,
    RETURNED_COLUMNS_FORMAT,
    SERVED_STATUS,
    STATUS_FORMAT,
    STATUSES,
    UPLOAD_OUTCOMES,
    ReportRow,
)
from comity.node.audit.templates import Requirement, load_templates
from comity.node.audit.wording import load_wording
from comity.protocol.serialization.toml_values import format_utc_timestamp

DISPLAYED_ROWS_MAX: Final = 1_000
_ROUTINE_OUTCOMES: Final = ("execute", "voted")
DEFAULT_GROUPINGS: Final = (
    Requirement("", "", by=("purpose",)),
    Requirement("", "", by=("member", "requester", "orchestrator")),
)
DELIVERY_GROUPING: Final = Requirement("", "", by=("asset", "destination"), outcomes=(DELIVERY_OUTCOME,))


class RowTally:
    """Running counts of an audit report's rows, together with the rows to display on its HTML page."""

    def __init__(self, query: ReportQuery, format_version: int) -> None:
        self._uses_returned_columns = format_version >= RETURNED_COLUMNS_FORMAT
        self.wording = load_wording(format_version)
        self.template = load_templates(format_version).get(query.template)
        requirements = (
            *DEFAULT_GROUPINGS,
            DELIVERY_GROUPING,
            *(self.template.demands if self.template is not None else ()),
        )
        self.groups = {
            (requirement.by, requirement.outcomes): Counter[tuple[str, ...]]()
            for requirement in requirements
            if requirement.by
        }
        # The chart shows statuses, or outcomes if the format has no statuses.
        self.days = Counter[tuple[str, str]]()
        self.has_statuses = format_version >= STATUS_FORMAT
        self.by_outcome_and_status = Counter[tuple[str, str]]()
        self.epochs: set[int | None] = set()
        self.rows = self.unproved = self.with_findings = self.outside = self.unconfirmed_deliveries = 0
        self._query = query
        self._period = (format_utc_timestamp(query.since), format_utc_timestamp(query.before))
        self.out_of_date = OutOfDateVersions(self.wording)
        self.recipients = RecipientTally(self.wording) if format_version >= RECIPIENTS_FORMAT else None
        self._display_candidates: dict[bool, list[ReportRow]] = {True: [], False: []}

    def add_row(self, row: ReportRow) -> None:
        self.rows += 1
        self.unproved += not row.bundle
        is_in_period = self._period[0] <= row.at < self._period[1]
        self.outside += not (is_in_period and self._query.matches(row))
        self.days[row.at[:10], row.status if self.has_statuses else row.outcome] += 1
        self.by_outcome_and_status[row.outcome, row.status] += 1
        self.epochs.add(row.epoch)
        self.out_of_date.add_row(row)
        if self.recipients is not None:
            self.recipients.add_row(row)
        for (by, outcomes), counts in self.groups.items():
            if "classes_left" in by and not row.classes_left:
                continue
            if "columns_withheld" in by and self._uses_returned_columns and not row.versions:
                continue
            if not outcomes or row.outcome in outcomes:
                counts[tuple(self._get_group_value(row, name) for name in by)] += 1
        self.with_findings += bool(row.found_since)
        self.unconfirmed_deliveries += row.delivery == DELIVERY_NOT_CONFIRMED
        has_events = row.approved_by or row.declined_by or row.taken_back or row.found_since
        is_notable = (
            has_events or row.stops or row.status in ("partly written", SERVED_STATUS) or row.delivery
        )
        candidates = self._display_candidates[row.outcome in _ROUTINE_OUTCOMES and not is_notable]
        if len(candidates) < DISPLAYED_ROWS_MAX:
            candidates.append(row)

    def _get_group_value(self, row: ReportRow, name: str) -> str:
        if name == "status":
            return row.status or self.wording("totals.no_status")
        if name == "recipient" and row.outcome in UPLOAD_OUTCOMES and self.recipients is not None:
            return format_recipient_cell(row, self.wording)
        if name in ("recipient", "destination") and row.outcome == DELIVERY_OUTCOME:
            destination = row.destination or self.wording("delivery.unavailable")
            return self.wording("delivery.destination_cell", destination=destination)
        if name == "recipient" and row.classes_left:
            if row.declared_recipient and self.has_statuses:
                return self.wording("policy.recipient_cell", name=row.declared_recipient)
            if row.delivery:
                return self.wording("delivery.status_cell", status=row.delivery)
            return row.recipient or self.wording("page.not_recorded")
        if name == "columns_withheld" and self._uses_returned_columns:
            # A version's record may count a withheld column without giving its name.
            return format_csv_cell(row.columns_withheld) or self.wording("page.none_by_name")
        return (
            row.at[: 10 if name == "day" else 7]
            if name in ("day", "month")
            else format_csv_cell(getattr(row, name))
        )

    def count_by_outcome(self) -> dict[str, int]:
        counts = Counter[str]()
        for (outcome, _), count in self.by_outcome_and_status.items():
            counts[outcome] += count
        return {outcome: counts[outcome] for outcome in OUTCOMES if counts[outcome]}

    def count_by_status(self) -> dict[str, int] | None:
        """Return the number of rows with each status, or `None` if the report's format has no statuses."""
        counts = Counter[str]()
        for (_, status), count in self.by_outcome_and_status.items():
            counts[status] += count
        return (
            {status: counts[status] for status in STATUSES if counts[status]} if self.has_statuses else None
        )

    def select_displayed_rows(self) -> list[ReportRow]:
        """Return the rows to display on the HTML page, by time. If there are too many, omit routine permits first."""
        return sorted(
            [*self._display_candidates[False], *self._display_candidates[True]][:DISPLAYED_ROWS_MAX],
            key=lambda row: row.at,
        )
