"""A snapshot of a Delta table, read with `deltalake`."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from importlib import import_module
from typing import Any
from urllib.parse import unquote

from comity.steps.lakes.port import DataFile, Lake, Where
from comity.steps.tables.arrow import Table, pa, pc


def delta_at(
    uri: str, options: Mapping[str, str] | None, where: Where, version: int | None = None
) -> Lake | None:
    """The newest snapshot of a table, or another version; None if there is no table."""
    library: Any = import_module("deltalake")
    if not library.DeltaTable.is_deltatable(uri, options or None):
        return None
    return _Delta(library.DeltaTable(uri, version, options or None), options or None, where)


class _Delta(Lake):
    format = "delta"

    def __init__(self, table: Any, options: Mapping[str, str] | None, where: Where) -> None:
        super().__init__(unquote(table.table_uri), where)
        self._table, self.name = table, f"the Delta table {self.location.removeprefix('file://')}"
        self._options = options
        self._store = import_module("deltalake.fs").DeltaStorageHandler(table.table_uri, options)
        self.schema = pa.schema(table.schema().to_arrow())
        self.fields = [
            json.dumps([each["name"], each["type"], _physical(each["metadata"])], sort_keys=True)
            for each in json.loads(table.schema().to_json())["fields"]
        ]
        # A partition can only be told apart if the table keeps it in files of its own.
        columns, self._test = table.metadata().partition_columns, pc.scalar(True)
        for name in (name for name in where if name in columns):
            self._test &= _among(name, self.schema.field(name).type, where[name])
        self.files = frozenset(self._listed(columns))

    def _listed(self, columns: Sequence[str]) -> Iterator[DataFile]:
        added = pa.table(self._table.get_add_actions(flatten=True))
        if not added.num_rows:
            return
        values = pa.table({name: added[f"partition.{name}"] for name in columns} | {"": range(len(added))})
        values, vectors = values.filter(self._test), self._vectors()
        added = added.select(["path", "size_bytes", "num_records"]).take(values[""])
        for each, own in zip(added.to_pylist(), values.to_pylist(), strict=True):
            name = unquote(each["path"])
            deleted = sorted(vectors.get(name.rpartition("/")[2], ()))
            facts = (*(json.dumps([column, own[column]], default=str) for column in columns), *deleted)
            yield DataFile(
                self._file(name, each["size_bytes"]), 0 if deleted else each["num_records"] or 0, facts
            )

    def _vectors(self) -> dict[str, list[str]]:
        """The hashes of the deletion vectors, by the last part of their data file's name."""
        found: dict[str, list[str]] = {}
        if "deletionVectors" in (self._table.protocol().reader_features or ()):
            for batch in pa.RecordBatchReader.from_stream(self._table.deletion_vectors()):
                for path, stays in zip(batch["filepath"].to_pylist(), batch["selection_vector"], strict=True):
                    digest = hashlib.sha256(stays.values.to_numpy(zero_copy_only=False).tobytes()).hexdigest()
                    found.setdefault(unquote(path).rpartition("/")[2], []).append(digest)
        return found

    def parts(self, names: Sequence[str], files: Collection[DataFile]) -> Iterator[Table]:
        wanted = {each.file.name for each in files}
        try:
            fragments = {each.path: each for each in self._table.to_pyarrow_dataset().get_fragments()}
        except import_module("deltalake.exceptions").DeltaProtocolError:
            # Only the library's own engine knows deletion vectors and renamed columns. It reads all files.
            scan = self._table.scan(list(dict.fromkeys([*names, *self.where])))
            for batch in pa.RecordBatchReader.from_stream(scan) if wanted else ():
                schema = pa.schema(map(self.schema.field, batch.schema.names))
                yield pa.table(batch).cast(schema).filter(self._test).select(names)
            return
        for name in sorted(wanted):
            yield fragments[name].to_table(schema=self.schema, columns=list(names))

    def earlier(self) -> Iterator[Lake]:
        for version in reversed(range(self._table.version())):
            yield _Delta(
                type(self._table)(self._table.table_uri, version, self._options), self._options, self.where
            )

    def _open(self, name: str, *, to_write: bool = False) -> Any:
        if to_write:
            # The library's public stream does not take the buffers that Arrow gives it.
            return closing(self._store._handler.open_output_stream(name))  # noqa: SLF001
        return self._store.open_input_file(name)


def _physical(metadata: Mapping[str, object]) -> list[object]:
    """The id and the name under which files keep a renamed column."""
    return [metadata.get(f"delta.columnMapping.{each}") for each in ("id", "physicalName")]


def _among(name: str, kind: Any, wanted: Any) -> Any:
    """The test of a partition column."""
    if isinstance(wanted, str):
        is_time = pa.types.is_timestamp(kind)
        return pc.field(name) == pa.scalar(wanted).cast(pa.timestamp("us") if is_time else kind).cast(kind)
    start, end = (pa.scalar(each).cast(kind, safe=False) for each in wanted)
    return (pc.field(name) == start) | ((pc.field(name) > start) & (pc.field(name) < end))
