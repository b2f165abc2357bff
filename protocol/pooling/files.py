"""Defines the files that store a pooled query's aggregates, and the proof file for verifying its result.

An aggregates file contains either one site's response or the combined result. A proof file contains all responses to
one query.

Spec: docs/spec/proofs.md section 6.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from comity.protocol.errors import DecodeError
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES, MAGIC, SEALED_FOOTER, compute_salted_digest
from comity.protocol.limits import BUNDLE_BYTES_MAX, MEMBERS_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode, encode
from comity.protocol.serialization.identifiers import MemberId, Salt, sha256

PROOF_MAGIC: Final = b"comity pooled 1\n"
POOLED_STORED_BYTES_MAX: Final = 2 * 1_048_576
"""The largest pooled result that a node stores for its web UI. Encoded as Base64, it still fits in one request."""
_Bytes = Annotated[bytes, msgspec.Meta(max_length=BUNDLE_BYTES_MAX)]


class AggregatesFile(CanonicalStruct, frozen=True, forbid_unknown_fields=True):
    """A file that contains one site's response to a pooled query, or the combined result.

    The file is either plain JSON or sealed. For JSON, `salt` is the salt of the file's digest. A sealed file contains
    its own salt.
    """

    content: _Bytes
    salt: Annotated[bytes, msgspec.Meta(min_length=CONTENT_SALT_BYTES, max_length=CONTENT_SALT_BYTES)] = b""

    @property
    def is_sealed(self) -> bool:
        return self.content.startswith(MAGIC)

    @property
    def digest(self) -> bytes:
        """The content digest that the file's record contains.

        For a sealed file, the digest is read from the footer and is unverified until the file is decrypted.
        """
        if self.is_sealed:
            return self.content[-SEALED_FOOTER.size :][:32]
        return bytes.fromhex(compute_salted_digest(sha256(self.content).hex(), self.salt))


class PooledProof(CanonicalStruct, frozen=True, forbid_unknown_fields=True):
    """Everything that a third party needs to recompute a pooled result from the site responses.

    `salt` is the salt of the pooled result's digest. `missing` lists the sites whose responses the requester didn't
    include. A proof file starts with `PROOF_MAGIC`.
    """

    bundle: _Bytes
    salt: Salt
    answers: Annotated[dict[MemberId, AggregatesFile], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    missing: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()

    def to_bytes(self) -> bytes:
        return PROOF_MAGIC + encode(self)


def decode_pooled_proof(data: bytes) -> PooledProof:
    """Decode the proof file of a pooled query.

    Raises:
        `DecodeError`: if the file is truncated or was modified.
    """
    try:
        return decode(data.removeprefix(PROOF_MAGIC), PooledProof, BUNDLE_BYTES_MAX)
    except DecodeError as exc:
        raise DecodeError("the proof file is truncated or was modified; get a new copy") from exc
