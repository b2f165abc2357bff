"""Sealed versions: the frame of their files, their keys, and the bytes that are signed to get a key.

    heading     `MAGIC`, two bytes with the length of a `SealedFileHeader`, and the `SealedFileHeader`: the context of the encryption
    ciphertext  Cobblestone-256 of C2SP: the plaintext, and then the salt of its digest if it has one
    ending      the digest and the size of the plaintext, so that a store tells its versions apart without a key

Spec: docs/spec/sealing.md.
"""

from __future__ import annotations

import hmac
import struct
from typing import Annotated, Final

import msgspec

from comity.protocol.errors import DecodeError
from comity.protocol.limits import SEAL_BYTES
from comity.protocol.serialization.encoding import CanonicalStruct, decode, encode
from comity.protocol.serialization.identifiers import AssetId, ShortText, sha256

MAGIC: Final = b"comity sealed 1\n"
SECRET_ID_BYTES: Final = 8
SEALED_HEADER_BYTES_MAX: Final = 4_096
"""An asset's id and a partition take a fraction of it."""
SEALED_FOOTER: Final = struct.Struct(">32sQ")
CONTENT_SALT_BYTES: Final = 32
"""As long as a digest, so that nobody can try all salts."""
_LENGTH: Final = struct.Struct(">H")
_PREFIX_BYTES: Final = len(MAGIC) + _LENGTH.size


class SealedFileHeader(CanonicalStruct, frozen=True):
    """The version in a sealed file. `seal` is the id of a secret, and a salt. The asset's id begins with its writer."""

    asset: AssetId
    seal: Annotated[bytes, msgspec.Meta(min_length=SEAL_BYTES, max_length=SEAL_BYTES)]
    partition: ShortText = ""

    @property
    def secret_id(self) -> bytes:
        """The id of the secret."""
        return self.seal[:SECRET_ID_BYTES]

    def to_bytes(self) -> bytes:
        """The first bytes of the file."""
        body = encode(self)
        return MAGIC + _LENGTH.pack(len(body)) + body

    def derive_key(self, secret: bytes) -> bytes:
        return hmac.digest(secret, self.to_bytes(), "sha256")


def parse_sealed_header(file_start: bytes) -> SealedFileHeader:
    """The heading in the first bytes of a sealed file.

    Raises:
        DecodeError: they do not begin with a heading as `SealedFileHeader.to_bytes` makes it.
    """
    length = int.from_bytes(file_start[len(MAGIC) : _PREFIX_BYTES])
    header = decode(
        file_start[_PREFIX_BYTES : _PREFIX_BYTES + length], SealedFileHeader, SEALED_HEADER_BYTES_MAX
    )
    if not file_start.startswith(header.to_bytes()):
        raise DecodeError("invalid sealed file header")
    return header


def compute_secret_id(secret: bytes) -> bytes:
    return sha256(b"comity sealing secret" + secret)[:SECRET_ID_BYTES]


def derive_seal_salt(start: bytes, partition: str) -> bytes:
    """The salt of a version that is made under a start. A step cannot choose it, so it gets no other version's key."""
    return sha256(encode({"domain": "comity seal v1", "partition": partition, "start": start}))


def compute_key_release_subject(asset: str) -> bytes:
    """The subject of the records of an asset's keys. Under its versions, they would crowd out approvals."""
    return sha256(f"comity keys {asset}".encode())


def encode_recipient_statement(recipient: bytes, permit: bytes = b"") -> bytes:
    """The bytes that vouch for the public key for which keys are wrapped. A node signs them with the permit's id."""
    return encode({"domain": "comity recipient v1", "permit": permit, "recipient": recipient})


def compute_salted_digest(digest: str, salt: bytes) -> str:
    """The digest (hex) of a version, from the SHA-256 (hex) of its bytes. Without a salt, both are the same.

    Every member sees the digest, and a plain one confirms a guess at a small table. So the salt goes only with the
    plaintext: into the sidecar of a file in clear, or into the ciphertext of a sealed file. No record has it.
    """
    return hmac.digest(salt, bytes.fromhex(digest), "sha256").hex() if salt else digest
