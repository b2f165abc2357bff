"""Counts an audit report's uploads by recipient, for its HTML page.

The names follow `name_delivery_recipient` in the web UI. The rule is repeated here because it may use only the report's
own rows, and must not change once the format is released.

Spec: docs/spec/report.md section 4.3.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import NamedTuple

from comity.node.audit.row_entries import list_entry_exports
from comity.node.audit.rows import DISCLOSING_OUTCOMES, ENTRY_OUTCOME, UPLOAD_OUTCOMES, ReportRow
from comity.node.audit.wording import Wording


class _Target(NamedTuple):
    """What an upload's row says about who got the file."""

    export: str
    key: str
    declared: str
    directory: str


def _get_target(row: ReportRow) -> _Target:
    directory = row.destination[: row.destination.rfind("/") + 1]
    return _Target(row.asset.partition("/")[2], row.recipient_key, row.declared_recipient, directory)


class RecipientTally:
    """Running counts of the rows for uploads, together with the recipients' names and locations."""

    def __init__(self, wording: Wording) -> None:
        self._wording = wording
        self._counts = defaultdict[_Target, Counter[str]](Counter)
        self._names: dict[str, tuple[str, str]] = {}
        """The time of each recipient's latest row, and its name in that row, by key."""
        self._locations: dict[tuple[str, str], tuple[str, str]] = {}
        """The time of the latest entry for each export and location, and that entry's key."""

    def add_row(self, row: ReportRow) -> None:
        if key := row.recipient_key:
            self._names[key] = max(self._names.get(key, ("", "")), (row.at, row.recipient_name))
            for export in list_entry_exports(row) if row.outcome == ENTRY_OUTCOME else ():
                place = (export, row.destination)
                self._locations[place] = max(self._locations.get(place, ("", "")), (row.at, key))
        if row.outcome in UPLOAD_OUTCOMES:
            self._counts[_get_target(row)][row.outcome] += 1

    def count_uploads(self) -> dict[str, Counter[str]]:
        """Return the number of rows with each outcome, by the name of the recipient."""
        by_name = defaultdict[str, Counter[str]](Counter)
        for target, counts in self._counts.items():
            by_name[self._name_target(target)] += counts
        return dict(sorted(by_name.items()))

    def count_recipients(self) -> int:
        """Count the recipients that got a file, or may have."""
        counts = self.count_uploads().values()
        return sum(any(each[outcome] for outcome in DISCLOSING_OUTCOMES) for each in counts)

    def _name_target(self, target: _Target) -> str:
        # A file that was sent before its recipient had an entry belongs to the entry with its export and directory.
        containing = [
            entry
            for (export, to), entry in self._locations.items()
            if export == target.export and target.directory.startswith(to)
        ]
        _, located = max(containing, default=("", ""))
        if key := target.key or located:
            _, name = self._names[key]
            return name
        return target.declared or target.directory or self._wording("delivery.unavailable")


def format_recipient_cell(row: ReportRow, wording: Wording) -> str:
    """Describe the recipient of one upload, for the tables of a template."""
    name = row.recipient_name or row.declared_recipient or _get_target(row).directory
    return wording(f"upload_cell.{row.outcome}", name=name or wording("delivery.unavailable"))
