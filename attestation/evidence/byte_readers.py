"""Parses attestation evidence with a bounds-checked cursor or as DER, and checks the evidence's nonce.

The only exception that these readers raise is `InvalidEvidenceError`.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError

BOOLEAN = 0x01
INTEGER = 0x02
BITS = 0x03
OCTETS = 0x04
SEQUENCE = 0x30
_LONG: Final = 0x80
_OID_BYTES_MAX: Final = 32


class ByteCursor:
    """A bounds-checked sequential reader over `data`.

    `name` describes the data in error messages, such as "The quote".
    """

    def __init__(self, data: bytes, name: str) -> None:
        self.data = data
        self.name = name
        self.at = 0

    def read_bytes(self, count: int) -> bytes:
        start = self.at
        self.at = self.at + count
        if not start <= self.at <= len(self.data):
            raise InvalidEvidenceError("form", f"{self.name} is truncated after {len(self.data)} bytes.")
        return self.data[start : self.at]

    def read_uint_le(self, size: int) -> int:
        return int.from_bytes(self.read_bytes(size), "little")

    def read_uint_be(self, size: int) -> int:
        return int.from_bytes(self.read_bytes(size), "big")

    @property
    def bytes_remaining(self) -> int:
        return len(self.data) - self.at

    def require_end(self) -> None:
        if self.bytes_remaining:
            raise InvalidEvidenceError(
                "form", f"{self.name} has {self.bytes_remaining} unexpected trailing bytes."
            )


@dataclass(slots=True)
class DerValue:
    """One DER value, with its tag, its content, and its complete encoding."""

    tag: int
    body: bytes
    encoded: bytes


def read_der_value(data: bytes, at: int = 0) -> DerValue:
    """Read the DER value that starts at offset `at`, ignoring any bytes after it."""
    start = at + 2
    size = first = data[at + 1] if start <= len(data) else _LONG
    if first > _LONG:
        start += first - _LONG
        size = int.from_bytes(data[at + 2 : start])
    if (end := start + size) > len(data) or first == _LONG:
        raise InvalidEvidenceError("form", "A value in a certificate is truncated.")
    return DerValue(data[at], data[start:end], data[at:end])


def split_der_values(data: bytes, *tags: int) -> list[DerValue]:
    """Split `data` into consecutive DER values. If `tags` is given, require the values to have exactly those tags."""
    values: list[DerValue] = []
    at = 0
    while at < len(data):
        values.append(item := read_der_value(data, at))
        at += len(item.encoded)
    if tags and [item.tag for item in values] != [*tags]:
        raise InvalidEvidenceError("form", "A value in a certificate has an unexpected type.")
    return values


def unwrap_der_value(data: bytes, tag: int = SEQUENCE) -> bytes:
    """Return the content of the single DER value in `data`, which must have the given tag."""
    return split_der_values(data, tag)[0].body


@lru_cache(maxsize=256)
def format_oid(oid: bytes) -> str:
    """Format the content of a DER object identifier in dotted notation, such as `2.5.29.19`."""
    if not 0 < len(oid) <= _OID_BYTES_MAX or oid[-1] & _LONG:
        raise InvalidEvidenceError("form", "An identifier in a certificate is malformed.")
    arcs = [0]
    for byte in oid:
        arcs[-1] = arcs[-1] << 7 | byte & 0x7F
        if byte < _LONG:
            arcs.append(0)
    first = min(arcs[0] // 40, 2)
    return ".".join(map(str, (first, arcs[0] - 40 * first, *arcs[1:-1])))


def quote_evidence_text(text: bytes | str) -> str:
    """Quote untrusted text from evidence for a message, truncated to 64 characters and escaped as ASCII."""
    return ascii(text[:64] if isinstance(text, str) else text[:64].decode("latin-1"))


def compare_nonce(actual: bytes, nonce: bytes | None, verdict: EvidenceVerdict, size: int = 0) -> None:
    """Check that `actual` is the expected nonce, zero-padded to `size` bytes, and add the result to `verdict`."""
    if nonce is not None and actual != nonce.ljust(size, b"\0"):
        raise InvalidEvidenceError(
            "nonce", f"The evidence was generated for a different request. Its nonce is {actual[:64].hex()}."
        )
    verdict.add_line(
        "nonce",
        "No nonce was provided for comparison."
        if nonce is None
        else "The evidence was generated for this request.",
    )
