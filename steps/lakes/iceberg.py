"""A snapshot of an Iceberg table, read with `pyiceberg`."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Sequence
from importlib import import_module
from typing import Any

from comity.steps.lakes.partitions import (
    PartitionKey,
    PartitionSelector,
    guard_key_conversion,
    interpret_partition_key,
)
from comity.steps.lakes.snapshot import FIELD_ID, DataFile, LakeSnapshot, TableFile, get_field_id
from comity.steps.tables.arrow import Table, pa


def load_iceberg_snapshot(
    catalog: Any, name: str | Sequence[str], where: PartitionSelector
) -> LakeSnapshot | None:
    """The current snapshot of a table; None if there is no table."""
    try:
        return IcebergSnapshot(catalog.load_table(name), where)
    except import_module("pyiceberg.exceptions").NoSuchTableError:
        return None


def _build_partition_filter(name: str, kind: Any, wanted: PartitionKey) -> Any:
    terms = import_module("pyiceberg.expressions")
    if isinstance(wanted, str):
        return terms.EqualTo(name, wanted)
    zone = "+00:00" if getattr(kind, "tz", None) else ""
    start, end = ((bound.date() if pa.types.is_date(kind) else bound).isoformat() + zone for bound in wanted)
    return terms.And(terms.GreaterThanOrEqual(name, start), terms.LessThan(name, end))


class IcebergSnapshot(LakeSnapshot):
    format = "iceberg"

    def __init__(self, table: Any, where: PartitionSelector, snapshot: int | None = None) -> None:
        super().__init__(table.location(), where)
        self._table, self.name = table, f"the Iceberg table {'.'.join(table.name())}"
        self.schema = pa.schema(field.remove_metadata() for field in table.schema().as_arrow())
        self.fields = [
            json.dumps(
                [field.field_id, field.name, str(field.field_type), field.initial_default], default=str
            )
            for field in table.schema().fields
        ]
        scan = table.scan(snapshot_id=snapshot)
        for name, key in where.items():
            with guard_key_conversion(key, name, self.schema) as kind:
                test = _build_partition_filter(name, kind, interpret_partition_key(key, kind))
                # A table without rows would not try the key.
                import_module("pyiceberg.expressions.visitors").bind(
                    table.schema(), test, case_sensitive=True
                )
            scan = scan.filter(test)
        published = (entry.snapshot_id for entry in table.history())
        self.other_snapshots = frozenset(other.snapshot_id for other in table.snapshots()).difference(
            published
        )
        self._tasks = {self._to_data_file(task): task for task in scan.plan_files()}
        self.files = frozenset(self._tasks)
        self._entries = {data.file.name: task.file for data, task in self._tasks.items()}

    def _to_data_file(self, task: Any) -> DataFile:
        def to_table_file(listed: Any) -> TableFile:
            return self._build_table_file(
                listed.file_path.removeprefix(f"{self.location}/"), listed.file_size_in_bytes
            )

        deletes, values = tuple(sorted(map(to_table_file, task.delete_files), key=str)), task.file.partition
        facts = tuple(json.dumps(values[at], default=str) for at in range(len(values)))
        return DataFile(
            to_table_file(task.file), 0 if deletes else task.file.record_count, facts, deletes, bool(deletes)
        )

    def iter_batches(self, names: Sequence[str], files: Collection[DataFile]) -> Iterator[Table]:
        table, all_rows = self._table, import_module("pyiceberg.expressions").AlwaysTrue()
        reader = import_module("pyiceberg.io.pyarrow").ArrowScan
        scan = reader(table.metadata, table.io, table.schema().select(*names), all_rows)
        for data_file in sorted(files, key=lambda data_file: data_file.file.name):
            yield scan.to_table([self._tasks[data_file]]).select(names)

    def format_rewrite_statement(self, emptied: Sequence[str] = ()) -> str:
        without = f".drop_columns({list(emptied)})" if emptied else ""
        return f"table.overwrite(table.scan().to_arrow(){without})"

    def resolve_column_names(self, file: str, field: Any) -> tuple[str, Collection[str]]:
        del file
        number = get_field_id(field)
        if not number:
            mapping: Any = self._table.name_mapping() or ()
            number = next((mapped.field_id for mapped in mapping if field.name in mapped.names), 0)
        # Files spell other characters than letters and digits as `_x2D`.
        spelled = import_module("pyiceberg.schema").make_compatible_name
        former = {schema.find_column_name(number) for schema in self._table.metadata.schemas} - {None}
        written = {name for name in former if spelled(name) == field.name} or {field.name}
        shown_as = self._table.schema().find_column_name(number)
        return (shown_as, written) if shown_as else ("", former | written)

    def _iter_partition_values(self, file: str) -> Iterator[tuple[Any, Any]]:
        if (entry := self._entries.get(file)) is None:
            return
        for at, field in enumerate(self._table.specs()[entry.spec_id].fields):
            if str(field.transform) == "identity":
                name, value = self._table.schema().find_column_name(field.source_id), entry.partition[at]
                kind = self.schema.field(name).type if name in self.schema.names else None
                value = pa.scalar(value, kind)
                yield pa.field(field.name, value.type, metadata={FIELD_ID: str(field.source_id)}), value

    def iter_earlier_snapshots(self) -> Iterator[LakeSnapshot]:
        for entry in reversed(self._table.history()[:-1]):
            yield IcebergSnapshot(self._table, self.where, entry.snapshot_id)

    def _open_file(self, name: str, *, to_write: bool = False) -> Any:
        io, path = self._table.io, self._resolve_path(name)
        return io.new_output(path).create(overwrite=True) if to_write else io.new_input(path).open()
