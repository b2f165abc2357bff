"""Defines the file format and keys of sealed versions, and the bytes that are signed to request a key.

A sealed file has three parts:

- The header is `MAGIC`, a two-byte length, and a `SealedFileHeader`. It also serves as the encryption context.
- The ciphertext is in the C2SP Cobblestone-256 format. It encrypts the plaintext, followed by the digest's salt if
  there is one.
- The footer contains the plaintext's digest and size, so that a store can tell versions apart without a key.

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
"""The maximum size of a sealed file's header. An asset ID and a partition key need only a fraction of this."""
SEALED_FOOTER: Final = struct.Struct(">32sQ")
CONTENT_SALT_BYTES: Final = 32
"""The size of a content salt. It is as long as a digest, so that salts can't be brute-forced."""
_LENGTH: Final = struct.Struct(">H")
_PREFIX_BYTES: Final = len(MAGIC) + _LENGTH.size


class SealedFileHeader(CanonicalStruct, frozen=True):
    """The header of a sealed file, which identifies the asset version in the file.

    Attributes:
        asset: the full asset ID, which starts with the name of the asset's writer.
        seal: the ID of the writer's secret from which the file's key is derived, followed by a salt.
    """

    asset: AssetId
    seal: Annotated[bytes, msgspec.Meta(min_length=SEAL_BYTES, max_length=SEAL_BYTES)]
    partition: ShortText = ""

    @property
    def secret_id(self) -> bytes:
        """The ID of the writer's secret from which the file's key is derived."""
        return self.seal[:SECRET_ID_BYTES]

    def to_bytes(self) -> bytes:
        """Encode this header as it appears at the start of a sealed file, including the magic bytes and length."""
        body = encode(self)
        return MAGIC + _LENGTH.pack(len(body)) + body

    def derive_key(self, secret: bytes) -> bytes:
        return hmac.digest(secret, self.to_bytes(), "sha256")


def parse_sealed_header(file_start: bytes) -> SealedFileHeader:
    """Parse the header from the first bytes of a sealed file.

    Raises:
        `DecodeError`: if the bytes don't start with a header as encoded by `SealedFileHeader.to_bytes`.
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
    """Derive the salt for a sealed version's encryption key.

    The salt is a hash of the version's partition and of `start`, the ID of the record that marked the start of the
    step. If a step could choose the salt itself, it could obtain the key of another version.
    """
    return sha256(encode({"domain": "comity seal v1", "partition": partition, "start": start}))


def compute_key_release_subject(asset: str) -> bytes:
    """Compute the lookup key under which to index the records of who received an asset's decryption keys.

    Approvals are indexed under the ID of the version that they are about. These records use a separate lookup key so
    that they can't crowd the approvals out of query results.
    """
    return sha256(f"comity keys {asset}".encode())


def encode_recipient_statement(recipient: bytes, permit: bytes = b"") -> bytes:
    """Return the bytes to sign in order to request decryption keys for the public key `recipient`.

    The signature confirms that the decryption keys may be encrypted for that public key. When the signer is a node, the
    bytes also include the permit's ID.
    """
    return encode({"domain": "comity recipient v1", "permit": permit, "recipient": recipient})


def compute_salted_digest(digest: str, salt: bytes) -> str:
    """Compute a version's salted hex digest from `digest`, the hex SHA-256 of its bytes.

    If `salt` is empty, return `digest` unchanged.

    Every member sees a version's digest, and could use an unsalted one to confirm a guess about a small table. The salt
    therefore never appears in a record, and is stored only with the plaintext. For an unencrypted file, it is in the
    metadata stored next to the file (the sidecar). For a sealed file, it is inside the ciphertext.
    """
    return hmac.digest(salt, bytes.fromhex(digest), "sha256").hex() if salt else digest
