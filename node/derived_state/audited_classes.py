"""Remembers the column classes that were predicted for a dbt model's builds in audit mode, until its next record.

Those builds sign no record, but their rows stay in the table, even if the SQL that produced them is corrected.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from comity.node.core.core import CoalitionCore
from comity.node.store.state_rows import AuditedClassesRow

ClassKeys = frozenset[tuple[str, str]]
"""Pairs of a class and a column's hex key."""


class _AuditedClasses(msgspec.Struct, frozen=True):
    """The classes that earlier runs may have left in a table, and those of the latest run that changed anything."""

    earlier: ClassKeys = frozenset()
    latest: ClassKeys = frozenset()
    run: str = ""


def save_audited_classes(
    core: CoalitionCore, asset: str, run: str, classes: ClassKeys, *, keeps_rows: bool
) -> None:
    """Save a run's classes. A second prediction for the same run corrects the first, which was only a forecast."""
    state = core.coalitions.node_state
    row = state.find(AuditedClassesRow, asset, core.coalition)
    before = msgspec.json.decode(row.classes, type=_AuditedClasses) if row is not None else _AuditedClasses()
    earlier = before.earlier if run == before.run else before.earlier | before.latest
    after = _AuditedClasses(earlier if keeps_rows else frozenset(), classes, run)
    if (after.earlier, after.latest) != (before.earlier, before.latest):
        state.save(AuditedClassesRow(asset, core.coalition, msgspec.json.encode(after)))


def iter_audited_classes(core: CoalitionCore, asset: str) -> Iterator[tuple[str, str]]:
    for row in core.coalitions.node_state.find_all(AuditedClassesRow, asset):
        classes = msgspec.json.decode(row.classes, type=_AuditedClasses)
        yield from classes.earlier | classes.latest


def forget_audited_classes(core: CoalitionCore, asset: str) -> None:
    state = core.coalitions.node_state
    for row in state.find_all(AuditedClassesRow, asset):
        state.delete(AuditedClassesRow, asset, row.coalition)
