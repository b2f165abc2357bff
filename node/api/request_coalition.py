"""Chooses a request's coalition if the node has several: by name or id, or else by its record, asset or run."""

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
    """The core of the coalition with a name or an id.

    Raises:
        Refused: `not_a_member`, `coalition_missing`; `governance_missing`: the coalition is out.
    """
    coalitions = core.coalitions
    cores = {coalitions.summarize_membership(other): other for other in coalitions}
    unavailable = {
        CoalitionMembership(
            unavailable_coalition.name, unavailable_coalition.coalition
        ): unavailable_coalition
        for unavailable_coalition in coalitions.unavailable
    }
    # Without its file and its note, only the beginning of a coalition's id is known.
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
    """The core of the only coalition that knows a record, an asset or a run. Without a subject, every one fits.

    Raises:
        Refused: `coalition_missing`: several coalitions fit.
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
    # The answer is probably that nothing is known. A record is only fetched from partners that the request names.
    active_cores = core.coalitions.list_active_cores()
    return require_single_core([other for other in active_cores if other.is_sole_member][:1] or active_cores)


def require_single_core(cores: Sequence[CoalitionCore]) -> CoalitionCore:
    cores_by_membership = {core.coalitions.summarize_membership(core): core for core in cores}
    return cores_by_membership[select_coalition(list(cores_by_membership))]


def find_cores_with_subject(core: CoalitionCore, subject: str) -> list[CoalitionCore]:
    """The cores that know a record or a run, or have the newest version of an asset, or else cover the asset."""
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
    """Whether a policy covers an asset that a member makes."""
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
