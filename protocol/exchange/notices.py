"""Defines the gossip notices in which nodes announce new record IDs and their latest asset versions.

Other nodes use notices to find out which records they are missing. A notice is only a hint, and its content is not
trusted. A node pulls each listed record that it doesn't have, and verifies it.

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
    """The latest committed materialization record for one partition of one of the sender's assets."""

    asset: AssetId
    generation: Natural
    actuation: Digest
    partition: ShortText = ""


class GossipNotice(CanonicalStruct, frozen=True, tag="heads", tag_field="notice"):
    """A gossip message that lists the records that the sender's organization has published since its last notice.

    Attributes:
        coalition: the ID of the coalition's first epoch. A node ignores notices from other coalitions.
        records: the IDs of new governance records.
        heads: the newly committed materialization records.
    """

    coalition: Digest
    records: Annotated[tuple[Digest, ...], msgspec.Meta(max_length=NOTICE_RECORDS_MAX)] = ()
    heads: Annotated[tuple[PartitionHead, ...], msgspec.Meta(max_length=NOTICE_HEADS_MAX)] = ()


def encode_notice(notice: GossipNotice) -> bytes:
    return encode(notice)


def decode_notice(data: bytes) -> GossipNotice:
    """Decode a gossip notice from a peer.

    Raises:
        `DecodeError`: if the data is malformed, noncanonical, over the size limit, or not a notice.
    """
    value = decode_value(data, NOTICE_BYTES_MAX)
    try:
        return msgspec.convert(value, GossipNotice, strict=True, builtin_types=(bytes,))
    except (msgspec.ValidationError, ValueError, TypeError) as exc:
        raise DecodeError(f"the peer's message is not a valid gossip notice: {exc}") from exc
