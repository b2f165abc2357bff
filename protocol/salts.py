"""Salted digests. Every member sees the digest of a version, and a plain one confirms a guess at a small table.

The salt goes wherever the plaintext goes, and nowhere else: into the sidecar of a file in clear, or into the ciphertext
of a sealed file. No record has it.

Spec: docs/spec/sealing.md section 5.
"""

from __future__ import annotations

import hmac
from typing import Final

CONTENT_SALT_BYTES: Final = 32
"""As long as a digest, so that nobody can try all salts."""


def salted(digest: str, salt: bytes) -> str:
    """The digest (hex) of a version, from the SHA-256 (hex) of its bytes. Without a salt, both are the same."""
    return hmac.digest(salt, bytes.fromhex(digest), "sha256").hex() if salt else digest
