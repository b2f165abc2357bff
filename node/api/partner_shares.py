"""Queries partners for the assets that they share with this organization, and fetches any new versions."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import trio

from comity.node.api.context import RequestContext
from comity.node.api.step_requests import InputPartition, fetch_latest_partner_versions, fetch_latest_versions
from comity.node.api.unavailable_coalitions import list_partner_assets_with_cache
from comity.node.client.command_schemas import PartnerAsset
from comity.node.core.core import CoalitionCore
from comity.node.core.partner_listings import index_share_terms
from comity.node.core.service import CoalitionService
from comity.node.derived_state.published_assets import PARTNER_SLOTS_MAX
from comity.node.derived_state.stopped_inputs import map_stopped_partitions
from comity.node.node_dir.share_state import update_partner_shared_assets
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import (
    SharedPartition,
    SharesFrame,
    SharesRequestFrame,
    decode_response,
    encode_frame,
)
from comity.protocol.limits import SHARED_SLOTS_MAX
from comity.protocol.serialization.body_decoding import try_decode_record
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import PRODUCTION, get_member_id

PAGE_TIMEOUT_S: Final = 3.0
PAGES_MAX: Final = 64
"""The maximum number of pages to read from one node."""
ASSETS_MAX: Final = PARTNER_SLOTS_MAX
"""The maximum number of shared assets that are tracked for one node at a time. The same limit applies to the
number of versions that are listed for that node.
"""
REFRESH_TIMEOUT_S: Final = 20.0
"""The total time that partners have to respond, which is less than the client's timeout. The next listing continues any
unfinished work.
"""


async def list_partner_assets(at: RequestContext, *, out_of_date: bool, complete: bool) -> list[PartnerAsset]:
    """Refresh the assets that connected partners share, and return their latest versions with each share's terms."""
    shared_slots: list[tuple[CoalitionService, SharedPartition]] = []
    with trio.move_on_after(REFRESH_TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            for context in {**at.dependencies.coalition_contexts, at.core.coalition: at}.values():
                nursery.start_soon(fetch_latest_partner_versions, context.service)
                for node in sorted(context.service.get_connected_nodes()):
                    nursery.start_soon(_refresh_node_shares, context, node, shared_slots)
    home = at.dependencies.home
    shared = await at.service.call(
        update_partner_shared_assets, home, {slot.asset for _, slot in shared_slots}
    )
    rows = await at.service.call(list_partner_assets_with_cache, at.core, home)
    truncated: set[str] = set()
    for service in at.service.list_all_services():
        unfetched = await _find_unfetched_partitions(
            service, [slot for source, slot in shared_slots if source is service]
        )
        truncated.update(slot.asset for slot in unfetched)
    by_asset = index_share_terms(service.core.partner_shares for service in at.service.list_all_services())
    stopped = await at.service.call(map_stopped_partitions, at.core)
    result: list[PartnerAsset] = []
    for row in rows:
        if (row.out_of_date and not out_of_date) or (row.problem and not complete):
            continue
        terms = by_asset.get(row.asset)
        is_first = not result or result[-1].asset != row.asset
        result.append(
            replace(
                row,
                shared=row.asset in shared,
                is_share_stopped=row.asset in shared and terms is not None and not terms.is_shared,
                partitioning=terms.partitioning if terms is not None and is_first else None,
                is_truncated=row.is_truncated or row.asset in truncated,
                is_partition_stopped=row.partition in stopped.get(row.asset, ()),
            )
        )
    return result


async def _refresh_node_shares(
    at: RequestContext, node: str, shared_slots: list[tuple[CoalitionService, SharedPartition]]
) -> None:
    """Find out which partitions a partner's node shares, and append them to the `shared_slots` list.

    The function also fetches two things from that node:

    - The settings of its shares, such as their recipient lists.
    - The records of any shared versions that this node lacks.
    """
    service = at.service
    slots = await _fetch_shared_partitions(service, node)
    assets = set(sorted({slot.asset for slot in slots})[:ASSETS_MAX])
    shared_slots += [(service, slot) for slot in slots if slot.asset in assets]
    with trio.move_on_after(PAGE_TIMEOUT_S):
        await at.dependencies.sharing.partner_terms.refresh(service, at.dependencies.home, node)
    new = reversed(await _find_unfetched_partitions(service, slots))
    slots_to_fetch = [InputPartition(slot.asset, slot.partition, PRODUCTION, known=False) for slot in new]
    await fetch_latest_versions(service, slots_to_fetch[:PARTNER_SLOTS_MAX])


async def _find_unfetched_partitions(
    service: CoalitionService, slots: list[SharedPartition]
) -> list[SharedPartition]:
    stored_ids = await service.call(
        _filter_fully_stored_records, service.core, [slot.record for slot in slots if slot.record]
    )
    return [slot for slot in slots if slot.record is not None and slot.record not in stored_ids]


def _filter_fully_stored_records(core: CoalitionCore, ids: list[bytes]) -> set[bytes]:
    """Return those of the given record IDs that this node has stored completely.

    Some records state that a version was copied to a partner. Such a record can arrive before the version's own
    materialization record, and doesn't count as complete until both records are stored.
    """
    records = [record for record in core.store.get(ids) if not _is_missing_from_latest_versions(core, record)]
    versions = {record.id: record.header.subject for record in records if record.header.kind == "observation"}
    copied = core.store.get([version for subject in versions.values() for version in subject])
    stored_ids = {record.id for record in copied if not _is_missing_from_latest_versions(core, record)}
    return {
        record.id
        for record in records
        if all(version in stored_ids for version in versions.get(record.id, ()))
    }


def _is_missing_from_latest_versions(core: CoalitionCore, record: SignedRecord) -> bool:
    """Check whether a stored materialization record is missing from the node's index of latest versions.

    This is the case if the record is newer than every indexed version of the same partition. It happens when the node
    received the record only as part of another member's vote request.
    """
    version = try_decode_record(record, MaterializationRecord)
    if version is None:
        return False
    heads = core.store.list_heads(version.body.asset, version.body.partition, coalition=core.coalition)
    return all(head.generation < version.body.generation for head in heads)


async def _fetch_shared_partitions(service: CoalitionService, name: str) -> list[SharedPartition]:
    """Ask a partner's node which asset partitions it shares.

    The result includes only assets that the partner itself writes. It is empty if the partner runs an earlier version
    of Comity.
    """
    slots: list[SharedPartition] = []
    for _ in range(PAGES_MAX):
        request = encode_frame(SharesRequestFrame(slots[-1] if slots else None))
        try:
            page = decode_response(await service.send_peer_request(name, request, PAGE_TIMEOUT_S) or b"")
        except DecodeError:
            break
        if not isinstance(page, SharesFrame):
            break
        slots += page.slots
        if len(page.slots) < SHARED_SLOTS_MAX:
            break
    epoch = await service.call(lambda: service.core.record_set.epoch)
    return [slot for slot in slots if epoch.find_asset_writer(slot.asset) == get_member_id(name)]
