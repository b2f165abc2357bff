"""Extracts: the part of a table that an agent may query, and the statement that asks for it.

An intent names the extract of `clinic.example/patients` as `MEMBER/_extracts/clinic.example/patients`. So a credential
bounds reading by its patterns of assets, as it bounds making.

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
"""The orchestrator that an intent names if its code is a statement."""
STATEMENT_CHARS_MAX: Final = 100_000
"""A generated query with a list of some thousand values."""

_DOMAIN: Final = b"comity statement v1"


def build_extract_id(member: str, source: str) -> str:
    """The id of a member's extract of an asset. Also of a pattern that names a member, and of `*/**`."""
    return f"{member}/{EXTRACTS}/{'**' if source == '*/**' else source}"


def get_extract_source(asset: str) -> str:
    """The id of the asset that an extract is of, or the pattern of these assets. Empty for any other id or pattern."""
    first, *source = AssetName.from_id(asset).parts
    if first != EXTRACTS:
        return ""
    return "*/**" if source == ["**"] else "/".join(source)


class SqlStatement(CanonicalStruct, frozen=True):
    """The SQL of an agent. An intent has only its digest. The salt keeps members from guessing the values in it."""

    salt: Salt
    text: Annotated[str, msgspec.Meta(min_length=1, max_length=STATEMENT_CHARS_MAX)]

    def compute_digest(self) -> bytes:
        return sha256(_DOMAIN + self.salt + self.text.encode())
