"""Prepares the sources of `comity export` in the data leak test, and watches the command's temporary directory."""

from __future__ import annotations

import gzip
import os
import signal
import tempfile
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import duckdb
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import comity
from data_flow.stores import ASSET_VARIANTS, read_stored_rows
from file_contents import extract_searchable_text
from warehouses import Warehouse, create_warehouse

SOURCE_MARKER = "originzq"
DESTINATION_MARKER = "vendorzq"
"""Parts of the sources' and destinations' locations, which partners must not learn."""
KINDS = ("parquet", "csv", "duckdb", "postgresql")
UNRECORDED = [f"unrecorded {kind}" for kind in KINDS]
RECORDED = [f"recorded {kind}" for kind in KINDS]
FROM_OTHER_RUNNERS = {
    "files": "",
    "csv": "",
    "command": "",
    "script_file": "",
    "arrow": "out.arrow",
    "query": "out.query",
    "dbt_union": "main_out.dbt_union",
}
"""The outgoing assets that are exported again, each with its table if it is in a database."""
SOURCES = [*UNRECORDED, *RECORDED, "people", *FROM_OTHER_RUNNERS]


@dataclass(frozen=True)
class PreparedSource:
    """The options that select a source, the rows that it contains, and its asset if it has a record."""

    options: list
    rows: list
    asset: str = ""


class ExportSources:
    """Writes the tables that `comity export` reads. All of their locations contain `SOURCE_MARKER`."""

    def __init__(self, directory):
        self.directory = directory
        self.folder = directory / SOURCE_MARKER
        self.folder.mkdir()

    @cached_property
    def _postgresql(self):
        return create_warehouse("postgresql")

    def _get_warehouse(self, kind):
        if kind == "postgresql":
            return self._postgresql
        return Warehouse("duckdb", lambda: closing(duckdb.connect(self.folder / "crm.duckdb")), "main")

    def locate(self, kind, name):
        """Return the options of `comity export`, and those of `comity.Asset`, for the table `name`."""
        if kind in ("parquet", "csv"):
            path = self.folder / f"{name}.{kind}"
            return ["--from", path], {"file": path}
        warehouse = self._get_warehouse(kind)
        location = self.folder / "crm.duckdb"
        if kind == "postgresql":
            with warehouse.connection() as connection:
                location = f"postgresql://comity@/postgres?host={connection.info.host}"
        table = f"{name}_{SOURCE_MARKER}"
        options = ["--from", location, "--table", f"{warehouse.schema}.{table}"]
        return options, {"table": warehouse.table(table)}

    def write(self, kind, name, rows):
        """Write a table without Comity, with copies of its values wherever the format has room for them."""
        options, _ = self.locate(kind, name)
        frame = pd.DataFrame(rows, dtype=object)
        if kind == "csv":
            frame.to_csv(options[1], index=False)
        elif kind == "parquet":
            _write_parquet_with_copies(frame, options[1])
        else:
            table = options[3]
            notes = ", ".join(map(repr, frame["note"]))
            columns = ", ".join(f"{name} {f'{table}_notes' if name == 'note' else 'text'}" for name in frame)
            values = ", ".join(str(tuple(map(str, row.values()))) for row in rows)
            self._get_warehouse(kind).run(
                f"drop table if exists {table}",
                f"drop type if exists {table}_notes",
                f"create type {table}_notes as enum ({notes})",
                f"create table {table} ({columns})",
                f"insert into {table} values {values}",
                f"comment on column {table}.note is '{rows[-1]['email']}'",
            )
        return options

    def build_output(self, kind, rows):
        """Return the asset of a recorded source, and the value that a step writes to it."""
        asset = comity.Asset(f"raw/{kind}", **self.locate(kind, "recorded")[1])
        if kind in ("parquet", "csv"):
            return asset, pd.DataFrame(rows)
        values = ", ".join(str(tuple(map(str, row.values()))) for row in rows)
        return asset, comity.Query(f"select * from (values {values}) as given ({', '.join(rows[0])})")

    def edit_recorded(self, kind, rows):
        """Move the email addresses of a recorded source into its notes, in a form that no PII scan detects."""
        options, _ = self.locate(kind, "recorded")
        if kind in ("parquet", "csv"):
            self.write(kind, "recorded", [row | {"note": row["email"].replace("@", " at ")} for row in rows])
        else:
            self._get_warehouse(kind).run(f"update {options[3]} set note = replace(email, '@', ' at ')")

    def find_stored(self, name):
        """Return `people` or an outgoing asset, as another runner has stored it."""
        rows = read_stored_rows(self.directory, name)
        if name == "people":
            return PreparedSource(["--from", self.directory / "own/people.parquet"], rows, name)
        options = ["--from", self.directory / ASSET_VARIANTS[name].path]
        if table := FROM_OTHER_RUNNERS[name]:
            options += ["--table", table]
        return PreparedSource(options, rows, f"out/{name}")


def _write_parquet_with_copies(frame, path):
    """Write a file whose index, categories, and metadata contain values that may be withheld."""
    text = str(frame.to_dict("records"))
    frame = frame.astype({"note": "category"}).set_index("email")
    frame.attrs["sample"] = text
    table = pa.Table.from_pandas(frame)
    fields = [field.with_metadata({"sample": text}) for field in table.schema]
    pq.write_table(table.cast(pa.schema(fields, table.schema.metadata | {b"sample": text})), path)


def extract_file_text(path):
    """Return a file's searchable text, including gzipped content, and a Parquet file's categories and metadata."""
    data = path.read_bytes()
    parts = [data]
    # A killed or running process may have written only a part of the file.
    with suppress(OSError, EOFError, pa.ArrowException):
        if data.startswith(b"\x1f\x8b"):
            parts.append(gzip.decompress(data))
        parts.append(extract_searchable_text(path))
        table = pq.ParquetFile(pa.BufferReader(data)).read()
        parts += [table.schema.metadata, *(field.metadata for field in table.schema)]
        for column in table.columns:
            if pa.types.is_dictionary(column.type):
                parts += [chunk.dictionary.to_pylist() for chunk in column.chunks]
    return str(parts)


def read_folder_text(folder):
    return [extract_file_text(path) for path in sorted(folder.rglob("*")) if path.is_file()]


@contextmanager
def watch_temporary_files(folder):
    """Make `folder` this process's temporary directory, and yield the text of its files before each deletion.

    The text includes that of open files without a name. The handler for SIGTERM is restored afterward, because
    `comity export` replaces it.
    """
    texts = []
    unlink = os.unlink
    handler = signal.getsignal(signal.SIGTERM)

    def read_and_unlink(*arguments, **options):
        texts.extend(read_folder_text(folder))
        for descriptor in Path("/proc/self/fd").iterdir():
            with suppress(OSError):
                if descriptor.readlink().is_relative_to(folder) and descriptor.is_file():
                    texts.append(extract_file_text(descriptor))
        unlink(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TMPDIR", str(folder))
        patch.setattr(tempfile, "tempdir", None)
        patch.setattr(os, "unlink", read_and_unlink)
        try:
            yield texts
        finally:
            signal.signal(signal.SIGTERM, handler)
