"""Gives a column the same type in every export, although its reader chose a type that fits the day's values.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from comity.steps.tables.arrow import Table, pa
from comity.steps.tables.formats import build_unwritable_error

UNCONSTRAINED_DECIMAL: Final = pa.decimal128(38, 18)
"""The type for a `numeric` without a precision. Spark uses the same one, and most readers allow no more digits."""
_KEY: Final = b"comity: stable types"


def with_stable_types(schema: Any, types: Mapping[str, Any]) -> Any:
    """Store in a schema's metadata the types that its columns would have on any day."""
    if not types:
        return schema
    encoded = pa.schema(types.items()).serialize().to_pybytes().hex()
    return schema.with_metadata({**(schema.metadata or {}), _KEY: encoded})


def read_stable_types(schema: Any) -> dict[str, Any]:
    """Return the types that `with_stable_types` stored, by column."""
    metadata: dict[bytes, bytes] = schema.metadata or {}
    if _KEY not in metadata:
        return {}
    stable = pa.ipc.read_schema(pa.py_buffer(bytes.fromhex(metadata[_KEY].decode())))
    return dict(zip(stable.names, stable.types, strict=True))


def cast_to_stable_types(table: Table, types: Mapping[str, Any]) -> Table:
    """Cast a table's columns without changing any value, or raise `UnwritableError`."""
    for position, field in enumerate(table.schema):
        kind = types.get(field.name, field.type)
        if kind == field.type:
            continue
        try:
            table = table.set_column(position, field.name, _cast_exactly(table.column(position), kind))
        except pa.ArrowException:
            message = (
                f"Column {field.name!r} has a value that doesn't fit {kind}, its type in every Parquet file of this"
                " export. In a view, cast the column to text or to a type such as numeric(18, 4), or"
                " replace NaN with null."
            )
            raise build_unwritable_error("column_not_writable", message, column=field.name) from None
    return table


def _cast_exactly(column: Any, kind: Any) -> Any:
    if pa.types.is_decimal(kind):
        # Parsing text directly as the narrower type could overflow without an error.
        column = column.cast(pa.decimal256(76, kind.scale))
    return column.cast(kind)
