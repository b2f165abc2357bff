"""Write this node's records about versions that were found wrong: take them back, mark others, and log it."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import structlog

from comity.attestation.judgement.reporting_rights import is_report
from comity.attestation.machines.aftermath import is_wrong, mark, take_back
from comity.attestation.machines.holdings import Holdings
from comity.node.core.crossed import pass_on, wrong_origin
from comity.node.core.heads import standing_heads
from comity.node.store.port import Store, used_subject
from comity.protocol.envelope import SignedRecord
from comity.protocol.execution import Actuation
from comity.protocol.state import TAKING_BACK
from comity.protocol.verified import AnyRecord

if TYPE_CHECKING:
    from comity.node.core.core import Core

log = structlog.get_logger("comity.node")

LOOKS_PER_TURN_MAX: Final = 32
"""Versions that are looked at before the node does something else. Each takes at most a millisecond or two."""
TOLD_MAX: Final = 16_384
"""Versions for which the node remembers the reason of the last look at their descendants.

Descendants of other versions are looked at once more."""


class Unsettled:
    """The versions that have to be looked at again, in the order in which the reason for it came."""

    def __init__(self) -> None:
        self._wrong: OrderedDict[bytes, None] = OrderedDict()
        self._made: OrderedDict[bytes, None] = OrderedDict()
        self._authors: OrderedDict[str, None] = OrderedDict()
        self._used: OrderedDict[bytes, int] = OrderedDict()
        self._told: OrderedDict[bytes, bool] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._wrong or self._made or self._authors or self._used)

    def add(self, record: AnyRecord, find: Callable[[bytes], AnyRecord | None]) -> None:
        """Note the versions whose state may change because of a new record."""
        if is_report(record):
            self._wrong.update(dict.fromkeys(record.header.subject))
        elif record.header.kind in TAKING_BACK:
            for said in map(find, record.header.subject):
                if said is None or not is_report(said):
                    # An authority was taken back, so the reports under it no longer count.
                    self._authors[record.member] = None
                else:
                    self._wrong.update(dict.fromkeys(said.header.subject))
        elif isinstance(record.body, Actuation) and record.header.outcome == "promoted":
            self._wrong[record.id] = self._made[record.id] = None

    def add_used(self, version: bytes, *, wrong: bool) -> None:
        """Note that the descendants of a version have to be looked at, unless that was done for the same reason.

        The reason is that the version was found wrong, or sound. One version may have very many descendants, and
        members without any right over it may write reports about it without end.
        """
        if self._told.pop(version, None) is not wrong:
            self._used[version] = 0
        self._told[version] = wrong
        if len(self._told) > TOLD_MAX:
            self._told.popitem(last=False)

    def _take_used(self, store: Store, coalition: bytes) -> None:
        """Note a few descendants of the versions that wait for a look, one version after the other."""
        for _ in range(min(LOOKS_PER_TURN_MAX, len(self._used))):
            if len(self._made) >= LOOKS_PER_TURN_MAX:
                return
            version, after = self._used.popitem(last=False)
            found = store.filed(used_subject(coalition, version), after, LOOKS_PER_TURN_MAX)
            self._made.update((each.id, None) for each in found)
            if len(found) == LOOKS_PER_TURN_MAX:
                self._used[version] = found[-1].place

    def take(self, holdings: Holdings, store: Store) -> tuple[list[AnyRecord], list[AnyRecord]]:
        """A few versions with new adverse records, and a few versions whose inputs are to be looked at."""
        while self._authors:
            member, _ = self._authors.popitem(last=False)
            for kind in ("observation", "verification"):
                for said in holdings.state.of_kind(kind):
                    if said.member == member:
                        self._wrong.update(dict.fromkeys(said.header.subject))
        self._take_used(store, holdings.epoch.coalition)
        return _first(self._wrong, holdings), _first(self._made, holdings)


def _first(waiting: OrderedDict[bytes, None], holdings: Holdings) -> list[AnyRecord]:
    chosen = [waiting.popitem(last=False)[0] for _ in range(min(LOOKS_PER_TURN_MAX, len(waiting)))]
    held = (holdings.get(i) for i in chosen)
    return [record for record in held if record is not None and isinstance(record.body, Actuation)]


def aftermath_to_publish(core: Core) -> list[SignedRecord]:
    """Write the records that take back or mark the next few unsettled versions, and log them.

    Nothing is written until the taxonomy and the policies of the epoch have arrived, because adverse records cannot be
    weighed without them.
    """
    unsettled, holdings, store = core.unsettled, core.holdings, core.store
    if not unsettled or holdings.governance() is None:
        return []
    said: list[SignedRecord] = []
    author, now = core.identity.author, core.clock.now()
    wrong, made = unsettled.take(holdings, store)
    for version in wrong:
        newest = newest_of(store, holdings, version)
        answer = take_back(holdings, author, version, now, is_newest=newest == version.id)
        if answer is not None:
            log.warning(
                "version_taken_back",
                asset=version.body.asset,
                partition=version.body.partition,
                actuation=version.id.hex(),
                outcome=answer.header.outcome,
            )
            said.append(answer)
        unsettled.add_used(version.id, wrong=is_wrong(holdings, version.id, now))
        pass_on(core, version)
    for version in made:
        for each in mark(holdings, author, version, now, wrong_origin(core, version)):
            if each.header.kind == "observation":
                log.warning("version_marked", asset=version.body.asset, actuation=version.id.hex())
            else:
                log.info("version_unmarked", asset=version.body.asset, actuation=version.id.hex())
            said.append(each)
    return said


def newest_of(store: Store, holdings: Holdings, version: AnyRecord) -> bytes | None:
    """The version that counts as the newest in the slot of a version."""
    body: Actuation = version.body
    heads = standing_heads(store, holdings, body.asset, body.partition, version.header.realm)
    return heads[0].actuation if heads else None
