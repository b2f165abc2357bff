"""The content of a value as a store outside of Comity returns it."""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Final

from comity.node.client.earlier_values import OLDER_ROWS
from comity.steps.storage.port import Measured

UNBOUND: Final = Measured(hashlib.sha256(b"").hexdigest(), 0, "", bound_by="nothing")
"""The content of a version that nobody can hash."""


def with_older_rows(found: Measured, *, kept: bool) -> Measured:
    """A content that says whether its table may have kept rows of earlier runs. One that is not bound always may."""
    return replace(found, media_type=found.media_type + OLDER_ROWS) if kept and found.media_type else found
