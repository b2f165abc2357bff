"""Lists the field names and keys inside a table's columns: in structs, lists, maps, unions, and JSON.

JSON is searched instead of parsed. The search therefore has no limit on nesting, and also finds the keys of a truncated
document, the keys under a duplicate key, and the keys of a document that is embedded in other text.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Collection
from typing import Any, Final

from comity.protocol.limits import COLUMN_CHARS_MAX, COLUMNS_MAX
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.steps.agent_queries.column_types import evaluate_sql_expression
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.batches import BATCH_ROWS
from comity.steps.tables.duckdb_types import read_type_markers
from comity.steps.tables.leaves import get_nesting_kind
from comity.steps.tables.pandas_types import get_schema_metadata
from comity.steps.tables.parquet_batches import ParquetTable

ESCAPE_LEVELS_MAX: Final = 16
"""The maximum number of times that JSON can have been encoded as a string inside other JSON."""
_KEY: Final = re.compile(r"""[{,]\s*+(?=("(?:[^"\\]++|\\.)*+"|'(?:[^'\\]++|\\.)*+')\s*+:)""")
"""Matches a quoted key without consuming it, so that a stray quote can't hide the next key. Python's `str` writes a
dict's keys in single quotes.
"""
_ESCAPES: Final = re.compile(r'(?:\\u[0-9a-fA-F]{4}|\\["\\/bfnrt])++')
_TEXT_TYPES: Final = frozenset(
    {pa.string(), pa.large_string(), pa.string_view(), pa.binary(), pa.large_binary(), pa.binary_view()}
)


class _UninspectableError(Exception):
    """Raised if a column's names can't all be listed. The message says why, and contains no data."""


class NestedNames:
    """The names that have been found inside one table's columns so far.

    Attributes:
        by_column: the names in each column. They can be data, such as the keys of a map, so never show them.
        problems: the reason for each column whose names can't all be listed.
    """

    def __init__(self) -> None:
        self.by_column: dict[str, set[str]] = defaultdict(set)
        self.problems: dict[str, str] = {}

    def add_table(self, table: Table | ParquetTable, columns: Collection[str]) -> None:
        """Search every row of a table, or of one of its partitions. `columns` has the case-folded names to search."""
        markers = read_type_markers(get_schema_metadata(table.schema))
        fields = [field for field in table.schema if not pa.types.is_primitive(field.type)]
        names = [field.name for field in fields if field.name.casefold() in columns]
        if not names:
            return
        # Search an empty batch too, because a table without rows still shows the names of its structs' fields.
        self._add_batch(pa.Table.from_batches([], table.schema).select(names), markers)
        is_file = isinstance(table, ParquetTable)
        for batch in table.iter_column_batches(names) if is_file else [table.select(names)]:
            self._add_batch(batch, markers)

    def _add_batch(self, batch: Table, markers: dict[str, list[str]]) -> None:
        for name, column in zip(batch.column_names, batch.columns, strict=True):
            if name in self.problems:
                continue
            found = self.by_column[name]
            is_marked = set(markers.get(name, ())) == {"JSON"}
            try:
                for chunk in column.chunks or [pa.nulls(0, column.type)]:
                    for start in range(0, max(1, len(chunk)), BATCH_ROWS):
                        _search_array(chunk.slice(start, BATCH_ROWS), found, is_marked=is_marked)
            except _UninspectableError as exc:
                self.problems[name] = str(exc)
            except (pa.ArrowException, RecursionError):
                self.problems[name] = "its type cannot be inspected"


def _search_array(array: Any, found: set[str], *, is_marked: bool) -> None:
    """Add the names in an Arrow array to `found`. `is_marked` says that its database declares it to have fields."""
    kind = array.type
    children: list[Any] = []
    if isinstance(kind, pa.BaseExtensionType):
        children = [array.storage]
    elif pa.types.is_dictionary(kind):
        children = [array.dictionary.take(pc.unique(array.indices))]
    elif pa.types.is_run_end_encoded(kind):
        children = [pc.run_end_decode(array)]
    elif pa.types.is_struct(kind) or pa.types.is_union(kind):
        if {field.name for field in kind if pa.types.is_binary(field.type)} >= {"metadata", "value"}:
            raise _UninspectableError("it may be a Parquet variant, whose fields cannot be inspected")
        _add_names(found, [field.name for field in kind])
        children = array.flatten() if pa.types.is_struct(kind) else [*map(array.field, range(len(kind)))]
    elif pa.types.is_map(kind):
        children = array.cast(pa.list_(kind.field(0))).flatten().flatten()
        keys: list[Any] = pc.unique(children[0]).to_pylist() if not get_nesting_kind(kind.key_type) else []
        _add_names(found, [_decode(key) for key in keys if isinstance(key, str | bytes)])
    elif get_nesting_kind(kind):
        children = [array.flatten()]
    elif kind in _TEXT_TYPES:
        if is_marked:
            _require_json(array)
        _search_text(array.cast(pa.large_binary()), found)
    for child in children:
        _search_array(child, found, is_marked=is_marked)


def _require_json(texts: Any) -> None:
    """Reject PostgreSQL's composite, hstore, and XML values, which are read as text and marked like JSON."""
    condition = """regexp_matches(x::VARCHAR, '[(<"{]') AND NOT json_valid(x::VARCHAR)"""
    if len(texts) and pc.any(evaluate_sql_expression(condition, texts)).as_py():
        raise _UninspectableError(
            "its fields cannot be inspected, because they are in a format other than JSON"
        )


def _search_text(texts: Any, found: set[str]) -> None:
    # Most text has no JSON, and searching its bytes at once is far faster than searching each value.
    data = pa.concat_arrays([texts]).buffers()[2]
    content = data.to_pybytes() if data else b""
    if b"{" not in content and b"\\" not in content:
        return
    candidates = pc.unique(texts.filter(pc.match_substring_regex(texts, r"\{|\\u00")))
    documents = list(map(_decode, candidates.to_pylist()))
    for _ in range(ESCAPE_LEVELS_MAX):
        keys = set(_KEY.findall("\0".join(documents)))
        _add_names(found, [_unescape(key[1:-1]) for key in keys])
        documents = [_unescape(text) for text in documents if "\\" in text and _ESCAPES.search(text)]
        if not documents:
            return
    raise _UninspectableError("its JSON is escaped too many times to be inspected")


def _unescape(text: str) -> str:
    return _ESCAPES.sub(lambda match: json.loads(f'"{match[0]}"'), text)


def _decode(value: str | bytes) -> str:
    return value if isinstance(value, str) else value.decode(errors="replace")


def _add_names(found: set[str], names: list[str]) -> None:
    for name in set(names) - found - {""}:
        if len(escape_column_name(name)) > COLUMN_CHARS_MAX:
            raise _UninspectableError("it has a key that is too long to be checked")
        # An unpaired surrogate can't be sent to the node.
        found.add(name.encode(errors="replace").decode())
        if len(found) > COLUMNS_MAX:
            raise _UninspectableError(f"it has more than {COLUMNS_MAX:,} different keys to check")
