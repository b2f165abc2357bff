"""Defines the sidecar: the records that are stored next to an asset's data, in any store, to prove its origin."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import RecordBytes
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES
from comity.protocol.serialization.encoding import CanonicalStruct, decode, encode
from comity.protocol.serialization.identifiers import Digest

SIDECAR_BYTES_MAX: Final = 1_048_576
"""The maximum size of a sidecar, which contains the records that certify one version: about ten records of a few
kilobytes each.
"""


class Sidecar(CanonicalStruct, frozen=True):
    """The ID of a version's materialization record, plus the records needed to verify it, stored with the data.

    `salt` is the salt of the content digest, for data that is stored unencrypted.
    """

    actuation: Digest
    records: tuple[RecordBytes, ...]
    salt: (
        Annotated[bytes, msgspec.Meta(min_length=CONTENT_SALT_BYTES, max_length=CONTENT_SALT_BYTES)] | None
    ) = None


def decode_sidecar(data: bytes) -> Sidecar:
    """Decode a sidecar (the records stored next to an asset's data) without verifying its records.

    Raises:
        `DecodeError`: if the sidecar is malformed.
    """
    return decode(data, Sidecar, SIDECAR_BYTES_MAX)


def read_sidecar_salt(sidecar: bytes) -> bytes:
    """Return the salt of a version's digest from its sidecar (the records stored next to the data).

    Return empty bytes if the sidecar has no salt or can't be decoded.
    """
    try:
        return decode_sidecar(sidecar).salt or b""
    except DecodeError:
        return b""


def replace_sidecar_salt(sidecar: bytes, salt: bytes) -> bytes:
    """Set the salt of a version's digest in its encoded sidecar (the records stored next to the data).

    Return the new encoding. An empty `salt` removes the salt. Bytes that are not a valid sidecar are returned
    unchanged.
    """
    try:
        before = decode_sidecar(sidecar)
    except DecodeError:
        return sidecar
    after = msgspec.structs.replace(before, salt=salt or None)
    return sidecar if after == before else encode(after)
