"""The generation of an asset that a sidecar names. It tells a store the order of versions.

A writer may put its version in place long after the node has recorded it. The comparison here decides which of two
versions is in place. The node decides at every read whether a version may be read.
"""

from __future__ import annotations

from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING

from comity.protocol.errors import DecodeError

if TYPE_CHECKING:
    from comity.protocol.bodies.execution import MaterializationRecord
    from comity.protocol.serialization.envelope import Header


@dataclass(frozen=True, slots=True)
class Generation:
    """A generation of one partition of an asset, as its member has numbered it in a coalition. Numbers may jump."""

    coalition: bytes | None
    member: str
    asset: str
    partition: str
    number: int

    def is_later_than(self, other: Generation | None) -> bool:
        """Whether this version was made after the other one. False if they belong to different coalitions or slots."""
        if other is None:
            return False
        get_slot_key = attrgetter("coalition", "member", "asset", "partition")
        return get_slot_key(self) == get_slot_key(other) and self.number > other.number


def parse_generation(sidecar: bytes) -> Generation | None:
    """The generation that a sidecar names; None if the sidecar is invalid or cannot be read here."""
    record = parse_materialization_record(sidecar)
    if record is None:
        # An older program or somebody else wrote it. Then the order in which versions arrive has to suffice.
        return None
    header, body = record
    return Generation(header.coalition, header.member, body.asset, body.partition, body.generation)


def parse_sidecar_digest(sidecar: bytes) -> str | None:
    """The digest (hex) of the content that a sidecar vouches for; None if the sidecar cannot be read here."""
    record = parse_materialization_record(sidecar)
    return record[1].content.digest.hex() if record is not None else None


def parse_materialization_record(sidecar: bytes) -> tuple[Header, MaterializationRecord] | None:
    """The actuation in a sidecar. Nothing in it is verified."""
    # A step with a store of its project reads no sidecar, and need not load the forms of all records.
    from comity.protocol.bodies.execution import MaterializationRecord
    from comity.protocol.exchange.sidecar import decode_sidecar
    from comity.protocol.serialization.body_decoding import decode_body
    from comity.protocol.serialization.envelope import decode_record

    try:
        decoded = decode_sidecar(sidecar)
        for record in (decode_record(data) for data in decoded.records):
            if record.id == decoded.actuation:
                body = decode_body(record)
                return (record.header, body) if isinstance(body, MaterializationRecord) else None
    except DecodeError:
        return None
    return None


def compute_next_version_number(last: int, generation: Generation | None) -> int:
    """The number of a store's next version: its generation, but at least one more than the last number."""
    return max(last + 1, generation.number if generation is not None else 0)
