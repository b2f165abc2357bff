"""The records that lie beside a version: writes them for a version, and takes those that a step has found."""

from __future__ import annotations

import base64
import binascii
from typing import Final

from comity.attestation.machines.gathering import certificate_records
from comity.node.core.core import Core
from comity.protocol.encoding import encode
from comity.protocol.envelope import decode_record
from comity.protocol.errors import DecodeError
from comity.protocol.execution import Actuation, Intent, Start
from comity.protocol.sidecar import Sidecar, decode_sidecar

ITEMS_REPEATED: Final = 64
"""If an intent has more items, one sidecar in so many has the intent. With the intent in each, the sidecars of a step
would grow with the square of its partitions."""


def admit_sidecar(core: Core, text: str) -> bytes | None:
    """Take the records of a sidecar (base64); they verify like any others. Returns the id that it points at.

    Raises:
        DecodeError: the text is not a sidecar.
    """
    if not text:
        return None
    try:
        sidecar = decode_sidecar(base64.b64decode(text, validate=True))
    except (binascii.Error, ValueError) as exc:
        raise DecodeError("the sidecar is not base64") from exc
    records = [decode_record(data) for data in sidecar.records]
    named = records[0].header.coalition if records else None
    next((each for each in core.coalitions.beside(core) if each.coalition == named), core).admit(records)
    return sidecar.actuation


def sidecar_for(core: Core, actuation: bytes, *, own: bool = False) -> str:
    """The sidecar of an actuation, in base64. It is the same whenever somebody asks.

    Args:
        own: whether it lies beside the organization's own version. A partner may lack the other records, so the
            sidecar of a copy always has all.
    """
    made = core.holdings.get(actuation, Actuation)
    start = core.holdings.get(made.body.start, Start) if made is not None else None
    if made is not None and start is not None and own and _is_repeated(core, made.body):
        records = [made.record, start.record]
    else:
        records = certificate_records(core.holdings, actuation)
    sidecar = Sidecar(actuation=actuation, records=tuple(r.encoded() for r in records))
    return base64.b64encode(encode(sidecar)).decode()


def _is_repeated(core: Core, made: Actuation) -> bool:
    """Whether the sidecar of another output has the intent of a version, with all its items."""
    intent = core.holdings.get(made.intent, Intent)
    classes = intent.body.classes if intent is not None else ()
    if sum(len(each.items) for each in classes) <= ITEMS_REPEATED:
        return False
    before = 0
    for each in classes:
        place = each.index_of(made.partition) if each.asset == made.asset else None
        if place is not None and (before + place) % ITEMS_REPEATED == 0:
            return False
        before += len(each.items)
    return True
