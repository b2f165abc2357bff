"""Converts Arrow and pandas types when an agent's extract is written, and when a query result is stored.

An extract is stored as Parquet, which has no durations, periods, or category order. Such values are written as strings,
and the table's SQL view casts them back. If a column can't be converted, every query that reads it fails with an error
that identifies the column.

This module runs in the process that builds extracts. `steps/agent_queries/sandbox_types.py` is its counterpart in the
sandbox process, which runs the agent's SQL.

In this module, a *leaf* is a field of a column that has no nested fields of its own. A *type hint* records a leaf's
original SQL type.
"""

from __future__ import annotations

import functools
import importlib
import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count
from typing import Any, Final, Literal, TypeAlias

from comity.node.client import PermittedOutput
from comity.steps.agent_queries.sandbox_types import (
    RESULT_TYPES_KEY,
    format_nested_type,
    get_select_list_path,
)
from comity.steps.query_runner.partitions import convert_frame_for_extract
from comity.steps.tables.arrow import Table, convert_to_arrow, get_child_fields, pa, pc, pd, redact_errors
from comity.steps.tables.batches import BatchedTable
from comity.steps.tables.category_order import merge_category_orders
from comity.steps.tables.data_frames import PANDAS
from comity.steps.tables.duckdb_types import (
    ENUM,
    HUGE_INTEGER_TYPES,
    OPAQUE_TYPES,
    TEXT_SAFE_TYPES,
    TYPE_MARKERS_KEY,
    TypeMarkers,
    quote_identifier,
    quote_literal,
    read_type_markers,
    with_type_markers,
)
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.leaves import get_nesting_kind, list_leaf_types, map_leaves
from comity.steps.tables.pandas_types import ARROW_ERRORS, TABLE_KIND_KEY, get_schema_metadata
from comity.steps.tables.parquet_batches import ParquetTable, to_batch_reader

CATEGORIES_MAX: Final = 100_000
"""The maximum number of categories in an ENUM, because the view's definition lists all of them."""
_DIGITS_MAX: Final = 38
"""The precision of DuckDB's largest decimal type."""
_DAY_US: Final = 86_400_000_000
_PANDAS: Final = PANDAS.encode()
_INTERVAL: Final = "INTERVAL"

_LeafKey: TypeAlias = tuple[str, int]
"""A lowercase column name and the index of a leaf within that column. The name is lowercase because a store may change
its case.
"""


class ExtractTypeConverter:
    """A converter that preserves the column types of one extract table when the table is written to Parquet.

    Pass each partition through `normalize_input`, apply the permit, and then pass the result through
    `convert_for_parquet`.
    """

    def __init__(self, permitted: PermittedOutput) -> None:
        has_allowlist = bool(permitted.columns) and not permitted.withheld_keys
        self.index_levels: Literal["named", "none"] = "named" if has_allowlist else "none"
        self._has_days = False
        self._type_hints: dict[_LeafKey, str] = {}
        self._category_orders: dict[_LeafKey, set[tuple[str, ...]]] = defaultdict(set)
        self._ordered: set[_LeafKey] = set()
        self._used_categories: dict[_LeafKey, set[str]] = defaultdict(set)
        self._names: set[str] = set()
        self._seen_types: dict[str, dict[tuple[str, ...], Any]] = defaultdict(dict)
        """The Arrow types seen for each column, keyed by the SQL types that the column's leaves are cast to."""
        self._rejected_columns: dict[str, str] = {}
        self._decimal_types: dict[_LeafKey, set[Any]] = defaultdict(set)

    @redact_errors
    def normalize_input(self, value: Any, inspect: Callable[[Any], None] | None = None) -> Any:
        """Convert a loaded table to plain Arrow types, so that a permit can be applied to it.

        `inspect` is called with the table as an Arrow table or a `ParquetTable`, before any types are converted.
        For a reader, it is called with each batch when that batch is read.

        Raises:
            `UnwritableError`: if the value is not a table, or if Arrow can't represent one of its columns.
        """
        if isinstance(value, pd.DataFrame):
            value = convert_frame_for_extract(value, self.index_levels)
        is_streamed = isinstance(value, (ParquetTable, pa.RecordBatchReader))
        table = value if is_streamed else convert_to_arrow(value)
        if inspect is not None:
            table = _inspect_table(table, inspect)
        metadata = get_schema_metadata(table.schema)
        # DuckDB displays a pandas duration of 26 hours as one day and two hours.
        self._has_days = (
            metadata.get(TABLE_KIND_KEY, _PANDAS if isinstance(table, ParquetTable) else b"") == _PANDAS
        )
        for name, type_hints in read_type_markers(metadata).items():
            self._type_hints |= {
                (name.casefold(), leaf): type_hint for leaf, type_hint in enumerate(type_hints) if type_hint
            }
        names = [
            field.name
            for field in table.schema
            if any(map(_is_encoded_or_extension, list_leaf_types(field.type)))
        ]
        if not names:
            return table
        unwrap = functools.partial(_map_columns, names=names, transform=self._unwrap_leaf)
        return _build_transforming_reader(table, unwrap) if is_streamed else unwrap(table)

    def _unwrap_leaf(self, name: str, array: Any, leaf_index: int) -> Any:
        arrow_type = array.type
        leaf = (name.casefold(), leaf_index)
        if pa.types.is_run_end_encoded(arrow_type):
            return pc.run_end_decode(array)
        if pa.types.is_dictionary(arrow_type):
            values = array.dictionary
            if isinstance(values.type, pa.BaseExtensionType):
                values = _format_extension_values(values)
                array = pa.DictionaryArray.from_arrays(array.indices, values, ordered=arrow_type.ordered)
            if _is_string_type(values.type) and (arrow_type.ordered or self._type_hints.get(leaf) == ENUM):
                self._category_orders[leaf].add(tuple(dict.fromkeys(values.drop_null().to_pylist())))
                self._ordered |= {leaf} if arrow_type.ordered else set()
            return array
        if not isinstance(arrow_type, pa.BaseExtensionType) or arrow_type.extension_name == "arrow.opaque":
            return array
        if arrow_type.extension_name in ("arrow.uuid", "arrow.json"):
            self._type_hints[leaf] = arrow_type.extension_name.removeprefix("arrow.").upper()
        if arrow_type.extension_name in ("arrow.uuid", "pandas.period"):
            return _format_extension_values(array)
        return array.storage.cast(pa.bool_()) if arrow_type.extension_name == "arrow.bool8" else array.storage

    def convert_for_parquet(self, permitted_rows: Any) -> BatchedTable:
        """Convert the permitted part of a table to batches whose types Parquet can store without loss."""
        batches = (
            permitted_rows
            if isinstance(permitted_rows, BatchedTable)
            else BatchedTable(permitted_rows.schema, iter([permitted_rows]))
        )
        self._names.update(batches.schema.names)
        names: list[str] = []
        for field in batches.schema:
            leaves = list_leaf_types(field.type)
            type_hints = [
                self._type_hints.get((field.name.casefold(), leaf), "") for leaf in range(len(leaves))
            ]
            self._reject_incompatible_decimals(field.name, leaves)
            if unsupported_type := max(map(_get_unsupported_type_name, leaves, type_hints)):
                self._rejected_columns[field.name] = (
                    f"Its type, {unsupported_type}, is not supported. Cast it to another type in the asset"
                )
            if (
                unsupported_type
                or any(type_hints)
                or get_nesting_kind(field.type)
                or not _is_preserved_by_parquet(field.type)
            ):
                names.append(field.name)
            elif not pa.types.is_null(field.type):
                self._seen_types[field.name].setdefault(("",), field.type)
        if not names:
            return batches
        tables = (self._convert_table_for_parquet(table, names) for table in batches.tables)
        return BatchedTable(
            self._convert_table_for_parquet(_create_empty_table(batches.schema), names).schema, tables
        )

    def _reject_incompatible_decimals(self, name: str, leaves: Sequence[Any]) -> None:
        """Reject a column if DuckDB would have to round its values to combine the table's partitions."""
        for leaf_index, leaf in enumerate(leaves):
            if pa.types.is_decimal(leaf):
                seen = self._decimal_types[name.casefold(), leaf_index]
                seen.add(leaf)
                whole_digits = max(decimal.precision - decimal.scale for decimal in seen)
                if whole_digits + max(decimal.scale for decimal in seen) > _DIGITS_MAX:
                    self._rejected_columns[name] = (
                        f"Its partitions together need more than {_DIGITS_MAX} digits. Round it in the asset"
                    )

    @redact_errors
    def _convert_table_for_parquet(self, table: Table, names: Sequence[str]) -> Table:
        for name in names:
            column = table.column(name)
            casts = [""] * len(list_leaf_types(column.type))
            if name in self._rejected_columns:
                values = pa.nulls(len(column))
            else:
                values = _map_leaves(
                    name, column, functools.partial(self._convert_leaf_for_parquet, name, casts)
                )
                if column.null_count < len(column):
                    self._seen_types[name].setdefault(tuple(casts), column.type)
            table = table.set_column(table.column_names.index(name), name, values)
        return table

    def _convert_leaf_for_parquet(self, name: str, casts: list[str], array: Any, leaf_index: int) -> Any:
        """Convert the values of a flat column, or of one innermost nested field, to a type that Parquet preserves.

        If the values must be cast back when the Parquet file is queried, their original SQL type is saved in
        `casts[leaf_index]`. The list `casts` has one entry for each innermost field of the column.
        """
        arrow_type = array.type
        leaf = (name.casefold(), leaf_index)
        type_hint = self._type_hints.get(leaf, "")
        if pa.types.is_dictionary(arrow_type):
            array = array.dictionary_decode()
            arrow_type = array.type
            if leaf in self._category_orders and _is_string_type(arrow_type):
                casts[leaf_index] = ENUM
                if len(self._used_categories[leaf]) <= CATEGORIES_MAX:
                    self._used_categories[leaf].update(pc.unique(array).drop_null().to_pylist())
                return array
        if pa.types.is_duration(arrow_type) or pa.types.is_interval(arrow_type):
            casts[leaf_index] = _INTERVAL
            return _format_durations(array, has_days=self._has_days)
        if _fits_type_hint(array, type_hint):
            casts[leaf_index] = type_hint
        elif type_hint == "UHUGEINT" and pa.types.is_decimal(arrow_type):
            self._rejected_columns[name] = (
                "Its type, UHUGEINT, is not supported. Cast it to another type in the asset"
            )
        elif pa.types.is_timestamp(arrow_type) and arrow_type.tz is None and arrow_type.unit in ("s", "ms"):
            casts[leaf_index] = f"TIMESTAMP_{arrow_type.unit.upper()}"
        elif pa.types.is_time(arrow_type) and arrow_type.unit != "ns":
            # Older versions of Arrow write times as if they were in UTC.
            casts[leaf_index] = "TIME"
        if pa.types.is_decimal(arrow_type):
            return array.cast(pa.decimal128(arrow_type.precision, arrow_type.scale))
        return array.cast(pa.float32()) if pa.types.is_float16(arrow_type) else array

    def write_view_casts(self, files: Sequence[str]) -> None:
        """Write a file with the SQL casts that restore the table's column types, if any casts are needed.

        The file is saved next to the table's Parquet files.

        Raises:
            `UnwritableError`: if two column names differ only by case, and one of those columns needs a cast.
        """
        replaced: list[str] = []
        for name in sorted(self._names):
            cast = "" if name in self._rejected_columns else self._build_cast_expression(name)
            if name in self._rejected_columns:
                problem = (
                    f"Cannot query column {name!r}. {self._rejected_columns[name]},"
                    " or omit the column from the query."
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
        """Return the SQL cast that restores a column's original type after it is read from Parquet.

        Return an empty string if no cast applies. If the type can't be restored, the column is added to
        `_rejected_columns`, so that queries that read it fail.
        """
        seen = self._seen_types[name]
        if len(seen) > 1 and any(
            cast == _INTERVAL or (name.casefold(), leaf_index) in self._ordered
            for casts in seen
            for leaf_index, cast in enumerate(casts)
        ):
            self._rejected_columns[name] = (
                "Its type differs between partitions. Materialize the partitions again"
            )
        if len(seen) != 1:
            return ""
        ((casts, arrow_type),) = seen.items()
        leaf_casts = [
            self._build_enum_type(name, leaf_index) if cast == ENUM else cast
            for leaf_index, cast in enumerate(casts)
        ]
        is_needed = any(leaf_casts) or get_nesting_kind(arrow_type) == "array"
        return (
            f"{quote_identifier(name)}::{_to_sql_type(arrow_type, leaf_casts, count())}" if is_needed else ""
        )

    def _build_enum_type(self, name: str, leaf_index: int) -> str:
        """Return the SQL ENUM type for a categorical field, listing only the categories that occur in permitted rows.

        Return `VARCHAR` if no such ENUM can be built.
        """
        leaf = name.casefold(), leaf_index
        used_categories = self._used_categories[leaf]
        if len(used_categories) > CATEGORIES_MAX or any("\0" in category for category in used_categories):
            reason = (
                f"It has more than {CATEGORIES_MAX} ordered categories, or a category that contains a null"
                " byte. Convert it to a string column"
            )
        elif (order := merge_category_orders(self._category_orders[leaf], used_categories)) is None:
            reason = (
                "Its partitions do not determine a single order for its categories. Use the same categories"
                " in every partition"
            )
        else:
            return f"ENUM({', '.join(map(quote_literal, order))})" if order else "VARCHAR"
        if leaf in self._ordered:
            self._rejected_columns[name] = reason
        return "VARCHAR"


@redact_errors
def read_query_result(result: ParquetTable) -> Any:
    """Read an agent's query result from Parquet in batches, converting its types for storage as an asset version.

    The file must have been written by the COPY statement that `build_result_copy_sql` builds. Three DuckDB types are
    converted:

    - 128-bit integers, such as sums, become 64-bit integers.
    - Intervals become durations.
    - ENUMs become ordered categories.

    A column is converted only if all of its values fit the new type.
    """
    stored, categories = json.loads(bytes.fromhex(result.schema.metadata[RESULT_TYPES_KEY.encode()].decode()))
    type_hints: TypeMarkers = read_type_markers({TYPE_MARKERS_KEY: json.dumps(stored).encode()})
    unconvertible: set[_LeafKey] = set()
    used: dict[_LeafKey, set[str]] = defaultdict(set)

    def scan_leaf(name: str, array: Any, leaf_index: int) -> Any:
        type_hint = type_hints[name][leaf_index]
        if type_hint == ENUM:
            used[name, leaf_index].update(pc.unique(array).drop_null().to_pylist())
        elif (type_hint in HUGE_INTEGER_TYPES and not _fits_int64(array)) or (
            type_hint == _INTERVAL and pc.any(pc.match_substring_regex(array, "year|mon")).as_py()
        ):
            unconvertible.add((name, leaf_index))
        return array

    def restore_leaf_type(name: str, array: Any, leaf_index: int) -> Any:
        type_hint = "" if (name, leaf_index) in unconvertible else type_hints[name][leaf_index]
        if type_hint == ENUM:
            # An unused category would leak a value from another row into the version.
            values = pa.array(
                [label for label in categories[name][leaf_index] if label in used[name, leaf_index]],
                pa.string(),
            )
            return pa.DictionaryArray.from_arrays(pc.index_in(array, value_set=values), values, ordered=True)
        if type_hint == _INTERVAL:
            return evaluate_sql_expression("epoch_us(x::INTERVAL)", array).cast(pa.duration("us"))
        return array.cast(pa.int64()) if type_hint in HUGE_INTEGER_TYPES else array

    names = list(type_hints)
    if names:
        for table in result.iter_column_batches(names):
            _map_columns(table, names, scan_leaf)
    return _build_transforming_reader(
        result,
        lambda table: with_type_markers(
            _map_columns(table, names, restore_leaf_type).replace_schema_metadata(), type_hints
        ),
    )


def _inspect_table(table: Any, inspect: Callable[[Any], None]) -> Any:
    """Pass a table to `inspect`, and return it. A reader can be read only once, so its batches are inspected lazily."""
    if not isinstance(table, pa.RecordBatchReader):
        inspect(table)
        return table

    def inspect_batch(batch: Table) -> Table:
        batch = batch.replace_schema_metadata(table.schema.metadata)
        inspect(batch)
        return batch

    return _build_transforming_reader(table, inspect_batch)


def _build_transforming_reader(table: Any, transform: Callable[[Table], Table]) -> Any:
    """Return a batch reader that applies `transform` to each batch of a Parquet file or of another reader."""
    reader = to_batch_reader(table) if isinstance(table, ParquetTable) else table
    batches = (part for batch in reader for part in transform(pa.table(batch)).to_batches())
    return pa.RecordBatchReader.from_batches(transform(_create_empty_table(table.schema)).schema, batches)


def _create_empty_table(schema: Any) -> Table:
    return pa.Table.from_batches([], schema)


def _map_columns(table: Table, names: Iterable[str], transform: Callable[[str, Any, int], Any]) -> Table:
    for name in names:
        column = _map_leaves(name, table.column(name), functools.partial(transform, name))
        table = table.set_column(table.column_names.index(name), name, column)
    return table


def _map_leaves(name: str, column: Any, transform: Callable[[Any, int], Any]) -> Any:
    try:
        return map_leaves(column, transform)
    except (*ARROW_ERRORS, importlib.import_module("duckdb").Error):
        message = (
            f"The values in column {name!r} cannot be stored without changing them. Cast the column to a"
            " primitive type."
        )
        raise build_unwritable_error("column_not_writable", message, column=name) from None


def _is_encoded_or_extension(arrow_type: Any) -> bool:
    types = pa.types
    return bool(
        isinstance(arrow_type, pa.BaseExtensionType)
        or types.is_dictionary(arrow_type)
        or types.is_run_end_encoded(arrow_type)
    )


def _is_string_type(arrow_type: Any) -> bool:
    return bool(pa.types.is_string(arrow_type) or pa.types.is_large_string(arrow_type))


def _is_preserved_by_parquet(arrow_type: Any) -> bool:
    """Check whether DuckDB reads a type from Parquet in the same way as it reads the type from Arrow."""
    types = pa.types
    if types.is_timestamp(arrow_type):
        return bool(arrow_type.tz is not None or arrow_type.unit not in ("s", "ms"))
    if types.is_decimal(arrow_type):
        return bool(types.is_decimal128(arrow_type))
    others = (types.is_dictionary, types.is_duration, types.is_interval, types.is_time, types.is_float16)
    return not any(is_one(arrow_type) for is_one in others)


def _get_unsupported_type_name(arrow_type: Any, type_hint: str) -> str:
    """Return the name of a field's type if its values can't be passed to the sandbox, or else an empty string."""
    arrow_type = arrow_type.value_type if pa.types.is_dictionary(arrow_type) else arrow_type
    if type_hint in OPAQUE_TYPES or (
        type_hint in TEXT_SAFE_TYPES and (pa.types.is_binary(arrow_type) or pa.types.is_time(arrow_type))
    ):
        return type_hint
    if pa.types.is_decimal(arrow_type):
        return "" if 0 <= arrow_type.scale <= arrow_type.precision <= _DIGITS_MAX else str(arrow_type)
    is_unsupported = pa.types.is_nested(arrow_type) or isinstance(arrow_type, pa.BaseExtensionType)
    return type_hint or str(arrow_type).partition("<")[0] if is_unsupported else ""


def _format_extension_values(array: Any) -> Any:
    """Convert the values of an Arrow extension type to their Python strings, such as `2026-01` or `(0, 18]`."""
    encoded = pc.dictionary_encode(array.storage) if pa.types.is_primitive(array.type.storage_type) else None
    distinct = array if encoded is None else array.type.wrap_array(encoded.dictionary)
    values = distinct.to_pandas() if array.type.extension_name.startswith("pandas.") else distinct.to_pylist()
    texts = pa.array([None if pd.isna(value) else str(value) for value in values], pa.string())
    return texts if encoded is None else texts.take(encoded.indices)


def _format_durations(array: Any, *, has_days: bool) -> Any:
    """Convert durations or intervals to strings that DuckDB can parse. As in DuckDB, nanoseconds are dropped."""
    if pa.types.is_interval(array.type):
        return evaluate_sql_expression("x::VARCHAR", array).cast(pa.string())
    micros = array.cast(pa.duration("us"), safe=array.type.unit != "ns").cast(pa.int64())
    days = pc.divide(micros, _DAY_US) if has_days else pc.multiply(micros, 0)
    rest = pc.subtract(micros, pc.multiply(days, _DAY_US))
    return pc.binary_join_element_wise(
        days.cast(pa.string()), "days", rest.cast(pa.string()), "microseconds", " "
    )


def _fits_type_hint(array: Any, type_hint: str) -> bool:
    """Check whether a column's values can be cast back to their original SQL type, `type_hint`, without changing.

    The cast may no longer work, because a step or a permit may have replaced the values since the type was saved.
    """
    arrow_type = array.type
    if type_hint in HUGE_INTEGER_TYPES and not _is_string_type(arrow_type):
        is_whole = pa.types.is_integer(arrow_type) or (
            pa.types.is_decimal(arrow_type) and not arrow_type.scale
        )
        return bool(is_whole and (type_hint == "HUGEINT" or (pc.min(array).as_py() or 0) >= 0))
    if type_hint not in TEXT_SAFE_TYPES | HUGE_INTEGER_TYPES or not _is_string_type(arrow_type):
        return False
    same = evaluate_sql_expression(f"TRY_CAST(x AS {type_hint})::VARCHAR IS NOT DISTINCT FROM x", array)
    return bool(pc.all(same, min_count=0).as_py())


def _fits_int64(array: Any) -> bool:
    try:
        array.cast(pa.int64())
    except pa.ArrowInvalid:
        return False
    return True


def _to_sql_type(arrow_type: Any, casts: Sequence[str], leaf_indexes: Iterator[int]) -> str:
    """Convert an Arrow type, which may be nested, to a SQL type.

    The list `casts` gives the SQL type to use for each innermost field. If an entry is empty, the field gets the type
    that DuckDB would give it.
    """
    if nesting := get_nesting_kind(arrow_type):
        inner = [
            (field.name, _to_sql_type(field.type, casts, leaf_indexes))
            for field in get_child_fields(arrow_type)
        ]
        return format_nested_type(nesting, inner, arrow_type.list_size if nesting == "array" else None)
    if cast := casts[next(leaf_indexes)]:
        return cast
    arrow_type = arrow_type.value_type if pa.types.is_dictionary(arrow_type) else arrow_type
    if pa.types.is_decimal(arrow_type):
        return f"DECIMAL({arrow_type.precision}, {arrow_type.scale})"
    arrow_type = (
        pa.int32()
        if pa.types.is_null(arrow_type)
        else pa.float32()
        if pa.types.is_float16(arrow_type)
        else arrow_type
    )
    return str(_get_conversion_database().from_arrow(pa.table({"x": pa.nulls(0, arrow_type)})).types[0])


def evaluate_sql_expression(expression: str, array: Any) -> Any:
    """Evaluate a SQL expression in DuckDB with `array` as the column `x`, and return the resulting values."""
    return (
        pa.table(_get_conversion_database().from_arrow(pa.table({"x": array})).select(expression))
        .column(0)
        .combine_chunks()
    )


@functools.cache
def _get_conversion_database() -> Any:
    """Return the cached DuckDB connection that is used for type conversions. It never runs an agent's SQL."""
    settings = {"threads": 1, "autoinstall_known_extensions": False}
    return importlib.import_module("duckdb").connect(config=settings)
