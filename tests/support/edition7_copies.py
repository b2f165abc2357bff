"""Adds the seventh edition's conformance vectors for copies of masked columns."""

from __future__ import annotations

from typing import Any

from comity.protocol.bodies.execution import ColumnAnnotation, OutputPartition, PartitionGroup
from memory_coalition import NORTH


def add_vectors(builder: Any) -> None:
    """Add a vector for a copy of a masked column whose name is too long for an obligation."""
    name = "c" * 300
    notes = (ColumnAnnotation(name, copy_of=("inst",)),)
    group = PartitionGroup(f"{NORTH}/replaced", (OutputPartition(1),), ("inst", name), column_notes=notes)
    builder.request_votes(builder.memory_coalition[NORTH].intent(groups=(group,), run="long-copy"))
