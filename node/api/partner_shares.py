"""Asks partners which assets they share with this organization, and fetches the newest versions that are new here."""

from __future__ import annotations

from typing import Final

import trio

from comity.node.api.step_requests import InputSlot, fetch_heads
from comity.node.core.core import CoalitionCore
from comity.node.core.service import Service
from comity.node.facts.published_assets import PARTNER_SLOTS_MAX
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import (
    AskSharesFrame,
    SharedSlot,
    SharesFrame,
    decode_answer,
    encode_frame,
)
from comity.protocol.limits import SHARED_SLOTS_MAX
from comity.protocol.writing.identifiers import PRODUCTION, member_of

PAGE_S: Final = 3.0
PAGES_MAX: Final = 64
"""Pages that are read of one node."""
ASSETS_MAX: Final = PARTNER_SLOTS_MAX
"""Assets of one node that are remembered as shared at a time. No more of its versions are listed."""
HEADS_S: Final = 20.0
"""The time for the versions that are new here. The next listing goes on with the others."""


async def shared_assets(service: Service) -> set[str]:
    """The assets that the connected nodes share with this organization in one coalition."""
    assets: set[str] = set()

    async def ask(name: str) -> None:
        slots = await _listed_by(service, name)
        assets.update(sorted({slot.asset for slot in slots})[:ASSETS_MAX])
        held = await service.call(
            _held_with_versions, service.core, [slot.record for slot in slots if slot.record]
        )
        new = [slot for slot in slots if slot.record is not None and slot.record not in held]
        with trio.move_on_after(HEADS_S):
            wanted = (
                InputSlot(slot.asset, slot.partition, PRODUCTION, known=False) for slot in reversed(new)
            )
            await fetch_heads(service, list(wanted)[:PARTNER_SLOTS_MAX])

    async with trio.open_nursery() as nursery:
        for name in sorted(service.connected_nodes()):
            nursery.start_soon(ask, name)
    return assets


def _held_with_versions(core: CoalitionCore, ids: list[bytes]) -> set[bytes]:
    """The held ones of some records. The record of a copy can arrive without its version, and does not count then."""
    records = list(core.store.get(ids))
    versions = {record.id: record.header.subject for record in records if record.header.kind == "observation"}
    held = core.store.holds([version for subject in versions.values() for version in subject])
    return {
        record.id for record in records if all(version in held for version in versions.get(record.id, ()))
    }


async def _listed_by(service: Service, name: str) -> list[SharedSlot]:
    """The partitions that a node lists of its own organization. A node of an earlier release lists none."""
    slots: list[SharedSlot] = []
    for _ in range(PAGES_MAX):
        request = encode_frame(AskSharesFrame(slots[-1] if slots else None))
        try:
            page = decode_answer(await service.ask_peer(name, request, PAGE_S) or b"")
        except DecodeError:
            break
        if not isinstance(page, SharesFrame):
            break
        slots += page.slots
        if len(page.slots) < SHARED_SLOTS_MAX:
            break
    epoch = await service.call(lambda: service.core.holdings.epoch)
    return [slot for slot in slots if epoch.writer_of(slot.asset) == member_of(name)]
