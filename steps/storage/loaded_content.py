"""The content of a value as a store outside of Comity returns it."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Final

from comity.node.client.earlier_values import OLDER_ROWS
from comity.steps.storage.port import Measured

UNBOUND: Final = Measured(hashlib.sha256(b"").hexdigest(), 0, "", bound_by="nothing")
"""The content of a version that nobody can hash."""


def value_content(value: object) -> Measured:
    """The content of a value that was loaded.

    Raises:
        UnhashableError: the value has no lasting digest.
    """
    from comity.steps.tables.content_digest import content_digest

    found = content_digest(value)
    return Measured(found.digest, found.size, found.media_type, found.rows, found.columns, found.bound_by)


def with_older_rows(found: Measured, *, kept: bool) -> Measured:
    """A content that says whether its table may have kept rows of earlier runs. One that is not bound always may."""
    return replace(found, media_type=found.media_type + OLDER_ROWS) if kept and found.media_type else found
