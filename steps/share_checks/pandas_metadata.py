"""Checks that the `pandas` entry in a file's metadata describes only the columns that the file has.

Arrow keeps this entry when columns are dropped, so it can list a dropped column's name, which after a pivot is a value.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from contextlib import suppress
from typing import Annotated, Any, Final, Literal

import msgspec

from comity.steps.tables.pandas_types import pd

_Version = Annotated[str, msgspec.Meta(pattern=r"^\d[\w.+-]*$")]
_GENERATED_INDEX_NAME: Final = re.compile(r"__index_level_\d+__")
_TYPE_WORDS: Final = frozenset(
    "binary bool bytes categorical date datetime datetimetz day decimal dictionary double element empty fixed float"  # noqa: SIM905  shorter than a list
    " floating halffloat indices int integer interval item large list map mixed ms not ns null object ordered period"
    " pyarrow s size string struct time timedelta timestamp tz uint unicode us values view".split()
)
"""The words in the names of types that pandas can't parse. A cast leaves a column's earlier type in the metadata."""


class _Strict(msgspec.Struct, forbid_unknown_fields=True):
    pass


class _TypeOptions(_Strict):
    encoding: Literal["UTF-8"] | None = None
    timezone: str | None = None
    num_categories: int | None = None
    ordered: bool | None = None
    precision: int | None = None
    scale: int | None = None


class _Column(_Strict):
    """A column, or a level of the column labels."""

    name: str | int | float | None = None
    field_name: str | None = None
    pandas_type: str | None = None
    numpy_type: str | None = None
    metadata: _TypeOptions | None = None


class _RangeIndex(_Strict):
    kind: Literal["range"]
    name: str | int | None
    start: int
    stop: int
    step: int


class _Creator(_Strict):
    library: Literal["pyarrow", "fastparquet"]
    version: _Version


class _PandasMetadata(_Strict):
    index_columns: list[str | _RangeIndex] = []
    column_indexes: list[_Column] = []
    columns: list[_Column] = []
    attributes: _Strict | None = None
    partition_columns: list[_Column] = []
    creator: _Creator | None = None
    pandas_version: _Version | None = None


def is_pandas_metadata_current(text: bytes, schema: Any, rows: int, allowed: Collection[str]) -> bool:
    """Check whether pandas metadata has nothing but the names and types of the columns in an Arrow schema.

    The column whose values became a pivot table's labels is no longer in the schema, so its name has to be `allowed`.

    Raises:
        `ValueError`: if the metadata is malformed, or has an unknown or free-form entry.
    """
    metadata = msgspec.convert(json.loads(text), _PandasMetadata)
    types = {field.name: str(field.type) for field in schema}
    names: list[object] = []
    for level in metadata.index_columns:
        if isinstance(level, str):
            names.append(level)
        # A named range is checked like a column. If rows were removed since, it still has their values.
        elif level.name is not None and len(range(level.start, level.stop, level.step)) != rows:
            return False
    levels = [level for level in metadata.column_indexes if level.name not in allowed]
    for column in (*metadata.columns, *levels, *metadata.partition_columns):
        names += (column.name, column.field_name)
        if not _has_plain_type(column, types.get(str(column.field_name), "")):
            return False
    # Some releases of Arrow convert a missing name to a string.
    unknown = set(map(str, names)) - types.keys() - {"None"}
    return all(map(_GENERATED_INDEX_NAME.fullmatch, unknown))


def _has_plain_type(column: _Column, arrow_type: str) -> bool:
    """Check a column's type names, which list the fields of a struct even after some of them have been dropped."""
    zone = column.metadata.timezone if column.metadata else None
    type_names = (column.pandas_type, column.numpy_type, zone and f"datetime64[ns, {zone}]")
    return all(_is_type_name(name, arrow_type) for name in type_names if name)


def _is_type_name(name: str, arrow_type: str) -> bool:
    if _split_words(name) <= _TYPE_WORDS | _split_words(arrow_type):
        return True
    with suppress(TypeError, ValueError, NotImplementedError, SyntaxError):
        return pd.api.types.pandas_dtype(name) is not None
    return False


def _split_words(text: str) -> set[str]:
    return set(re.findall(r"[^\W\d_]+", text))
