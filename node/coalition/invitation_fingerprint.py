"""Computes the fingerprint of all founding members' names and keys, which each founder compares once.

See section 5 of docs/spec/invitations.md.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import Final

import msgspec

from comity.protocol.bodies.governance import Member

FINGERPRINT_DIGITS: Final = 32
"""The fingerprint's length in hex digits. An attacker can choose keys in two member lists, so finding a collision is
enough. That takes 2**64 attempts, and scrypt slows down each one.
"""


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
    """Format a fingerprint as groups of four hex digits, so that it is easy to read aloud."""
    return fingerprint.hex(" ", 2)
