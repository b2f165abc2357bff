"""Reads and overwrites an episode's export directly in its store, without a governed step."""

from __future__ import annotations

import json
import pickle
import shutil
from contextlib import closing, contextmanager
from pathlib import Path

import duckdb
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq

import comity
from command_line import run_comity
from data_flow.exploration.combinations import CUSTOM_STORES, FILE_STORES
from data_flow.exploration.layout import Layout
from data_flow.exploration.sample_data import build_list_table, build_source_table, to_pandas, write_text_file
from data_flow.stores import read_rows
from file_contents import extract_searchable_text
from warehouses import create_warehouse

PARTITION_COLUMN = "comity_partition"
POSTGRESQL_TYPES = {
    "double": "float8",
    "float": "float4",
    "string": "text",
    "int64": "bigint",
    "date32[day]": "date",
    "list<item: string>": "text[]",
}


def connect(layout: Layout):
    """Return a context manager for a connection to the episode's SQL database."""
    if layout.combination.warehouse == "postgresql":
        return create_warehouse("postgresql").connection()
    # DuckDB requires the same configuration as in Dagster's connections, which stay open after an error.
    return closing(duckdb.connect(layout.database, config={"custom_user_agent": "dagster"}))


@contextmanager
def _open_cursor(layout: Layout):
    with connect(layout) as database, closing(database.cursor()) as cursor:
        yield cursor
        database.commit()


def create_landing_table(layout: Layout) -> None:
    """Copy the source's rows to the table that SQL steps select from."""
    replace_table(layout, "landing", read_source(layout))


def read_source(layout: Layout) -> pa.Table:
    if layout.has_filtered_source:
        return pq.read_table(layout.source_file)
    return build_source_table(layout.combination)


def write_list_files(
    layout: Layout, lists: dict[str, list], suffix: str = "", *, in_place: bool = False
) -> None:
    """Write the lists as another system delivers them, or over the files that a governed step has written."""
    for role, ids in lists.items():
        path = layout.get_list_file(role + suffix)
        if not in_place:
            path.unlink(missing_ok=True)
        if path.suffix == ".csv":
            build_list_table(ids).to_csv(path, index=False)
        else:
            build_list_table(ids).to_parquet(path)


def replace_table(layout: Layout, role: str, table: pa.Table) -> None:
    drop_table(layout, role)
    relation = layout.get_relation(role)
    with _open_cursor(layout) as cursor:
        cursor.execute(f"CREATE SCHEMA IF NOT EXISTS {layout.schema}")
        if layout.combination.warehouse != "postgresql":
            cursor.from_arrow(table).create(relation)
            return
        columns = [f"{field.name} {POSTGRESQL_TYPES.get(str(field.type), 'jsonb')}" for field in table.schema]
        cursor.execute(f"CREATE TABLE {relation} ({', '.join(columns)})")
        for row in table.to_pylist():
            values = [json.dumps(value) if isinstance(value, dict) else value for value in row.values()]
            cursor.execute(f"INSERT INTO {relation} VALUES ({', '.join(['%s'] * len(values))})", values)


def convert_to_rows(value: object) -> list[dict]:
    if isinstance(value, pd.DataFrame):
        return value.astype(object).where(value.notna(), None).to_dict("records")
    if isinstance(value, pl.DataFrame):
        return value.to_dicts()
    # In audit mode, an IO manager stores whatever the step returned, even a reference to a file.
    return [] if isinstance(value, comity.WrittenFile) else value.to_pylist()


def read_export(layout: Layout) -> dict[str, list[dict]]:
    """Return the stored rows of each partition."""
    if layout.combination.store in (*FILE_STORES, *CUSTOM_STORES):
        return {partition: _read_file(layout, partition) for partition in layout.partitions}
    rows = read_table(layout, "export")
    if layout.partitions == [""]:
        return {"": rows}
    return {key: [row for row in rows if row["region"] == key] for key in layout.partitions}


def _read_file(layout: Layout, partition: str) -> list[dict]:
    path = layout.get_export_file(partition)
    if not path.is_file():
        return []
    if layout.combination.store in CUSTOM_STORES:
        return convert_to_rows(pickle.loads(path.read_bytes()))  # noqa: S301  the test's own file
    if layout.combination.sealing == "on":
        path = _decrypt_copy(layout, path)
    return read_rows(path)


def _decrypt_copy(layout: Layout, path: Path) -> Path:
    folder = layout.scratch / "decrypted"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for file in path.parent.glob(f"{path.name}*"):
        shutil.copy(file, folder)
    run_comity("key", "unseal", folder, "--backup", layout.root / "first.backup", status=None)
    return folder / path.name


def _find_relation_kind(cursor, layout: Layout, role: str) -> str | None:
    """Return `TABLE` or `VIEW`, or `None` if the relation doesn't exist."""
    cursor.execute(
        "SELECT replace(table_type, 'BASE ', '') FROM information_schema.tables"
        f" WHERE table_schema = '{layout.schema}' AND table_name = '{layout.get_table(role)}'"
    )
    row = cursor.fetchone()
    return row[0] if row else None


def read_table(layout: Layout, role: str) -> list[dict]:
    with _open_cursor(layout) as cursor:
        if not _find_relation_kind(cursor, layout, role):
            return []
        cursor.execute(f"SELECT * FROM {layout.get_relation(role)}")
        names = [column[0] for column in cursor.description]
        rows = [dict(zip(names, row, strict=True)) for row in cursor.fetchall()]
    # The view of Comity's DuckDB store adds the partition key.
    for row in rows:
        row.pop(PARTITION_COLUMN, None)
    return rows


def read_raw_files(layout: Layout) -> list[str]:
    """Return all bytes of the export's current files, including metadata and statistics."""
    if layout.combination.store not in (*FILE_STORES, *CUSTOM_STORES):
        return []
    paths = [layout.get_export_file(partition) for partition in layout.partitions]
    return [extract_searchable_text(path) for path in paths if path.is_file()]


def overwrite_export(layout: Layout, table: pa.Table) -> None:
    """Replace the export, or its last partition if it is stored in files, with unrestricted rows."""
    store = layout.combination.store
    if store not in (*FILE_STORES, *CUSTOM_STORES):
        if layout.uses_dbt:
            table = table.append_column("visit", table["note"])
        replace_table(layout, "export", table)
        return
    path = layout.get_export_file(layout.partitions[-1])
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    if store == "parquet":
        pq.write_table(table, path)
    elif store == "csv":
        write_text_file(table, path, "csv_file")
    else:
        to_pandas(table).to_pickle(path)


def drop_table(layout: Layout, role: str) -> None:
    with _open_cursor(layout) as cursor:
        if kind := _find_relation_kind(cursor, layout, role):
            cursor.execute(f"DROP {kind} {layout.get_relation(role)}")
