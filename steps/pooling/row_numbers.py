"""Matches an offered table's rows to those of its earlier versions, so that each row has a stable number.

Rows are compared by keyed hashes. Identical rows are matched first, then rows that agree in the columns that haven't
changed, and finally rows that belong to the same person.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

import numpy as np

from comity.steps.pooling.column_conversion import as_text, replace_placeholders_with_null
from comity.steps.pooling.layers import Array, concatenate_ranges, find_run_starts, hash_splitmix64
from comity.steps.tables.pandas_types import decode_dictionary, pa, pc, pd

_HASH_BATCH_SIZE: Final = 262_144
_NEARLY_ALL: Final = 0.9
_REPLACED_MAX: Final = 0.25
"""If more than this fraction of the rows has disappeared and as many are new, they may be the same rows in a different
format.
"""
_FEW_ROWS: Final = 20
"""With fewer rows than this, any column may be unique by chance."""
_ROUNDS: Final = 3
_NORMALIZATION_PATTERNS: Final = (
    (r"^(\d{4}-\d\d-\d\d)[t ]00:00:00(\.0+)?z?$", r"\1"),
    (r"^(-?\d+)(?:\.0*|(\.\d*[1-9])0+)$", r"\1\2"),
    (r"^0+(\d+)$", r"\1"),
)
"""Regex replacements that normalize the different ways in which CSV and Parquet files represent the same value."""


@dataclass(slots=True)
class RowLedger:
    """A registry of every row that an offered table has ever had, stored as hashes and indexed by stable row number.

    Attributes:
        tables: the table names under which the data was offered.
        names: the latest name of each column.
        hashes: for each column, the hash of each row's latest value.
        present: for each row, whether it is in the latest version.
    """

    tables: list[str]
    names: list[str]
    hashes: list[Array]
    present: Array

    def match_columns(self, columns: Mapping[str, Array]) -> dict[str, int]:
        """Match a new table version's columns to the stored columns, and return the stored index for each match.

        Columns are matched by name. A column that was renamed is matched by its values instead.
        """
        column_indexes = {name: self.names.index(name) for name in columns if name in self.names}
        renamed = [
            (_compute_overlap(columns[name], hashes[self.present]), name, column_index)
            for name in columns.keys() - column_indexes.keys()
            for column_index, hashes in enumerate(self.hashes)
            if column_index not in column_indexes.values()
        ]
        for overlap, name, column_index in sorted(renamed, reverse=True):
            is_free = name not in column_indexes and column_index not in column_indexes.values()
            if is_free and overlap >= _NEARLY_ALL:
                column_indexes[name] = column_index
        return column_indexes

    def match_rows(
        self, columns: Mapping[str, Array], column_indexes: Mapping[str, int], person: str
    ) -> Array | None:
        """Match a new table version's rows to the stored rows, and return each one's stable number, or -1 if new.

        Returns `None` if the version differs too much from the stored rows to be recognized as the same table.
        """
        new = {name: columns[name] for name in column_indexes}
        old = {name: self.hashes[column_index] for name, column_index in column_indexes.items()}
        has_persons = (
            person in new and 2 * _compute_overlap(np.unique(new[person]), np.unique(old[person])) >= 1
        )
        if not has_persons and 2 * len(column_indexes) <= min(len(columns), len(self.names)):
            return None
        numbers = np.full(len(next(iter(new.values()))), -1)
        rows, unmatched_old_rows = np.arange(len(numbers)), np.argsort(~self.present, kind="stable")

        def match_on_columns(names: Sequence[str]) -> None:
            nonlocal rows, unmatched_old_rows
            if min(len(names), len(rows), len(unmatched_old_rows)):
                matches = pd.Index(_compute_unique_row_keys(old, names, unmatched_old_rows)).get_indexer(
                    _compute_unique_row_keys(new, names, rows)
                )
                numbers[rows[matches >= 0]] = unmatched_old_rows[matches[matches >= 0]]
                rows = cast("Any", rows[matches < 0])
                unmatched_old_rows = np.delete(unmatched_old_rows, matches[matches >= 0])

        match_on_columns(list(new))
        for _ in range(_ROUNDS):
            if min(len(rows), len(unmatched_old_rows)) >= _FEW_ROWS:
                match_on_columns(
                    _find_unchanged_columns(
                        _salt_hashes_by_column(new, rows),
                        _salt_hashes_by_column(old, unmatched_old_rows),
                        person,
                        has_persons=has_persons,
                    )
                )
        tolerated = len(numbers) if has_persons else _REPLACED_MAX * min(len(numbers), self.present.sum())
        if min(len(rows), self.present[unmatched_old_rows].sum()) <= max(tolerated, _FEW_ROWS):
            for changed in (name for name in new if name != person):
                match_on_columns([name for name in new if name != changed])
            match_on_columns([person] if has_persons else [])
        return numbers if min(len(rows), self.present[unmatched_old_rows].sum()) <= tolerated else None

    def add_version(
        self, columns: Mapping[str, Array], column_indexes: dict[str, int], numbers: Array
    ) -> None:
        """Store the hashes of a new table version in this registry of rows.

        Two arguments are updated in place:

        - `numbers` holds the number that identifies each row across versions. New rows get their numbers here.
        - `column_indexes` maps each column name to its index in the registry. New columns are added to it.
        """
        known_count = len(self.present)
        added = int((numbers < 0).sum())
        numbers[numbers < 0] = np.arange(known_count, known_count + added)
        self.present = np.zeros(known_count + added, bool)
        self.present[numbers] = True
        self.hashes = [np.pad(hashes, (0, added)) for hashes in self.hashes]
        for name, hashes in columns.items():
            if column_indexes.setdefault(name, len(self.names)) == len(self.names):
                self.names.append(name)
                self.hashes.append(np.zeros(known_count + added, "<u4"))
            self.names[column_indexes[name]] = name
            self.hashes[column_indexes[name]][numbers] = hashes


def hash_column_values(cells: Any, key: bytes) -> Array:
    """Return a keyed 32-bit SipHash of each value in a column. Only nulls hash to 0.

    A value has the same hash regardless of the data type in which it is stored.
    """
    encoded = pc.dictionary_encode(decode_dictionary(cells).combine_chunks(), null_encoding="encode")
    hash_key = bytes(byte & 127 for byte in hmac.digest(key, b"values", "sha256")[:16]).decode()
    hashes = np.zeros(len(encoded.dictionary), "<u4")
    for start in range(0, len(hashes), _HASH_BATCH_SIZE):
        texts = pc.utf8_lower(
            replace_placeholders_with_null(as_text(encoded.dictionary.slice(start, _HASH_BATCH_SIZE)))
        )
        for spelling, plain in _NORMALIZATION_PATTERNS:
            texts = pc.replace_substring_regex(texts, spelling, plain)
        objects = texts.fill_null("").to_numpy(zero_copy_only=False)
        part = np.maximum(pd.util.hash_array(objects, hash_key=hash_key, categorize=False).astype("<u4"), 1)
        hashes[start : start + len(part)] = part * texts.is_valid().cast(pa.uint8()).to_numpy()
    return hashes[encoded.indices.to_numpy()]


def _salt_hashes_by_column(columns: Mapping[str, Array], rows: Array) -> dict[str, Array]:
    """Rehash the given rows with a different salt for each column, so that the sum across columns identifies a row."""
    return {
        name: hash_splitmix64(hashes[rows].astype(np.uint64) + np.uint64(column_index << 32))
        for column_index, (name, hashes) in enumerate(columns.items())
    }


def _combine_row_hashes(columns: Mapping[str, Array], names: Sequence[str]) -> Array:
    return sum(columns[name] for name in names)


def _compute_unique_row_keys(columns: Mapping[str, Array], names: Sequence[str], rows: Array) -> Array:
    """Return a hash key for each of `rows`, based on the columns `names`.

    Duplicate rows get different keys, because each key includes the row's occurrence number.
    """
    keys: Array = np.zeros(len(rows), np.uint64)
    for name in names:
        keys = hash_splitmix64(keys + columns[name][rows])
    order = np.argsort(keys, kind="stable")
    starts = find_run_starts(keys[order])
    keys[order] += concatenate_ranges(np.diff(starts, append=len(keys))).astype(np.uint64)
    return keys


def _compute_overlap(new_hashes: Array, old_hashes: Array) -> float:
    """Return the fraction of the shorter array's elements that have a one-to-one match in the other array."""
    left, left_counts = np.unique(new_hashes, return_counts=True)
    right, right_counts = np.unique(old_hashes, return_counts=True)
    _, in_left, in_right = np.intersect1d(left, right, assume_unique=True, return_indices=True)
    matches = np.minimum(left_counts[in_left], right_counts[in_right]).sum()
    return float(matches / max(1, min(len(new_hashes), len(old_hashes))))


def _find_unchanged_columns(
    new_hashes: Mapping[str, Array], old_hashes: Mapping[str, Array], person: str, *, has_persons: bool
) -> list[str]:
    """Return the columns whose values are the same in most rows of two table versions, for use in matching rows.

    The list is empty if those columns together aren't enough to identify a row.
    """

    def compute_column_overlap(names: Sequence[str]) -> float:
        return (
            _compute_overlap(_combine_row_hashes(new_hashes, names), _combine_row_hashes(old_hashes, names))
            if names
            else 0
        )

    ordered = sorted(new_hashes, key=lambda name: (name != person, -len(pd.unique(new_hashes[name]))))
    all_but_one = [[name for name in ordered if name != changed] for changed in ordered if changed != person]
    chosen = max(all_but_one, key=compute_column_overlap, default=list[str]())
    if compute_column_overlap(chosen) >= _NEARLY_ALL:
        return chosen
    chosen = [person] if has_persons else []
    needed = (compute_column_overlap(chosen) if chosen else 1) / 2
    for name in ordered[len(chosen) :]:
        if compute_column_overlap([*chosen, name]) > needed:
            chosen.append(name)
    if has_persons or not chosen:
        return chosen
    keys = _combine_row_hashes(new_hashes, chosen)
    return chosen if len(pd.unique(keys)) >= _NEARLY_ALL * len(keys) else []
