"""Recognizes rows that no governed step wrote, and finds the masks and filters upstream that they may have missed.

Such rows were stored before Comity, in audit mode, or by an ungoverned run. They enter a table's lineage when the table
is adopted, or when a governed write retains them. A check of that table against its own permit says nothing about the
rules of the tables from which it is derived.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, cached_property, partial

import msgspec

from comity.libraries.sql_tracing.columns import ALL_COLUMNS
from comity.node.client.model_lineage import ModelLineage
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import iter_cross_coalition_inputs
from comity.node.derived_state.record_gaps import has_record_gap
from comity.node.derived_state.versions import CoalitionVersion, Version, is_adopted
from comity.node.derived_state.whole_tables import NOW, find_last_writes
from comity.node.store.state_rows import AdoptedSourcesRow, ModelLineageRow
from comity.protocol.bodies.engine_media_types import CHANGED_ROWS_SUFFIX
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.name_escaping import unescape_column_name


def remember_adopted_sources(core: CoalitionCore, asset: str, sources: Iterable[str]) -> None:
    """Save the assets that a project declares upstream of an adopted table, because its record won't list them."""
    known = list_adopted_sources(core, asset)
    if not known.issuperset(sources):
        core.coalitions.node_state.save(
            AdoptedSourcesRow(asset, msgspec.json.encode(sorted(known.union(sources))))
        )


def list_adopted_sources(core: CoalitionCore, asset: str) -> set[str]:
    row = core.coalitions.node_state.find(AdoptedSourcesRow, asset)
    return msgspec.json.decode(row.sources, type=set[str]) if row else set()


def adopts_new_rows(core: CoalitionCore, version: Version) -> bool:
    """Check whether a version is an adoption, unless a hash shows that it has the rows of the version before it."""
    body = version.body
    if not is_adopted(core, body):
        return False
    replaced = core.record_set.get(body.previous, MaterializationRecord)
    return (
        replaced is None
        or body.content.bound_by == "nothing"
        or replaced.body.content.digest != body.content.digest
    )


def may_have_unobserved_rows(last_writes: Sequence[CoalitionVersion]) -> bool:
    """Check whether the rows that are now in a table may have been written outside Comity."""
    return not last_writes or any(
        adopts_new_rows(*pair) or has_record_gap(*pair, "audit_mode") for pair in last_writes
    )


def retains_unobserved_rows(version: Version, last_writes: Sequence[CoalitionVersion]) -> bool:
    """Check the same for the rows that a version has retained after `last_writes`."""
    if CHANGED_ROWS_SUFFIX in version.body.content.media_type:
        return True
    if not last_writes:
        # Otherwise, the previous version was pruned.
        return version.body.previous is None
    return may_have_unobserved_rows(last_writes)


def list_upstream_assets(inputs: Iterable[CoalitionVersion]) -> set[str]:
    """Return the IDs of this organization's assets among some inputs, or upstream of them."""
    assets = set[str]()
    declared = set[str]()
    pending = list(inputs)
    for core, version in pending:
        asset = version.body.asset
        if asset in assets or version.member != core.identity.member:
            continue
        assets.add(asset)
        declared |= list_adopted_sources(core, asset)
        pending += (
            (core, each) for each in core.record_set.get_all(version.body.inputs, MaterializationRecord)
        )
        for _, crossed in iter_cross_coalition_inputs(core, version):
            pending += core.coalitions.find_versions_in_slot(crossed)[:1]
    return assets | declared


class PossibleCopies:
    """Finds the columns that may be derived from a masked one, during one request."""

    def __init__(self, core: CoalitionCore) -> None:
        self._core = core
        self._find_last_writes = cache(partial(find_last_writes, core, realm=PRODUCTION, moment=NOW))
        self._list_upstream = cache(self._collect_upstream)

    def _collect_upstream(self, asset: str) -> set[str]:
        return list_upstream_assets(self._find_last_writes(asset))

    @cached_property
    def _lineages(self) -> dict[str, ModelLineage]:
        rows = self._core.coalitions.node_state.find_all(ModelLineageRow)
        member = self._core.identity.member
        return {f"{member}/{row.asset}": msgspec.json.decode(row.lineage, type=ModelLineage) for row in rows}

    def select(
        self, names: set[str], masked: str, columns: Iterable[str], upstream: Mapping[str, set[str]]
    ) -> set[str]:
        """Return those of a table's lowercase column names that may be derived from some columns of `masked`.

        Args:
            upstream: The assets upstream of that table, and of any others whose records don't show that yet.
        """
        derived = defaultdict[str, set[str]](set)
        is_traced = True
        for asset in set(upstream).union(*upstream.values()):
            if asset in self._lineages:
                for column in self._lineages[asset].columns:
                    for source in column.sources:
                        derived[source.casefold()].add(column.name.casefold())
            elif asset in upstream:
                is_traced &= masked not in upstream[asset]
            else:
                is_traced &= not self._may_lie_between(asset, masked)

        # Follow the columns through the lineage that the node remembers.
        copies = {ALL_COLUMNS, *columns}
        pending = list(copies)
        for name in pending:
            pending += derived[name] - copies
            copies |= derived[name]

        # Where it has none, any new name may be a copy.
        if not is_traced:
            known = (
                name for _, version in self._find_last_writes(masked) for name in version.body.content.columns
            )
            copies |= names.difference(unescape_column_name(name).casefold() for name in known)
        return names & copies

    def _may_lie_between(self, asset: str, masked: str) -> bool:
        """Check whether an asset that is upstream of some table may also be downstream of `masked`."""
        if asset == masked or asset in self._list_upstream(masked):
            return False
        return not self._find_last_writes(asset) or masked in self._list_upstream(asset)
