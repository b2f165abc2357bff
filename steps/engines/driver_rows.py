"""Converts the Python values that a database driver returns to Arrow, without changing any of them.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from decimal import Decimal
from typing import Any, Final

from comity.steps.engines.engine_base import DECIMAL_DIGITS_MAX, NUMBERS_AS_TEXT
from comity.steps.tables.arrow import Table, pa, pd
from comity.steps.tables.formats import UnwritableError
from comity.steps.tables.pandas_types import ARROW_ERRORS, convert_frame_losslessly

_NUMBER_CLASSES: Final = frozenset({int, float, Decimal})


def convert_driver_rows(names: Sequence[str], records: Sequence[Sequence[Any]]) -> Table:
    """Convert rows to an Arrow table, inferring each column's type from its values.

    A column whose values have no common Arrow type is converted to text. SQLite allows such columns.
    """
    columns: list[Any] = []
    fields: list[Any] = []
    for position, name in enumerate(names):
        values = [record[position] for record in records]
        kinds = {value.__class__ for value in values if value is not None}
        column = _convert_column(name, values, kinds)
        is_number_text = kinds <= _NUMBER_CLASSES and column.type == pa.string()
        columns.append(column)
        fields.append(pa.field(name, column.type, metadata=NUMBERS_AS_TEXT if is_number_text else None))
    return pa.table(columns, schema=pa.schema(fields))


def _convert_column(name: str, values: list[Any], kinds: set[type]) -> Any:
    if dict in kinds:
        # Arrow would infer a struct, which gives every document the keys of all the others.
        with contextlib.suppress(TypeError):
            return pa.array([None if value is None else json.dumps(value) for value in values], pa.json_())
    with contextlib.suppress(UnwritableError, *ARROW_ERRORS):
        if kinds <= _NUMBER_CLASSES:
            return _convert_numbers(values, kinds)
        return convert_frame_losslessly(pd.DataFrame({name: pd.Series(values, dtype=object)})).column(0)
    return pa.array([None if value is None else str(value) for value in values], pa.string())


def _convert_numbers(values: list[Any], kinds: set[type]) -> Any:
    """Convert numbers to integers, floats, or decimals. Raise one of `ARROW_ERRORS` if no such type is exact."""
    if Decimal not in kinds:
        with contextlib.suppress(OverflowError):
            return pa.array(values)
    array = pa.array([None if value is None else Decimal(str(value)) for value in values])
    if array.type.precision > DECIMAL_DIGITS_MAX:
        raise OverflowError
    return array
