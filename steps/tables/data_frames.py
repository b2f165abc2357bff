"""Converts a step's input to pandas, Arrow, Polars, or a DuckDB relation, selects columns, and combines partitions.

A table's *kind* is its Python class, such as `pandas.DataFrame`. The kind that a step returned is saved in the schema
metadata, so a downstream step without type annotations receives the same kind. Polars and DuckDB are imported only if a
step requests their tables.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import copy
import importlib
import importlib.util
import logging
import sys
import typing
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

import msgspec

from comity.steps.tables.arrow import Table, convert_to_arrow, is_table_source, pd, redact_errors
from comity.steps.tables.category_order import cast_categories_to_enums, unify_partition_categories
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.frame_layout import FrameLayout, read_layout, with_layout
from comity.steps.tables.pandas_types import TABLE_KIND_KEY, get_schema_metadata, pa, to_original_frame
from comity.steps.tables.parquet_batches import (
    ParquetTable,
    to_batch_reader,
    to_duckdb_relation,
    to_lazy_frame,
)
from comity.steps.tables.parquet_types import apply_type_hints, unify_categories

PANDAS: Final = "pandas.DataFrame"
ARROW: Final = "pyarrow.Table"
POLARS: Final = "polars.DataFrame"
POLARS_LAZY: Final = "polars.LazyFrame"
RELATION: Final = "duckdb.DuckDBPyRelation"
READER: Final = "pyarrow.RecordBatchReader"
AS_STORED: Final = "comity/as_stored"
"""Internal. Marks an input that needs the table in its stored form, because converting it to pandas would lose
types."""

_KINDS: Final = (PANDAS, ARROW, READER, POLARS, POLARS_LAZY, RELATION)
"""The supported table kinds. Each is the name of a class in a library that a step may have imported."""
_LAZY_CONVERTERS: Final[Mapping[str, Callable[[ParquetTable], object]]] = {
    POLARS_LAZY: to_lazy_frame,
    RELATION: to_duckdb_relation,
    READER: to_batch_reader,
}
"""Converters for the table kinds that read rows from the file lazily."""

log = logging.getLogger("comity")


def _log_warning(message: str) -> None:
    log.warning("Comity: %s", message)


def is_lazy(value: object) -> bool:
    """Check whether a table may defer computing its rows until it is read, as a DuckDB relation does."""
    return is_table_source(value) and not isinstance(value, (pd.DataFrame, pa.Table))


def get_default_table_kind(value: object) -> str:
    """Return the kind (class name) in which a downstream step receives this table if it doesn't request a kind.

    A DuckDB relation is valid only while its connection is open, so the downstream step gets a pandas DataFrame
    instead.
    """
    kind = get_table_kind_for_class(type(value))
    if kind == READER:
        # A reader can be consumed only once, but the downstream step may need the rows twice.
        return ARROW
    return kind if kind in (ARROW, POLARS, POLARS_LAZY) else PANDAS


def with_table_kind[T](table: T, kind: str) -> T:
    """Return the table with its kind (class name) saved in the schema metadata.

    pandas is the default kind, and is represented by having no entry.
    """
    untyped: Any = table
    metadata = {
        key: value for key, value in get_schema_metadata(untyped.schema).items() if key != TABLE_KIND_KEY
    }
    metadata |= {TABLE_KIND_KEY: kind.encode()} if kind != PANDAS else {}
    return cast("T", untyped.replace_schema_metadata(metadata))


def with_default_pandas_kind(table: Table) -> Table:
    """Record in an Arrow table's metadata that the table came from pandas, unless another origin is recorded.

    The metadata normally names the Python class that the step returned, such as `polars.DataFrame`. Stored files omit
    that entry for pandas, which is the default, so this function puts it back.
    """
    return table.replace_schema_metadata(
        {TABLE_KIND_KEY: PANDAS.encode(), **get_schema_metadata(table.schema)}
    )


@dataclass(frozen=True, slots=True)
class RequestedTableType:
    """The type of table that a step wants for an input, based on its type annotation and column selection.

    Attributes:
        kind: the name of the table class in the annotation, such as `pandas.DataFrame`. The class may be wrapped in
            `Optional` or `dict`. If this is `None`, the step gets the class that the upstream step returned.
        by_partition: whether the annotation requests a mapping from partition to table.
        columns: the columns that the step reads, or `None` for all columns.
    """

    kind: str | None
    by_partition: bool
    columns: Sequence[str] | None

    @classmethod
    def from_annotation(cls, annotation: object, columns: Sequence[str] | None) -> RequestedTableType:
        """Determine the requested table type from an input's type annotation."""
        classes = list(_iter_annotation_classes(annotation))
        kind = next((kind for part in classes if (kind := get_table_kind_for_class(part)) is not None), None)
        by_partition = any(isinstance(part, type) and issubclass(part, Mapping) for part in classes)
        return cls(kind, by_partition, columns)

    @property
    def is_single_table(self) -> bool:
        """Whether the annotation requests a single table, in which case multiple partitions are concatenated."""
        return self.kind is not None and not self.by_partition

    def convert_table(self, table: object) -> object:
        """Convert an Arrow or pandas table to the requested kind, with only the requested columns.

        Raises:
            `UnwritableError`: if a requested column is missing from the table.
        """
        selected = table if self.columns is None else _select_columns(table, self.columns)
        return convert_to_kind(selected, self.kind or _read_saved_table_kind(table))

    def combine_partitions(
        self, tables: Sequence[object], warn: Callable[[str], object] = _log_warning
    ) -> object:
        """Concatenate the tables of several partitions, in order, into one table of the requested kind.

        `warn` receives a message for each column of ordered categories whose order the partitions don't determine.

        Raises:
            `UnwritableError`: if a column's type differs between partitions, or a requested column is missing.
        """
        arrow_tables = (
            table.read_all() if isinstance(table, ParquetTable) else convert_to_arrow(table)
            for table in tables
        )
        joined, unordered = _concat_losslessly(list(arrow_tables))
        for name in unordered:
            if self.columns is None or name in self.columns:
                warn(
                    f"Column {name!r} was read without the order of its categories, because its partitions list"
                    " different categories, which don't determine a single order. An export lists only the"
                    " categories that its rows use. Set the order again before you sort or compare the values."
                )
        return self.convert_table(joined)


def _read_saved_table_kind(table: Any) -> str:
    """Return the name of the table class, such as `polars.DataFrame`, that is saved in a table's metadata.

    Falls back to `pandas.DataFrame` if no class is saved, or if the saved class isn't available in this process.
    """
    metadata = {} if isinstance(table, pd.DataFrame) else get_schema_metadata(table.schema)
    kind = metadata.get(TABLE_KIND_KEY, b"").decode(errors="replace")
    is_available = kind == ARROW or (kind in (POLARS, POLARS_LAZY) and importlib.util.find_spec("polars"))
    return kind if is_available else PANDAS


@redact_errors
def snapshot_table(table: object) -> Table:
    """Return a deep copy of a table, as an Arrow table.

    Without the copy, Arrow would share memory with a data frame that the step's code can still modify.
    """
    return copy.deepcopy(convert_to_arrow(table))


def convert_to_kind(table: object, kind: str) -> object:
    """Convert an Arrow table, a `ParquetTable`, or a pandas DataFrame to the table class that `kind` specifies."""
    if kind == AS_STORED:
        return with_default_pandas_kind(table) if isinstance(table, pa.Table) else table
    if isinstance(table, ParquetTable):
        lazy = _LAZY_CONVERTERS[kind](table) if kind in _LAZY_CONVERTERS else None
        if lazy is not None:
            return lazy
        table = table.read_all()
    if kind == PANDAS:
        return table if isinstance(table, pd.DataFrame) else redact_errors(to_original_frame)(table)
    if isinstance(table, pd.DataFrame):
        table = pa.Table.from_pandas(table, preserve_index=False)
    table = with_table_kind(table, PANDAS)
    if kind in (ARROW, READER):
        untyped: Any = table
        return apply_type_hints(untyped) if kind == ARROW else untyped.to_reader()
    if kind == RELATION:
        relation = importlib.import_module("duckdb").connect().from_arrow(table)
        return cast_categories_to_enums(relation, cast("Any", table).schema, lambda _: [table])
    frame = _convert_to_polars(table)
    return frame.lazy() if kind == POLARS_LAZY else frame


def disable_disk_spill[T](value: T) -> T:
    """Stop DuckDB from spilling data to disk if `value` is a DuckDB relation. Return `value` in either case.

    This is used for inputs that contain sealed data.
    """
    if get_table_kind_for_class(type(value)) == RELATION:
        cast("Any", value).query("sealed", "SET temp_directory = ''")
    return value


def concat_partition_tables(tables: Sequence[Table]) -> Table:
    """Concatenate the Arrow tables of several partitions, promoting their columns to common types.

    If a column has no values in a partition, its type there may be only a placeholder, so it doesn't affect the result.

    Raises:
        ArrowException: if a column has incompatible types.
    """
    value_types: dict[str, set[Any]] = defaultdict(set)
    for table in tables:
        for field, column in zip(table.schema, table.columns, strict=True):
            if column.null_count < len(column):
                value_types[field.name].add(field.type)

    def clear_placeholder_types(table: Table) -> Table:
        for position, field in enumerate(table.schema):
            if value_types[field.name] and field.type not in value_types[field.name]:
                table = table.set_column(position, field.name, pa.nulls(len(table)))
        return table

    def cast_timestamps_to_microseconds(table: Table) -> Table:
        for position, field in enumerate(table.schema):
            if field.name in in_microseconds and pa.types.is_timestamp(field.type):
                table = table.set_column(
                    position, field.name, table[position].cast(pa.timestamp("us", field.type.tz))
                )
        return table

    try:
        return pa.concat_tables(map(clear_placeholder_types, tables), promote_options="permissive")
    except pa.ArrowInvalid:
        # Arrow picks the finer unit, but nanoseconds can't represent the year 9999. Retry in microseconds. The cast
        # fails if it would lose precision.
        fields = (field for table in tables for field in table.schema)
        in_microseconds = {field.name for field in fields if getattr(field.type, "unit", "") == "us"}
        return pa.concat_tables(
            map(cast_timestamps_to_microseconds, map(clear_placeholder_types, tables)),
            promote_options="permissive",
        )


@redact_errors
def _select_columns(table: Any, columns: Sequence[str]) -> Any:
    names = list(table.columns if isinstance(table, (pd.DataFrame, ParquetTable)) else table.column_names)
    if missing := [name for name in columns if name not in names]:
        raise build_unwritable_error(
            "column_missing",
            f"The input's `columns` setting lists {missing[0]!r}, but the table has no such column.",
            column=str(missing[0]),
        )
    return table[list(columns)] if isinstance(table, pd.DataFrame) else table.select(list(columns))


@redact_errors
def _concat_losslessly(tables: Sequence[Table]) -> tuple[Table, list[str]]:
    """Return the concatenated partitions, and the names of the columns whose categories have lost their order."""
    if not tables:
        return pa.table({}), []
    try:
        return _concat_or_raise(tables)
    except pa.ArrowException:
        name = _find_incompatible_column(tables)
    raise build_unwritable_error(
        "partitions_not_mapped",
        f"Cannot combine the partitions into one table, because the type differs between them in {name}."
        " Annotate the input as a dict of tables, and combine them in your function.",
    )


def _concat_or_raise(tables: Sequence[Table]) -> tuple[Table, list[str]]:
    joined, unordered = unify_partition_categories(concat_partition_tables(tables), tables)
    for table in tables:
        for field in table.schema:
            _require_lossless_cast(table.column(field.name), joined.schema.field(field.name).type)
    return with_layout(joined.combine_chunks(), _merge_layouts(tables)), unordered


def _find_incompatible_column(tables: Sequence[Table]) -> str:
    """Describe the first column whose partitions can't be concatenated, for an error message."""
    for name in dict.fromkeys(name for table in tables for name in table.column_names):
        try:
            _concat_or_raise([table.select([name]) for table in tables if name in table.column_names])
        except pa.ArrowException:
            return f"column {name!r}"
    return "a column"


def _merge_layouts(tables: Sequence[Table]) -> FrameLayout | None:
    """Build one description of the original pandas index and column labels for several partitions' tables.

    Each table has its own description in its metadata. The result is the first table's description, extended with the
    column labels of all the others, because a pivot table can have different labels in each partition.
    """
    layouts = [layout for table in tables if (layout := read_layout(table.schema))]
    labels = {name: parts for layout in layouts for name, parts in layout.labels.items()}
    return msgspec.structs.replace(layouts[0], labels=labels) if layouts else None


def _require_lossless_cast(column: Any, target_type: Any) -> None:
    """Raise `ArrowInvalid` if casting a column to `target_type` would turn text into bytes or round decimals."""
    if column.null_count == len(column):
        return
    if pa.types.is_decimal(column.type) and pa.types.is_floating(target_type):
        if not column.cast(target_type).cast(column.type).equals(column):
            raise pa.ArrowInvalid("rounded")
    elif pa.types.is_string(column.type) and pa.types.is_binary(target_type):
        raise pa.ArrowInvalid("merging the column types would convert text to bytes")


def _convert_to_polars(table: Table) -> Any:
    polars: Any = importlib.import_module("polars")
    frame = polars.from_arrow(table)
    for field in table.schema:
        if (kind := _find_enum_type(polars, table.column(field.name))) is not None:
            frame = frame.with_columns(polars.col(field.name).cast(kind))
    return frame


def _find_enum_type(polars: Any, column: Any) -> Any:
    """Return a Polars `Enum` type for a column of ordered categories (or lists of them), or `None` for other columns.

    Without an `Enum`, Polars would lose the order of the categories.
    """
    kind = column.type
    if (pa.types.is_list(kind) or pa.types.is_large_list(kind)) and "ordered=1" in str(kind):
        inner = _find_enum_type(
            polars, pa.chunked_array([chunk.values for chunk in column.chunks], kind.value_type)
        )
        return None if inner is None else polars.List(inner)
    if pa.types.is_dictionary(kind) and kind.ordered and pa.types.is_string(kind.value_type):
        return polars.Enum(unify_categories(column).dictionary.to_pylist())
    return None


def _iter_annotation_classes(annotation: object) -> Iterator[object]:
    yield typing.get_origin(annotation) or annotation
    for argument in typing.get_args(annotation):
        yield from _iter_annotation_classes(argument)


def get_table_kind_for_class(value: object) -> str | None:
    """Return the name of the supported table class that `value` is or subclasses, or `None` if there is none.

    The name is a table kind, such as `"pandas.DataFrame"`.
    """
    if not isinstance(value, type):
        return None
    for kind in _KINDS:
        library, _, name = kind.partition(".")
        if library in sys.modules and issubclass(value, getattr(sys.modules[library], name)):
            return kind
    return None
