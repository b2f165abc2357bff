"""Remembers the column classes that were predicted for a dbt model's builds in audit mode, until its next record.

Those builds sign no record, but their rows stay in the table, even if the SQL that produced them is corrected.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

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
    has_older_input: bool = False
    """Whether the rows may derive from an input's rows whose classes the input's latest run no longer had."""


def save_audited_classes(
    core: CoalitionCore, asset: str, run: str, classes: ClassKeys, inputs: Iterable[str], *, keeps_rows: bool
) -> None:
    """Save a run's classes. A second prediction for the same run corrects the first, which was only a forecast."""
    state = core.coalitions.node_state
    row = state.find(AuditedClassesRow, asset, core.coalition)
    before = msgspec.json.decode(row.classes, type=_AuditedClasses) if row is not None else _AuditedClasses()
    earlier = before.earlier if run == before.run else before.earlier | before.latest
    is_derived = keeps_rows and before.has_older_input
    for name in inputs:
        is_derived |= any(each.has_older_input or each.earlier - each.latest for each in _load(core, name))
    after = _AuditedClasses(earlier if keeps_rows else frozenset(), classes, run, is_derived)
    if msgspec.structs.replace(after, run=before.run) != before:
        state.save(AuditedClassesRow(asset, core.coalition, msgspec.json.encode(after)))


def _load(core: CoalitionCore, asset: str) -> list[_AuditedClasses]:
    rows = core.coalitions.node_state.find_all(AuditedClassesRow, asset)
    return [msgspec.json.decode(row.classes, type=_AuditedClasses) for row in rows]


def iter_audited_classes(core: CoalitionCore, asset: str) -> Iterator[tuple[str, str]]:
    for classes in _load(core, asset):
        yield from classes.earlier | classes.latest


def has_older_input(core: CoalitionCore, asset: str) -> bool:
    """Check whether a table was built from an input's older rows, so that its predicted classes may be incomplete."""
    return any(classes.has_older_input for classes in _load(core, asset))


def forget_audited_classes(core: CoalitionCore, asset: str) -> None:
    state = core.coalitions.node_state
    for row in state.find_all(AuditedClassesRow, asset):
        state.delete(AuditedClassesRow, asset, row.coalition)
