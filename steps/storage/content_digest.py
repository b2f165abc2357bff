"""Hashes a table or other value from a project's own store, independently of how the store represents it.

A store that isn't Comity's may return a table with different types or with its rows in a different order. The digest
therefore covers what the cells mean: 3 equals 3.0, and null equals NaN. docs/spec/table.md section 5 defines it for
tables. Other values are hashed by their structure. Importing this module imports pandas and pyarrow.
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
"""Above this value, a double can't represent every integer."""
_SAFE_BITS: Final = 32
"""Integers with at most this many bits are always below `EXACT_INTEGER_MAX`."""
DIGITS_EXACT: Final = 15
"""Every decimal number with this many digits survives a round trip through a double."""
ELEMENTS_MAX: Final = 1_000_000
"""The maximum number of elements, such as dictionary entries, in a value that isn't a table. Hashing this many takes
seconds.
"""
# Arrow takes longer to infer a Python value's type than to process a small column.
_NULL_DOUBLE: Final = pa.scalar(None, pa.float64())
_ZERO_DOUBLE: Final = pa.scalar(0.0, pa.float64())


def compute_content_digest(value: object) -> MeasuredVersion:
    """Hash a value's content independently of its representation, such as column types and row order.

    Returns a measurement with the SHA-256 hex digest and the number of bytes that were hashed.

    Raises:
        `UnhashableError`: if the value has too many elements, or contains something that can't be serialized, such as
            an open file.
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
    except Exception as exc:  # a user-defined type may raise any exception
        raise UnhashableError(
            f"cannot hash {add_indefinite_article(type(value).__name__)}: {type(exc).__name__}"
        ) from exc


def _hash_table_content(value: object) -> MeasuredVersion:
    # Include an index that contains data, because some stores preserve it. Plain row numbers are not data.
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
    """Return a table in the canonical form for hashing: sorted columns, normalized types, and sorted rows.

    The form is specified in docs/spec/table.md section 5.
    """
    names: list[str] = []
    columns: list[Any] = []
    for name in sorted(map(str, table.column_names)):
        for column in _canonicalize_column(table.column(name)):
            names.append(name)
            columns.append(column)
    # A name can occur twice, so refer to the columns by position when sorting the rows.
    numbered = pa.Table.from_arrays(columns, names=list(map(str, range(len(columns)))))
    if columns and table.num_rows > 1:
        numbered = numbered.take(
            pc.sort_indices(numbered, [(number, "ascending") for number in numbered.column_names])
        )
    return numbered.rename_columns(names)


def _canonicalize_column(column: Any) -> Iterable[Any]:
    """Convert a column to its canonical type for hashing, and return it as one or two columns.

    A numeric column becomes doubles, plus a second column of exact strings if doubles can't represent all of its
    values.
    """
    column = decode_dictionary(column)
    kind = column.type
    types = pa.types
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
        # Treat NaN as null, and normalize -0.0 to 0.0.
        doubles = pc.if_else(pc.is_nan(doubles), _NULL_DOUBLE, pc.add(doubles, _ZERO_DOUBLE))
    elif pa.types.is_decimal(kind) and kind.precision > DIGITS_EXACT:
        exact = [None if cell is None else _format_if_double_is_inexact(cell) for cell in column.to_pylist()]
    elif not pa.types.is_decimal(kind) and kind.bit_width > _SAFE_BITS:
        values = (column.fill_null(0) if column.null_count else column).to_numpy()
        if (values > EXACT_INTEGER_MAX).any() or (values < -EXACT_INTEGER_MAX).any():
            exact = [
                None if cell is None else _format_if_double_is_inexact(Decimal(cell))
                for cell in column.to_pylist()
            ]
    if exact is None or not any(exact):
        return (doubles,)
    return doubles, pa.array(exact, pa.string())


def _format_if_double_is_inexact(number: Decimal) -> str | None:
    """Return a number's exact digits if converting it to a double would change its value, or `None` otherwise."""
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
    """A hasher for nested Python values.

    Each element is prefixed with its type and length, so that different structures never produce the same input.
    """

    def __init__(self, remaining_elements: int = ELEMENTS_MAX) -> None:
        self.digest = hashlib.sha256()
        self.size = 0
        self.remaining_elements = remaining_elements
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
        """Add an arbitrary object to the hash, using what pickling would save: its class and its state."""
        kind, arguments, *state = cast("tuple[Any, ...]", value.__reduce_ex__(4))
        self._update("object", f"{kind.__module__}.{kind.__qualname__}".encode())
        self.add_value(arguments)
        if state:
            self.add_value(state[0])
        for items in state[1:3]:
            self.add_value(list(items) if items is not None else None)

    def _hash_unordered_element(self, value: object) -> bytes:
        """Return a separate digest for one element of a mapping or set, so that the elements' order can be ignored."""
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
    """Return a type tag and the bytes to hash for a value that needs no recursion, or `None` for any other value."""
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
    """Return a type tag and the bytes to hash for a number. 3 and 3.0 are encoded alike, and NaN is encoded as null."""
    if isinstance(value, numbers.Integral):
        value = Decimal(int(value))
    number = value if isinstance(value, Decimal) else Decimal(repr(float(value)))
    if number.is_nan():
        return "none", b""
    return "number", _format_decimal(number).encode() if number.is_finite() else str(number).encode()
