"""Lists the people in the `comity/subject` column of a table of decisions. No error shows a subject.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from comity.node.subjects.subject_index import SUBJECTS_MAX, Subjects, subject_text
from comity.steps.tables.arrow import Table, shows_no_value
from comity.steps.tables.formats import unwritable

NOT_INDEXED: Final = "subjects_not_indexed"


@shows_no_value
def subjects_in(
    column: str, names: Sequence[str], rows_of: Callable[[Sequence[str]], Iterable[Table]]
) -> Subjects:
    """The distinct subjects of a table with the columns `names`. Rows without a subject are left out.

    Raises:
        UnwritableError: the column is missing, has no value, has too many, or has a value that names nobody.
    """
    prefix = f"comity/subject names the column {column!r}"
    if column not in names:
        raise unwritable(NOT_INDEXED, f"{prefix}, but the table lacks it, or the permit withholds it")
    texts, rows = set[str](), 0
    for table in rows_of([column]):
        rows += table.num_rows
        for value in table.column(column).to_pylist():
            if (text := subject_text(value)) is None:
                raise unwritable(
                    NOT_INDEXED, f"{prefix}, which has a value that is not a string, an integer or a UUID"
                )
            texts.add(text)
        texts.discard("")
        if len(texts) > SUBJECTS_MAX:
            raise unwritable(NOT_INDEXED, f"{prefix}, which has over {SUBJECTS_MAX} subjects: use partitions")
    if rows and not texts:
        raise unwritable(NOT_INDEXED, f"{prefix}, which is empty in every row, or the permit withholds it")
    return Subjects(column, texts)
