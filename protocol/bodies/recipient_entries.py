"""Defines the observation in which a node states that it published or removed a recipient's entry.

Any member can fetch the record, so the observation contains only a salted digest of the entry.

Spec: docs/spec/execution.md section 3.4.
"""

from __future__ import annotations

from typing import Final

from comity.protocol.serialization.identifiers import sha256

RECIPIENT_ENTRY_CLAIM: Final = "recipient_published"
RECIPIENT_ENTRY_SUBJECT: Final = sha256(b"comity recipient entries")
"""The only subject of the observation. It is the same for all recipients, so that the header names none of them."""
_DOMAIN: Final = b"comity recipient entry v1"


def compute_entry_digest(salt: bytes, entry: bytes, *, is_removed: bool) -> bytes:
    """Compute the digest that the observation has in `shown`. `entry` is the JSON that the node stores."""
    return sha256(_DOMAIN + salt + (b"\x01" if is_removed else b"\x00") + entry)
