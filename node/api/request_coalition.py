"""Chooses a request's coalition if the node has several: by name or id, or else by its record, asset or run."""

from __future__ import annotations

import string
from collections.abc import Sequence

from comity.node.client.coalition_choice import CoalitionMembership, chosen
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import asset_id, governs
from comity.node.derived_state.record_lookup import ID_DIGITS_MIN, ids_from, slots_of
from comity.protocol.serialization.identifiers import DIGEST_BYTES
from comity.protocol.serialization.name_escaping import asset_and_partition


def core_named(core: CoalitionCore, named: str) -> CoalitionCore:
    """The core of the coalition with a name or an id.

    Raises:
        Refused: `not_a_member`, `coalition_missing`; `governance_missing`: the coalition is out.
    """
    coalitions = core.coalitions
    cores = {coalitions.belonging(other): other for other in coalitions}
    out = {CoalitionMembership(closed.name, closed.coalition): closed for closed in coalitions.out}
    # Without its file and its note, only the beginning of a coalition's id is known.
    begun = (closed for closed in out if closed.coalition and named.startswith(closed.coalition))
    choice = next(begun, None) or chosen([*cores, *out], named)
    if choice in out:
        raise out[choice].refusal()
    return cores[choice]


def core_knowing(core: CoalitionCore, subject: str) -> CoalitionCore:
    """The core of the only coalition that knows a record, an asset or a run. Without a subject, every one fits.

    Raises:
        Refused: `coalition_missing`: several coalitions fit.
    """
    if not subject:
        return only_core(list(core.coalitions))
    knowing = cores_knowing(core, subject)
    if knowing:
        return only_core(knowing)
    if core.coalitions.out and subject.isprintable() and not _is_id(subject):
        core.coalitions.require_open([asset_id(core, asset_and_partition(subject)[0])])
    # The answer is probably that nothing is known. A record is only fetched from partners that the request names.
    present = core.coalitions.present()
    return only_core([other for other in present if other.is_alone][:1] or present)


def only_core(cores: Sequence[CoalitionCore]) -> CoalitionCore:
    by_belonging = {core.coalitions.belonging(core): core for core in cores}
    return by_belonging[chosen(list(by_belonging))]


def cores_knowing(core: CoalitionCore, subject: str) -> list[CoalitionCore]:
    """The cores that know a record or a run, or have the newest version of an asset, or else cover the asset."""
    if not subject.isprintable():
        return []
    name, _ = asset_and_partition(subject)
    newest = {
        other: max((head.generation for head in slots_of(other, name)), default=0)
        for other in core.coalitions
    }
    if highest := max(newest.values()):
        return [other for other, generation in newest.items() if generation == highest]
    holding = [other for other in core.coalitions if _holds(other, subject)]
    return holding or [
        other for other in core.coalitions.present() if not _is_id(subject) and _covers(other, name)
    ]


def _covers(core: CoalitionCore, name: str) -> bool:
    """Whether a policy covers an asset that a member makes."""
    return governs(core, name) and core.holdings.epoch.writer_of(asset_id(core, name)) is not None


def _is_id(subject: str) -> bool:
    return len(subject) >= ID_DIGITS_MIN and set(subject.lower()) <= set(string.hexdigits)


def _holds(core: CoalitionCore, subject: str) -> bool:
    if core.store.intents(run=subject, limit=1):
        return True
    return _is_id(subject) and len(subject) <= 2 * DIGEST_BYTES and bool(ids_from(core, subject.lower()))
