"""The file of an answer or of pooled figures, and the proof that holds all answers to one question.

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
"""A node keeps pooled figures up to this size for its page. In base64 they fit into one request."""
_Bytes = Annotated[bytes, msgspec.Meta(max_length=BUNDLE_BYTES_MAX)]


class AggregatesFile(CanonicalStruct, frozen=True, forbid_unknown_fields=True):
    """A JSON file with the salt for its digest, or a sealed file, which contains its own salt."""

    content: _Bytes
    salt: Annotated[bytes, msgspec.Meta(min_length=CONTENT_SALT_BYTES, max_length=CONTENT_SALT_BYTES)] = b""

    @property
    def is_sealed(self) -> bool:
        return self.content.startswith(MAGIC)

    @property
    def digest(self) -> bytes:
        """The digest for its record. A sealed file only claims it, until it is opened."""
        if self.is_sealed:
            return self.content[-SEALED_FOOTER.size :][:32]
        return bytes.fromhex(compute_salted_digest(sha256(self.content).hex(), self.salt))


class PooledProof(CanonicalStruct, frozen=True, forbid_unknown_fields=True):
    """All that a stranger needs to pool the answers again. In its file, `PROOF_MAGIC` comes first.

    `salt` is that of the pooled figures. `missing` are the sites without whose answers the asker has pooled.
    """

    bundle: _Bytes
    salt: Salt
    answers: Annotated[dict[MemberId, AggregatesFile], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    missing: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()

    def to_bytes(self) -> bytes:
        return PROOF_MAGIC + encode(self)


def decode_pooled_proof(data: bytes) -> PooledProof:
    """Raises: DecodeError: the file is cut or changed."""
    try:
        return decode(data.removeprefix(PROOF_MAGIC), PooledProof, BUNDLE_BYTES_MAX)
    except DecodeError as exc:
        raise DecodeError("the proof file is truncated or was modified; get a new copy") from exc
