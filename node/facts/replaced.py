"""Requests that a newer request of the same run has replaced, and requests whose inputs have newer versions.

Functions of the core. Nothing is stored: the intents themselves show which one counts now.
"""

from __future__ import annotations

from comity.node.core.core import Core
from comity.node.core.heads import has_newer_inputs
from comity.node.facts.standings import WITHDRAWN, is_open, standing_of
from comity.protocol.execution import Actuation, Intent, Start
from comity.protocol.verified import VerifiedRecord


def is_same_work(old: VerifiedRecord[Intent], new: VerifiedRecord[Intent], *, by_generation: bool) -> bool:
    """Whether two intents of a run exclude each other. With the same code, a run may also ask for a part of a step."""

    def slots(intent: Intent) -> set[tuple[str, str, int]]:
        items = ((group.asset, item) for group in intent.classes for item in group.items)
        return {(asset, item.partition, item.generation if by_generation else 0) for asset, item in items}

    before, now = slots(old.body), slots(new.body)
    is_rewritten = old.body.code.digest != new.body.code.digest
    return old.header.realm == new.header.realm and (before == now or (is_rewritten and bool(before & now)))


def replaced_by(core: Core, intent: VerifiedRecord[Intent]) -> str:
    """The id of the intent that counts in place of a withdrawn or permitted one; empty if this node knows none."""
    standing = standing_of(core, intent)
    if standing not in (WITHDRAWN, "permitted"):
        return ""
    found = [
        other
        for other in _of_same_run(core, intent)
        if standing_of(core, other) != WITHDRAWN
        and (other.header.at > intent.header.at or standing == WITHDRAWN or is_open(core, other))
        # After a version was made, the next request is for the next generation and replaces nothing.
        and is_same_work(
            intent, other, by_generation=standing != WITHDRAWN or other.header.at < intent.header.at
        )
    ]
    return max(found, key=lambda other: (other.header.at, other.id)).id.hex() if found else ""


def _of_same_run(core: Core, intent: VerifiedRecord[Intent]) -> list[VerifiedRecord[Intent]]:
    row, run = core.store.intent(intent.id), intent.body.run.run
    if not run:
        return []
    if row is not None:
        ids = {each.intent for each in core.store.intents(run=row.run, step=row.step)}
        ids |= {each.intent for each in core.store.of_run(row.run) if each.intent}
    else:
        ids = set(core.store.asking(core.coalition, run=run, member=intent.member, since=intent.header.at))
    return core.holdings.get_all(ids - {intent.id}, Intent)


def is_outdated(core: Core, intent: VerifiedRecord[Intent]) -> bool:
    """Whether an input has a newer version, and the intent is open, or permitted and not known to have begun."""
    if not is_open(core, intent):
        if standing_of(core, intent) != "permitted":
            return False
        permits = core.store.about(intent.id, "permit", member=intent.member)
        if any(
            isinstance(each.body, Start | Actuation)
            for permit in permits
            for each in core.holdings.under(permit.id)
        ):
            return False
    return has_newer_inputs(core.store, core.holdings, intent)
