"""Finds the derived tables whose inherited protections a draft policy would change, for those who sign it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from comity.node.client.governance_schemas import InheritanceChange
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.sealing import HeldVersion, iter_version_inputs, will_be_sealed
from comity.node.store.queries import iter_heads_by_asset
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.decision_inputs.extracts import get_extract_source

RECENT_INTENTS_MAX: Final = 200
"""The number of intents to search for tables that have no record yet, such as one whose refusal prompted the draft."""


def iter_inheritance_changes(core: CoalitionCore, draft_core: CoalitionCore) -> Iterator[InheritanceChange]:
    """Yield each member's tables that would stop being sealed, or stop inheriting their inputs' data classes."""
    if [bundle.policy for bundle in core.policies] == [bundle.policy for bundle in draft_core.policies]:
        return
    for asset, inputs in _iter_tables(core):
        draft_inputs = [(draft_core if holder is core else holder, version) for holder, version in inputs]
        is_unsealed = will_be_sealed(core, asset, inputs) and not will_be_sealed(
            draft_core, asset, draft_inputs
        )
        replaced = set[str]()
        if _has_entry(draft_core, asset) and not _has_entry(core, asset):
            states = (version.header.governance for holder, version in inputs if holder is core)
            replaced.update(name for state in states if state is not None for name in state.data_classes)
        if is_unsealed or replaced:
            yield InheritanceChange(asset, is_unsealed, sorted(replaced))


def _iter_tables(core: CoalitionCore) -> Iterator[tuple[str, list[HeldVersion]]]:
    """Yield each table with the inputs of its newest version, or of a recent intent if it has no version."""
    seen = set[str]()
    for domain in (
        domain for member in core.record_set.epoch.members.values() for domain in member.namespaces
    ):
        for heads in iter_heads_by_asset(core.store, domain, core.coalition):
            newest = max(heads, key=lambda head: core.store.get_row_number(head.actuation))
            if (version := core.record_set.get(newest.actuation, MaterializationRecord)) is not None:
                seen.add(version.body.asset)
                yield version.body.asset, list(iter_version_inputs(core, version))
    ids = core.store.find_intent_ids(core.coalition, limit=RECENT_INTENTS_MAX, by_arrival=True)
    for intent in core.record_set.get_all(ids, Intent):
        for group in intent.body.classes:
            if group.asset not in seen and not get_extract_source(group.asset):
                seen.add(group.asset)
                sources = core.record_set.get_all(group.collect_input_ids(), MaterializationRecord)
                yield group.asset, [(core, source) for source in sources]


def _has_entry(core: CoalitionCore, asset: str) -> bool:
    return any(bundle.find_asset_rule(asset) is not None for bundle in core.policies)
