"""Builds a preview of a table that awaits approval, for the approver to inspect.

The preview shows the table's columns, first rows, and smallest groups, and what changed since the last released
version. Rows are read in batches, and nothing is written.

Groups and changes are computed from a 64-bit hash of each row. Each preview uses new random hash keys, so that the
table's author can't hide a row by crafting a hash collision.
"""

from __future__ import annotations

import io
import secrets
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final, cast

import numpy as np

from comity.node.client.result_preview_schemas import ResultPreviewJob, ResultPreviewSection, VersionContent
from comity.node.client.runner_pipe import JobResult, RunnerSettings
from comity.steps.enforcement.masking import add_person_id_columns
from comity.steps.enforcement.obligations import MIN_GROUP_ROWS, CountObligation
from comity.steps.query_runner.sources import open_version_file
from comity.steps.tables import csv_cells
from comity.steps.tables.formats import MEDIA_TYPES, UnwritableError
from comity.steps.tables.open_file import READ_CHUNK_BYTES, OpenFile
from comity.steps.tables.pandas_types import decode_dictionary, pa, pd
from comity.steps.tables.parquet_batches import ParquetTable

ROWS_SHOWN: Final = 20
"""The number of leading rows to show, which fills a screen. Half as many groups and added rows are shown."""
COLUMNS_SHOWN: Final = 100
"""The number of columns to show in each row. The list of columns still includes every column."""
CELL_CHARS: Final = 300
"""The maximum number of characters to show in a cell, which is about a paragraph. This limits all the rows of a preview
to a few megabytes.
"""
SORT_BYTES_PER_ROW: Final = 96
"""The memory needed for each row while hashes are sorted. It converts the `memory_mb` setting to a row limit."""


class _LimitExceededError(Exception):
    """Raised when reading all rows would take more time or memory than the settings allow."""


class _TableFile:
    """A reader for a verified Parquet or CSV file. Every CSV cell is read as a string."""

    def __init__(self, file: OpenFile | bytes, stored: VersionContent) -> None:
        self._file = file
        self._is_csv = stored.media_type == MEDIA_TYPES["csv"]
        self.rows = stored.rows
        self.schema: Any
        if self._is_csv:
            names = csv_cells.read_csv_header(self._open_stream().read(READ_CHUNK_BYTES))
            self.schema = pa.schema((name, pa.string()) for name in names)
        else:
            self.schema = ParquetTable(file).schema

    def _open_stream(self) -> Any:
        return io.BytesIO(self._file) if isinstance(self._file, bytes) else self._file.open_view()

    def iter_batches(self, names: Sequence[str]) -> Iterator[Any]:
        if self._is_csv:
            return csv_cells.iter_csv_batches(self._open_stream(), self.schema)
        return ParquetTable(self._file).iter_column_batches(names)

    def read_cells(self, row_indexes: Sequence[int], names: Sequence[str]) -> list[list[str | None]]:
        """Return the values of the columns `names` in the rows at `row_indexes`, as strings for display."""
        rows, first, batches = dict[int, list[str | None]](), 0, self.iter_batches(names[:COLUMNS_SHOWN])
        while len(rows) < len(row_indexes) and (batch := next(batches, None)) is not None:
            for row_index in (at for at in row_indexes if first <= at < first + len(batch)):
                rows[row_index] = [
                    _truncate_cell(_format_value(batch[name][row_index - first]))
                    for name in names[:COLUMNS_SHOWN]
                ]
            first += len(batch)
        return [rows[row_index] for row_index in row_indexes if row_index in rows]


def preview_result(job: ResultPreviewJob, settings: RunnerSettings) -> JobResult:
    """Build an approver's preview of a version, from a file that matches the version's recorded digest.

    Error messages never include a data value, because errors may be logged.
    """
    try:
        file = open_version_file(settings, job, job.version)
        if file is None:
            return JobResult(
                "data_unreadable", "The node found no readable file that matches this version's content hash."
            )
        if not _is_table(job.version):
            size = job.version.size
            note = (
                f"The file is not a table, so it cannot be previewed. Its content ({size:,} bytes) matches"
                " the recorded hash."
            )
            return JobResult(parts=[ResultPreviewSection("file", "File", [note])])
        return JobResult(parts=_PreviewBuilder(job, settings, _TableFile(file, job.version)).build_sections())
    except Exception as exc:  # noqa: BLE001  # a traceback would end up in the node's log
        return JobResult("data_unreadable", f"Cannot read the file for this version ({type(exc).__name__}).")


def _is_table(version: VersionContent) -> bool:
    return version.media_type in MEDIA_TYPES.values() and bool(version.columns)


class _PreviewBuilder:
    def __init__(self, job: ResultPreviewJob, settings: RunnerSettings, table: _TableFile) -> None:
        self._job = job
        self._settings = settings
        self._table = table
        self._names: list[str] = table.schema.names
        self._keys = {name: secrets.token_hex(8) for name in self._names}
        self._deadline = time.monotonic() + settings.seconds

    def build_sections(self) -> list[ResultPreviewSection]:
        job = self._job
        table = self._table
        columns = ResultPreviewSection("columns", "Columns", [], ["column", "type", "classes"])
        columns.rows = [
            [f.name, _truncate_cell(str(f.type)), ", ".join(job.classes.get(f.name, ()))]
            for f in table.schema
        ]
        first = ResultPreviewSection(
            "rows", "First rows", [], self._names[:COLUMNS_SHOWN], counts={"rows": table.rows}
        )
        first.rows = table.read_cells(range(ROWS_SHOWN), self._names)
        first.notes = [f"Showing {len(first.rows)} of {table.rows:,} rows."]
        if len(self._names) > COLUMNS_SHOWN:
            first.notes.append(f"Showing the first {COLUMNS_SHOWN} of {len(self._names)} columns.")
        groups = ResultPreviewSection("groups", "Smallest groups")
        changes = ResultPreviewSection("changes", "Changes since the last released version")
        for section, fill in ((groups, self._fill_smallest_groups), (changes, self._fill_changes)):
            try:
                fill(section)
            except _LimitExceededError as exc:
                section.notes.append(
                    f"The rows could not be counted within the configured limit. Increase {exc} under"
                    " [results] in node.toml."
                )
            except (UnwritableError, pa.ArrowException) as exc:
                section.notes.append(
                    "The rows could not be counted, because a column could not be read"
                    f" ({type(exc).__name__})."
                )
        return [columns, first, groups, changes]

    def _fill_smallest_groups(self, section: ResultPreviewSection) -> None:
        group_columns = self._job.grouped_by
        person = self._job.person
        if not group_columns:
            section.notes.append(
                "No groups are shown, because the policy specifies neither a grouping column nor a"
                " quasi-identifier for this result."
            )
            return
        hashes = self._hash_rows(self._table, group_columns)
        first, group, rows = np.unique(hashes, return_index=True, return_inverse=True, return_counts=True)[1:]
        sizes = {"rows": rows}
        if person:
            persons = self._hash_rows(self._table, [person], as_person_ids=True)
            unique_indexes = np.unique(hashes + persons, return_index=True)[1]
            person_groups = cast("Any", group[unique_indexes[persons[unique_indexes] != 0]])
            sizes = {
                "persons": np.bincount(person_groups, minlength=len(rows)),
                **sizes,
            }
        smallest = np.lexsort([first, *reversed(sizes.values())])[: ROWS_SHOWN // 2].tolist()
        labels = self._table.read_cells(first[smallest].tolist(), group_columns)
        section.columns, section.counts = [*sizes, *group_columns[:COLUMNS_SHOWN]], {"groups": len(rows)}
        section.rows = [
            [*(str(s[n]) for s in sizes.values()), *row] for n, row in zip(smallest, labels, strict=True)
        ]
        section.notes += [
            f"Showing {len(smallest)} of {len(rows):,} groups.",
            f"People are counted by the column {person}."
            if person
            else "No column in this result is known to identify individuals, so one person may account for"
            " several rows.",
        ]

    def _fill_changes(self, section: ResultPreviewSection) -> None:
        """Add to an approver's preview the differences between a table and its last released version.

        Rows of the released version are counted but never shown, because a filter list may have excluded those people
        since the release.
        """
        before = self._job.before
        new = self._table
        if before is None:
            section.notes.append("No earlier version has been approved and copied.")
            return
        section.notes.append(
            f"Row count: {before.rows:,} in version {before.generation}, {new.rows:,} in this version."
        )
        file = open_version_file(self._settings, self._job, before) if _is_table(before) else None
        old = _TableFile(file, before) if file is not None else None
        names = before.columns if old is None else old.schema.names
        shared = [name for name in self._names if name in names]
        changed = {
            "New columns": [name for name in self._names if name not in names],
            "Removed columns": [name for name in names if name not in shared],
            "Columns whose type changed": [
                n for n in shared if old and old.schema.field(n).type != new.schema.field(n).type
            ],
        }
        section.notes += [
            f"{label}: {', '.join(column_names)}." for label, column_names in changed.items() if column_names
        ]
        if old is None or not shared:
            unavailable_reason = (
                "the file for the earlier version is no longer available"
                if before.media_type
                else "the earlier version is no longer valid"
            )
            reason = unavailable_reason if old is None else "the two versions have no columns in common"
            section.notes.append(f"The rows cannot be compared, because {reason}.")
            return
        values, first, surplus = np.unique(
            self._hash_rows(new, shared), return_index=True, return_counts=True
        )
        rows = int(surplus.sum())
        earlier = np.sort(self._hash_rows(old, shared))
        surplus -= np.searchsorted(earlier, values, "right") - np.searchsorted(earlier, values)
        added = int(surplus[surplus > 0].sum())
        removed = len(earlier) - rows + added
        section.counts = {"added": added, "removed": removed}
        section.columns = self._names[:COLUMNS_SHOWN]
        section.rows = new.read_cells(np.sort(first[surplus > 0])[: ROWS_SHOWN // 2].tolist(), self._names)
        if any(changed.values()):
            section.notes.append("Rows are compared using only the columns that exist in both versions.")
        section.notes.append(
            f"Added rows: {added:,}. Removed rows: {removed:,}. A changed row counts as both."
        )
        if added:
            section.notes.append("Examples of added rows:")

    def _hash_rows(self, table: _TableFile, names: Sequence[str], *, as_person_ids: bool = False) -> Any:
        """Return one hash for each row, computed from the columns `names`. Null values don't contribute to the hash."""
        parts = [np.zeros(0, np.uint64)]
        rows = 0
        for batch in table.iter_batches(names):
            if (rows := rows + len(batch)) * SORT_BYTES_PER_ROW > self._settings.memory_mb * 1_048_576:
                raise _LimitExceededError("`memory_mb`")
            if time.monotonic() > self._deadline:
                raise _LimitExceededError("`seconds`")
            if as_person_ids:
                batch = add_person_id_columns(  # noqa: PLW2901
                    batch.select(names), [CountObligation(MIN_GROUP_ROWS, "", 1, names[0])]
                )
            columns = batch.columns[-1:] if as_person_ids else [batch[name] for name in names]
            hashes = map(_hash_column, columns, map(self._keys.__getitem__, names))
            parts.append(sum(hashes, np.zeros(len(batch), np.uint64)))
        return np.concatenate(parts)


def _hash_column(chunks: Any, key: str) -> Any:
    """Hash each value in a column with a key of 16 hex digits. A null value hashes to 0."""
    column = decode_dictionary(chunks).combine_chunks()
    arrow_type = column.type
    has_value = column.is_valid().to_numpy(zero_copy_only=False)
    if (
        pa.types.is_primitive(arrow_type)
        and not pa.types.is_null(arrow_type)
        and arrow_type.bit_width in (8, 16, 32, 64)
    ):
        bits = column.view(f"int{arrow_type.bit_width}").fill_null(0).to_numpy().astype(np.uint64)
        mixed = pd.util.hash_array(bits ^ np.uint64(int(key, 16)))
        return pd.util.hash_array(mixed + np.uint64(int(key[::-1], 16))) * has_value
    if pa.types.is_nested(arrow_type) or isinstance(arrow_type, pa.BaseExtensionType):
        texts = pa.array(map(_format_value, column), pa.large_string())
    else:
        texts = column.cast(pa.large_binary() if "binary" in str(arrow_type) else pa.large_string())
    encoded = texts.fill_null("").dictionary_encode()
    hashes = pd.util.hash_array(
        encoded.dictionary.to_numpy(zero_copy_only=False), hash_key=key, categorize=False
    )
    return hashes[encoded.indices.to_numpy()] * has_value


def _format_value(value: Any, *, is_inner: bool = False) -> str | None:
    """Format an Arrow scalar exactly, with bytes in hex and with quotes around strings inside lists and structs."""
    arrow_type = value.type
    if not value.is_valid:
        return "NULL" if is_inner else None
    if isinstance(value, pa.DictionaryScalar | pa.ExtensionScalar):
        return _format_value(value.value, is_inner=is_inner)
    if pa.types.is_struct(arrow_type):
        return (
            "{"
            + ", ".join(
                f"{f.name}: {_format_value(value[n], is_inner=True)}" for n, f in enumerate(arrow_type)
            )
            + "}"
        )
    if pa.types.is_nested(arrow_type):
        return "[" + ", ".join(str(_format_value(inner, is_inner=True)) for inner in value.values) + "]"
    if "binary" in str(arrow_type):
        return f"0x{value.as_py().hex()}"
    if "string" in str(arrow_type):
        return repr(value.as_py()) if is_inner else str(value.as_py())
    return str(value.cast(pa.string()).as_py())


def _truncate_cell(text: str | None) -> str | None:
    if text is None or len(text) <= CELL_CHARS:
        return text
    return f"{text[:CELL_CHARS]}... ({len(text) - CELL_CHARS:,} more characters)"
