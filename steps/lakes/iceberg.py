"""Reads a snapshot of an Iceberg table with the `pyiceberg` library."""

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
    """Return the current snapshot of an Iceberg table, or `None` if the table doesn't exist."""
    try:
        return IcebergSnapshot(catalog.load_table(name), where)
    except import_module("pyiceberg.exceptions").NoSuchTableError:
        return None


def _build_partition_filter(name: str, kind: Any, key: PartitionKey) -> Any:
    expressions = import_module("pyiceberg.expressions")
    if isinstance(key, str):
        return expressions.EqualTo(name, key)
    zone = "+00:00" if getattr(kind, "tz", None) else ""
    start, end = ((bound.date() if pa.types.is_date(kind) else bound).isoformat() + zone for bound in key)
    return expressions.And(expressions.GreaterThanOrEqual(name, start), expressions.LessThan(name, end))


class IcebergSnapshot(LakeSnapshot):
    format = "iceberg"

    def __init__(self, table: Any, where: PartitionSelector, snapshot: int | None = None) -> None:
        super().__init__(table.location(), where)
        self._table = table
        self.name = f"the Iceberg table {'.'.join(table.name())}"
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
                row_filter = _build_partition_filter(name, kind, interpret_partition_key(key, kind))
                # Bind the filter explicitly, because scanning an empty table wouldn't validate the key.
                import_module("pyiceberg.expressions.visitors").bind(
                    table.schema(), row_filter, case_sensitive=True
                )
            scan = scan.filter(row_filter)
        published = (entry.snapshot_id for entry in table.history())
        self.other_snapshots = frozenset(other.snapshot_id for other in table.snapshots()).difference(
            published
        )
        self._tasks = {self._to_data_file(task): task for task in scan.plan_files()}
        self.files = frozenset(self._tasks)
        self._entries = {data.file.name: task.file for data, task in self._tasks.items()}

    def _to_data_file(self, task: Any) -> DataFile:
        def to_table_file(entry: Any) -> TableFile:
            return self._build_table_file(
                entry.file_path.removeprefix(f"{self.location}/"), entry.file_size_in_bytes
            )

        deletes = tuple(sorted(map(to_table_file, task.delete_files), key=str))
        values = task.file.partition
        log_metadata = tuple(json.dumps(values[at], default=str) for at in range(len(values)))
        return DataFile(
            to_table_file(task.file),
            0 if deletes else task.file.record_count,
            log_metadata,
            deletes,
            bool(deletes),
        )

    def iter_batches(self, names: Sequence[str], files: Collection[DataFile]) -> Iterator[Table]:
        table = self._table
        all_rows = import_module("pyiceberg.expressions").AlwaysTrue()
        reader = import_module("pyiceberg.io.pyarrow").ArrowScan
        scan = reader(table.metadata, table.io, table.schema().select(*names), all_rows)
        for data_file in sorted(files, key=lambda data_file: data_file.file.name):
            yield scan.to_table([self._tasks[data_file]]).select(names)

    def format_rewrite_statement(self, columns_to_clear: Sequence[str] = ()) -> str:
        drop_call = f".drop_columns({list(columns_to_clear)})" if columns_to_clear else ""
        return f"table.overwrite(table.scan().to_arrow(){drop_call})"

    def resolve_column_names(self, file: str, field: Any) -> tuple[str, Collection[str]]:
        del file
        field_id = get_field_id(field)
        if not field_id:
            mapping: Any = self._table.name_mapping() or ()
            field_id = next((mapped.field_id for mapped in mapping if field.name in mapped.names), 0)
        # Data files escape characters other than letters and digits in column names, for example `-` as `_x2D`.
        sanitize_name = import_module("pyiceberg.schema").make_compatible_name
        former_names = {schema.find_column_name(field_id) for schema in self._table.metadata.schemas} - {None}
        original_names = {name for name in former_names if sanitize_name(name) == field.name} or {field.name}
        current_name = self._table.schema().find_column_name(field_id)
        return (current_name, original_names) if current_name else ("", former_names | original_names)

    def _iter_partition_values(self, file: str) -> Iterator[tuple[Any, Any]]:
        if (entry := self._entries.get(file)) is None:
            return
        for at, field in enumerate(self._table.specs()[entry.spec_id].fields):
            if str(field.transform) == "identity":
                name = self._table.schema().find_column_name(field.source_id)
                value = entry.partition[at]
                kind = self.schema.field(name).type if name in self.schema.names else None
                value = pa.scalar(value, kind)
                yield pa.field(field.name, value.type, metadata={FIELD_ID: str(field.source_id)}), value

    def iter_earlier_snapshots(self) -> Iterator[LakeSnapshot]:
        for entry in reversed(self._table.history()[:-1]):
            yield IcebergSnapshot(self._table, self.where, entry.snapshot_id)

    def _open_file(self, name: str, *, to_write: bool = False) -> Any:
        io = self._table.io
        path = self._resolve_path(name)
        return io.new_output(path).create(overwrite=True) if to_write else io.new_input(path).open()
