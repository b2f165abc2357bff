"""The sidecar: records that are stored beside the bytes of an asset, in any store, and vouch for the bytes."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import RecordBytes
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES
from comity.protocol.serialization.encoding import CanonicalStruct, decode, encode
from comity.protocol.serialization.identifiers import Digest

SIDECAR_BYTES_MAX: Final = 1_048_576
"""A sidecar holds one certificate: some ten records of a few kilobytes."""


class Sidecar(CanonicalStruct, frozen=True):
    """The actuation that vouches for the bytes, and its certificate. `salt` is that of bytes in clear."""

    actuation: Digest
    records: tuple[RecordBytes, ...]
    salt: (
        Annotated[bytes, msgspec.Meta(min_length=CONTENT_SALT_BYTES, max_length=CONTENT_SALT_BYTES)] | None
    ) = None


def decode_sidecar(data: bytes) -> Sidecar:
    """Read a sidecar, or raise `DecodeError`. Nothing in it is verified."""
    return decode(data, Sidecar, SIDECAR_BYTES_MAX)


def read_sidecar_salt(sidecar: bytes) -> bytes:
    """The salt in a sidecar; empty if it has none, or cannot be read."""
    try:
        return decode_sidecar(sidecar).salt or b""
    except DecodeError:
        return b""


def replace_sidecar_salt(sidecar: bytes, salt: bytes) -> bytes:
    """A sidecar with a salt, or without any if `salt` is empty. Bytes that are no sidecar stay as they are."""
    try:
        before = decode_sidecar(sidecar)
    except DecodeError:
        return sidecar
    after = msgspec.structs.replace(before, salt=salt or None)
    return sidecar if after == before else encode(after)
