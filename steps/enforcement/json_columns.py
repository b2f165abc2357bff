"""Decides whether a JSON column can be written under a permit that withholds or replaces other columns.

A permit can't remove a field from a document, so the column is accepted only if none of its keys, at any depth, is
named like a protected column. Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, cast

from comity.node.client import PermittedOutput
from comity.steps.enforcement.export_checks import filter_protected_keys
from comity.steps.tables.arrow import Table, pa, pc
from comity.steps.tables.duckdb_types import read_type_markers
from comity.steps.tables.pandas_types import STRING_TYPES


def is_json_type(data_type: Any) -> bool:
    return getattr(data_type, "extension_name", "") == "arrow.json"


def is_permitted_json(
    schema: Any, name: str, batches: Iterable[Table], permitted: PermittedOutput, withheld: Sequence[str] = ()
) -> bool:
    """Check whether a column contains only valid JSON documents that have no protected key.

    Args:
        withheld: the names of the table's other columns that were removed or replaced.
    """
    data_type = schema.field(name).type
    is_marked = data_type in STRING_TYPES and read_type_markers(schema.metadata).get(name) == ["JSON"]
    if not (is_marked or is_json_type(data_type)) or (
        permitted.columns and permitted.classified_keys is None
    ):
        return False

    from comity.steps.tables.column_values import iter_leaf_arrays

    for batch in batches:
        keys: set[str] = set()
        try:
            for texts in iter_leaf_arrays(batch.column(name)):
                for text in pc.unique(texts).drop_null().to_pylist():
                    _collect_keys(text, keys)
        except (ValueError, RecursionError, pa.ArrowException):
            # PostgreSQL's composite, hstore, and XML values are marked like JSON.
            return False
        if filter_protected_keys(
            {key.encode(errors="replace").decode() for key in keys if key}, permitted, withheld
        ):
            return False
    return True


def _collect_keys(text: str, keys: set[str]) -> None:
    """Add a document's keys to `keys`, including those under a duplicate key or in a string that is itself JSON."""

    def add_keys(pairs: list[tuple[str, object]]) -> list[object]:
        keys.update(key for key, _ in pairs)
        return [value for _, value in pairs]

    pending: list[object] = [json.loads(text, object_pairs_hook=add_keys, parse_int=float)]
    while pending:
        value = pending.pop()
        if isinstance(value, list):
            pending += cast("list[object]", value)
        elif isinstance(value, str) and "{" in value:
            with suppress(ValueError):
                _collect_keys(value, keys)
