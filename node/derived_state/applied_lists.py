"""Traces a version's lineage to find the versions of the filter lists that its rows were filtered with.

Rows are only as current as the last list that was applied to them. A table that applies a list itself replaces what
its inputs say about that list. Any other table inherits the lists of its inputs and, if it retains rows from earlier
runs, those of its previous version.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import find_retained_rows_source, iter_cross_coalition_inputs
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.versions import Version, list_records_across_coalitions
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS, get_grace_period_days

CACHED_VERSIONS_MAX: Final = 100_000
"""The number of versions whose results are cached. An incremental model's lineage grows with every build."""

CoalitionVersion: TypeAlias = tuple[CoalitionCore, Version]


@dataclass(frozen=True, slots=True, order=True)
class AppliedList:
    """A version of a filter list with which some of a table's rows were filtered.

    Attributes:
        asset: The list's ID.
        code: The obligation's code, which says whether the listed people were removed or kept.
        index: The digest of the list version's index. It is empty if the node no longer has that version's record.
        table: The ID of the asset that applied the list.
        period_days: The withdrawal period in that asset's permit, or 0 if it had none.
        retained_by: The ID of the asset that has retained the rows from an earlier run, if there is one.
    """

    asset: str
    code: str
    index: bytes
    table: str
    period_days: int = 0
    retained_by: str = ""


@dataclass(frozen=True, slots=True)
class _Sources:
    """Where a version's rows came from. `unknown` stands in for the sources whose records the node lacks."""

    own: set[AppliedList]
    inputs: list[CoalitionVersion]
    retained: list[CoalitionVersion]
    unknown: set[AppliedList]


_CACHE: Final = WeakKeyDictionary[object, dict[bytes, frozenset[AppliedList]]]()


def find_applied_lists(core: CoalitionCore, version: Version) -> frozenset[AppliedList]:
    """Return this organization's list versions that a version's rows were last filtered with."""
    cache = _CACHE.setdefault(core.coalitions, {})
    if len(cache) > CACHED_VERSIONS_MAX:
        cache.clear()
    # Iterate, because a table that is derived from its own earlier versions has a lineage too deep for recursion.
    pending = [(core, version)]
    visited: dict[bytes, _Sources] = {}
    while pending:
        coalition, current = pending[-1]
        if current.id in cache:
            pending.pop()
        elif current.id in visited:
            cache[current.id] = _combine_sources(current, visited[current.id], cache)
        else:
            sources = _find_sources(coalition, current)
            visited[current.id] = sources
            pending += [*sources.inputs, *sources.retained]
    return cache[version.id]


def find_own_lists(
    core: CoalitionCore, table: str, obligations: Iterable[Obligation], inputs: Sequence[CoalitionVersion]
) -> set[AppliedList]:
    """Return the lists that a table's own obligations apply, in the versions that are among its inputs."""
    indexes = {version.body.asset: version.body.subjects for _, version in inputs}
    lists: set[AppliedList] = set()
    for obligation in obligations:
        if obligation.code in LIST_FILTERS:
            asset = resolve_asset_id(core, str(obligation.parameters.get("list")))
            days = get_grace_period_days(obligation.code, obligation.parameters) or 0
            lists.add(AppliedList(asset, obligation.code, indexes.get(asset) or b"", table, days))
    return lists


def drop_reapplied(inherited: Iterable[AppliedList], own: Iterable[AppliedList]) -> set[AppliedList]:
    """Return the inherited lists that a table doesn't apply again."""
    reapplied = {(each.asset, each.code) for each in own}
    return {each for each in inherited if (each.asset, each.code) not in reapplied}


def _find_sources(core: CoalitionCore, version: Version) -> _Sources:
    sources = _Sources(set(), [], [], set())
    table = version.body.asset
    for coalition, record in list_records_across_coalitions(core, version):
        # A record's restrictions include those of all its ancestors, so most lineages end here.
        restrictions = record.header.governance.restrictions if record.header.governance else ()
        if not any(obligation.code in LIST_FILTERS for obligation in restrictions):
            continue
        inputs = [
            (coalition, each)
            for each in coalition.record_set.get_all(record.body.inputs, MaterializationRecord)
        ]
        is_complete = len(inputs) == len(record.body.inputs)
        for _, slot in iter_cross_coalition_inputs(coalition, record):
            inputs += coalition.coalitions.find_versions_in_slot(slot)[:1]
        sources.inputs.extend(inputs)
        if record.member != core.identity.member:
            continue

        permitted = find_permitted_partition(record.body, coalition.record_set.get)
        if permitted is not None:
            sources.own.update(find_own_lists(core, table, permitted.claim.obligations, inputs))
        unknown = find_own_lists(core, table, restrictions, ())
        if permitted is None or not is_complete:
            sources.unknown.update(unknown)

        if (previous_id := find_retained_rows_source(coalition, record)) is not None:
            previous = coalition.record_set.get(previous_id, MaterializationRecord)
            if previous is None:
                sources.unknown.update(replace(each, retained_by=table) for each in unknown)
            else:
                sources.retained.append((coalition, previous))
    return sources


def _combine_sources(
    version: Version, sources: _Sources, known: Mapping[bytes, frozenset[AppliedList]]
) -> frozenset[AppliedList]:
    inherited = set(sources.unknown)
    # A list contributes no rows to the table that it filters.
    lists = {each.asset for each in sources.own}
    for _, source in sources.inputs:
        if source.body.asset not in lists:
            inherited |= known.get(source.id, frozenset())
    for _, previous in sources.retained:
        for each in known.get(previous.id, ()):
            inherited.add(each if each.retained_by else replace(each, retained_by=version.body.asset))
    return frozenset(sources.own | drop_reapplied(inherited, sources.own))
