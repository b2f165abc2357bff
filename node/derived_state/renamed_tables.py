"""Finds tables that seem to be a filtered table under a new name, which the policy doesn't filter.

If a table is renamed in the code but not in the policy, it falls to a wildcard entry, and the old name is never written
again. Dagster and dbt report whether their project still defines that name. For other runners, the node compares
columns, and the old table's next version clears the suspicion.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cache
from typing import Final

from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.exports import has_exact_entry, is_export, is_extract_or_pooling_asset
from comity.node.derived_state.filter_lists import list_filtered_assets, list_lists_in_use
from comity.node.derived_state.versions import Version, get_producing_run
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.serialization.identifiers import PRODUCTION

_PAGE_ROWS: Final = 16


class RenamedTables:
    """Compares tables with the filtered ones, during one call on the worker thread."""

    def __init__(self) -> None:
        self._list_filtered_versions = cache(_list_filtered_versions)
        self._find_first_version = cache(_find_first_version)

    def list_earlier_names(self, core: CoalitionCore, table: str) -> list[str]:
        """Return the IDs of the filtered tables that resemble a table, and weren't written since it first was."""
        filtered = self._list_filtered_versions(core)
        if not filtered or has_exact_entry(core, table) or is_extract_or_pooling_asset(table):
            return []
        first = self._find_first_version(core, table)
        if first is None:
            return []
        replaced = [old.body.asset for old in filtered if _is_replaced_by(core, old, first)]
        return [asset for asset in replaced if not is_export(core, asset)]


def list_unwritten_filtered_tables(core: CoalitionCore) -> list[str]:
    """Return the IDs of the internal tables that have their own entry with a list filter, but no version."""
    cores = core.coalitions.list_active_cores()
    # A table in audit mode gets no version, however often it is written.
    filtered = {table for each in cores for table in list_filtered_assets(each)}
    tables = sorted(table for table in filtered if not core.read_audit_mode().covers(table))
    return [
        table
        for table in tables
        if not is_export(core, table) and not any(_find_first_version(each, table) for each in cores)
    ]


def list_project_filtered_assets(core: CoalitionCore, intent: Intent) -> list[str]:
    """Return the IDs of the filtered assets, their inputs, and the lists that a step's project may have written."""
    assets = set(list_unwritten_filtered_tables(core))
    for coalition in core.coalitions.list_active_cores():
        versions = _list_filtered_versions(coalition)
        inputs = {source for version in versions for source in version.body.inputs}
        versions += coalition.record_set.get_all(inputs, MaterializationRecord)
        for asset in list_lists_in_use(core):
            heads = [head.actuation for head in list_effective_heads(coalition, asset, "")]
            versions += coalition.record_set.get_all(heads, MaterializationRecord)
        for version in versions:
            writer = coalition.record_set.get(version.body.intent, Intent)
            if writer is None or writer.body.run.orchestrator != intent.run.orchestrator:
                continue
            if writer.member == core.identity.member and writer.body.code.location == intent.code.location:
                assets.add(version.body.asset)
    return sorted(assets)


def list_earlier_export_names(
    core: CoalitionCore, export: str, columns: Collection[str], defined: Mapping[str, bool]
) -> list[str]:
    """Return the IDs of the filtered assets whose place a new export may have taken.

    An export may be sent as soon as it is written, so it is compared before its first version.

    Args:
        defined: As in `StartRequest.defined_assets`.
    """
    cores = core.coalitions.list_active_cores()
    is_undeclared = not any(
        has_exact_entry(each, export) or _find_first_version(each, export) for each in cores
    )
    names: list[str] = []
    for each in cores:
        for old in _list_filtered_versions(each):
            asset = old.body.asset
            if defined.get(asset):
                continue
            if asset in defined and _is_from_project(each, old, defined):
                is_suspect = _is_newer(each, export, old)
            else:
                is_suspect = (
                    is_undeclared
                    and is_export(each, asset)
                    and are_similar_columns(old.body.content.columns, columns)
                )
            if is_suspect:
                names.append(asset)
    return names


def _is_from_project(core: CoalitionCore, version: Version, defined: Mapping[str, bool]) -> bool:
    """Check whether a step's project wrote a version. A project without a name has to define one of its inputs."""
    writer = core.record_set.get(version.body.intent, Intent)
    if writer is not None and writer.body.code.location:
        return True
    inputs = core.record_set.get_all(version.body.inputs, MaterializationRecord)
    return any(defined.get(source.body.asset) for source in inputs)


def _is_newer(core: CoalitionCore, asset: str, version: Version) -> bool:
    """Check whether an asset was first requested in production only after a version was written."""
    intents = core.record_set.get_all(
        core.store.find_intent_ids(core.coalition, asset=asset, limit=_PAGE_ROWS), Intent
    )
    earlier = [intent.id for intent in intents if intent.header.realm == PRODUCTION]
    if first := _find_first_version(core, asset):
        earlier.append(first.id)
    position = core.store.get_row_number(version.id)
    return all(core.store.get_row_number(record) > position for record in earlier)


def _list_filtered_versions(core: CoalitionCore) -> list[Version]:
    """Return the most recently written version of each table that has its own entry with a list filter."""
    versions: list[Version] = []
    for table in list_filtered_assets(core):
        heads = [head.actuation for head in list_effective_heads(core, table)]
        if heads:
            newest = max(heads, key=core.store.get_row_number)
            versions += core.record_set.get_all([newest], MaterializationRecord)
    return versions


def _find_first_version(core: CoalitionCore, table: str) -> Version | None:
    """Return a table's first production version. A preview may have used the name much earlier."""
    after = 0
    while rows := core.store.list_versions(core.coalition, table, after, _PAGE_ROWS):
        for version in core.record_set.get_all([row.id for row in rows], MaterializationRecord):
            if version.header.realm == PRODUCTION:
                return version
        after = core.store.get_row_number(rows[-1].id)
    return None


def are_similar_columns(old: Collection[str], new: Collection[str]) -> bool:
    """Check whether two tables share most of their columns."""
    return 2 * len(set(old).intersection(new)) > len(set(old).union(new))


def _is_replaced_by(core: CoalitionCore, old: Version, new: Version) -> bool:
    if not are_similar_columns(old.body.content.columns, new.body.content.columns):
        return False
    if core.store.get_row_number(old.id) >= core.store.get_row_number(new.id):
        return False
    # A run that writes both tables shows that they are different ones.
    old_run = get_producing_run(core, old.body)
    new_run = get_producing_run(core, new.body)
    return old_run.run != new_run.run and (
        old_run.is_adoption or old_run.orchestrator == new_run.orchestrator
    )
