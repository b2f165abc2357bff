"""Formats the names, lists, and lines in the summary that an approver reads.

Names that other people supplied are delimited, so that they can be displayed differently from Comity's own text.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from comity.node.client.responses import RequestFact
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.serialization.name_escaping import AssetName, unescape_column_name

NAMES_MAX: Final = 12
"""The maximum number of names in one list, which fills about two lines on a screen."""
ASSETS_MAX: Final = 3
"""The maximum number of assets that are listed by name or described individually. Larger sets are described together.
"""
LINES_MAX: Final = 20
"""The maximum number of lines in one item of an approver's summary, so that the approval buttons stay close by."""
_NAME_DELIMITER: Final = "\0"


def mark_name(text: str) -> str:
    return _NAME_DELIMITER + text.replace(_NAME_DELIMITER, r"\x00") + _NAME_DELIMITER


def join_items(items: Iterable[str], limit: int = NAMES_MAX) -> str:
    """Join the distinct items into an English list, such as `a, b, and c`.

    A long list is shortened to its first `limit` items and a count of the rest.
    """
    shown = list(dict.fromkeys(filter(None, items)))
    if len(shown) > limit + 1:
        shown[limit:] = [f"{len(shown) - limit} more"]
    last_separator = ", and " if shown[2:] else " and "
    return last_separator.join(filter(None, (", ".join(shown[:-1]), *shown[-1:])))


def format_columns(column_names: Iterable[str]) -> str:
    return join_items(mark_name(unescape_column_name(column)) for column in column_names)


def format_assets(ids: Iterable[str]) -> str:
    """Format asset IDs as an English list, omitting each writer's name.

    An extract is shown under the name of its source asset.
    """
    return join_items(
        (mark_name(AssetName.from_id(get_extract_source(asset) or asset).path) for asset in ids), ASSETS_MAX
    )


def format_subject(spiffe: str) -> str:
    """Format the SPIFFE ID of a person or agent as `NAME at DOMAIN`.

    The argument may also be an arbitrary string, because a code review can list anything as an author. In that case,
    the whole string is formatted as the name.
    """
    match = re.fullmatch(r"spiffe://([a-z0-9.-]+)/(.+)", spiffe)
    return f"{mark_name(match[2])} at {match[1]}" if match else mark_name(spiffe)


def merge_asset_lines(asset_lines: Sequence[tuple[str, Iterable[str]]]) -> list[str]:
    """Merge the lines that describe several assets, removing duplicates.

    A line that doesn't apply to every asset is prefixed with the assets that it applies to.
    """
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
    """Convert lines to the API's format, in which each line is a list of strings and `{"name": ...}` objects.

    The strings are Comity's own text, and the objects contain the names that were marked with `mark_name`.
    """
    if len(lines) > LINES_MAX + 1:
        lines = [*lines[:LINES_MAX], f"{len(lines) - LINES_MAX} more lines are not shown."]
    return [
        [{"name": p} if n % 2 else p for n, p in enumerate(line.split(_NAME_DELIMITER))] for line in lines
    ]


def to_api_facts(facts: Mapping[str, Sequence[str]]) -> list[RequestFact]:
    """Convert lines that are grouped by label to the API's format, omitting the labels that have none."""
    return [{"label": label, "lines": to_api_segments(lines)} for label, lines in facts.items() if lines]
