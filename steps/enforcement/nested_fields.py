"""Refuses nested columns under a restricting permit, and allows the flattened and added columns of dlt and Sling.

The rule of nested fields, for every store: a permit names only columns, and a field might have to be withheld.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from comity.node.client import PermittedOutput
from comity.steps.enforcement.column_names import FoldName, any_case, find_allowed_columns
from comity.steps.enforcement.obligations import has_class_replacement
from comity.steps.tables.formats import build_unwritable_error

NESTED: Final = "__"
"""Loaders such as dlt join the names of nested fields with it, in the names of columns and of child tables."""
_LOADER_COLUMN: Final = re.compile(
    r"_dlt_((load_|parent_|root_)?id|list_idx|valid_(from|to))|_sling_((loaded|deleted|synced)_at|row_num|exec_id)",
    re.IGNORECASE,
)
"""The columns in which dlt and Sling keep their own ids and times. No policy has to list them."""
_SAME_FIELD: Final = re.compile(r"(__value)?(__v_[a-z]+)?$", re.IGNORECASE)
"""The endings by which dlt names the items of a list, and the values of a field that have another type."""


def find_unrestrictable_columns(nested: Iterable[str], permitted: PermittedOutput) -> list[str]:
    """The columns with named fields that a permit cannot allow: all, if it withholds columns or replaces a class."""
    return [] if permitted.all_columns and not has_class_replacement(permitted) else list(nested)


def require_no_unrestrictable_columns(nested: Iterable[str], permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if one of the permitted columns with named fields is `unrestrictable`."""
    if refused := find_unrestrictable_columns(nested, permitted):
        name = refused[0]
        problem = (
            f"Column {name!r} contains nested fields, which a column-level permit cannot withhold"
            " individually."
        )
        raise build_unwritable_error(
            "column_not_restrictable", f"{problem} Flatten each field into its own column.", column=name
        )


def find_allowed_flattened_columns(
    names: Iterable[str], path: str, permitted: PermittedOutput, folded: FoldName
) -> dict[str, str]:
    """The columns that a permit allows in a table that a loader has flattened, each with its name in the record.

    `path` is the field that a child table holds; empty for the main table. If the permit lists no columns, it has to
    allow every part of a column's path. The loader's own columns need not be listed, and may get an empty name.
    """
    full_names = {column: NESTED.join(filter(None, (path, column))) for column in names}
    allowed = find_allowed_columns(list(full_names.values()), permitted, folded)
    ended, recorded = set(map(any_case, permitted.ended)), dict[str, str]()
    for column, name in full_names.items():
        # A name counts at any depth: `user__email` is in `comments__user__email__v_text`.
        fields = name.split(NESTED)
        paths = [NESTED.join(fields[i:j]) for i in range(len(fields)) for j in range(len(fields), i, -1)]
        is_loader_column = _LOADER_COLUMN.fullmatch(column) is not None
        if not permitted.columns:
            if name in allowed and permitted.filter_allowed_columns(paths) == paths:
                recorded[column] = "" if path and is_loader_column else name
        elif name in allowed:
            recorded[column] = allowed[name]
        elif not ended.isdisjoint(map(any_case, paths)):
            continue
        elif is_loader_column:
            recorded[column] = ""
        elif NESTED in name:
            # If the permit withholds no column, a listed column also covers the fields within it.
            outer = paths[: len(fields)] if permitted.all_columns else [_SAME_FIELD.sub("", name)]
            if listed := find_allowed_columns(outer, permitted, folded):
                recorded[column] = next(iter(listed.values()))
    return recorded
