"""Joins and shortens the names and lines in an approver's facts, and keeps others' names apart from Comity's words."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.serialization.name_escaping import AssetName, unescape_column_name

NAMES_MAX: Final = 12
"""Names in a row: about two lines on a screen."""
ASSETS_MAX: Final = 3
"""Assets that are named in a row, or described one by one. More of them are described together."""
LINES_MAX: Final = 20
"""Lines of one fact, so that the buttons stay near."""
_NAME_DELIMITER: Final = "\0"


def mark_name(text: str) -> str:
    return _NAME_DELIMITER + text.replace(_NAME_DELIMITER, r"\x00") + _NAME_DELIMITER


def join_items(items: Iterable[str], most: int = NAMES_MAX) -> str:
    """Things in a row, each once: `a, b, and c`, or the first ones and the number of the others."""
    shown = list(dict.fromkeys(filter(None, items)))
    if len(shown) > most + 1:
        shown[most:] = [f"{len(shown) - most} more"]
    last_separator = ", and " if shown[2:] else " and "
    return last_separator.join(filter(None, (", ".join(shown[:-1]), *shown[-1:])))


def format_columns(column_names: Iterable[str]) -> str:
    return join_items(mark_name(unescape_column_name(column)) for column in column_names)


def format_assets(ids: Iterable[str]) -> str:
    """Assets without the names of their writers. An extract has the name of its source."""
    return join_items(
        (mark_name(AssetName.from_id(get_extract_source(asset) or asset).path) for asset in ids), ASSETS_MAX
    )


def format_subject(spiffe: str) -> str:
    """A SPIFFE id. A review can name any text as an author, and such a text stays a name."""
    match = re.fullmatch(r"spiffe://([a-z0-9.-]+)/(.+)", spiffe)
    return f"{mark_name(match[2])} at {match[1]}" if match else mark_name(spiffe)


def merge_asset_lines(asset_lines: Sequence[tuple[str, Iterable[str]]]) -> list[str]:
    """The lines about some assets, each once. A line names its assets, unless it holds for all."""
    assets_by_line: Mapping[str, dict[str, None]] = defaultdict(dict)
    for asset, lines in asset_lines:
        for line in lines:
            assets_by_line[line][asset] = None
    total = len({asset for asset, _ in asset_lines})
    return [
        line if len(line_assets) == total else f"For {format_assets(line_assets)}: {line}"
        for line, line_assets in assets_by_line.items()
    ]


def to_api_segments(lines: Sequence[str]) -> list[list[Any]]:
    """Lines as the API has them: lists of Comity's words, and of objects with a `name`."""
    if len(lines) > LINES_MAX + 1:
        lines = [*lines[:LINES_MAX], f"{len(lines) - LINES_MAX} more lines are not shown."]
    return [
        [{"name": p} if n % 2 else p for n, p in enumerate(line.split(_NAME_DELIMITER))] for line in lines
    ]
