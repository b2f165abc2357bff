"""Converts Arrow and pandas types in the runner: into an agent's extract, and from a query's result into a version.

An extract is Parquet, which has no durations, periods, or order of categories. Such values are written as text, and the
view of the table casts them back. A column that cannot arrive is named by each query that reads it. `sandbox_types` is
the other end, in the sandbox.
"""

from __future__ import annotations

import functools
import graphlib
import importlib
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, pairwise
from typing import Any, Final, TypeAlias

from comity.node.client import PermittedOutput
from comity.steps.agent_queries.sandbox_types import RESULT_TYPES, format_nested_type, get_select_list_path
from comity.steps.tables.arrow import Table, convert_to_arrow, get_child_fields, pa, pc, pd, redact_errors
from comity.steps.tables.batches import BatchedTable
from comity.steps.tables.data_frames import PANDAS, with_default_pandas_kind
from comity.steps.tables.duckdb_types import (
    AS_TEXT,
    ENUM,
    MARKS,
    OPAQUE,
    WHOLE,
    TypeMarkers,
    quote_identifier,
    quote_literal,
    read_type_markers,
    with_type_markers,
)
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.leaves import get_nesting_kind, list_leaf_types, map_leaves
from comity.steps.tables.pandas_types import ARROW_ERRORS, KIND, get_schema_metadata
from comity.steps.tables.parquet_batches import ParquetTable, to_batch_reader

CATEGORIES_MAX: Final = 100_000
"""Most categories of an ENUM. The definition of a view lists them."""
_DIGITS_MAX: Final = 38
"""Digits of DuckDB's largest decimal."""
_DAY_US: Final = 86_400_000_000
_PANDAS: Final = PANDAS.encode()
_INTERVAL: Final = "INTERVAL"

_LeafKey: TypeAlias = tuple[str, int]
"""The name of a column in small letters, because a store may change the capitals, and the number of a leaf."""


class ExtractTypeConverter:
    """The types of one table of an extract. Each partition passes `taken`, its restriction, and then `written`."""

    def __init__(self, permitted: PermittedOutput) -> None:
        self._is_listed = bool(permitted.columns) and not permitted.withheld_keys
        self._has_days = False
        self._marks: dict[_LeafKey, str] = {}
        self._orders: dict[_LeafKey, set[tuple[str, ...]]] = defaultdict(set)
        self._ordered: set[_LeafKey] = set()
        self._served: dict[_LeafKey, set[str]] = defaultdict(set)
        self._names: set[str] = set()
        self._seen: dict[str, dict[tuple[str, ...], Any]] = defaultdict(dict)
        """By column: its types in Arrow, each under the types that its leaves are cast to."""
        self._refused: dict[str, str] = {}

    @redact_errors
    def normalize_input(self, value: Any) -> Any:
        """A table in Arrow's plain types, which a permit can be applied to.

        Raises:
            UnwritableError: the value is no table, or Arrow cannot hold a column.
        """
        if isinstance(value, pd.DataFrame):
            value = with_default_pandas_kind(convert_to_arrow(self._move_index_to_columns(value)))
        table = value if isinstance(value, ParquetTable) else convert_to_arrow(value)
        metadata = get_schema_metadata(table.schema)
        # DuckDB shows 26 hours from pandas as a day and two hours.
        self._has_days = metadata.get(KIND, _PANDAS if isinstance(table, ParquetTable) else b"") == _PANDAS
        for name, marks in read_type_markers(metadata).items():
            self._marks |= {(name.casefold(), leaf): mark for leaf, mark in enumerate(marks) if mark}
        names = [
            field.name
            for field in table.schema
            if any(map(_is_encoded_or_extension, list_leaf_types(field.type)))
        ]
        if not names:
            return table
        plain = functools.partial(_map_columns, names=names, change=self._unwrap_leaf)
        return _build_transforming_reader(table, plain) if isinstance(table, ParquetTable) else plain(table)

    def _move_index_to_columns(self, frame: Any) -> Any:
        """A data frame whose index levels with names are columns. They are served only if the permit lists them."""
        levels = [name for name in frame.index.names if isinstance(name, str) and name not in frame.columns]
        return (frame.reset_index(levels) if levels and self._is_listed else frame).reset_index(drop=True)

    def _unwrap_leaf(self, name: str, array: Any, number: int) -> Any:
        kind, leaf = array.type, (name.casefold(), number)
        if pa.types.is_run_end_encoded(kind):
            return pc.run_end_decode(array)
        if pa.types.is_dictionary(kind):
            values = array.dictionary
            if isinstance(values.type, pa.BaseExtensionType):
                values = _format_extension_values(values)
                array = pa.DictionaryArray.from_arrays(array.indices, values, ordered=kind.ordered)
            if _is_string_type(values.type) and (kind.ordered or self._marks.get(leaf) == ENUM):
                self._orders[leaf].add(tuple(dict.fromkeys(values.drop_null().to_pylist())))
                self._ordered |= {leaf} if kind.ordered else set()
            return array
        if not isinstance(kind, pa.BaseExtensionType) or kind.extension_name == "arrow.opaque":
            return array
        if kind.extension_name in ("arrow.uuid", "arrow.json"):
            self._marks[leaf] = kind.extension_name.removeprefix("arrow.").upper()
        if kind.extension_name in ("arrow.uuid", "pandas.period"):
            return _format_extension_values(array)
        return array.storage.cast(pa.bool_()) if kind.extension_name == "arrow.bool8" else array.storage

    def convert_for_parquet(self, kept: Any) -> BatchedTable:
        """The permitted part of a table, in types that Parquet keeps."""
        batches = kept if isinstance(kept, BatchedTable) else BatchedTable(kept.schema, iter([kept]))
        self._names.update(batches.schema.names)
        names: list[str] = []
        for field in batches.schema:
            leaves = list_leaf_types(field.type)
            marks = [self._marks.get((field.name.casefold(), leaf), "") for leaf in range(len(leaves))]
            if lost := max(map(_get_unsupported_type_name, leaves, marks)):
                self._refused[field.name] = (
                    f"Its type, {lost}, is not supported. Cast it to another type in the asset"
                )
            if lost or any(marks) or get_nesting_kind(field.type) or not _is_preserved_by_parquet(field.type):
                names.append(field.name)
            elif not pa.types.is_null(field.type):
                self._seen[field.name].setdefault(("",), field.type)
        if not names:
            return batches
        tables = (self._convert_table_for_parquet(table, names) for table in batches.tables)
        return BatchedTable(
            self._convert_table_for_parquet(_create_empty_table(batches.schema), names).schema, tables
        )

    @redact_errors
    def _convert_table_for_parquet(self, table: Table, names: Sequence[str]) -> Table:
        for name in names:
            column = table.column(name)
            casts = [""] * len(list_leaf_types(column.type))
            if name in self._refused:
                values = pa.nulls(len(column))
            else:
                values = _map_leaves(
                    name, column, functools.partial(self._convert_leaf_for_parquet, name, casts)
                )
                if column.null_count < len(column):
                    self._seen[name].setdefault(tuple(casts), column.type)
            table = table.set_column(table.column_names.index(name), name, values)
        return table

    def _convert_leaf_for_parquet(self, name: str, casts: list[str], array: Any, number: int) -> Any:
        """A leaf as Parquet keeps it. `casts` gets the type that the view has to cast it to."""
        kind, leaf = array.type, (name.casefold(), number)
        mark = self._marks.get(leaf, "")
        if pa.types.is_dictionary(kind):
            array = array.dictionary_decode()
            kind = array.type
            if leaf in self._orders and _is_string_type(kind):
                casts[number] = ENUM
                if len(self._served[leaf]) <= CATEGORIES_MAX:
                    self._served[leaf].update(pc.unique(array).drop_null().to_pylist())
                return array
        if pa.types.is_duration(kind) or pa.types.is_interval(kind):
            casts[number] = _INTERVAL
            return _format_durations(array, has_days=self._has_days)
        if _fits_type_hint(array, mark):
            casts[number] = mark
        elif mark == "UHUGEINT" and pa.types.is_decimal(kind):
            self._refused[name] = "Its type, UHUGEINT, is not supported. Cast it to another type in the asset"
        elif pa.types.is_timestamp(kind) and kind.tz is None and kind.unit in ("s", "ms"):
            casts[number] = f"TIMESTAMP_{kind.unit.upper()}"
        elif pa.types.is_time(kind) and kind.unit != "ns":
            # Older versions of Arrow write times as if they were in UTC.
            casts[number] = "TIME"
        if pa.types.is_decimal(kind):
            return array.cast(pa.decimal128(kind.precision, kind.scale))
        return array.cast(pa.float32()) if pa.types.is_float16(kind) else array

    def write_view_casts(self, files: Sequence[str]) -> None:
        """Write the casts of the view beside the files of the table, if it needs any.

        Raises:
            UnwritableError: SQL cannot tell a column that needs a cast from another one.
        """
        replaced: list[str] = []
        for name in sorted(self._names):
            cast = "" if name in self._refused else self._build_cast_expression(name)
            if name in self._refused:
                problem = (
                    f"Cannot query column {name!r}. {self._refused[name]}, or omit the column from the query."
                )
                cast = f"error({quote_literal(problem)})::VARCHAR"
            if cast and sum(name.lower() == other.lower() for other in self._names) > 1:
                message = (
                    f"The name of column {name!r} differs from another column's name only by case. Rename"
                    " one of them."
                )
                raise build_unwritable_error("columns_not_named", message)
            replaced += [f"{cast} AS {quote_identifier(name)}"] if cast else []
        if replaced:
            get_select_list_path(files).write_bytes(f"* REPLACE ({', '.join(replaced)})".encode())

    def _build_cast_expression(self, name: str) -> str:
        """The expression that gives a column its type; empty if it has its type, or is refused."""
        seen = self._seen[name]
        if len(seen) > 1 and any(
            cast == _INTERVAL or (name.casefold(), number) in self._ordered
            for casts in seen
            for number, cast in enumerate(casts)
        ):
            self._refused[name] = "Its type differs between partitions. Materialize the partitions again"
        if len(seen) != 1:
            return ""
        ((casts, kind),) = seen.items()
        wanted = [
            self._build_enum_type(name, number) if cast == ENUM else cast for number, cast in enumerate(casts)
        ]
        is_needed = any(wanted) or get_nesting_kind(kind) == "array"
        return f"{quote_identifier(name)}::{_to_sql_type(kind, wanted, count())}" if is_needed else ""

    def _build_enum_type(self, name: str, number: int) -> str:
        """The type of a leaf with categories. It names only those that served rows have."""
        leaf = name.casefold(), number
        served = self._served[leaf]
        if len(served) > CATEGORIES_MAX or any("\0" in category for category in served):
            why = (
                f"It has more than {CATEGORIES_MAX} ordered categories, or a category that contains a null"
                " byte. Convert it to a string column"
            )
        elif (order := _merge_category_orders(self._orders[leaf], served)) is None:
            why = (
                "Its partitions do not determine a single order for its categories. Use the same categories"
                " in every partition"
            )
        else:
            return f"ENUM({', '.join(map(quote_literal, order))})" if order else "VARCHAR"
        if leaf in self._ordered:
            self._refused[name] = why
        return "VARCHAR"


@redact_errors
def read_query_result(result: ParquetTable) -> Any:
    """The result that `sandbox_types.result_copy` has written, as a reader with the types that a version gets.

    Sums are whole numbers, intervals are durations, and an ENUM has ordered categories, if all values allow it.
    """
    stored, categories = json.loads(bytes.fromhex(result.schema.metadata[RESULT_TYPES.encode()].decode()))
    marks: TypeMarkers = read_type_markers({MARKS: json.dumps(stored).encode()})
    wide: set[_LeafKey] = set()
    used: dict[_LeafKey, set[str]] = defaultdict(set)

    def scan_leaf(name: str, array: Any, number: int) -> Any:
        mark = marks[name][number]
        if mark == ENUM:
            used[name, number].update(pc.unique(array).drop_null().to_pylist())
        elif (mark in WHOLE and not _fits_int64(array)) or (
            mark == _INTERVAL and pc.any(pc.match_substring_regex(array, "year|mon")).as_py()
        ):
            wide.add((name, number))
        return array

    def restore_leaf_type(name: str, array: Any, number: int) -> Any:
        mark = "" if (name, number) in wide else marks[name][number]
        if mark == ENUM:
            # A category that no row has would carry a value of another row into the version.
            values = pa.array(
                [label for label in categories[name][number] if label in used[name, number]], pa.string()
            )
            return pa.DictionaryArray.from_arrays(pc.index_in(array, value_set=values), values, ordered=True)
        if mark == _INTERVAL:
            return _evaluate_sql_expression("epoch_us(x::INTERVAL)", array).cast(pa.duration("us"))
        return array.cast(pa.int64()) if mark in WHOLE else array

    names = list(marks)
    if names:
        for table in result.iter_column_batches(names):
            _map_columns(table, names, scan_leaf)
    return _build_transforming_reader(
        result,
        lambda table: with_type_markers(
            _map_columns(table, names, restore_leaf_type).replace_schema_metadata(), marks
        ),
    )


def _build_transforming_reader(table: ParquetTable, change: Callable[[Table], Table]) -> Any:
    """The rows of a file as a reader, changed batch by batch."""
    batches = (part for batch in to_batch_reader(table) for part in change(pa.table(batch)).to_batches())
    return pa.RecordBatchReader.from_batches(change(_create_empty_table(table.schema)).schema, batches)


def _create_empty_table(schema: Any) -> Table:
    return pa.Table.from_batches([], schema)


def _map_columns(table: Table, names: Iterable[str], change: Callable[[str, Any, int], Any]) -> Table:
    for name in names:
        column = _map_leaves(name, table.column(name), functools.partial(change, name))
        table = table.set_column(table.column_names.index(name), name, column)
    return table


def _map_leaves(name: str, column: Any, change: Callable[[Any, int], Any]) -> Any:
    try:
        return map_leaves(column, change)
    except (*ARROW_ERRORS, importlib.import_module("duckdb").Error):
        message = (
            f"The values in column {name!r} cannot be stored without changing them. Cast the column to a"
            " primitive type."
        )
        raise build_unwritable_error("column_not_writable", message, column=name) from None


def _is_encoded_or_extension(kind: Any) -> bool:
    types = pa.types
    return bool(
        isinstance(kind, pa.BaseExtensionType) or types.is_dictionary(kind) or types.is_run_end_encoded(kind)
    )


def _is_string_type(kind: Any) -> bool:
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind))


def _is_preserved_by_parquet(kind: Any) -> bool:
    """Whether DuckDB reads a type from Parquet as it reads it from Arrow."""
    types = pa.types
    if types.is_timestamp(kind):
        return bool(kind.tz is not None or kind.unit not in ("s", "ms"))
    if types.is_decimal(kind):
        return bool(types.is_decimal128(kind))
    others = (types.is_dictionary, types.is_duration, types.is_interval, types.is_time, types.is_float16)
    return not any(is_one(kind) for is_one in others)


def _get_unsupported_type_name(kind: Any, mark: str) -> str:
    """The name of the type of a leaf whose values cannot arrive; empty if they can."""
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    if mark in OPAQUE or (mark in AS_TEXT and (pa.types.is_binary(kind) or pa.types.is_time(kind))):
        return mark
    if pa.types.is_decimal(kind):
        return "" if 0 <= kind.scale <= kind.precision <= _DIGITS_MAX else str(kind)
    is_lost = pa.types.is_nested(kind) or isinstance(kind, pa.BaseExtensionType)
    return mark or str(kind).partition("<")[0] if is_lost else ""


def _format_extension_values(array: Any) -> Any:
    """Values of an extension type as the texts that Python shows, such as `2026-01` or `(0, 18]`."""
    encoded = pc.dictionary_encode(array.storage) if pa.types.is_primitive(array.type.storage_type) else None
    distinct = array if encoded is None else array.type.wrap_array(encoded.dictionary)
    values = distinct.to_pandas() if array.type.extension_name.startswith("pandas.") else distinct.to_pylist()
    texts = pa.array([None if pd.isna(value) else str(value) for value in values], pa.string())
    return texts if encoded is None else texts.take(encoded.indices)


def _format_durations(array: Any, *, has_days: bool) -> Any:
    """Durations or intervals as DuckDB reads them. Like DuckDB, this leaves out nanoseconds."""
    if pa.types.is_interval(array.type):
        return _evaluate_sql_expression("x::VARCHAR", array).cast(pa.string())
    micros = array.cast(pa.duration("us"), safe=array.type.unit != "ns").cast(pa.int64())
    days = pc.divide(micros, _DAY_US) if has_days else pc.multiply(micros, 0)
    rest = pc.subtract(micros, pc.multiply(days, _DAY_US))
    return pc.binary_join_element_wise(
        days.cast(pa.string()), "days", rest.cast(pa.string()), "microseconds", " "
    )


def _fits_type_hint(array: Any, mark: str) -> bool:
    """Whether values are the same in the type of a mark. A step or a permit may have replaced them since."""
    kind = array.type
    if mark in WHOLE:
        is_whole = pa.types.is_integer(kind) or (pa.types.is_decimal(kind) and not kind.scale)
        return bool(is_whole and (mark == "HUGEINT" or (pc.min(array).as_py() or 0) >= 0))
    if mark not in AS_TEXT or not _is_string_type(kind):
        return False
    same = _evaluate_sql_expression(f"TRY_CAST(x AS {mark})::VARCHAR IS NOT DISTINCT FROM x", array)
    return bool(pc.all(same, min_count=0).as_py())


def _fits_int64(array: Any) -> bool:
    try:
        array.cast(pa.int64())
    except pa.ArrowInvalid:
        return False
    return True


def _merge_category_orders(orders: Iterable[Sequence[str]], served: set[str]) -> list[str] | None:
    """The one order of some categories that fits all of these orders; None if there is none, or several."""
    sorter = graphlib.TopologicalSorter[str](dict.fromkeys(served, ()))
    for order in orders:
        for before, after in pairwise(category for category in order if category in served):
            sorter.add(after, before)
    merged: list[str] = []
    try:
        sorter.prepare()
    except graphlib.CycleError:
        return None
    while len(ready := sorter.get_ready()) == 1:
        merged += ready
        sorter.done(*ready)
    return None if ready else merged


def _to_sql_type(kind: Any, casts: Sequence[str], numbers: Iterator[int]) -> str:
    """A type of Arrow in SQL, with these types for its leaves. A leaf without one has the type that DuckDB gives it."""
    if nesting := get_nesting_kind(kind):
        inner = [(field.name, _to_sql_type(field.type, casts, numbers)) for field in get_child_fields(kind)]
        return format_nested_type(nesting, inner, kind.list_size if nesting == "array" else None)
    if cast := casts[next(numbers)]:
        return cast
    kind = kind.value_type if pa.types.is_dictionary(kind) else kind
    if pa.types.is_decimal(kind):
        return f"DECIMAL({kind.precision}, {kind.scale})"
    kind = pa.int32() if pa.types.is_null(kind) else pa.float32() if pa.types.is_float16(kind) else kind
    return str(_get_conversion_database().from_arrow(pa.table({"x": pa.nulls(0, kind)})).types[0])


def _evaluate_sql_expression(expression: str, array: Any) -> Any:
    """The values of an expression of SQL about the column `x`."""
    return (
        pa.table(_get_conversion_database().from_arrow(pa.table({"x": array})).select(expression))
        .column(0)
        .combine_chunks()
    )


@functools.cache
def _get_conversion_database() -> Any:
    """A database for conversions. It gets no SQL of an agent."""
    settings = {"threads": 1, "autoinstall_known_extensions": False}
    return importlib.import_module("duckdb").connect(config=settings)
