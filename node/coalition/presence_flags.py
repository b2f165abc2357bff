"""Recognizes boolean flag columns such as `has_email`, which a wildcard like `*email` wrongly marks as personal.

To exempt such a column, the policy must list it under `plain` (not personal data). The nodes that vote on a step can't
exempt the column automatically, because they see its name but not its type. `comity policy review` knows the column
types, so it can propose the `plain` setting.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, cast

from comity.node.client.export_responses import ExportColumn
from comity.node.client.flag_names import is_contact_flag_name, is_contact_name
from comity.node.coalition.column_proposals import ColumnProposal
from comity.protocol.decision_inputs.column_classes import filter_listed_columns


def propose_plain_for_flags(
    columns: Iterable[ExportColumn], policy: Mapping[str, Any]
) -> dict[str, ColumnProposal]:
    """Propose listing an export's boolean flags, such as `has_email`, as `plain` (not personal data).

    Columns that the policy classifies by their exact name are skipped.
    """
    tables = (policy, *policy.get("assets", ()))
    classified = list(
        _iter_strings([table.get(key) for table in tables for key in ("column_classes", "columns")])
    )
    return {
        column.name: ColumnProposal("plain", "it is a boolean flag, not contact data")
        for column in filter(_is_presence_flag, columns)
        if not filter_listed_columns([column.name], classified)
    }


def _is_presence_flag(column: ExportColumn) -> bool:
    if not column.is_personal or column.shape is None or column.shape.type != "boolean":
        return False
    return is_contact_flag_name(column.name) and all(map(is_contact_name, column.sources))


def _iter_strings(value: object) -> Iterator[str]:
    """Yield every key and string in a TOML value."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        yield from _iter_strings(list(cast("dict[str, object]", value).items()))
    elif isinstance(value, list | tuple):
        for item in cast("Iterable[object]", value):
            yield from _iter_strings(item)
