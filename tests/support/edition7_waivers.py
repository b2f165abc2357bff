"""Adds the seventh edition's conformance vectors for waivers, which keep column classes unless they waive them."""

from __future__ import annotations

from typing import Any

from comity.protocol.bodies.execution import Content
from comity.protocol.serialization.identifiers import sha256
from lineage_scenarios import obtain_permit
from memory_coalition import NORTH


def add_vectors(builder: Any) -> None:
    """Add vectors for an input with a personal column, under each kind of waiver."""
    coalition = builder.memory_coalition
    north = coalition[NORTH]
    content = Content(digest=sha256(b""), size=1, media_type="text/csv", columns=("ward", "work_email"))
    permit = obtain_permit(coalition, north.intent("plain/waived/people", run="waived-people"))
    source = north.record_materialization(permit, content=content)
    for name, waives_classes in (("plain/waived/consent", False), ("plain/waived/classes", True)):
        coalition.distribute_records(north.transition(f"{NORTH}/{name}", waives_classes=waives_classes))
        builder.request_votes(north.intent(name, inputs=(source.id,), columns=content.columns, run=name))
