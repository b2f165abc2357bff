"""Defines the limits on an export's rows: their keys in `recipients.toml`, and the request that checks them."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Annotated, Final

from comity.node.client.file_layout import ColumnTypes
from comity.protocol.serialization.toml_document import Field, TomlFormat

DEFAULT_MAX_SHRINK: Final = 25
"""The percentage of its rows that a recipient's feed may lose. Ordinary turnover between deliveries is far lower."""
DEFAULT_LOST_ROWS_MAX: Final = 50
"""The rows that a feed without its own limit may always lose, because a small table varies by a large percentage."""


@dataclass(frozen=True, slots=True)
class RowCheckRequest:
    """A question whether a file with `rows` rows may be sent. The limits are those of a `SendCheckRequest`."""

    asset: str
    destination: str
    rows: int
    refuses_emptying: bool = False
    min_rows: int = 0
    max_shrink: int | None = None
    name_in_zip: str = ""
    types: ColumnTypes = field(default_factory=ColumnTypes)


@dataclass(frozen=True, slots=True)
class RowCheckResponse:
    """The response if the file is within its limits. Otherwise, the request is refused."""


def parse_percentage(value: object) -> int:
    """Parse a whole percentage from `0%` to `100%`, or raise `ValueError`."""
    if not isinstance(value, str) or not re.fullmatch(r"(100|[0-9]{1,2})%", value):
        raise ValueError("not a percentage")
    return int(value.removesuffix("%"))


def _parse_row_count(value: object) -> int:
    if type(value) is not int or value < 0:
        raise ValueError("not a number of rows")
    return value


CONTRACT_FIELDS: Final = {
    "min_rows": Field(Annotated[int, TomlFormat("a number of rows", _parse_row_count)]),
    "max_shrink": Field(Annotated[int, TomlFormat('a whole percentage, such as "10%"', parse_percentage)]),
}
