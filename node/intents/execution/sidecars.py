"""Builds a sidecar, the records that lie beside a version's file, and admits the sidecars that steps have found."""

from __future__ import annotations

import base64
from typing import Final

from comity.attestation.state_machines.supporting_records import collect_verification_records
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Start
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.sidecar import Sidecar, decode_sidecar
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import decode_record

INTENT_REPEAT_INTERVAL: Final = 64
"""If an intent has more items, one sidecar in so many has the intent. With the intent in each, the sidecars of a step
would grow with the square of its partitions."""


def import_sidecar(core: CoalitionCore, text: str) -> bytes | None:
    """Take the records of a sidecar (base64); they verify like any others. Returns the id that it points at.

    Raises:
        DecodeError: the text is not a sidecar.
    """
    if not text:
        return None
    try:
        sidecar = decode_sidecar(base64.b64decode(text, validate=True))
    except ValueError as exc:
        raise DecodeError(
            "the sidecar is not valid base64 (a sidecar is the file of signed records stored next to a data"
            " file)"
        ) from exc
    records = [decode_record(data) for data in sidecar.records]
    coalition_id = records[0].header.coalition if records else None
    coalition = next(
        (other for other in core.coalitions.list_other_cores(core) if other.coalition == coalition_id), core
    )
    coalition.admit_records(records)
    return sidecar.actuation


def build_sidecar(core: CoalitionCore, version_id: bytes, *, own: bool = False) -> str:
    """The sidecar of an actuation, in base64. It is the same whenever somebody asks.

    If the intent has more than `INTENT_REPEAT_INTERVAL` items, most own sidecars have only the version and its start.

    Args:
        own: whether it lies beside the organization's own version. A partner may lack the other records, so the
            sidecar of a copy always has all.
    """
    version = core.record_set.get(version_id, MaterializationRecord)
    start = core.record_set.get(version.body.start, Start) if version is not None else None
    if version is not None and start is not None and own and _may_omit_intent(core, version.body):
        records = [version.record, start.record]
    else:
        records = collect_verification_records(core.record_set, version_id)
    sidecar = Sidecar(actuation=version_id, records=tuple(record.to_bytes() for record in records))
    return base64.b64encode(encode(sidecar)).decode()


def _may_omit_intent(core: CoalitionCore, version: MaterializationRecord) -> bool:
    """Whether a version's sidecar may omit the intent, because another output's has it: see `INTENT_REPEAT_INTERVAL`."""
    intent = core.record_set.get(version.intent, Intent)
    classes = intent.body.classes if intent is not None else ()
    if sum(len(group.items) for group in classes) <= INTENT_REPEAT_INTERVAL:
        return False
    offset = 0
    for group in classes:
        index = group.find_partition_index(version.partition) if group.asset == version.asset else None
        if index is not None and (offset + index) % INTENT_REPEAT_INTERVAL == 0:
            return False
        offset += len(group.items)
    return True
