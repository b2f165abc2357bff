"""Hashes a table or other value from a project's own store, which may change its form but not its meaning.

A store that is not Comity's returns a table with other types, or with its rows in another order. So this digest covers
what the cells mean: 3 equals 3.0, and a missing value equals NaN. docs/spec/table.md section 5 defines it for tables.
Other values are hashed by their structure. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import hashlib
import numbers
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from decimal import Decimal
from typing import Any, Final, cast

from comity.protocol.serialization.name_escaping import add_indefinite_article
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.arrow import Table, pa, pc, pd
from comity.steps.tables.digest import compute_table_digest, np
from comity.steps.tables.formats import UnhashableError, is_table
from comity.steps.tables.pandas_types import decode_dictionary

TABLE_CONTENT_MEDIA_TYPE: Final = "application/vnd.comity.table-content.v1"
VALUE_CONTENT_MEDIA_TYPE: Final = "application/vnd.comity.value-content.v1"

EXACT_INTEGER_MAX: Final = 2**53
"""From here on a double no longer holds every whole number."""
_SAFE_BITS: Final = 32
"""Whole numbers of so many bits are below it."""
DIGITS_EXACT: Final = 15
"""Every number with so many digits is the nearest one to some double, and to no other."""
ELEMENTS_MAX: Final = 1_000_000
"""Most parts of a value that is no table, for example the entries of its dictionaries. Their digest takes seconds."""


def compute_content_digest(value: object) -> MeasuredVersion:
    """SHA-256 (hex) of what a value means, as a store returned it, and the number of bytes that were hashed.

    Raises:
        UnhashableError: the value has too many parts, or parts without a lasting form, such as an open file.
    """
    try:
        if is_table(value):
            return _hash_table_content(value)
        hasher = _StructureHasher()
        hasher.add_value(value)
        return MeasuredVersion(
            hasher.digest.hexdigest(), hasher.size, VALUE_CONTENT_MEDIA_TYPE, bound_by="value"
        )
    except UnhashableError:
        raise
    except Exception as exc:  # a value's own class may raise anything
        raise UnhashableError(
            f"cannot hash {add_indefinite_article(type(value).__name__)}: {type(exc).__name__}"
        ) from exc


def _hash_table_content(value: object) -> MeasuredVersion:
    # An index that holds data is kept by some stores. Row numbers are not data.
    table = pa.Table.from_pandas(value) if isinstance(value, pd.DataFrame) else pa.table(value)
    hashed = compute_table_digest(canonicalize_table(table))
    return MeasuredVersion(
        hashed.digest,
        hashed.size,
        TABLE_CONTENT_MEDIA_TYPE,
        table.num_rows,
        tuple(table.column_names),
        "table",
    )


def canonicalize_table(table: Table) -> Table:
    """The table as docs/spec/table.md section 5 hashes it: columns by name, few types, and rows in order."""
    names: list[str] = []
    columns: list[Any] = []
    for name in sorted(map(str, table.column_names)):
        for column in _canonicalize_column(table.column(name)):
            names.append(name)
            columns.append(column)
    # Names can occur twice, so the rows are sorted by the columns' numbers.
    numbered = pa.Table.from_arrays(columns, names=list(map(str, range(len(columns)))))
    if columns and table.num_rows > 1:
        numbered = numbered.take(
            pc.sort_indices(numbered, [(number, "ascending") for number in numbered.column_names])
        )
    return numbered.rename_columns(names)


def _canonicalize_column(column: Any) -> Iterable[Any]:
    """One column of a canonical type, or two: doubles, and the exact text of numbers that doubles do not hold."""
    column = decode_dictionary(column)
    kind, types = column.type, pa.types
    if column.null_count == len(column):
        return (pa.nulls(len(column), pa.float64()),)
    if types.is_boolean(kind):
        return (column.cast(pa.int8()).cast(pa.float64()),)
    if types.is_integer(kind) or types.is_floating(kind) or types.is_decimal(kind):
        return _canonicalize_numeric_column(column)
    if types.is_string(kind) or types.is_large_string(kind) or types.is_string_view(kind):
        return (column.cast(pa.string()),)
    if types.is_binary(kind) or types.is_large_binary(kind) or types.is_fixed_size_binary(kind):
        return (column.cast(pa.binary()),)
    if types.is_timestamp(kind):
        return (column.cast(pa.timestamp("us", tz="UTC" if kind.tz else None), safe=False),)
    if types.is_date(kind):
        return (column.cast(pa.timestamp("us")),)
    if types.is_time(kind):
        return (column.cast(pa.time64("us"), safe=False),)
    if types.is_duration(kind):
        return (column.cast(pa.duration("us"), safe=False).cast(pa.int64()),)
    return (
        pa.array([None if cell is None else _hash_cell(cell) for cell in column.to_pylist()], pa.binary()),
    )


def _canonicalize_numeric_column(column: Any) -> Iterable[Any]:
    kind = column.type
    doubles = column.cast(pa.float64(), safe=False)
    exact: Any = None
    if pa.types.is_floating(kind):
        # NaN counts as a missing value, and there is one zero.
        doubles = pc.if_else(pc.is_nan(doubles), None, pc.add(doubles, 0.0))
    elif pa.types.is_decimal(kind) and kind.precision > DIGITS_EXACT:
        exact = [None if cell is None else _format_if_double_is_inexact(cell) for cell in column.to_pylist()]
    elif not pa.types.is_decimal(kind) and kind.bit_width > _SAFE_BITS:
        values = column.fill_null(0).to_numpy()
        if (values > EXACT_INTEGER_MAX).any() or (values < -EXACT_INTEGER_MAX).any():
            exact = [
                None if cell is None else _format_if_double_is_inexact(Decimal(cell))
                for cell in column.to_pylist()
            ]
    if exact is None or not any(exact):
        return (doubles,)
    return doubles, pa.array(exact, pa.string())


def _format_if_double_is_inexact(number: Decimal) -> str | None:
    """The digits of a number, if the nearest double stands for another number."""
    nearest = float(number)
    represented = Decimal(nearest) if abs(nearest) >= EXACT_INTEGER_MAX else Decimal(repr(nearest))
    return None if represented == number else _format_decimal(number)


def _format_decimal(number: Decimal) -> str:
    text = f"{number:f}"
    return text.rstrip("0").rstrip(".") if "." in text else text


def _hash_cell(value: object) -> bytes:
    hasher = _StructureHasher()
    hasher.add_value(value)
    return hasher.digest.digest()


class _StructureHasher:
    """Hashes the structure of a value: each part with its kind and its length, so that no two structures are alike."""

    def __init__(self, left: int = ELEMENTS_MAX) -> None:
        self.digest = hashlib.sha256()
        self.size = 0
        self.remaining_elements = left
        self._ancestor_ids: list[int] = []

    def add_value(self, value: object) -> None:
        self.remaining_elements -= 1
        if self.remaining_elements < 0:
            raise UnhashableError(f"the value has more than {ELEMENTS_MAX:,} elements")
        leaf = _encode_leaf_value(value)
        if leaf is not None:
            self._update(*leaf)
            return
        if id(value) in self._ancestor_ids:
            raise UnhashableError("the value contains a circular reference")
        self._ancestor_ids.append(id(value))
        if isinstance(value, Mapping):
            entries = cast("Mapping[object, object]", value)
            self._update("map", b"".join(sorted(map(self._hash_unordered_element, entries.items()))))
        elif isinstance(value, AbstractSet):
            members = cast("AbstractSet[object]", value)
            self._update("set", b"".join(sorted(map(self._hash_unordered_element, members))))
        elif isinstance(value, (list, tuple)):
            parts = cast("list[object]", value)
            self._update("list", str(len(parts)).encode())
            for part in parts:
                self.add_value(part)
        else:
            self._add_object(value)
        self._ancestor_ids.pop()

    def _add_object(self, value: object) -> None:
        """Hash what pickling would keep: the class, and the state."""
        kind, arguments, *state = cast("tuple[Any, ...]", value.__reduce_ex__(4))
        self._update("object", f"{kind.__module__}.{kind.__qualname__}".encode())
        self.add_value(arguments)
        if state:
            self.add_value(state[0])
        for items in state[1:3]:
            self.add_value(list(items) if items is not None else None)

    def _hash_unordered_element(self, value: object) -> bytes:
        """The digest of a part whose place in the whole means nothing."""
        part = _StructureHasher(self.remaining_elements)
        part._ancestor_ids = self._ancestor_ids
        part.add_value(value)
        self.remaining_elements = part.remaining_elements
        self.size += part.size
        return part.digest.digest()

    def _update(self, kind: str, data: bytes) -> None:
        for part in (f"{kind} {len(data)}:".encode(), data):
            self.digest.update(part)
            self.size += len(part)


def _encode_leaf_value(value: object) -> tuple[str, bytes] | None:
    """The kind and the bytes of a value without parts; None for any other."""
    if value is None:
        return "none", b""
    if isinstance(value, str):
        return "text", value.encode(errors="surrogatepass")
    if isinstance(value, (bytes, bytearray, memoryview)):
        return "bytes", bytes(cast("bytes", value))
    if isinstance(value, (numbers.Integral, float, np.floating, Decimal)):
        return _encode_number(value)
    if is_table(value):
        return "table", compute_content_digest(value).digest.encode()
    if isinstance(value, np.ndarray) and cast("Any", value).dtype.kind in "biufcSUmM":
        array: Any = value
        return "array", f"{array.dtype.str}{array.shape}".encode() + np.ascontiguousarray(array).tobytes()
    if isinstance(value, type) or (callable(value) and hasattr(value, "__qualname__")):
        definition: Any = value
        return "name", f"{definition.__module__}.{definition.__qualname__}".encode()
    return None


def _encode_number(value: Any) -> tuple[str, bytes]:
    """A number by its value: 3 and 3.0 are one number. NaN is a missing value."""
    if isinstance(value, numbers.Integral):
        value = Decimal(int(value))
    number = value if isinstance(value, Decimal) else Decimal(repr(float(value)))
    if number.is_nan():
        return "none", b""
    return "number", _format_decimal(number).encode() if number.is_finite() else str(number).encode()
