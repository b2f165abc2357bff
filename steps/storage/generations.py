"""Reads a version's generation (sequence number) from its sidecar, so that a store can order versions.

A sidecar is the file of signed records that accompanies a version. A writer may commit its version long after the node
has recorded it, so the store compares generations to decide which of two versions is current. Whether a version may be
read is decided separately by the node, on every read.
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
    """The sequence number that a member assigned to a version of an asset partition within one coalition.

    The sequence may have gaps.
    """

    coalition: bytes | None
    member: str
    asset: str
    partition: str
    number: int

    def is_later_than(self, other: Generation | None) -> bool:
        """Check whether this version was created after `other`.

        Returns false if `other` is `None` or has a different coalition, member, asset, or partition.
        """
        if other is None:
            return False
        get_slot_key = attrgetter("coalition", "member", "asset", "partition")
        return get_slot_key(self) == get_slot_key(other) and self.number > other.number


def parse_generation(sidecar: bytes) -> Generation | None:
    """Return a version's sequence number from `sidecar`, its signed records, or `None` if they can't be parsed."""
    record = parse_materialization_record(sidecar)
    if record is None:
        # An older release or another program wrote the sidecar, so versions have to be ordered by arrival.
        return None
    header, body = record
    return Generation(header.coalition, header.member, body.asset, body.partition, body.generation)


def parse_sidecar_digest(sidecar: bytes) -> str | None:
    """Return a version's hex content digest from `sidecar`, its signed records, or `None` if they can't be parsed."""
    record = parse_materialization_record(sidecar)
    return record[1].content.digest.hex() if record is not None else None


def parse_materialization_record(sidecar: bytes) -> tuple[Header, MaterializationRecord] | None:
    """Extract the header and body of the materialization record from a version's signed records (`sidecar`).

    Nothing is verified. Returns `None` if `sidecar` can't be decoded or has no materialization record.
    """
    # Import lazily: a step that uses its project's own store reads no sidecars and doesn't need the record schemas.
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
    """Return the number under which a store saves its next version.

    This is normally the sequence number in the version's materialization record, passed as `generation`. It is raised
    if necessary to exceed `last`, the store's highest number so far.
    """
    return max(last + 1, generation.number if generation is not None else 0)
