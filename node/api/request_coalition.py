"""Selects the coalition for an API request on a node that is in several coalitions.

The coalition is chosen by name or ID, or else by the record, asset, or run that the request refers to.
"""

from __future__ import annotations

import string
from collections.abc import Sequence

from comity.node.client.coalition_choice import CoalitionMembership, select_coalition
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import is_asset_governed, resolve_asset_id
from comity.node.derived_state.record_lookup import ID_DIGITS_MIN, list_asset_heads, list_records_by_id_prefix
from comity.protocol.serialization.identifiers import DIGEST_BYTES
from comity.protocol.serialization.name_escaping import parse_asset_partition


def select_core_by_name(core: CoalitionCore, name_or_id: str) -> CoalitionCore:
    """Return the `CoalitionCore` for the coalition with the given name or ID.

    Raises:
        `RequestRefusedError`: with the code `not_a_member` or `coalition_missing` if no single coalition matches, or
            `governance_missing` if the coalition is unavailable.
    """
    coalitions = core.coalitions
    cores = {coalitions.summarize_membership(other): other for other in coalitions}
    unavailable = {
        CoalitionMembership(
            unavailable_coalition.name, unavailable_coalition.coalition
        ): unavailable_coalition
        for unavailable_coalition in coalitions.unavailable
    }
    # If neither a coalition's file nor its covered assets file can be read, only a prefix of its ID is known.
    prefix_matches = (
        unavailable_coalition
        for unavailable_coalition in unavailable
        if unavailable_coalition.coalition and name_or_id.startswith(unavailable_coalition.coalition)
    )
    choice = next(prefix_matches, None) or select_coalition([*cores, *unavailable], name_or_id)
    if choice in unavailable:
        raise unavailable[choice].build_unavailable_error()
    return cores[choice]


def select_core_by_subject(core: CoalitionCore, subject: str) -> CoalitionCore:
    """Return the `CoalitionCore` for the one coalition that contains a given record, asset, or run.

    `subject` identifies the record, asset, or run. If it is empty, every coalition matches.

    Raises:
        `RequestRefusedError`: with the code `coalition_missing` if several coalitions match.
    """
    if not subject:
        return require_single_core(list(core.coalitions))
    matching_cores = find_cores_with_subject(core, subject)
    if matching_cores:
        return require_single_core(matching_cores)
    if core.coalitions.unavailable and subject.isprintable() and not _looks_like_record_id(subject):
        core.coalitions.require_coalitions_available(
            [resolve_asset_id(core, parse_asset_partition(subject)[0])]
        )
    # The response will probably be "not found". Records are fetched from partners only if the request specifies their
    # coalition.
    active_cores = core.coalitions.list_active_cores()
    return require_single_core([other for other in active_cores if other.is_sole_member][:1] or active_cores)


def require_single_core(cores: Sequence[CoalitionCore]) -> CoalitionCore:
    cores_by_membership = {core.coalitions.summarize_membership(core): core for core in cores}
    return cores_by_membership[select_coalition(list(cores_by_membership))]


def find_cores_with_subject(core: CoalitionCore, subject: str) -> list[CoalitionCore]:
    """Return the `CoalitionCore` of each coalition that contains a given record, run, or asset.

    For an asset, these are the coalitions that have its latest version. If the asset has no version yet, they are the
    coalitions whose policies cover it.
    """
    if not subject.isprintable():
        return []
    name, _ = parse_asset_partition(subject)
    newest = {
        other: max((head.generation for head in list_asset_heads(other, name)), default=0)
        for other in core.coalitions
    }
    if highest := max(newest.values()):
        return [other for other, generation in newest.items() if generation == highest]
    cores_with_record = [other for other in core.coalitions if _has_record_or_run(other, subject)]
    return cores_with_record or [
        other
        for other in core.coalitions.list_active_cores()
        if not _looks_like_record_id(subject) and _governs_member_asset(other, name)
    ]


def _governs_member_asset(core: CoalitionCore, name: str) -> bool:
    """Check whether a coalition both governs the asset `name` and has the asset's writer as a member."""
    return (
        is_asset_governed(core, name)
        and core.record_set.epoch.find_asset_writer(resolve_asset_id(core, name)) is not None
    )


def _looks_like_record_id(subject: str) -> bool:
    return len(subject) >= ID_DIGITS_MIN and set(subject.lower()) <= set(string.hexdigits)


def _has_record_or_run(core: CoalitionCore, subject: str) -> bool:
    if core.store.list_intents(run=subject, limit=1):
        return True
    return (
        _looks_like_record_id(subject)
        and len(subject) <= 2 * DIGEST_BYTES
        and bool(list_records_by_id_prefix(core, subject.lower()))
    )
