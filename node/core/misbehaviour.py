"""Proofs of misbehaviour for operators: they are logged when they are written, and shown with the members."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import structlog

from comity.attestation.authority.authoring import Author
from comity.attestation.machines.accuser import accuse
from comity.attestation.machines.holdings import Holdings
from comity.protocol import accountability
from comity.protocol.envelope import SignedRecord

if TYPE_CHECKING:
    from comity.node.client.answers import Misbehaviour

log = structlog.get_logger("comity.node")

PROOFS_SHOWN_MAX: Final = 3
"""Proofs against one member that its status names."""


def proofs_to_publish(holdings: Holdings, author: Author, now: int) -> list[SignedRecord]:
    """Write proofs of the contradictions that were found since the last call, and log them.

    Contradictions of this node's own organization are logged without a proof.
    """
    proofs: list[SignedRecord] = []
    for found in accuse(holdings, author, now):
        one, other = found.one.id.hex(), found.other.id.hex()
        if found.proof is None:
            log.error("contradicts_itself", accused=found.one.member, one=one, other=other)
        else:
            log.warning("contradiction_proved", accused=found.one.member, one=one, other=other)
            proofs.append(found.proof)
    return proofs


def proofs_held(holdings: Holdings) -> dict[str, Misbehaviour]:
    """The proofs held against each member: their number, and the first `PROOFS_SHOWN_MAX` by id."""
    held: dict[str, Misbehaviour] = {}
    for member, ids in holdings.accused.proofs().items():
        first = holdings.get_all(sorted(ids)[:PROOFS_SHOWN_MAX], accountability.Misbehaviour)
        held[member] = {
            "count": len(ids),
            "proofs": [
                {"id": r.id.hex(), "rule": r.body.rule, "by": r.member, "at": r.header.at} for r in first
            ],
        }
    return held
