"""Finds the coalition that a request is about, if the node has several and the request names none."""

from __future__ import annotations

from collections.abc import Sequence

from comity.node.client.coalition_choice import chosen
from comity.node.client.problems import Refused
from comity.node.core.core import Core
from comity.node.views.lineage import ids_from, slots_of


def core_named(core: Core, named: str) -> Core:
    """The core of the coalition with a name or an id.

    Raises:
        Refused: `not_a_member`, `coalition_missing`.
    """
    return _among(list(core.coalitions), named)


def core_knowing(core: Core, subject: str) -> Core:
    """The core of the only coalition that knows a record, an asset or a run. Without a subject, every one fits.

    Raises:
        Refused: `coalition_missing`: several coalitions fit.
    """
    if not subject:
        return _among(list(core.coalitions))
    knowing = [each for each in core.coalitions if _knows(each, subject)]
    if knowing:
        return _among(knowing)
    # The answer is probably that nothing is known. A record is only fetched from partners that the request names.
    present = core.coalitions.present()
    return _among([each for each in present if each.is_alone][:1] or present)


def _among(cores: Sequence[Core], named: str = "") -> Core:
    by_belonging = {each.coalitions.belonging(each): each for each in cores}
    return by_belonging[chosen(list(by_belonging), named)]


def _knows(core: Core, subject: str) -> bool:
    if not subject.isprintable():
        return False
    if slots_of(core, subject.partition("@")[0]) or core.store.intents(run=subject, limit=1):
        return True
    try:
        return bool(ids_from(core, subject.lower()))
    except Refused:
        return False
