"""Joins and shortens the names and lines in an approver's facts, and keeps others' names apart from Comity's words."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from comity.protocol.decision_inputs.extracts import source_of
from comity.protocol.serialization.name_escaping import AssetName, column_as_written

NAMED_MAX: Final = 12
"""Names in a row: about two lines on a screen."""
ASSETS_MAX: Final = 3
"""Assets that are named in a row, or described one by one. More of them are described together."""
LINES_MAX: Final = 20
"""Lines of one fact, so that the buttons stay near."""
_MARK: Final = "\0"


def name(text: str) -> str:
    return _MARK + text.replace(_MARK, r"\x00") + _MARK


def row(items: Iterable[str], most: int = NAMED_MAX) -> str:
    """Things in a row, each once: `a, b, and c`, or the first ones and the number of the others."""
    shown = list(dict.fromkeys(filter(None, items)))
    if len(shown) > most + 1:
        shown[most:] = [f"{len(shown) - most} more"]
    last_separator = ", and " if shown[2:] else " and "
    return last_separator.join(filter(None, (", ".join(shown[:-1]), *shown[-1:])))


def columns(spelled: Iterable[str]) -> str:
    return row(name(column_as_written(column)) for column in spelled)


def assets(ids: Iterable[str]) -> str:
    """Assets without the names of their writers. An extract has the name of its source."""
    return row((name(AssetName.of_id(source_of(asset) or asset).path) for asset in ids), ASSETS_MAX)


def subject(spiffe: str) -> str:
    """A SPIFFE id. A review can name any text as an author, and such a text stays a name."""
    match = re.fullmatch(r"spiffe://([a-z0-9.-]+)/(.+)", spiffe)
    return f"{name(match[2])} at {match[1]}" if match else name(spiffe)


def by_asset(asset_lines: Sequence[tuple[str, Iterable[str]]]) -> list[str]:
    """The lines about some assets, each once. A line names its assets, unless it holds for all."""
    of_line: Mapping[str, dict[str, None]] = defaultdict(dict)
    for asset, lines in asset_lines:
        for line in lines:
            of_line[line][asset] = None
    total = len({asset for asset, _ in asset_lines})
    return [line if len(some) == total else f"For {assets(some)}: {line}" for line, some in of_line.items()]


def parts(lines: Sequence[str]) -> list[list[Any]]:
    """Lines as the API has them: lists of Comity's words, and of objects with a `name`."""
    if len(lines) > LINES_MAX + 1:
        lines = [*lines[:LINES_MAX], f"{len(lines) - LINES_MAX} more lines are not shown."]
    return [[{"name": p} if n % 2 else p for n, p in enumerate(line.split(_MARK))] for line in lines]
