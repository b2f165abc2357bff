"""Finds the columns and rows in any value, file or folder, so that a project's own store can be checked.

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
from comity.steps.tables.formats import is_spark_batch_frame, is_spark_class, is_table
from comity.steps.tables.open_file import AnyPath, iter_named_files
from comity.steps.tables.parquet_reader import ParquetReader

_PARQUET_MAGIC: Final = b"PAR1"
_LAKE_METADATA_FOLDERS: Final = ("_delta_log/", "metadata/")
"""Folders of Delta and Iceberg. Their tables also keep files that are no longer a part of the table."""


@dataclasses.dataclass(frozen=True, slots=True)
class InspectedTable:
    """A table.

    Attributes:
        rows: counts the rows.
        parts: gives the rows of some columns. A part lacks the columns that its file lacks.
        frame: the data frame of Spark that has the rows, if there is one. It gives no parts.
        schemas: gives the types of the parts, if they are known without the rows.
    """

    names: Sequence[str]
    count_rows: Callable[[], int]
    read_columns: Callable[[Sequence[str]], Iterable[Table]]
    spark_frame: Any = None
    get_schemas: Callable[[], Iterable[Any]] | None = None


def find_column_names(value: Any) -> list[str] | None:
    """The names of the columns of a table, of rows with named fields, or of several tables; None for other values.

    A named index counts as columns. Nothing is computed.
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
    """Whether a value is a dict with a list of cells for each column."""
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
    """The table in a value that a store has loaded; None if it has none. A path leads to its files."""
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
    """A lazy value for a writer, and a function that counts its rows afterwards; None if the value has no table."""
    if not is_batch_reader(value):
        inspected = inspect_table_value(value)
        return value, None if inspected is None else inspected.count_rows
    sizes = list[int]()

    def count_batch(batch: Any) -> Any:
        sizes.append(len(batch))
        return batch

    # A reader gives its rows once, and the writer may leave some of them.
    reader = pa.RecordBatchReader.from_batches(value.schema, map(count_batch, value))
    return reader, cache(lambda: sum(sizes) + sum(map(len, value)))


def convert_series_to_arrow(column: Any) -> Any:
    """A column of pandas in Arrow; as texts if its cells have no common type."""
    try:
        return pa.array(column, from_pandas=True)
    except (pa.ArrowException, OverflowError):
        # Old and new rows may differ in their type.
        return pa.array(column.astype(str), pa.string(), mask=column.isna().to_numpy())


def inspect_table_path(path: AnyPath, *, csv: bool = True) -> InspectedTable | None:
    """The table in a file, or in all files of a folder; None unless each file is Parquet or, with `csv`, CSV."""
    files: list[tuple[Callable[[Sequence[str]], Table], Sequence[str], dict[str, str]]] = []
    rows, schemas = 0, list[Any]()
    with contextlib.suppress(OSError, pa.ArrowException, ValueError):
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
                # Marks and checksums of the writer, such as `_SUCCESS`.
                continue
            else:
                return None
            # A folder such as `country=NO` holds the value of a column.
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
