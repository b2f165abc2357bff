"""Extracts the scalar values from JSON documents, so that they can be compared with the values of other columns.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final, cast

from comity.steps.tables.arrow import pa

_PATHS_MAX: Final = 1_000
"""The number of fields that get their own array. Documents whose keys are IDs have more, and the rest share one."""


def collect_json_values(texts: Iterable[str]) -> list[Any]:
    """Return one Arrow string array for each field of the documents. Text that isn't valid JSON counts as a value."""
    values: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for text in texts:
        try:
            document = json.loads(text, parse_int=str, parse_float=str)
        except (ValueError, RecursionError):
            document = text
        pending: list[tuple[tuple[str, ...], object]] = [((), document)]
        while pending:
            path, value = pending.pop()
            if isinstance(value, dict):
                fields = cast("dict[str, object]", value)
                pending.extend(((*path, key), inner) for key, inner in fields.items())
            elif isinstance(value, list):
                pending.extend((path, item) for item in cast("list[object]", value))
            elif isinstance(value, str):
                is_tracked = path in values or len(values) < _PATHS_MAX
                values[path if is_tracked else ()].append(value.encode(errors="replace").decode())
    return [pa.array(values[path], pa.string()) for path in sorted(values)]
