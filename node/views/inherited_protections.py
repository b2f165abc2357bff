"""Finds the tables whose inherited protections a draft policy would change, for those who sign it.

Each prediction assumes that a table and its sources are written again, from the same inputs and with the same columns.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Final, TypeAlias

import msgspec

from comity.attestation.evaluation.inherited_classes import (
    Label,
    compute_declared_column_labels,
    get_listed_column_classes,
    get_pattern_column_classes,
    unpack_column_classes,
)
from comity.attestation.evaluation.owners import find_applicable_transitions, find_class_waivers
from comity.node.client.governance_schemas import InheritanceChange
from comity.node.coalition.protections import DROPPED, AssetProtections
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.sealing import HeldVersion, iter_version_inputs, will_be_sealed
from comity.node.store.queries import iter_heads_by_asset
from comity.protocol.bodies.execution import Intent, MaterializationRecord, PartitionGroup, Transition
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.value_obligations import PSEUDONYM, resolve_obligation_columns
from comity.protocol.serialization.name_escaping import escape_column_name

RECENT_INTENTS_MAX: Final = 200
"""The number of intents to search for tables that have no record yet, such as one whose refusal prompted the draft."""

_LabelsByColumn: TypeAlias = dict[str, set[Label]]


@dataclass(frozen=True, slots=True)
class _Table:
    """A table's newest version, or a recent request to write it if it has no version."""

    group: PartitionGroup
    inputs: list[HeldVersion]
    columns: set[str]
    """The columns that the step returned, including any that were withheld."""
    waivers: set[str]
    """The owners that have waived their column classes for the table."""
    is_written: bool


def iter_inheritance_changes(core: CoalitionCore, draft_core: CoalitionCore) -> Iterator[InheritanceChange]:
    """Yield each member's tables that would lose sealing or a column class, or that inherit data classes."""
    if [bundle.policy for bundle in core.policies] == [bundle.policy for bundle in draft_core.policies]:
        return
    load_tables = cache(_load_tables)
    tables = load_tables(core)

    def is_sealed(asset: str, assumed: CoalitionCore) -> bool:
        # Only the writer's node knows all of the coalitions that can seal a table.
        is_own = core.record_set.epoch.find_asset_writer(asset) == core.identity.member
        others = [each for each in core.coalitions.list_active_cores() if is_own and each is not core]
        return any(
            will_be_sealed(each, asset, table.inputs, assumed)
            for each in (core, *others)
            if (table := load_tables(each).get(asset)) is not None
        )

    # An entry's `columns` setting also exempts columns that the table doesn't have yet.
    for asset, table in tables.items():
        table.columns.update(
            column.name for entry in _list_entries(draft_core, asset) for column in entry.columns
        )
    labels_before, labels_after = (_predict_column_labels(each, tables) for each in (core, draft_core))

    for asset, table in tables.items():
        old_entries, new_entries = (_list_entries(each, asset) for each in (core, draft_core))
        if not table.is_written and old_entries == new_entries:
            continue
        is_unsealed = will_be_sealed(core, asset, table.inputs, core) and not is_sealed(asset, draft_core)
        replaced = set[str]()
        if not old_entries:
            states = (version.header.governance for holder, version in table.inputs if holder is core)
            replaced.update(name for state in states if state is not None for name in state.data_classes)
        lost = _find_lost_classes(draft_core, asset, labels_before[asset], labels_after[asset])
        if is_unsealed or replaced or lost:
            yield InheritanceChange(asset, is_unsealed, sorted(replaced), lost, table.is_written)


def _predict_column_labels(core: CoalitionCore, tables: Mapping[str, _Table]) -> dict[str, _LabelsByColumn]:
    """Return the classes of each table's columns, by propagating classes downstream until nothing changes."""
    readers = defaultdict[str, set[str]](set)
    for asset, table in tables.items():
        for _, version in table.inputs:
            readers[version.body.asset].add(asset)
    predicted = {asset: _LabelsByColumn() for asset in tables}
    pending = set(tables)
    while pending:
        asset = pending.pop()
        if (labels := _inherit_column_labels(core, tables[asset], predicted)) != predicted[asset]:
            predicted[asset] = labels
            pending |= readers[asset]
    return predicted


def _inherit_column_labels(
    core: CoalitionCore, table: _Table, predicted: Mapping[str, _LabelsByColumn]
) -> _LabelsByColumn:
    governance = require_governance(core)
    group = msgspec.structs.replace(table.group, columns=tuple(sorted(table.columns)))

    # Collect the classes of the table's name patterns, of its inputs from other coalitions, and of its other inputs.
    offered = get_pattern_column_classes(governance, group.asset)
    crossed = (entry for crossing in group.crossings for entry in crossing.state.column_classes)
    for label, keys in unpack_column_classes(governance, crossed).items():
        offered[label] |= keys
    sources = {
        version.body.asset
        for holder, version in table.inputs
        if holder.coalition == core.coalition
        and not (version.header.governance and table.waivers.issuperset(version.header.governance.owners))
    }
    for source in sources & predicted.keys():
        for column, labels in predicted[source].items():
            for label in labels:
                offered[label].add(compute_column_key(column))

    inherited = compute_declared_column_labels(governance, group, offered)
    listed = get_listed_column_classes(governance, group.asset)
    return {
        column: {
            *inherited.get(column, ()),
            *(label for label, keys in listed.items() if compute_column_key(column) in keys),
        }
        for column in group.columns
    }


def _find_lost_classes(
    draft_core: CoalitionCore, asset: str, before: _LabelsByColumn, after: _LabelsByColumn
) -> dict[str, list[str]]:
    """Return the columns that lose each class, except for those that the draft drops or replaces instead."""
    lost = defaultdict[str, list[str]](list)
    for column, labels in before.items():
        kept = {name for name, _ in after[column]}
        names = {name for name, _ in labels} - kept - {DROPPED}
        if not names or DROPPED in kept:
            continue
        if not any(
            _is_replaced(AssetProtections.from_rules(bundle.policy.rules, entry, asset, kept), column)
            for bundle in draft_core.policies
            if (entry := bundle.find_asset_rule(asset)) is not None
        ):
            for name in sorted(names):
                lost[name].append(column)
    return dict(lost)


def _is_replaced(protections: AssetProtections, column: str) -> bool:
    pseudonymized = (
        escape_column_name(name).casefold()
        for obligation in protections.obligations
        if obligation.code == PSEUDONYM
        for name in resolve_obligation_columns(obligation.parameters)
    )
    return protections.is_masked_or_dropped(column) or column.casefold() in pseudonymized


def _load_tables(core: CoalitionCore) -> dict[str, _Table]:
    tables = dict[str, _Table]()
    records = core.record_set
    for domain in (domain for member in records.epoch.members.values() for domain in member.namespaces):
        for heads in iter_heads_by_asset(core.store, domain, core.coalition):
            newest = max(heads, key=lambda head: core.store.get_row_number(head.actuation))
            version = records.get(newest.actuation, MaterializationRecord)
            if version is None or (intent := records.get(version.body.intent, Intent)) is None:
                continue
            body = version.body
            transitions = {record.id: record for record in records.get_all(body.transitions, Transition)}
            active = find_applicable_transitions(
                body.asset, intent.body.purpose, transitions, records.epoch, core.clock.now()
            )
            for group in (group for group in intent.body.classes if group.asset == body.asset):
                tables[body.asset] = _Table(
                    group,
                    list(iter_version_inputs(core, version)),
                    {*group.columns, *body.content.columns, *body.withheld},
                    find_class_waivers(active, records.edition),
                    is_written=True,
                )
                break

    ids = core.store.find_intent_ids(core.coalition, limit=RECENT_INTENTS_MAX, by_arrival=True)
    for intent in records.get_all(ids, Intent):
        for group in intent.body.classes:
            if group.asset in tables or get_extract_source(group.asset):
                continue
            inputs = [
                (core, source) for source in records.get_all(group.collect_input_ids(), MaterializationRecord)
            ]
            for crossing in group.crossings if intent.member == core.identity.member else ():
                for slot in get_crossing_slots(core, intent.id).get(crossing.origin, ()):
                    inputs += core.coalitions.find_versions_in_slot(slot)
            columns = group.columns or (name for _, source in inputs for name in source.body.content.columns)
            tables[group.asset] = _Table(group, inputs, set(columns), set(), is_written=False)
    return tables


def _list_entries(core: CoalitionCore, asset: str) -> list[AssetRule]:
    return [entry for bundle in core.policies if (entry := bundle.find_asset_rule(asset)) is not None]
