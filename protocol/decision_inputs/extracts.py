"""Defines agents' SQL statements, and the asset IDs of extracts (the parts of tables that agents may query).

To read a table, an agent submits an intent to write an extract of it. The extract of `clinic.example/patients` is
called `MEMBER/_extracts/clinic.example/patients`. The asset patterns that limit what a credential may write can
therefore also limit what it may read.

Spec: docs/spec/lineage.md section 7.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import Salt, sha256
from comity.protocol.serialization.name_escaping import AssetName

EXTRACTS: Final = "_extracts"
ORCHESTRATOR: Final = "comity-mcp"
"""The orchestrator name in an intent whose code is a SQL statement."""
STATEMENT_CHARS_MAX: Final = 100_000
"""The maximum length of a SQL statement, which is enough for a generated query that lists several thousand values."""

_DOMAIN: Final = b"comity statement v1"


def build_extract_id(member: str, source: str) -> str:
    """Return the asset ID of `member`'s extract of the asset `source`.

    `source` can also be `*/**` or a pattern that starts with a member, in which case the result is a pattern.
    """
    return f"{member}/{EXTRACTS}/{'**' if source == '*/**' else source}"


def get_extract_source(asset: str) -> str:
    """Return the ID of the asset that an extract is taken from, or an empty string if `asset` isn't an extract.

    For a pattern of extracts, return the pattern of their source assets.
    """
    first, *source = AssetName.from_id(asset).parts
    if first != EXTRACTS:
        return ""
    return "*/**" if source == ["**"] else "/".join(source)


class SqlStatement(CanonicalStruct, frozen=True):
    """An agent's SQL query, with a salt.

    An intent contains only the statement's digest, and the salt prevents members from guessing the values in the query.
    """

    salt: Salt
    text: Annotated[str, msgspec.Meta(min_length=1, max_length=STATEMENT_CHARS_MAX)]

    def compute_digest(self) -> bytes:
        return sha256(_DOMAIN + self.salt + self.text.encode())
