"""Refuses nested columns under a restricting permit, and allows the flattened and added columns of dlt and Sling.

The rule of nested fields, for every store: a permit names only columns, and a field might have to be withheld.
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
"""Loaders such as dlt join the names of nested fields with it, in the names of columns and of child tables."""
_LOADER_COLUMN: Final = re.compile(
    r"_dlt_((load_|parent_|root_)?id|list_idx|valid_(from|to))|_sling_((loaded|deleted|synced)_at|row_num|exec_id)",
    re.IGNORECASE,
)
"""The columns in which dlt and Sling keep their own ids and times. No policy has to list them."""
_DLT_FIELD_SUFFIX: Final = re.compile(r"(__value)?(__v_[a-z]+)?$", re.IGNORECASE)
"""The endings by which dlt names the items of a list, and the values of a field that have another type."""


def find_unrestrictable_columns(nested_columns: Iterable[str], permitted: PermittedOutput) -> list[str]:
    """The columns with named fields that a permit cannot allow: all, if it withholds columns or replaces a class."""
    return [] if permitted.all_columns and not has_class_replacement(permitted) else list(nested_columns)


def require_no_unrestrictable_columns(nested_columns: Iterable[str], permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if one of the permitted columns with named fields is `unrestrictable`."""
    if refused := find_unrestrictable_columns(nested_columns, permitted):
        name = refused[0]
        problem = (
            f"Column {name!r} contains nested fields, which a column-level permit cannot withhold"
            " individually."
        )
        raise build_unwritable_error(
            "column_not_restrictable", f"{problem} Flatten each field into its own column.", column=name
        )


def find_allowed_flattened_columns(
    names: Iterable[str], path: str, permitted: PermittedOutput, fold_name: FoldName
) -> dict[str, str]:
    """The columns that a permit allows in a table that a loader has flattened, each with its name in the record.

    `path` is the field that a child table holds; empty for the main table. If the permit lists no columns, it has to
    allow every part of a column's path. The loader's own columns need not be listed, and may get an empty name.
    """
    full_names = {column: NESTED_SEPARATOR.join(filter(None, (path, column))) for column in names}
    allowed = find_allowed_columns(list(full_names.values()), permitted, fold_name)
    ended_names, recorded = set(map(fold_case, permitted.ended)), dict[str, str]()
    for column, name in full_names.items():
        # A name counts at any depth: `user__email` is in `comments__user__email__v_text`.
        fields = name.split(NESTED_SEPARATOR)
        paths = [
            NESTED_SEPARATOR.join(fields[i:j]) for i in range(len(fields)) for j in range(len(fields), i, -1)
        ]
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
            # If the permit withholds no column, a listed column also covers the fields within it.
            outer = paths[: len(fields)] if permitted.all_columns else [_DLT_FIELD_SUFFIX.sub("", name)]
            if listed := find_allowed_columns(outer, permitted, fold_name):
                recorded[column] = next(iter(listed.values()))
    return recorded
