"""Applies permits to columns that have nested fields, such as structs and JSON.

A permit lists only whole columns, so it can't withhold a single nested field. Every store therefore rejects nested
columns if the permit withholds any column, or replaces the values of columns that have a certain class. The loading
tools dlt and Sling flatten nested fields into columns and add columns of their own, so this module also matches those
columns to the permit. `json_columns.py` makes an exception for JSON whose rows Comity reads.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from comity.node.client import PermittedOutput
from comity.steps.enforcement.column_names import FoldName, find_allowed_columns, fold_case
from comity.steps.enforcement.obligations import has_class_replacement
from comity.steps.tables.formats import build_unwritable_error

NESTED_SEPARATOR: Final = "__"
"""The separator with which loaders such as dlt join nested field names in column names and child table names."""
_LOADER_COLUMN: Final = re.compile(
    r"_dlt_((load_|parent_|root_)?id|list_idx|valid_(from|to))|_sling_((loaded|deleted|synced)_at|row_num|exec_id)",
    re.IGNORECASE,
)
"""Matches the columns in which dlt and Sling store their own IDs and timestamps. A policy doesn't have to list them."""
_DLT_FIELD_SUFFIX: Final = re.compile(r"(__value)?(__v_[a-z]+)?$", re.IGNORECASE)
"""Matches the suffixes that dlt adds for the items of a list and for a field's values of a different type."""


class InspectedOutput(PermittedOutput):
    """A permit for an agent's extract, from which every column with a protected nested name has been removed.

    The other nested columns are allowed. The extract's writer also decodes all dictionaries and extension types.
    """


def find_unrestrictable_columns(nested_columns: Iterable[str], permitted: PermittedOutput) -> list[str]:
    """Return the nested columns that must be rejected, because a permit can't restrict their individual fields.

    All nested columns are returned if the permit withholds any column, or if it replaces the values of columns that
    have a certain class. Otherwise, the result is empty.
    """
    return [] if permitted.all_columns and not has_class_replacement(permitted) else list(nested_columns)


def require_no_unrestrictable_columns(nested_columns: Iterable[str], permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if an allowed column has nested fields that the permit may need to restrict."""
    if refused := find_unrestrictable_columns(nested_columns, permitted):
        name = refused[0]
        problem = (
            f"Column {name!r} contains nested fields, which a column-level permit cannot withhold"
            " individually."
        )
        raise build_unwritable_error(
            "column_not_restrictable",
            f"{problem} Flatten the fields that you need into their own columns, and drop this one.",
            column=name,
        )


def _join_nested_name(path: str, column: str) -> str:
    if path and column:
        return f"{path}{NESTED_SEPARATOR}{column}"
    return path or column


def _list_field_paths(fields: list[str]) -> list[str]:
    """Return the name of every run of consecutive fields, ordered by first field and then from longest to shortest."""
    paths: list[str] = []
    for start in range(len(fields)):
        ends = range(len(fields), start, -1)
        paths.extend(NESTED_SEPARATOR.join(fields[start:end]) for end in ends)
    return paths


def find_allowed_flattened_columns(
    names: Iterable[str], path: str, permitted: PermittedOutput, fold_name: FoldName
) -> dict[str, str]:
    """Return the columns that a permit allows in a table whose nested fields were flattened by dlt or Sling.

    These loading tools store the field `email` of the column `user` as a column named `user__email`. If the permit has
    no allowlist, that column is allowed only if `user`, `email`, and `user__email` are all allowed.

    The result maps each column to the name that the materialization record lists for it. The tool's own bookkeeping
    columns are allowed even if the permit doesn't list them. If the record doesn't list such a column, its name in the
    result is an empty string.

    Args:
        path: if the table stores the items of another table's nested list, the name of that list. Otherwise, an empty
            string.
    """
    full_names = {column: _join_nested_name(path, column) for column in names}
    allowed = find_allowed_columns(list(full_names.values()), permitted, fold_name)
    ended_names = set(map(fold_case, permitted.ended))
    recorded = dict[str, str]()
    for column, name in full_names.items():
        # A name matches at any depth. For example, `user__email` matches `comments__user__email__v_text`.
        fields = name.split(NESTED_SEPARATOR)
        paths = _list_field_paths(fields)
        is_loader_column = _LOADER_COLUMN.fullmatch(column) is not None
        if not permitted.columns:
            if name in allowed and permitted.filter_allowed_columns(paths) == paths:
                recorded[column] = "" if path and is_loader_column else name
        elif name in allowed:
            recorded[column] = allowed[name]
        elif not ended_names.isdisjoint(map(fold_case, paths)):
            continue
        elif is_loader_column:
            recorded[column] = ""
        elif NESTED_SEPARATOR in name:
            # If the permit withholds no column, a listed column also covers the fields inside it.
            outer = paths[: len(fields)] if permitted.all_columns else [_DLT_FIELD_SUFFIX.sub("", name)]
            if listed := find_allowed_columns(outer, permitted, fold_name):
                recorded[column] = next(iter(listed.values()))
    return recorded
