"""Searches all files in a Delta or Iceberg table's directory for withheld values.

`comity node prune --snapshots` runs this search.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS, REPLACEMENTS, WITHOUT_FLAGGED
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    find_replaced_columns,
    fold_case,
    resolve_column_obligations,
)
from comity.steps.lakes.hidden_columns import iter_permit_violations
from comity.steps.lakes.history import ProgressCallback, TableHistory
from comity.steps.lakes.snapshot import FileColumn
from comity.steps.tables.arrow import pa

_METADATA_FILE: Final = re.compile(
    r"_comity/\w+\.json|_delta_log/(\d{20}\..*|_last_checkpoint)|metadata/(snap-.*|.*\.metadata\.json"
    r"|version-hint\.text)"
    r"|(.*/)?(\.[^/]*\.crc|deletion_vector_[^/]*\.bin|_SUCCESS)"
)
"""Matches files that contain only hashes, schemas, file names, or row positions."""


@dataclass(frozen=True, slots=True)
class WithheldDataFinding:
    """A file of a Delta or Iceberg table that contains withheld data.

    Attributes:
        columns: the affected columns. It is empty if the only problem is that the file still contains deleted rows,
            which a row filter might not allow.
        remedy: how to remove the data. If the current snapshot uses the file, this is a statement that rewrites it.
    """

    file: str
    columns: list[str]
    current: bool
    remedy: str


@dataclass
class WithheldDataSearch:
    """A search of one table's files for values that its permits don't allow.

    Attributes:
        declared: the columns that the asset is known to have had.
        skipped: the files that are going to be deleted, which aren't searched.
    """

    history: TableHistory
    permits: Sequence[PermittedOutput]
    declared: Collection[str]
    skipped: Collection[str]
    searched: set[str] = field(default_factory=set[str])
    _visible_violation_cache: dict[str, bool] = field(default_factory=dict[str, bool])

    def scan_files(self, progress: ProgressCallback) -> list[WithheldDataFinding]:
        history = self.history
        current = {
            history.to_relative_name(file.name): file.name
            for data_file in history.lake.files
            for file in (data_file.file, *data_file.deletes)
        }
        files_with_deleted_rows = {
            data_file.file.name for data_file in history.lake.files if data_file.has_deleted_rows
        }
        findings = list(self._scan_log_statistics(current))
        names = sorted({*current, *self._list_remaining_files()})
        for done, name in enumerate(names):
            progress("searching files", done, len(names))
            try:
                columns = list(history.lake.iter_file_columns(current.get(name, name)))
            except (OSError, pa.ArrowException):
                continue
            self.searched.add(name)
            disallowed = self._find_disallowed_columns(columns)
            has_deleted_rows = name not in current or current[name] in files_with_deleted_rows
            if disallowed or (has_deleted_rows and self._has_row_filter()):
                remedy = (
                    self._build_rewrite_remedy(disallowed)
                    if name in current
                    else self._explain_retention(name)
                )
                findings.append(
                    WithheldDataFinding(
                        name, sorted({column.name for column in disallowed}), name in current, remedy
                    )
                )
        return findings

    def list_unsearched_files(self) -> list[str]:
        """Return the unsearched paths: symlinks, other tables, and files that are neither readable Parquet nor logs."""
        current = {
            self.history.to_relative_name(data_file.file.name) for data_file in self.history.lake.files
        }
        return sorted({*current, *self._list_remaining_files(), *self.history.excluded_paths} - self.searched)

    def _list_remaining_files(self) -> set[str]:
        remaining = set(self.history.modified_times).difference(self.skipped, self.searched)
        return {name for name in remaining if not _METADATA_FILE.fullmatch(name)}

    def _scan_log_statistics(self, current: Collection[str]) -> Iterator[WithheldDataFinding]:
        by_log: dict[str, set[str]] = {}
        for log, file, columns_with_values in self.history.iter_file_statistics():
            if log in self.skipped:
                continue
            self.searched.add(log)
            for permitted in self.permits:
                disallowed = set(columns_with_values).difference(
                    find_allowed_columns(list(columns_with_values), permitted, fold_case)
                )
                # Logs truncate long values, so only a current data file can show that its values were replaced.
                if file not in current:
                    disallowed.update(
                        columns_with_values
                        if self._has_row_filter()
                        else find_replaced_columns(columns_with_values, permitted)
                    )
                by_log.setdefault(log, set()).update(disallowed)
        for log, disallowed in sorted(by_log.items()):
            remedy = (
                "This file contains min/max statistics. To remove them, rewrite the table's data files and"
                " prune again."
            )
            if log in self.history.shared_files:
                remedy = self._explain_retention(log)
            if disallowed:
                yield WithheldDataFinding(log, sorted(disallowed), current=False, remedy=remedy)

    def _has_row_filter(self) -> bool:
        return any(
            obligation.code not in REPLACEMENTS
            for permitted in self.permits
            for obligation in permitted.obligations
        )

    def _build_rewrite_remedy(self, disallowed: Sequence[FileColumn]) -> str:
        """Return instructions for rewriting a data file that is still in use and contains disallowed columns.

        The instructions include a statement that rewrites the table. That statement sets a column to null only if the
        column's disallowed values are visible to queries, rather than just left over in the file.
        """
        lake = self.history.lake
        columns_to_clear = set[str]()
        prefix = ""
        for column in (column for column in disallowed if column.current_name):
            if self._is_flag_column(column.name):
                prefix = "Delete the flagged rows, and then run: "
            elif column.origin == "alias" or self._has_visible_violation(column.name):
                columns_to_clear.add(column.current_name)
        return prefix + lake.format_rewrite_statement(sorted(columns_to_clear))

    def _is_flag_column(self, name: str) -> bool:
        changes = (
            change for permitted in self.permits for change in resolve_column_obligations([name], permitted)
        )
        return any(change.code == WITHOUT_FLAGGED for change in changes)

    def _has_visible_violation(self, name: str) -> bool:
        if name not in self._visible_violation_cache:
            parts = (part[name] for part in self.history.lake.iter_batches([name], self.history.lake.files))
            columns = (FileColumn(name, "shown", name, part.type, part.drop_null) for part in parts)
            self._visible_violation_cache[name] = any(
                self._find_disallowed_columns([column]) for column in columns
            )
        return self._visible_violation_cache[name]

    def _find_disallowed_columns(self, columns: Sequence[FileColumn]) -> list[FileColumn]:
        """Return the columns that violate any of the permits.

        Filter lists aren't checked, because only a running step has access to their entries.
        """
        disallowed: list[FileColumn] = []
        for permitted in self.permits:
            obligations = [
                obligation for obligation in permitted.obligations if obligation.code not in LIST_FILTERS
            ]
            without_lists = replace(permitted, obligations=obligations)
            disallowed += (
                column for column, _ in iter_permit_violations(columns, without_lists, self.declared)
            )
        return disallowed

    def _explain_retention(self, name: str) -> str:
        if name in self.history.shared_files:
            return f"This file is retained for as long as {self.history.shared_files[name]} needs it."
        return (
            "The table does not use this file. Delete it manually, unless it belongs to a write that is"
            " still in progress."
        )
