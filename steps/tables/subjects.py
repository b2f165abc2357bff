"""Lists the people (data subjects) whom a table's rows are about, and detects IDs that may have been rounded.

Their IDs come from the column that the asset declares as `comity/subject`. This is used for tables that contain
decisions about people. Error messages never include a person's ID. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from comity.libraries.data_subjects.subject_index import (
    SUBJECTS_MAX,
    SubjectSet,
    canonicalize_subject,
    is_possibly_rounded,
)
from comity.steps.tables.arrow import Table, pa, pc, redact_errors
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.pandas_types import STRING_TYPES, decode_dictionary, may_contain_any

NOT_INDEXED: Final = "subjects_not_indexed"
ROUNDED_IDS_PROBLEM: Final = (
    "contains IDs that may have been rounded as floating-point numbers. Read the IDs from their source as"
    " integers or strings, and write them with all of their digits"
)
_SIGNIFICAND_BITS: Final = {16: 11, 32: 24, 64: 53}
"""The precision of each width of float. From 2 to this power upward, it can't distinguish consecutive integers."""
_LARGE_FLOAT_TEXT: Final = r"^[^0-9A-Za-z]*([0-9][0-9.,]*[eE]\+?[0-9]+|[0-9]{16,}[.,]0*)[^0-9A-Za-z]*$"
"""Matches every string for which `is_possibly_rounded` can be true, so that Arrow can skip the others quickly."""


def has_rounded_ids(column: Any) -> bool:
    """Check whether a column has an ID that may have lost digits as a float, and so may identify someone else."""
    column = decode_dictionary(column)
    if pa.types.is_floating(column.type):
        limit = 2.0 ** _SIGNIFICAND_BITS[column.type.bit_width]
        return bool(pc.any(pc.greater_equal(pc.abs(column.cast(pa.float64())), limit)).as_py())
    if column.type not in (*STRING_TYPES, pa.string_view()):
        return False
    texts = column.cast(pa.large_string())
    if not may_contain_any(texts, b".,eE"):
        return False
    candidates = texts.filter(pc.match_substring_regex(texts, _LARGE_FLOAT_TEXT))
    return any(map(is_possibly_rounded, candidates.to_pylist()))


@redact_errors
def collect_subjects(
    column: str, names: Sequence[str], read_columns: Callable[[Sequence[str]], Iterable[Table]]
) -> SubjectSet:
    """Return the distinct data subjects (person IDs) in a table's `column`, skipping rows without a subject.

    `names` lists the table's columns.

    Raises:
        `UnwritableError`: if the column is missing, is empty in every row, has too many distinct values, or has a value
            that isn't a valid ID or may have been rounded.
    """
    prefix = f"The subject column {column!r} (comity/subject)"
    if column not in names:
        raise build_unwritable_error(
            NOT_INDEXED, f"{prefix} is missing from the table or is withheld by the permit."
        )
    texts = set[str]()
    rows = 0
    has_blanks = False
    for table in read_columns([column]):
        rows += table.num_rows
        if has_rounded_ids(table.column(column)):
            raise build_unwritable_error(NOT_INDEXED, f"{prefix} {ROUNDED_IDS_PROBLEM}.")
        for value in table.column(column).to_pylist():
            if (text := canonicalize_subject(value)) is None:
                raise build_unwritable_error(
                    NOT_INDEXED, f"{prefix} contains a value that is not a string, integer, or UUID."
                )
            texts.add(text)
        has_blanks |= "" in texts
        texts.discard("")
        if len(texts) > SUBJECTS_MAX:
            raise build_unwritable_error(
                NOT_INDEXED,
                f"{prefix} contains more than {SUBJECTS_MAX} distinct subjects (person IDs). Partition the"
                " asset.",
            )
    if rows and not texts:
        raise build_unwritable_error(
            NOT_INDEXED, f"{prefix} is empty in every row or is withheld by the permit."
        )
    return SubjectSet(column, texts, has_blanks)
