"""Flattens the index and column labels of a pandas DataFrame into plain columns, and restores them for readers.

Index levels become ordinary columns, so that permits, checks, and records cover them. The original arrangement, called
the layout, is saved in the Arrow schema metadata. The layout only describes how to rearrange the columns.

The layout isn't trusted, because a partner may have written it. For that reason, an original column label, such as a
number or a tuple, is restored only if `str(label)` equals the column's stored name.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Collection
from datetime import date
from typing import Annotated, Any, Final, TypeAlias, cast
from zoneinfo import ZoneInfo

import msgspec
import numpy as np

from comity.steps.tables.formats import UnwritableError, build_unwritable_error

pd: Any = importlib.import_module("pandas")

LAYOUT_KEY: Final = b"comity.layout"
_ROWS_MAX: Final = 1_000_000_000
"""No data frame has more rows, so a larger number in an index is not a row number."""
_LEVELS_MAX: Final = 32
"""Far more levels than any pivot table has. This bounds the work that a partner's layout can cause."""
_LABEL_ERRORS: Final = (ValueError, TypeError, LookupError, OverflowError, OSError)

_Scalar: TypeAlias = str | int | float | bool | None
_Label: TypeAlias = _Scalar | list[_Scalar]
"""An encoded label: a JSON value, or a type name followed by the type's arguments."""


class FrameLayout(msgspec.Struct, frozen=True, omit_defaults=True):
    """A description of the pandas index and column labels that a flattened table originally had."""

    index: list[str] = []
    """The columns that were originally index levels."""
    unnamed: list[str] = []
    """The index levels that had no name, and whose column names were generated."""
    labels: dict[str, Annotated[list[_Label], msgspec.Meta(max_length=_LEVELS_MAX)]] = {}
    """The encoded label at each level, keyed by column name. Columns with plain string labels are omitted."""
    axes: list[str | None] = []
    """The names of the column label levels. In a pivot table, these are the columns that supplied the labels."""
    is_stored: bool = False
    """Whether the table was read from a store. If so, its record lists the flattened names, so policies can classify
    them.
    """

    def select(self, names: Collection[str]) -> FrameLayout:
        """Return a copy of the layout that describes only the columns in `names`."""
        present = set(names)
        return msgspec.structs.replace(
            self,
            index=[name for name in dict.fromkeys(self.index) if name in present],
            unnamed=[name for name in dict.fromkeys(self.unnamed) if name in present],
            labels={
                name: parts
                for name, parts in self.labels.items()
                if name in present and _decodes_to_name(parts, name)
            },
        )


def flatten_frame(frame: Any) -> tuple[Any, FrameLayout | None]:
    """Move a DataFrame's index into columns and convert its column labels to strings.

    Returns:
        The flattened frame and the layout needed to restore it, or `None` as the layout if the frame was already flat.

    Raises:
        `UnwritableError`: if the index cannot be converted to columns.
    """
    labels = {str(label): parts for label in frame.columns if (parts := _encode_label(label))}
    index = _build_index_column_names(frame)
    if not (labels or index):
        return frame, None
    flat = pd.DataFrame(frame).copy(deep=False)
    # Labels that can't be encoded are left unchanged, and `validate_column_names` rejects them.
    flat.columns = [str(label) if str(label) in labels else label for label in frame.columns]
    flat.index = pd.RangeIndex(len(frame))
    for level, name in enumerate(index):
        flat.insert(level, name, frame.index.get_level_values(level))
    unnamed = [name for name in index if name not in frame.index.names]
    axes = [name if isinstance(name, str) else None for name in frame.columns.names]
    return flat, FrameLayout(index, unnamed, labels, axes)


def _build_index_column_names(frame: Any) -> list[str]:
    """Return a column name for each index level, as `reset_index` would.

    The result is empty if the index contains only row numbers, in any order, because those are not stored.
    """
    index = frame.index
    if list(index.names) == [None] and _has_only_row_numbers(index):
        return []
    names: list[str] = []
    for level, original in enumerate(index.names):
        generated = "index" if index.nlevels == 1 else f"level_{level}"
        name = generated if original is None else original
        if original is None and pd.api.types.is_integer_dtype(index.get_level_values(level)):
            # Copy detection treats unnamed integers as row numbers, so IDs in such a level would lose their class.
            raise build_index_error("contains unnamed integers that could be IDs")
        if not isinstance(name, str) or name in (*names, *map(str, frame.columns)):
            raise build_index_error("has a name that is not a string or that duplicates a column name")
        names.append(name)
    return names


def _has_only_row_numbers(index: Any) -> bool:
    if not len(index):
        return True
    return bool(pd.api.types.infer_dtype(index) == "integer" and 0 <= index.min() <= index.max() < _ROWS_MAX)


def build_index_error(problem: str) -> UnwritableError:
    return build_unwritable_error(
        "index_named",
        f"The table's index {problem}. Name it with rename_axis(), convert it to columns with reset_index(),"
        " or remove it with reset_index(drop=True).",
    )


def restore_frame(flat: Any, layout: FrameLayout | None) -> Any:
    """Restore the original index and column labels of a flattened DataFrame, for the columns that it still has."""
    if layout is None or not flat.columns.is_unique:
        return flat
    layout = layout.select(list(flat.columns))
    frame = flat.copy(deep=False)
    if layout.index:
        frame = frame.set_index(layout.index)
        frame.index.names = [None if name in layout.unnamed else name for name in layout.index]
    labels = [_decode_label(layout.labels.get(name, [name])) for name in frame.columns]
    depths = {len(layout.labels.get(name, [name])) for name in frame.columns}
    frame.columns = pd.Index(labels, tupleize_cols=len(depths) == 1)
    if list(map(str, frame.columns)) != list(map(str, labels)):
        # pandas coerced the labels to a common type, such as 1 to 1.0. Classes are assigned by name, so the labels'
        # string form must not change.
        frame.columns = pd.Index(labels, dtype=object, tupleize_cols=False)
    if len(layout.axes) == frame.columns.nlevels:
        frame.columns.names = layout.axes
    return frame


def read_layout(schema: Any) -> FrameLayout | None:
    """Read the pandas index and label layout from an Arrow schema, or return `None` if it is missing or malformed."""
    metadata: dict[bytes, bytes] = schema.metadata or {}
    try:
        return msgspec.json.decode(metadata[LAYOUT_KEY], type=FrameLayout).select(schema.names)
    except (KeyError, ValueError, RecursionError, msgspec.DecodeError):
        return None


def list_index_candidates(schema: Any) -> list[str]:
    """Return the columns of a shared file that may have been an index, which the writer's own store may have dropped.

    If the layout is missing or empty, a named index may have been turned into any number of leading columns.
    """
    layout = read_layout(schema)
    return layout.index if layout and (layout.index or layout.labels) else list(schema.names)


def with_layout(table: Any, layout: FrameLayout | None) -> Any:
    if layout is None:
        return table
    metadata: dict[bytes, bytes] = table.schema.metadata or {}
    return table.replace_schema_metadata({**metadata, LAYOUT_KEY: msgspec.json.encode(layout)})


def _encode_label(label: object) -> list[_Label]:
    """Encode a non-string pandas column label, such as a date or tuple, as a JSON list.

    A tuple (a `MultiIndex` label) gives one item per element, and any other label gives a single item. The result is
    `[]` for a string label, which needs no encoding, and for a label of an unsupported type.
    """
    if isinstance(label, str):
        return []
    with contextlib.suppress(*_LABEL_ERRORS):
        name = str(label)
        parts = list(
            map(
                _encode_label_part, cast("tuple[object, ...]", label) if isinstance(label, tuple) else [label]
            )
        )
        if len(parts) <= _LEVELS_MAX and _decodes_to_name(parts, name):
            return parts
    return []


def _encode_label_part(part: Any) -> _Label:
    if isinstance(part, pd.Timestamp):
        return [
            "timestamp",
            part.isoformat(),
            getattr(part.tz, "key", None) or getattr(part.tz, "zone", None),
        ]
    if isinstance(part, pd.Period):
        return ["period", part.ordinal, part.freqstr]
    if isinstance(part, pd.Interval):
        return ["interval", str(part.left), str(part.right), part.closed]
    if isinstance(part, date):
        return ["date", part.isoformat()]
    if isinstance(part, float):
        # JSON has neither NaN nor infinity.
        return ["float", str(part)]
    if isinstance(part, np.generic):
        return _encode_label_part(cast("Any", part).item())
    if isinstance(part, str | int):
        return part
    raise TypeError("unsupported label type in the DataFrame")


def _decode_label(parts: list[_Label]) -> object:
    return _decode_label_part(parts[0]) if len(parts) == 1 else tuple(map(_decode_label_part, parts))


def _decode_label_part(part: _Label) -> object:
    decoded: object = part
    match part:
        case ["timestamp", str(text), str() | None as zone]:
            decoded = pd.Timestamp(text).tz_convert(ZoneInfo(zone).key) if zone else pd.Timestamp(text)
        case ["period", int(ordinal), str(frequency)]:
            decoded = pd.Period(ordinal=ordinal, freq=frequency)
        case ["interval", str(left), str(right), str(closed)]:
            decoded = pd.Interval(
                *(int(end) if end.lstrip("-").isdigit() else float(end) for end in (left, right)), closed
            )
        case ["date", str(text)]:
            decoded = date.fromisoformat(text)
        case ["float", str(text)]:
            decoded = float(text)
        case list():
            raise TypeError("unsupported label type in the DataFrame")
        case _:
            pass
    return decoded


def _decodes_to_name(parts: list[_Label], name: str) -> bool:
    try:
        return bool(parts) and str(_decode_label(parts)) == name
    except _LABEL_ERRORS:
        return False
