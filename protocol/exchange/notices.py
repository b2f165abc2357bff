"""The notices that nodes gossip: heads and digests. Other nodes see from them which records they lack.

A notice is a hint, and its content is not trusted. A node that lacks a named record pulls the record and verifies it.

Spec: docs/spec/peer.md section 7.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from comity.protocol.errors import DecodeError
from comity.protocol.limits import NOTICE_BYTES_MAX, NOTICE_HEADS_MAX, NOTICE_RECORDS_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode_value, encode
from comity.protocol.serialization.identifiers import AssetId, Digest, Natural, ShortText


class PartitionHead(CanonicalStruct, frozen=True):
    """The newest promoted actuation of one asset and partition of the author."""

    asset: AssetId
    generation: Natural
    actuation: Digest
    partition: ShortText = ""


class GossipNotice(CanonicalStruct, frozen=True, tag="heads", tag_field="notice"):
    """The records that the author's organization has published since the previous notice.

    Attributes:
        coalition: the id of the genesis. A node ignores notices of other coalitions.
        records: ids of governance records.
        heads: the promoted actuations.
    """

    coalition: Digest
    records: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=NOTICE_RECORDS_MAX)] = ()
    heads: Annotated[tuple[PartitionHead, ...], msgspec.Meta(max_length=NOTICE_HEADS_MAX)] = ()


def encode_notice(notice: GossipNotice) -> bytes:
    return encode(notice)


def decode_notice(data: bytes) -> GossipNotice:
    """Raises: DecodeError: the data is malformed, not canonical, over the limit, or not a notice."""
    value = decode_value(data, NOTICE_BYTES_MAX)
    try:
        return msgspec.convert(value, GossipNotice, strict=True, builtin_types=(bytes,))
    except (msgspec.ValidationError, ValueError, TypeError) as exc:
        raise DecodeError(f"the peer's message is not a valid gossip notice: {exc}") from exc
