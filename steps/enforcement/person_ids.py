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

from comity.libraries.data_subjects.person_hashes import hash_person
from comity.libraries.data_subjects.subject_index import SUBJECTS_MAX, hash_subject, list_contained_ids
from comity.node.client import PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.node.client.person_index_schemas import ColumnProblem, Spelling, UploadedColumn
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS, ONLY_LISTED, PSEUDONYM
from comity.steps.enforcement.column_names import find_subject_column, fold_case
from comity.steps.enforcement.masking import SEVERAL_IDS, BatchMasker, hash_id_column
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.csv_cells import get_id_column
from comity.steps.tables.formats import UnwritableError

_TEMPORARY_PREFIX: Final = f"comity_{secrets.token_hex(8)}_ids"
_HASH_TYPE: Final = "<u8"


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

    def add_batch(self, ids: Any) -> None:
        """Add some rows of the column that `masking.hash_id_column` returns."""
        written, spelled, hashes, is_pseudonym = (
            pc.struct_field(ids, name) for name in ("written", "spelled", "hash", "is_pseudonym")
        )
        if pc.any(is_pseudonym).as_py():
            self.problem = "pseudonymized"
            return
        for spelling in list(self.spellings):
            expected = spelled if spelling == "normalized" else pc.ascii_upper(spelled)
            if not expected.equals(written):
                self.spellings.remove(spelling)

        self.parts.append(hashes.filter(pc.not_equal(spelled, "")).to_numpy())
        if self.splits_cells:
            contained: list[int] = []
            for cell in spelled.filter(pc.match_substring_regex(spelled, SEVERAL_IDS)).unique().to_pylist():
                contained += (hash_person(self.key, part) for part in list_contained_ids(cell))
            self.parts.append(np.array(contained, _HASH_TYPE))
        if sum(map(len, self.parts)) > self.merge_at:
            self.merge_at = SUBJECTS_MAX + len(self.merge_parts())

    def merge_parts(self) -> Any:
        """Return the distinct hashes in ascending order, or none if the column has a problem."""
        hashes = np.concatenate([np.empty(0, _HASH_TYPE), *self.parts])
        hashes.sort()
        is_first = np.ones(len(hashes), bool)
        is_first[1:] = hashes[1:] != hashes[:-1]
        if is_first.sum() > SUBJECTS_MAX:
            self.problem = "too_many"
        self.parts = [hashes[:0] if self.problem else hashes[is_first]]
        return self.parts[0]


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
        return self.masker(table)

    def collect(self, table: Table) -> Table:
        """Collect the people in a batch that will be written, and return the batch without the temporary columns."""
        self.rows += table.num_rows
        for column in self._columns:
            if column.temporary_name in table.column_names:
                if column.problem is None and table.num_rows:
                    column.add_batch(table.column(column.temporary_name))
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
            uploaded.append(
                UploadedColumn(column.name, column.filter_list, check, len(hashes), problem, spelling)
            )
            data.append(hashes.tobytes())
            column.parts = []
        self._columns = []
        return uploaded, b"".join(data)
