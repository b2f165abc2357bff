"""Checks a new, uncommitted table against the columns that its asset declares.

An asset can declare column types, partition columns, and a subject column, which identifies the person that each row is
about. The table must satisfy this declaration as well as the permit. Otherwise, it is not the table that the step
requested permission to write.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from comity.libraries.phrases import format_count
from comity.steps.enforcement.checking import TableToCheck
from comity.steps.tables.formats import build_unwritable_error

if TYPE_CHECKING:
    from comity.libraries.data_subjects.subject_index import SubjectSet
    from comity.steps.tables.column_checks import TimeWindow


@dataclass(frozen=True, slots=True)
class DeclaredColumns:
    """The column types, partition columns, and subject (person ID) column that an output declares.

    Attributes:
        types: the declared type of each column, by any common name (`int64`, `BIGINT`, `timestamp[us]`).
        partition_filter: for each partition column, the value that every row must have. This is either a partition key
            or a time window that includes its start and excludes its end.
        subject: the column that identifies the person that each row is about, or an empty string if there is none.
    """

    types: Mapping[str, str] = field(default_factory=dict[str, str])
    partition_filter: Mapping[str, str | TimeWindow] = field(default_factory=dict[str, "str | TimeWindow"])
    subject: str = ""


NO_DECLARED_COLUMNS: Final = DeclaredColumns()


def validate_declared_columns(
    result: TableToCheck, schema: Any, declared: DeclaredColumns
) -> SubjectSet | None:
    """Check a new, uncommitted table against the column types and partition that its asset declares.

    If the asset declares a subject column, which identifies the person that each row is about, the people in that
    column are returned. Withheld columns can't be checked.

    Args:
        schema: the Arrow schema of all columns, or `None` if the format is untyped and all values are strings.

    Raises:
        `UnwritableError`: if a column has a different type, a row belongs to another partition, or a value in the
            subject column is invalid.
    """
    from comity.steps.tables.column_checks import (
        count_rows_outside_partition,
        get_column_type_names,
        matches_declared_type,
    )
    from comity.steps.tables.subjects import collect_subjects

    types = get_column_type_names(schema) if schema is not None and declared.types else {}
    for column, declared_type in declared.types.items():
        actual = types.get(column)
        if actual is not None and not matches_declared_type(actual, declared_type):
            message = f"Column {column!r} has type {actual}, but is declared as {declared_type}."
            raise build_unwritable_error("staged_type_differs", message, type=actual)
    outside_counts = dict.fromkeys(declared.partition_filter, 0)
    columns = [name for name in result.names if name in declared.partition_filter]
    if columns:
        for batch in result.iter_batches(columns):
            for column, expected_value in declared.partition_filter.items():
                outside_counts[column] += count_rows_outside_partition(
                    batch, column, expected_value, typed=schema is not None
                )
    for column, outside in outside_counts.items():
        if outside:
            message = f"Found {format_count(outside, 'row')} outside this partition, based on the values of {column!r}."
            raise build_unwritable_error("staged_rows_of_another_partition", message, rows=outside)
    return collect_subjects(declared.subject, result.names, result.iter_batches) if declared.subject else None
