"""Lists the types by which a layout chooses its formats, so that the node can notice when one of them changes."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from comity.node.client.file_layout import ColumnKind, FileLayout
from comity.steps.tables.arrow import pa
from comity.steps.tables.layout_values import is_date_type
from comity.steps.tables.layout_writer import find_layout_source


def list_column_kinds(schema: Any, layout: FileLayout, numbers: Collection[str]) -> dict[str, ColumnKind]:
    """Return the kind of each column whose format depends on its type. `numbers` is as for `LayoutWriter`."""
    if not layout.list_formatted_kinds():
        return {}
    names = set(schema.names)
    with_own_format = {
        find_layout_source(entry, names)
        for entry in layout.columns
        if entry.date_format or entry.decimal_places is not None
    }
    kinds: dict[str, ColumnKind] = {}
    for column in schema:
        value_type = column.type.value_type if pa.types.is_dictionary(column.type) else column.type
        if column.name not in with_own_format and not pa.types.is_null(value_type):
            kinds[column.name] = "decimal" if column.name in numbers else _classify_type(value_type)
    return kinds


def _classify_type(value_type: Any) -> ColumnKind:
    if is_date_type(value_type):
        return "date" if pa.types.is_date(value_type) else "timestamp"
    if pa.types.is_boolean(value_type):
        return "boolean"
    if pa.types.is_decimal(value_type) or pa.types.is_floating(value_type):
        return "decimal"
    return "other"
