"""Keeps this node's copy of its partners' share terms up to date.

The terms of a share state who may receive the asset, how it is partitioned, and whether sharing has stopped.

Spec: docs/spec/sharing.md section 3.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec
import structlog
import trio

from comity.node.core.core import CoalitionCore
from comity.node.core.partner_listings import PartnerListing
from comity.node.core.service import CoalitionService
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.share_state import update_partner_shared_assets, write_partner_shares
from comity.protocol.errors import ConfigError, DecodeError, StoreError
from comity.protocol.exchange.frames import (
    SharedPartition,
    SharesFrame,
    SharesRequestFrame,
    ShareTerms,
    decode_response,
    encode_frame,
)
from comity.protocol.serialization.identifiers import get_member_id

POLL_INTERVAL_S: Final = 3.0
"""How often to poll partners for share terms, which is the same interval as for governance records. An unchanged
listing costs only one short request and response.
"""
PAGE_TIMEOUT_S: Final = 10.0
PAGES_MAX: Final = 16
"""The maximum number of pages to read from one node, which is enough for 16,000 shares."""

log = structlog.get_logger("comity.node")


class ShareTermsFetcher:
    """Fetches and stores the share terms of partners' nodes, in all coalitions."""

    def __init__(self) -> None:
        self._locks: defaultdict[tuple[CoalitionService, str], trio.Lock] = defaultdict(trio.Lock)
        self._last_permits: dict[tuple[CoalitionService, str], bytes | None] = {}

    async def refresh(
        self, service: CoalitionService, home: NodeDirectory, node: str, permit: bytes | None = None
    ) -> bool:
        """Fetch and save a partner node's share terms, such as recipient lists, and return whether that succeeded.

        A file transfer passes its permit's ID as `permit`. Repeated calls with the same permit don't fetch the terms
        again.
        """
        peer = service, node
        if permit is not None and self._last_permits.get(peer) == permit:
            return True
        # Without the lock, a late response could overwrite a newer one.
        async with self._locks[peer]:
            known_listing = service.core.partner_shares.by_node.get(node, PartnerListing())
            listing = await _fetch_listing(service, node, known_listing)
            if listing is None:
                return False
            try:
                await service.call(_store_listing, service.core, home, node, listing)
            except ConfigError as exc:
                log.warning("shares_unusable", detail=str(exc))
                return False
        if permit is not None:
            self._last_permits[peer] = permit
        return True

    async def poll(self, list_services: Callable[[], Mapping[NodeDirectory, CoalitionService]]) -> None:
        """Poll the share terms of all connected nodes until canceled. A slow node does not delay the others."""
        async with trio.open_nursery() as nursery:
            while True:
                for home, service in list_services().items():
                    for node in service.get_connected_nodes():
                        nursery.start_soon(self._poll_node, service, home, node)
                await trio.sleep(POLL_INTERVAL_S)

    async def _poll_node(self, service: CoalitionService, home: NodeDirectory, node: str) -> None:
        if self._locks[service, node].locked():
            return
        # After a store failure, the service restarts the node without that coalition.
        with suppress(StoreError):
            await service.run_and_log_errors(node, partial(self.refresh, service, home, node))


async def _fetch_listing(
    service: CoalitionService, node: str, known_listing: PartnerListing
) -> PartnerListing | None:
    """Fetch a node's complete list of share terms, or return `None` if it does not send them."""
    terms: list[ShareTerms] = []
    revision = None
    for _ in range(PAGES_MAX):
        after = SharedPartition(terms[-1].asset) if terms else None
        request = SharesRequestFrame(
            after, wants_terms=True, revision=None if terms else known_listing.revision
        )
        try:
            page = decode_response(
                await service.send_peer_request(node, encode_frame(request), PAGE_TIMEOUT_S) or b""
            )
        except DecodeError:
            return None
        if not isinstance(page, SharesFrame):
            return None
        if not terms and page.revision == known_listing.revision:
            return known_listing
        # If the terms change between two pages, the first page's revision causes another refresh.
        revision = revision or page.revision
        terms += page.terms
        if not page.has_more:
            return PartnerListing(revision, terms)
    return None


def _store_listing(core: CoalitionCore, home: NodeDirectory, node: str, listing: PartnerListing) -> None:
    """Save a partner node's share terms, such as recipient lists, merged with the terms that it sent earlier.

    If the partner no longer lists an asset, the asset is saved as unshared and with no recipients. The asset's entry is
    kept rather than deleted, because the partner may simply have lost its copy of the terms.
    """
    known_listing = core.partner_shares.by_node.get(node)
    restores = len(core.restore_state.read_restores())
    if listing is known_listing and listing.restores == restores:
        return
    by_asset = {
        terms.asset: msgspec.structs.replace(terms, is_shared=False, recipients=())
        for terms in (known_listing.terms if known_listing is not None else ())
    }
    for terms in listing.terms:
        if core.record_set.epoch.find_asset_writer(terms.asset) != get_member_id(node):
            continue
        # The reader's asset graph keeps its partitions after a share stops.
        partitioning_source = terms if terms.is_shared else by_asset.get(terms.asset, terms)
        by_asset[terms.asset] = msgspec.structs.replace(terms, partitioning=partitioning_source.partitioning)
    merged = PartnerListing(listing.revision, list(by_asset.values()), restores)
    shares = replace(core.partner_shares, by_node={**core.partner_shares.by_node, node: merged})
    write_partner_shares(home, shares)
    core.partner_shares = shares
    update_partner_shared_assets(home, (terms.asset for terms in merged.terms if terms.is_shared))
