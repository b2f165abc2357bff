"""The columns of a table of Delta or Iceberg that exists. Such a table takes only new rows that have all of them."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from typing import Any, Final, cast

from comity.steps.tables.open_file import AnyPath

_CHANGES_SCHEMA: Final = ("overwrite_schema", "schema_mode", "schema_update_mode")
"""Settings by which the IO managers for these formats let a write change the columns."""


def columns_in_files(path: AnyPath) -> tuple[str, list[str]] | None:
    """The name and the columns of the table in a folder; None if it is no table of Delta."""
    return _of_delta(str(path), dict(path.storage_options)) if (path / "_delta_log").is_dir() else None


def columns_behind(connection: Any, name: str) -> tuple[str, list[str]]:
    """The name and the columns of the table that a connection leads to; none unless it is one of Delta or Iceberg."""
    if hasattr(connection, "table_uri"):
        return _of_delta(connection.table_uri, connection.storage_options)
    if hasattr(connection, "load_table"):
        return f"the Iceberg table {name}", list(connection.load_table(name).schema().column_names)
    return "", []


def _of_delta(place: str, options: Mapping[str, str]) -> tuple[str, list[str]]:
    table = importlib.import_module("deltalake").DeltaTable(place, storage_options=options or None)
    return f"the Delta table {place}", [each.name for each in table.schema().fields]


def changes_schema(settings: object) -> bool:
    """Whether the settings of a writer let it change the columns."""
    if not isinstance(settings, Mapping):
        return False
    return any(
        (name in _CHANGES_SCHEMA and bool(value) and value != "error") or changes_schema(value)
        for name, value in cast("Mapping[object, object]", settings).items()
    )
