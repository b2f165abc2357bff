"""Lists the people (data subjects) whom a table's rows are about.

Their IDs come from the column that the asset declares as `comity/subject`. This is used for tables that contain
decisions about people. Error messages never include a person's ID. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from comity.node.data_subjects.subject_index import SUBJECTS_MAX, SubjectSet, canonicalize_subject
from comity.steps.tables.arrow import Table, redact_errors
from comity.steps.tables.formats import build_unwritable_error

NOT_INDEXED: Final = "subjects_not_indexed"


@redact_errors
def collect_subjects(
    column: str, names: Sequence[str], read_columns: Callable[[Sequence[str]], Iterable[Table]]
) -> SubjectSet:
    """Return the distinct data subjects (person IDs) in a table's `column`, skipping rows without a subject.

    `names` lists the table's columns.

    Raises:
        `UnwritableError`: if the column is missing, is empty in every row, has too many distinct values, or has a value
            that isn't a valid ID.
    """
    prefix = f"The subject column {column!r} (comity/subject)"
    if column not in names:
        raise build_unwritable_error(
            NOT_INDEXED, f"{prefix} is missing from the table or is withheld by the permit."
        )
    texts, rows = set[str](), 0
    for table in read_columns([column]):
        rows += table.num_rows
        for value in table.column(column).to_pylist():
            if (text := canonicalize_subject(value)) is None:
                raise build_unwritable_error(
                    NOT_INDEXED, f"{prefix} contains a value that is not a string, integer, or UUID."
                )
            texts.add(text)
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
    return SubjectSet(column, texts)
