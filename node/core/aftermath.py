"""Write this node's records about versions that were found wrong: take them back, mark others, and log it."""

from __future__ import annotations

import structlog

from comity.attestation.machines.aftermath import is_wrong, mark, take_back
from comity.attestation.machines.holdings import Holdings
from comity.node.core.coalitions import BaseCore
from comity.node.core.crossed import pass_on, wrong_origin
from comity.node.core.heads import standing_heads
from comity.node.store.port import Store
from comity.protocol.envelope import SignedRecord
from comity.protocol.execution import Actuation
from comity.protocol.verified import VerifiedRecord

log = structlog.get_logger("comity.node")


def aftermath_to_publish(core: BaseCore) -> list[SignedRecord]:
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


def newest_of(store: Store, holdings: Holdings, version: VerifiedRecord[Actuation]) -> bytes | None:
    """The version that counts as the newest in the slot of a version."""
    body = version.body
    heads = standing_heads(store, holdings, body.asset, body.partition, version.header.realm)
    return heads[0].actuation if heads else None
