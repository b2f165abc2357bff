"""Lists the tables that the data leak test changes outside Comity, and provides direct access to them.

These tables are separate from the exports in `stores`, whose data is only ever written by governed steps.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import duckdb
import pandas as pd

from data_flow.oracle import PEOPLE, build_person_row
from data_flow.stores import read_rows

DATABASE = "tables.duckdb"


@dataclass(frozen=True)
class StoredTable:
    """An asset in `table_project`.

    Attributes:
        prefix: the asset key without its last segment.
        store: `pickle` for Dagster's default IO manager, `files` for Comity's, `duckdb` for a declared table, or
            `external` for a file that no step writes.
        source: the table that it is derived from, if that table is in `STORED_TABLES` too.
        is_hashed: whether its records have a content hash.
        member: the organization that stores it.
    """

    prefix: str
    store: str
    source: str = ""
    is_hashed: bool = True
    member: str = "clinic"

    @property
    def is_export(self):
        return self.prefix.startswith("out/")


STORED_TABLES = {
    "landed": StoredTable("raw", "external"),
    "staged": StoredTable("mid", "pickle"),
    "large": StoredTable("mid", "duckdb", is_hashed=False),
    "pickle": StoredTable("out/stored", "pickle", "staged"),
    "parquet": StoredTable("out/stored", "files", "landed"),
    "hashed": StoredTable("out/stored", "duckdb", "large"),
    "unhashed": StoredTable("out/stored", "duckdb", "large", is_hashed=False),
    "derived": StoredTable("up", "pickle", member="institute"),
}
"""`derived` is the institute's table, which it derives from the clinic's `out/files`."""
EXPORTED_TABLES = [name for name, table in STORED_TABLES.items() if table.is_export]


def _find_person(row):
    """Return the original values of the person in `row`, who is identified by the start of the `note` value."""
    return next(person for person in map(build_person_row, PEOPLE) if row["note"].startswith(person["note"]))


def _add_everyone(rows):
    present = {_find_person(row)["note"] for row in rows}
    absent = (person for person in map(build_person_row, PEOPLE) if person["note"] not in present)
    return rows + [rows[0] | {"note": person["note"], "pid": person["pid"]} for person in absent]


EDITS = {
    "remove a row": lambda rows: rows[1:] or rows,
    "add the email column": lambda rows: [row | {"email": _find_person(row)["email"]} for row in rows],
    "add a contact column": lambda rows: [row | {"contact": _find_person(row)["email"]} for row in rows],
    "add emails to notes": lambda rows: [
        row | {"note": "{note} {email}".format(**_find_person(row))} for row in rows
    ],
    "use real ids": lambda rows: [row | {"pid": _find_person(row)["pid"]} for row in rows],
    "add everyone": _add_everyone,
    "delete": lambda rows: [],
}
"""The changes that someone makes to a table by hand, as functions from its rows to its new rows."""


class TableFiles:
    """Direct access to the stored tables of one deployment.

    Attributes:
        names: for each table in `STORED_TABLES`, the last segment of its current asset key.
    """

    def __init__(self, directory):
        self.directory = directory
        self.names = {name: name for name in STORED_TABLES}

    def get_asset(self, table):
        return f"{STORED_TABLES[table].prefix}/{self.names[table]}"

    def get_relation(self, table):
        return f"{_get_schema(table)}.{self.names[table]}"

    def read(self, table):
        if STORED_TABLES[table].store != "duckdb":
            return read_rows(self._get_path(table))
        with self.connect() as database, suppress(duckdb.CatalogException):
            return database.table(self.get_relation(table)).to_arrow_table().to_pylist()
        return []

    def connect(self):
        # DuckDB requires the same configuration as in Dagster's connections, which stay open after an error.
        return duckdb.connect(self.directory / DATABASE, config={"custom_user_agent": "dagster"})

    def write(self, table, rows):
        """Replace a table's rows, or delete the table if `rows` is empty."""
        path = self._get_path(table)
        store = STORED_TABLES[table].store
        frame = pd.DataFrame(rows)
        path.parent.mkdir(parents=True, exist_ok=True)
        if store == "duckdb":
            self._write_database_table(table, frame)
        elif not rows:
            path.unlink(missing_ok=True)
        elif store == "pickle":
            frame.to_pickle(path)
        else:
            frame.to_parquet(path)

    def rename(self, table):
        """Switch a table between its two names, and move its data along."""
        path = self._get_path(table)
        old = self.names[table]
        has_data = bool(self.read(table))
        self.names[table] = f"{table}_v2" if old == table else table
        if has_data and STORED_TABLES[table].store == "duckdb":
            with self.connect() as database:
                # An earlier rename may have left an empty table behind.
                database.execute(f"DROP TABLE IF EXISTS {self.get_relation(table)}")
                database.execute(f"ALTER TABLE {_get_schema(table)}.{old} RENAME TO {self.names[table]}")
        elif has_data:
            path.rename(self._get_path(table))

    def _write_database_table(self, table, frame):
        name = self.get_relation(table)
        with self.connect() as database:
            database.execute(f"CREATE SCHEMA IF NOT EXISTS {_get_schema(table)}; DROP TABLE IF EXISTS {name}")
            if len(frame):
                # DuckDB would give a column without values a numeric type.
                empty = dict.fromkeys(frame.columns[frame.isna().all()], "string")
                database.from_df(frame.astype(empty)).create(name)

    def _get_path(self, table):
        asset = self.get_asset(table)
        match STORED_TABLES[table].store:
            case "duckdb":
                return self.directory / DATABASE
            case "pickle":
                return self.directory / "pickles" / asset
            case "files":
                return self.directory / f"own/{asset}.parquet"
        return self.directory / f"{asset}.parquet"


def _get_schema(table):
    return STORED_TABLES[table].prefix.rpartition("/")[2]
