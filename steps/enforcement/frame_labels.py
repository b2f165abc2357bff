"""Rejects a DataFrame if withheld data could be hidden in its unnamed index or in its column labels.

The check runs after the DataFrame has been flattened into plain columns.
"""

from __future__ import annotations

import re
from typing import Any, Final

from comity.node.client import PermittedOutput
from comity.steps.enforcement.column_names import find_replaced_columns
from comity.steps.enforcement.obligations import has_output_constraints
from comity.steps.tables.formats import build_unwritable_error
from comity.steps.tables.frame_layout import FrameLayout, build_index_error

_STATISTIC: Final = re.compile(r"count|unique|top|freq|mean|std|min|max|\d{1,3}(\.\d)?%")
"""Matches the row labels that `describe()` produces."""


def require_permitted_labels(table: Any, layout: FrameLayout | None, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` unless the permit can be applied to a pandas or Arrow table by column name."""
    if layout is None or layout.is_stored or not has_output_constraints(permitted):
        return
    for name in layout.unnamed:
        if not permitted.filter_allowed_columns([name]) or not (
            permitted.columns or _has_only_summary_labels(table, name, permitted)
        ):
            raise build_index_error("contains data but has no name, so the policy cannot be applied to it")
    if permitted.columns or permitted.has_allowlist or not layout.labels:
        return
    label_parts = [part for parts in layout.labels.values() for part in parts]
    labels = [part for part in (*layout.axes, *label_parts) if isinstance(part, str)]
    if not _are_columns_unrestricted([label for label in dict.fromkeys(labels) if label], permitted):
        raise build_unwritable_error(
            "columns_not_named",
            "The table pivots on or aggregates a column that the policy withholds or masks, so its column"
            " labels may expose protected data. Remove that column, or replace the column labels with"
            " strings that the policy can classify.",
        )


def _has_only_summary_labels(table: Any, name: str, permitted: PermittedOutput) -> bool:
    """Check whether a column contains only harmless row labels, such as those of `describe()` or `corr()`.

    A harmless label is either the name of a statistic, or the name of a column in the same table that the permit
    doesn't restrict.
    """
    cells = table[name]
    is_arrow = hasattr(cells, "to_pylist")
    labels = set(map(str, cells.to_pylist() if is_arrow else cells))
    others = [label for label in labels if not _STATISTIC.fullmatch(label)]
    return set(others) <= set(
        table.column_names if is_arrow else table.columns
    ) and _are_columns_unrestricted(others, permitted)


def _are_columns_unrestricted(names: list[str], permitted: PermittedOutput) -> bool:
    return permitted.filter_allowed_columns(names) == names and not find_replaced_columns(names, permitted)
