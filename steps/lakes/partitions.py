"""Converts a partition key to a row filter for a Delta or Iceberg table, or for data to be written to one."""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, TypeAlias

from comity.steps.engines.connections import parse_partition_period
from comity.steps.tables.arrow import normalize_fields, pa, pc
from comity.steps.tables.formats import build_unwritable_error

PartitionKey: TypeAlias = str | tuple[datetime, datetime]
PartitionSelector: TypeAlias = Mapping[str, PartitionKey]
"""Selects a partition's rows by mapping each column to a value or to a time window without a time zone."""


def interpret_partition_key(key: PartitionKey, kind: Any) -> PartitionKey:
    """Interpret a partition key for a column of type `kind`, returning either a value or a time window.

    In a date or timestamp column, a key that specifies a day, month, or year means that whole period in UTC.
    """
    if not isinstance(key, str) or not (pa.types.is_date(kind) or pa.types.is_timestamp(kind)):
        return key
    if not isinstance(period := parse_partition_period(key), str):
        return period[0].replace(tzinfo=None), period[1].replace(tzinfo=None)
    if pa.types.is_date(kind):
        return key
    time = datetime.fromisoformat(key)
    time = time.astimezone(UTC).replace(tzinfo=None) if time.tzinfo else time
    return time, time + timedelta(microseconds=1)


def build_partition_filter(name: str, kind: Any, key: PartitionKey) -> Any:
    """Build an Arrow expression that is true for the rows that belong to a partition."""
    resolved_key = interpret_partition_key(key, kind)
    if isinstance(resolved_key, str):
        return pc.field(name) == pa.scalar(resolved_key).cast(kind)
    start, end = (pa.scalar(bound).cast(kind, safe=False) for bound in resolved_key)
    return (pc.field(name) == start) | ((pc.field(name) > start) & (pc.field(name) < end))


@contextlib.contextmanager
def guard_key_conversion(key: PartitionKey, name: str, schema: Any) -> Generator[Any]:
    """Yield a partition column's type, and translate errors from converting the partition key to that type.

    Raises:
        `UnwritableError`: if the column is missing, or the key isn't compatible with its type.
    """
    if name not in schema.names:
        raise build_unwritable_error(
            "partitions_not_mapped", f"The partition column {name!r} is missing from the table."
        )
    kind = schema.field(name).type
    try:
        yield kind
    except (ArithmeticError, TypeError, ValueError, NotImplementedError):
        subject = f"The partition key {key!r}" if isinstance(key, str) else "A time window partition"
        problem = f"{subject} is not compatible with column {name!r}, which has type {kind}."
        raise build_unwritable_error(
            "partitions_not_mapped",
            f"{problem} Change the partition key, or use a different partition column.",
        ) from None


def filter_partition_rows(rows: Any, where: PartitionSelector, schema: Any) -> Any:
    """Return the rows that belong to a partition of a Delta or Iceberg table.

    Values are converted to the table's column types before they are compared with the partition key. If a partition
    column's values can't be compared reliably, no rows are filtered out based on that column.
    """
    # Polars exports strings as views, which Arrow's `take` doesn't support.
    rows = rows.cast(pa.schema(normalize_fields(rows.schema)))
    for name, key in where.items():
        kind = schema.field(name).type if name in schema.names else rows[name].type
        kind = kind.value_type if pa.types.is_dictionary(kind) else kind
        kind = pa.string() if pa.types.is_string_view(kind) else kind
        comparable_types = (
            "timestamp",
            "date",
            *(("string", "large_string", "int", "bool") if isinstance(key, str) else ()),
        )
        if not str(kind).startswith(comparable_types):
            continue
        with guard_key_conversion(key, name, pa.schema([(name, kind)])):
            row_filter = build_partition_filter(name, kind, key)
        # The table's writer may be able to convert values that Arrow can't.
        with contextlib.suppress(pa.ArrowException):
            typed = pa.table({name: rows[name].cast(kind, safe=False), "": range(len(rows))})
            rows = rows.take(typed.filter(row_filter)[""])
    return rows
