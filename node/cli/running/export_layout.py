"""Parses the `--layout` and `--column` options of `comity export`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields
from typing import Any, Final

import msgspec

from comity.node.client.file_layout import FileLayout, LayoutError
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import suggest_closest_name

_SETTINGS: Final = [each.name for each in fields(FileLayout) if each.name != "columns"]
_COLUMN_SETTINGS: Final = ("date_format", "decimal_places")


def parse_layout(settings: Sequence[str], columns: Sequence[str]) -> FileLayout:
    """Parse `[COLUMN.]KEY=VALUE` settings and `COLUMN[=NAME]` columns. `resolve_layout` validates the result."""
    entries: list[dict[str, str]] = []
    for text in columns:
        column, _, name = text.partition("=")
        entries.append({"column": column, "name": name})
    values: dict[str, Any] = {"columns": entries}
    for text in settings:
        target, equals, value = text.partition("=")
        column, _, key = target.rpartition(".")
        known = _COLUMN_SETTINGS if column else _SETTINGS
        if not equals:
            raise ConfigError("--layout must have the form KEY=VALUE, such as quoting=all.")
        if key not in known:
            raise LayoutError(key, f"unknown key; {suggest_closest_name(key, known)}".rstrip("?"))
        tables = [entry for entry in entries if entry["column"] == column] if column else [values]
        if not tables:
            raise LayoutError(target, f"list the file's columns with --column, including {column}")
        for table in tables:
            table[key] = value.replace("\\t", "\t") if key == "separator" else value
    try:
        return msgspec.convert(values, FileLayout, strict=False)
    except msgspec.ValidationError as exc:
        problem, _, path = str(exc).partition(" - at `$.")
        raise LayoutError(
            path.rstrip("`"), f"{problem}. See docs/recipients-reference.md#file-layouts"
        ) from None
