"""The fingerprint of the names and keys of all founders, which each of them compares once.

Spec: docs/spec/invitations.md section 5.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

import msgspec

from comity.protocol.bodies.governance import Member

FINGERPRINT_DIGITS: Final = 32
"""An attacker can choose keys in two lists, so a collision is enough. That takes 2**64 tries, and scrypt slows each."""


def compute_founders_fingerprint(members: Iterable[Member]) -> bytes:
    entries = sorted(
        (member.id, sorted(member.namespaces), [(key.suite, key.value) for key in member.keys])
        for member in members
    )
    return hashlib.scrypt(
        msgspec.msgpack.encode(entries),
        salt=b"comity founders",
        n=2**14,
        r=8,
        p=1,
        dklen=FINGERPRINT_DIGITS // 2,
    )


def format_fingerprint(fingerprint: bytes) -> str:
    """Groups of four digits, to read aloud."""
    return fingerprint.hex(" ", 2)
