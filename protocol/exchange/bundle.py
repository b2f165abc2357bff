"""Encodes and decodes bundles, which are files of records that a third party can verify offline.

A bundle lists its target records. It is complete if it contains everything that the targets depend on, and it implies
nothing about any other event. Records are sorted by ID, and epochs are in chain order. Every byte of a bundle is
authenticated.

Spec: docs/spec/bundle.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec

from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import Epoch
from comity.protocol.bodies.workloads import has_workload_claim
from comity.protocol.errors import DecodeError
from comity.protocol.limits import (
    BUNDLE_BYTES_MAX,
    BUNDLE_RECORDS_MAX,
    BUNDLE_TARGETS_MAX,
    EPOCHS_MAX,
    RECORD_BYTES_MAX,
)
from comity.protocol.serialization.body_decoding import try_decode_record
from comity.protocol.serialization.encoding import CanonicalStruct, decode, encode
from comity.protocol.serialization.envelope import SignedRecord, decode_record
from comity.protocol.serialization.identifiers import Digest

_RecordBytes = Annotated[bytes, msgspec.Meta(max_length=RECORD_BYTES_MAX)]


class SerializedBundle(CanonicalStruct, frozen=True, forbid_unknown_fields=True):
    """The file format of a bundle. Unknown fields are rejected, because nothing would authenticate them."""

    v: Literal[1]
    coalition: Digest
    targets: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=BUNDLE_TARGETS_MAX)]
    epochs: Annotated[tuple[_RecordBytes, ...], msgspec.Meta(min_length=1, max_length=EPOCHS_MAX)]
    records: Annotated[tuple[_RecordBytes, ...], msgspec.Meta(max_length=BUNDLE_RECORDS_MAX)]


@dataclass(frozen=True, slots=True)
class Bundle:
    """A well-formed bundle whose records have not been verified yet."""

    coalition: bytes
    targets: tuple[bytes, ...]
    epochs: tuple[SignedRecord, ...]
    records: tuple[SignedRecord, ...]

    def to_bytes(self) -> bytes:
        return encode(
            SerializedBundle(
                v=1,
                coalition=self.coalition,
                targets=self.targets,
                epochs=tuple(record.to_bytes() for record in self.epochs),
                records=tuple(record.to_bytes() for record in self.records),
            )
        )


def decode_bundle(data: bytes) -> Bundle:
    """Decode a bundle file without verifying its records.

    Raises:
        `DecodeError`: if the data is malformed, noncanonical, or over a limit, or if its records or targets are out of
            order.
    """
    serialized = decode(data, SerializedBundle, BUNDLE_BYTES_MAX, BUNDLE_RECORDS_MAX)
    epochs = tuple(
        _decode_bundle_record(item, "epoch", index) for index, item in enumerate(serialized.epochs)
    )
    records = tuple(
        _decode_bundle_record(item, "record", index) for index, item in enumerate(serialized.records)
    )
    ids = [record.id for record in records]
    if ids != sorted(set(ids)):
        raise DecodeError("records must be sorted by ID without duplicates")
    if list(serialized.targets) != sorted(set(serialized.targets)):
        raise DecodeError("targets must be sorted by ID without duplicates")
    if any(record.header.kind != "epoch" for record in epochs):
        raise DecodeError("the list of epochs contains a record that is not an epoch")
    if any(record.header.kind == "epoch" for record in records):
        raise DecodeError("the list of records contains an epoch")
    return Bundle(serialized.coalition, serialized.targets, epochs, records)


def _decode_bundle_record(data: bytes, label: str, index: int) -> SignedRecord:
    try:
        return decode_record(data)
    except DecodeError as exc:
        raise DecodeError(f"{label} {index}: {exc}") from exc


def list_requested_targets(bundle: Bundle) -> tuple[bytes, ...]:
    """Return the targets that a bundle was exported for, without the workload observations that accompany them."""
    targets = set(bundle.targets)
    accompanying = {
        record.id
        for record in bundle.records
        if record.id in targets and has_workload_claim(try_decode_record(record, Observation))
    }
    return tuple(sorted(targets - accompanying)) or bundle.targets


def collect_taxonomy_and_policy_digests(
    epochs: Mapping[bytes, Epoch], used_epoch_ids: Iterable[bytes]
) -> frozenset[tuple[str, bytes]]:
    """Identify the taxonomies and policies of the epochs that votes were cast under.

    Each taxonomy or policy is returned as a `(record kind, body digest)` pair.
    """
    digests: set[tuple[str, bytes]] = set()
    for epoch_id in used_epoch_ids:
        if epoch_id in epochs:
            digests.update(epochs[epoch_id].list_taxonomy_and_policies())
    return frozenset(digests)
