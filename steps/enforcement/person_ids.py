"""Collects the hashed IDs of the people in the rows that a permit lets through, for the node's person index.

The IDs are hashed before any value is replaced. They travel in temporary columns through the remaining row filters, so
only the people in written rows are collected. A column that can't be indexed never fails the step. Importing this
module imports pandas and pyarrow.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from comity.libraries.data_subjects.id_formats import name_id_format
from comity.libraries.data_subjects.person_hashes import (
    NORMALIZED_MARK,
    UPPERCASE_MARK,
    hash_person,
    hash_unusual_spelling,
)
from comity.libraries.data_subjects.subject_index import SUBJECTS_MAX, hash_subject, list_contained_ids
from comity.node.client import PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.node.client.person_index_schemas import (
    COLUMN_FORMATS_MAX,
    ColumnProblem,
    Spelling,
    UploadedColumn,
)
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS, ONLY_LISTED, PSEUDONYM
from comity.steps.enforcement.column_names import find_subject_column, fold_case
from comity.steps.enforcement.masking import SEVERAL_IDS, BatchMasker, hash_id_column
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.csv_cells import get_id_column
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.pandas_types import STRING_TYPES, decode_dictionary

_TEMPORARY_PREFIX: Final = f"comity_{secrets.token_hex(8)}_ids"
_HASH_TYPE: Final = "<u8"
_SAMPLED_IDS: Final = 100
"""About how many IDs of each batch show the column's formats."""


@dataclass(slots=True)
class _IdColumn:
    """The hashes that have been collected from one column with one key."""

    name: str
    temporary_name: str
    key: bytes = field(repr=False)
    filter_list: str = ""
    splits_cells: bool = True
    """Whether a cell such as `7; 8` also stands for each ID in it, as it does for `without_listed`."""
    problem: ColumnProblem | None = None
    spellings: list[Spelling] = field(default_factory=lambda: ["normalized", "upper"])
    """The spellings that every ID so far has."""
    parts: list[Any] = field(default_factory=list[Any], repr=False)
    merge_at: int = SUBJECTS_MAX
    spelling_parts: list[Any] = field(default_factory=list[Any], repr=False)
    """The hashes of the exact spellings. They aren't collected while every ID has its normalized spelling."""
    formats: set[str] = field(default_factory=set[str])

    @property
    def cells_name(self) -> str:
        """The temporary column that has the IDs as the file will, before they are converted to canonical strings."""
        return f"{self.temporary_name}_cells"

    def add_batch(self, ids: Any, cells: Any | None) -> None:
        """Add some rows of the column that `masking.hash_id_column` returns, and of any `cells_name` column."""
        written, spelled, hashes, is_pseudonym = (
            pc.struct_field(ids, name) for name in ("written", "spelled", "hash", "is_pseudonym")
        )
        if pc.any(is_pseudonym).as_py():
            self.problem = "pseudonymized"
            return
        if cells is not None and not cells.equals(written):
            written = pc.utf8_trim_whitespace(cells)
        has_id = pc.not_equal(spelled, "")
        if not pc.all(has_id).as_py():
            written, spelled, hashes = (each.filter(has_id) for each in (written, spelled, hashes))
        contained: list[int] = []
        if self.splits_cells:
            for cell in spelled.filter(pc.match_substring_regex(spelled, SEVERAL_IDS)).unique().to_pylist():
                contained += (hash_person(self.key, part) for part in list_contained_ids(cell))

        people = hashes.to_numpy()
        self._add_spellings(written, spelled, people, has_contained_ids=bool(contained))
        self.parts += [people, np.array(contained, _HASH_TYPE)]
        if len(self.formats) < COLUMN_FORMATS_MAX:
            sample = spelled.take(np.arange(0, len(spelled), len(spelled) // _SAMPLED_IDS or 1))
            self.formats.update(map(name_id_format, sample.to_pylist()))
        if sum(map(len, self.parts)) > self.merge_at:
            self.merge_at = SUBJECTS_MAX + len(self.merge_parts())
            self.spelling_parts = [_sort_distinct(self.spelling_parts)]

    def _add_spellings(self, written: Any, spelled: Any, people: Any, *, has_contained_ids: bool) -> None:
        """Collect what `hash_spelling` returns for each ID, before `people` is added to `parts`."""
        was_normalized = "normalized" in self.spellings
        upper = pc.ascii_upper(spelled)
        for spelling, expected in (("normalized", spelled), ("upper", upper)):
            # An ID that is only part of a cell wasn't sent as a value of its own.
            if has_contained_ids or not expected.equals(written):
                self.spellings = [each for each in self.spellings if each != spelling]
        if "normalized" in self.spellings:
            return
        if was_normalized:
            self.spelling_parts = [part ^ np.uint64(NORMALIZED_MARK) for part in self.parts]

        is_normalized = pc.equal(written, spelled).to_numpy()
        exact = people ^ np.where(is_normalized, np.uint64(NORMALIZED_MARK), np.uint64(UPPERCASE_MARK))
        if not self.spellings:
            is_unusual = ~is_normalized & pc.not_equal(written, upper).to_numpy()
            unusual = written.filter(is_unusual).to_pylist()
            exact[is_unusual] = np.array(
                [hash_unusual_spelling(self.key, text) for text in unusual], _HASH_TYPE
            )
        self.spelling_parts.append(exact)

    def merge_parts(self) -> Any:
        """Return the distinct hashes in ascending order, or none if the column has a problem."""
        hashes = _sort_distinct(self.parts)
        if len(hashes) > SUBJECTS_MAX:
            self.problem = "too_many"
        self.parts = [hashes[:0] if self.problem else hashes]
        return self.parts[0]


def _sort_distinct(parts: Sequence[Any]) -> Any:
    hashes = np.concatenate([np.empty(0, _HASH_TYPE), *parts])
    hashes.sort()
    is_first = np.ones(len(hashes), bool)
    is_first[1:] = hashes[1:] != hashes[:-1]
    return hashes[is_first]


class PersonCollector:
    """Collects the people in one output. It does nothing unless the node has asked for an index of that output.

    For each batch, call `mask`, remove any other rows, and then call `collect`.

    Args:
        names: The table's columns, including any that were dropped early.
    """

    def __init__(self, permitted: PermittedOutput, masker: BatchMasker, names: Sequence[str]) -> None:
        self.rows = 0
        self.masker = masker
        self._columns: list[_IdColumn] = []
        self._subject: _IdColumn | None = None
        values = (permitted.values or PermitValues()).for_output(permitted.asset)
        terms = values.people.get(permitted.asset)
        if terms is None:
            return

        # A list filter hashes its column anyway, so the masker passes on those hashes.
        filters = {
            (each.column, str(each.value)): each for each in masker.conditions if each.code in LIST_FILTERS
        }
        for (name, filter_list), obligation in filters.items():
            column = self._add_column(name, values.lists[filter_list].key)
            column.filter_list = filter_list
            column.splits_cells = obligation.code != ONLY_LISTED
            masker.append_id_hashes(obligation, column.temporary_name)
        subject = find_subject_column(names, permitted)
        if terms.subject and all(column.name != subject for column in self._columns):
            self._subject = self._add_column(subject or terms.subject, terms.key)
            self._subject.problem = None if subject else "column_missing"

        # Pseudonyms are recognized by their format, but only the inputs' records show a mask.
        masked = {prior.column for prior in values.list_replaced_columns() if prior.code != PSEUDONYM}
        for column in self._columns:
            if fold_case(column.name) in masked:
                column.problem = "pseudonymized"

    def _add_column(self, name: str, key: bytes) -> _IdColumn:
        self._columns.append(_IdColumn(name, f"{_TEMPORARY_PREFIX}_{len(self._columns)}", key))
        return self._columns[-1]

    def mask(self, table: Table) -> Table:
        """Apply the masker to a batch, and append the hashes of the original IDs."""
        subject = self._subject
        if subject is not None and subject.problem is None:
            try:
                ids = hash_id_column(get_id_column(table, subject.name), subject.name, subject.key)
                table = table.append_column(subject.temporary_name, ids)
            except (KeyError, UnicodeError, UnwritableError, pa.ArrowException):
                subject.problem = "invalid_ids"
        # The recipient gets a clear ID as it is, whereas a pseudonym is computed from the canonical string.
        replaced = {each.column for each in self.masker.changes if each.code == PSEUDONYM}
        for column in self._columns:
            if column.problem is None and column.name not in replaced and column.name in table.column_names:
                cells = decode_dictionary(table.column(column.name))
                if cells.type in (*STRING_TYPES, pa.string_view()):
                    table = table.append_column(
                        column.cells_name, cells.cast(pa.large_string()).fill_null("")
                    )
        return self.masker(table)

    def collect(self, table: Table) -> Table:
        """Collect the people in a batch that will be written, and return the batch without the temporary columns."""
        self.rows += table.num_rows
        for column in self._columns:
            cells = None
            if column.cells_name in table.column_names:
                cells = table.column(column.cells_name)
                table = table.drop_columns([column.cells_name])
            if column.temporary_name in table.column_names:
                if column.problem is None and table.num_rows:
                    column.add_batch(table.column(column.temporary_name), cells)
                table = table.drop_columns([column.temporary_name])
        return table

    def build_upload(self) -> tuple[list[UploadedColumn], bytes]:
        """Return the columns and their concatenated hashes, once every batch has been collected."""
        uploaded: list[UploadedColumn] = []
        data: list[bytes] = []
        for column in self._columns:
            hashes = column.merge_parts()
            problem = column.problem or ("invalid_ids" if self.rows and not len(hashes) else None)
            check = hash_subject(column.key, "").hex()
            spelling = column.spellings[0] if column.spellings else "mixed"
            exact = _sort_distinct(
                column.spelling_parts if spelling == "mixed" and not column.problem else []
            )
            formats = sorted(column.formats)[:COLUMN_FORMATS_MAX]
            uploaded.append(
                UploadedColumn(
                    column.name,
                    column.filter_list,
                    check,
                    len(hashes),
                    problem,
                    spelling,
                    len(exact),
                    formats,
                )
            )
            data += [hashes.tobytes(), exact.tobytes()]
            column.parts = []
            column.spelling_parts = []
        self._columns = []
        return uploaded, b"".join(data)
