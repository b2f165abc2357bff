"""Columns of Python objects in pandas. Arrow takes the type of the first values, and fits the others into it.

If the first value is a date, Arrow cuts the time of day off the others. So each value that could change is compared
with the value that Arrow has kept. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import date, datetime, time
from itertools import accumulate
from typing import Any, Final, cast

from comity.steps.tables.formats import UnwritableError, unwritable
from comity.steps.tables.pandas_types import dense, pa, pd, table_of

ARROW_ERRORS: Final = (pa.ArrowException, TypeError, ValueError, OverflowError)
"""Errors that Arrow and pandas raise if they cannot convert. Their text holds values, so it is not repeated: a
withheld value would reach Dagster's event log."""
_FITTED: Final = ("date", "time", "duration", "binary")
"""Words in the names of the types into which Arrow fits other values."""
_DAYS: Final = {"date", "datetime", "datetime64", "Timestamp"}
_CONTAINERS: Final = {"list", "tuple", "set", "dict", "ndarray"}
_KINDS_SHOWN: Final = 8
"""Most types of values that an error names."""


def whole_table_of(frame: Any) -> Any:
    """A data frame as an Arrow table without its index. Each value arrives as it is.

    Raises:
        UnwritableError: a column holds values that Arrow cannot write, or would change.
    """
    try:
        table = table_of(frame)
    except ARROW_ERRORS:
        table = _with_maps(dense(frame))
    for name, column in zip(table.column_names, table.columns, strict=True):
        if (
            frame[name].dtype == object
            and not pa.types.is_map(column.type)
            and any(word in str(column.type) for word in _FITTED)
            and not all(map(_is_kept, frame[name], column.to_pylist()))
        ):
            raise _mixed(name, frame[name])
    return table


def _with_maps(frame: Any) -> Any:
    """A data frame that Arrow cannot convert by itself. pandas reads a map as a list of pairs, which is a map again.

    Raises:
        UnwritableError: a column that Arrow cannot convert is no map.
    """
    maps: dict[str, Any] = {}
    for name in frame.columns:
        if (problem := _problem(name, frame[name])) is not None:
            try:
                maps[name] = _maps(name, frame[name].tolist())
            except ARROW_ERRORS:
                raise problem from None
    try:
        table = table_of(frame.assign(**dict.fromkeys(maps)))
    except ARROW_ERRORS:
        raise _unwritable("", "a column cannot be written") from None
    for name, column in maps.items():
        table = table.set_column(table.column_names.index(name), name, column)
    return table


def _maps(name: str, cells: list[Any]) -> Any:
    """Lists of pairs as maps.

    Raises:
        TypeError: the cells are something else.
        UnwritableError: the keys, or the values, have no type in common.
    """
    rows: list[Any] = [None if pd.api.types.is_scalar(cell) and pd.isna(cell) else cell for cell in cells]
    if not all(row is None or (type(row) is list and all(map(_is_pair, row))) for row in rows):
        raise TypeError
    pairs = [pair for row in rows if row for pair in row]
    try:
        keys, items = (
            whole_table_of(pd.DataFrame({name: pd.Series(each, dtype=object)})).column(0).combine_chunks()
            for each in zip(*pairs, strict=True)
        )
    except UnwritableError:
        keys = items = None
    if (
        keys is None
        or keys.null_count
        or any(len(row) > len({repr(key) for key, _ in row}) for row in rows if row)
    ):
        raise _unwritable(
            name,
            f"column {name!r} cannot be written: its lists hold pairs, as pandas reads a map. The keys need one type"
            " and have to differ in each list, and the values need one type. Otherwise give each pair a row:"
            f" df.explode({name!r})",
        )
    starts = accumulate((len(row or ()) for row in rows), initial=0)
    offsets = [None if row is None else start for row, start in zip([*rows, ()], starts, strict=True)]
    return pa.MapArray.from_arrays(pa.array(offsets, pa.int32()), keys, items)


def _is_pair(value: Any) -> bool:
    return type(value) is tuple and len(cast("tuple[object, ...]", value)) == len(("key", "value"))


def _is_kept(given: object, kept: object) -> bool:
    """Whether Arrow has kept a value. A missing value is kept as None."""
    if isinstance(kept, dict):
        fields = cast("Mapping[object, object]", given)
        return all(
            _is_kept(fields.get(name), each) for name, each in cast("dict[object, object]", kept).items()
        )
    if isinstance(kept, list):
        return all(map(_is_kept, cast("Iterable[object]", given), cast("list[object]", kept)))
    # A time at midnight is a date.
    return kept is None or bool(
        given == kept or (type(kept) is date and given == datetime.combine(kept, time()))
    )


def _problem(name: str, column: Any) -> UnwritableError | None:
    """The error for a column that Arrow cannot convert; None if it can."""
    try:
        pa.Array.from_pandas(column)
    except UnicodeError:
        return _unwritable(
            name,
            f"column {name!r} cannot be written: a text has a character that UTF-8 cannot hold, such as half of an"
            f" emoji that was cut off. Replace it: df[{name!r}].str.encode('utf-8', 'replace').str.decode('utf-8')",
        )
    except ARROW_ERRORS:
        return _mixed(name, column)
    return None


def _mixed(name: str, column: Any) -> UnwritableError:
    """The error for a column whose values have no type in common. It shows none of them."""
    kinds = sorted(set(map(_kind, column)) - {"NoneType", "NaTType"})
    if any(kind.endswith("zone") for kind in kinds):
        cure = "give all of its times a zone, or none"
    elif {kind.partition(" ")[0] for kind in kinds} <= _DAYS:
        cure = f"convert it to one type: pd.to_datetime(df[{name!r}])"
    elif kinds == ["int"]:
        # Whole numbers have a common type, unless they are too large for it.
        cure = f"convert it to the type UInt64, or to text: df[{name!r}].astype(str)"
    elif set(kinds) <= _CONTAINERS:
        cure = f"the values inside of them need one type, or convert it to text: df[{name!r}].astype(str)"
    else:
        cure = f"convert it to one type, for example to text: df[{name!r}].astype(str)"
    held = ", ".join(kinds[:_KINDS_SHOWN])
    return _unwritable(name, f"column {name!r} cannot be written: it holds values of types {held}; {cure}")


def _kind(value: object) -> str:
    """The type of a value, with the parts that Arrow could lose."""
    zone = " with a zone" if getattr(value, "tzinfo", None) is not None else ""
    return type(value).__name__ + (zone or (" with nanoseconds" if getattr(value, "nanosecond", 0) else ""))


def _unwritable(name: str, message: str) -> UnwritableError:
    parameters: dict[str, Any] = {"column": name} if name else {}
    return unwritable("column_not_writable", message, **parameters)
