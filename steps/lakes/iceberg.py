"""A snapshot of an Iceberg table, read with `pyiceberg`."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from importlib import import_module
from typing import Any

from comity.steps.lakes.port import DataFile, File, Lake, Where
from comity.steps.tables.arrow import Table, pa


def iceberg_in(catalog: Any, name: str | Sequence[str], where: Where) -> Lake | None:
    """The current snapshot of a table; None if there is no table."""
    try:
        return _Iceberg(catalog.load_table(name), where)
    except import_module("pyiceberg.exceptions").NoSuchTableError:
        return None


class _Iceberg(Lake):
    format = "iceberg"

    def __init__(self, table: Any, where: Where, snapshot: int | None = None) -> None:
        super().__init__(table.location(), where)
        self._table, self.name = table, f"the Iceberg table {'.'.join(table.name())}"
        self.schema = pa.schema(each.remove_metadata() for each in table.schema().as_arrow())
        self.fields = [
            json.dumps([each.field_id, each.name, str(each.field_type), each.initial_default], default=str)
            for each in table.schema().fields
        ]
        scan, terms = table.scan(snapshot_id=snapshot), import_module("pyiceberg.expressions")
        for name, wanted in where.items():
            if isinstance(wanted, str):
                scan = scan.filter(terms.EqualTo(name, wanted))
            else:
                is_date = pa.types.is_date(self.schema.field(name).type)
                start, end = ((each.date() if is_date else each).isoformat() for each in wanted)
                scan = scan.filter(
                    terms.And(terms.GreaterThanOrEqual(name, start), terms.LessThan(name, end))
                )
        self._tasks = {self._described(task): task for task in scan.plan_files()}
        self.files = frozenset(self._tasks)

    def _described(self, task: Any) -> DataFile:
        def file(listed: Any) -> File:
            return self._file(listed.file_path.removeprefix(f"{self.location}/"), listed.file_size_in_bytes)

        deletes, values = tuple(sorted(map(file, task.delete_files), key=str)), task.file.partition
        facts = tuple(json.dumps(values[at], default=str) for at in range(len(values)))
        return DataFile(file(task.file), 0 if deletes else task.file.record_count, facts, deletes)

    def parts(self, names: Sequence[str], files: Collection[DataFile]) -> Iterator[Table]:
        table, every = self._table, import_module("pyiceberg.expressions").AlwaysTrue()
        reader = import_module("pyiceberg.io.pyarrow").ArrowScan
        scan = reader(table.metadata, table.io, table.schema().select(*names), every)
        for each in sorted(files, key=lambda each: each.file.name):
            yield scan.to_table([self._tasks[each]]).select(names)

    def earlier(self) -> Iterator[Lake]:
        for each in reversed(self._table.history()[:-1]):
            yield _Iceberg(self._table, self.where, each.snapshot_id)

    def _open(self, name: str, *, to_write: bool = False) -> Any:
        io, path = self._table.io, self._path(name)
        return io.new_output(path).create(overwrite=True) if to_write else io.new_input(path).open()
