"""Finds the columns and rows in any value, file, or directory, so that data in a project's own store can be checked.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, cast

from comity.steps.tables import csv_cells
from comity.steps.tables.arrow import Table, get_column_names, is_batch_reader, is_lazy_frame, pa, pd
from comity.steps.tables.formats import FileFormatError, is_spark_batch_frame, is_spark_class, is_table
from comity.steps.tables.open_file import AnyPath, iter_named_files
from comity.steps.tables.parquet_reader import ParquetReader

_PARQUET_MAGIC: Final = b"PAR1"
_LAKE_METADATA_FOLDERS: Final = ("_delta_log/", "metadata/")
"""The metadata directories of Delta and Iceberg. Those formats also retain files that are no longer part of the table.
"""


@dataclasses.dataclass(frozen=True, slots=True)
class InspectedTable:
    """A uniform, lazy view of a table that was found in a Python value, a file, or a directory.

    Attributes:
        count_rows: a function that returns the number of rows.
        read_columns: a function that returns the given columns as one or more tables. A table omits any columns that
            its file doesn't have.
        spark_frame: the Spark data frame that contains the rows, if any. In that case, `read_columns` can't be used.
        get_schemas: a function that returns the tables' schemas, if they are known without reading the rows.
    """

    names: Sequence[str]
    count_rows: Callable[[], int]
    read_columns: Callable[[Sequence[str]], Iterable[Table]]
    spark_frame: Any = None
    get_schemas: Callable[[], Iterable[Any]] | None = None


def find_column_names(value: Any) -> list[str] | None:
    """Return the column names of a table, of rows with named fields, or of a collection of tables.

    The result is `None` for any other value. Named index levels count as columns. No rows are computed.
    """
    if isinstance(value, pd.DataFrame):
        return [*(str(name) for name in value.index.names if name is not None), *get_column_names(value)]
    if is_lazy_frame(value) or is_batch_reader(value):
        return list(value.collect_schema().names() if is_lazy_frame(value) else value.schema.names)
    if is_table(value) or (is_spark_class(value.__class__) and hasattr(value.__class__, "columns")):
        return get_column_names(value)
    if is_columnar_dict(value):
        return list(value)
    if isinstance(value, Mapping):
        return _merge_column_names(map(find_column_names, cast("Mapping[object, object]", value).values()))
    if type(value) in (list, tuple):
        return _merge_column_names(map(_get_row_field_names, value))
    return None


def is_columnar_dict(value: Any) -> bool:
    """Check whether a value is a dict that maps column names to equal-length lists of values."""
    if type(value) is not dict or not value:
        return False
    columns = cast("dict[object, Any]", value)
    return (
        all(isinstance(name, str) and isinstance(cells, (list, tuple)) for name, cells in columns.items())
        and len({len(cells) for cells in columns.values()}) == 1
    )


def _get_row_field_names(row: Any) -> Sequence[str] | None:
    row_type: Any = row.__class__
    if isinstance(row, Mapping):
        return list(map(str, cast("Mapping[object, object]", row)))
    if dataclasses.is_dataclass(row_type):
        return [*(field.name for field in dataclasses.fields(row_type)), *getattr(row, "__dict__", ())]
    if hasattr(row_type, "model_fields"):
        return [name for name, _ in row]
    return find_column_names(row) if is_table(row) else getattr(row_type, "_fields", None)


def _merge_column_names(name_lists: Iterable[Sequence[str] | None]) -> list[str] | None:
    union: dict[str, None] = {}
    for names in name_lists:
        if names is None:
            return None
        union.update(dict.fromkeys(names))
    return list(union)


def inspect_table_value(value: Any) -> InspectedTable | None:
    """Return an `InspectedTable` for a value that a store loaded, or `None` if the value contains no table.

    If the value is a path, the files at that path are inspected.
    """
    if isinstance(value, os.PathLike):
        return inspect_table_path(Path(cast("os.PathLike[str]", value)))
    is_dataset = hasattr(value.__class__, "to_batches") and hasattr(value.__class__, "to_table")
    names = list(value.schema.names) if is_dataset else find_column_names(value)
    if names is None:
        return None

    @cache
    def load_table() -> Any:
        if is_spark_class(value.__class__):
            raise TypeError("cannot load the whole table into memory, because Spark rows are never collected")
        if isinstance(value, pd.DataFrame):
            levels = [name for name in value.index.names if name is not None and name not in value.columns]
            return (value.reset_index(levels) if levels else value).rename(columns=str)
        return pa.table(value) if is_table(value) or is_batch_reader(value) else pd.DataFrame(value)

    def read_columns(selected: Sequence[str]) -> list[Table]:
        if is_dataset or is_lazy_frame(value):
            return [
                value.to_table(list(selected)) if is_dataset else pa.table(value.select(selected).collect())
            ]
        table = load_table()
        if isinstance(table, pd.DataFrame):
            return [pa.table({name: convert_series_to_arrow(table[name]) for name in selected})]
        return [table.select(selected)]

    def count_rows() -> int:
        return (
            sum(map(len, read_columns(names[:1])))
            if is_dataset or is_lazy_frame(value)
            else len(load_table())
        )

    def get_schemas() -> list[Any]:
        return [value.schema if is_dataset else pa.table(value.head(0).collect()).schema]

    if is_spark_batch_frame(value):
        return InspectedTable(names, cache(value.count), read_columns, value)
    return InspectedTable(
        names,
        count_rows,
        read_columns,
        get_schemas=get_schemas if is_dataset or is_lazy_frame(value) else None,
    )


def attach_row_counter(value: Any) -> tuple[Any, Callable[[], int] | None]:
    """Set up a row count for a lazy table, without consuming the rows before they are written.

    Returns a pair: the table to write in place of `value`, and a function to call after the write to get the row count.
    The function is `None` if `value` contains no table.
    """
    if not is_batch_reader(value):
        inspected = inspect_table_value(value)
        return value, None if inspected is None else inspected.count_rows
    sizes = list[int]()

    def count_batch(batch: Any) -> Any:
        sizes.append(len(batch))
        return batch

    # A reader can be consumed only once, and the writer may not read all of it, so count the remainder too.
    reader = pa.RecordBatchReader.from_batches(value.schema, map(count_batch, value))
    return reader, cache(lambda: sum(sizes) + sum(map(len, value)))


def convert_series_to_arrow(column: Any) -> Any:
    """Convert a pandas column to an Arrow array, falling back to strings if its values have no common type."""
    try:
        return pa.array(column, from_pandas=True)
    except (pa.ArrowException, OverflowError):
        # Older and newer rows may have different types.
        return pa.array(column.astype(str), pa.string(), mask=column.isna().to_numpy())


def inspect_table_path(path: AnyPath, *, csv: bool = True) -> InspectedTable | None:
    """Return an `InspectedTable` for a file, or for all files in a directory.

    The result is `None` unless every data file is Parquet, or CSV with unambiguous columns if `csv` is true.
    """
    files: list[tuple[Callable[[Sequence[str]], Table], Sequence[str], dict[str, str]]] = []
    rows, schemas = 0, list[Any]()
    with contextlib.suppress(OSError, pa.ArrowException, ValueError, FileFormatError):
        for relative_name, file in iter_named_files(path):
            if relative_name.startswith(_LAKE_METADATA_FOLDERS):
                return None
            with file.open("rb") as stream:
                is_parquet = stream.read(len(_PARQUET_MAGIC)) == _PARQUET_MAGIC
                reader = ParquetReader(stream) if is_parquet else None
            if reader is not None:
                schemas.append(reader.footer_schema)
                columns, count = schemas[-1].names, reader.rows
            elif csv and file.suffix.lower() == ".csv":
                table = _read_csv_columns(file, None)
                columns, count = table.column_names, table.num_rows
            elif relative_name and file.name.startswith(("_", ".")):
                # Skip the writer's marker and checksum files, such as `_SUCCESS`.
                continue
            else:
                return None
            # A Hive-style directory name, such as `country=NO`, supplies the value of a column.
            keys = dict(part.split("=", 1) for part in relative_name.split("/")[:-1] if "=" in part)
            files.append(
                (partial(_read_parquet_columns if is_parquet else _read_csv_columns, file), columns, keys)
            )
            rows += count

        def read_columns(selected: Sequence[str]) -> Iterator[Table]:
            for read, file_columns, keys in files:
                table = read([name for name in selected if name in file_columns])
                for name in (name for name in selected if name in keys and name not in file_columns):
                    table = table.append_column(name, pa.repeat(keys[name], table.num_rows))
                yield table

        names = _merge_column_names([*columns, *keys] for _, columns, keys in files)
        return (
            InspectedTable(names or (), lambda: rows, read_columns, get_schemas=lambda: schemas)
            if files
            else None
        )
    return None


def _read_parquet_columns(file: AnyPath, names: Sequence[str]) -> Table:
    with file.open("rb") as stream:
        return ParquetReader(stream).read(list(names))


def _read_csv_columns(file: AnyPath, names: Sequence[str] | None) -> Table:
    from comity.steps.tables.csv_normalization import convert_to_utf8_with_commas

    with file.open("rb") as stream:
        frame = csv_cells.read_string_frame(convert_to_utf8_with_commas(stream.read()))
    table = pa.table({name: convert_series_to_arrow(frame[name]) for name in frame.columns})
    return table if names is None else table.select(names)
