"""Serves partners' requests for shared files, and deletes the files that no longer need to be retained.

Disk I/O runs in separate threads, and work on the worker thread is split into short calls so that decisions can run in
between.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final

import trio

from comity.attestation.state_machines.releases import compute_release_subject
from comity.gossip.transport import PeerName
from comity.node.api.outdated_shares import find_outdated_versions
from comity.node.api.partner_terms import ShareTermsFetcher
from comity.node.api.served_assets import ServedAssetLister
from comity.node.api.upload_checks import UploadReceiver
from comity.node.client.problems import RequestRefusedError
from comity.node.client.share_schemas import TRANSFER_BROKEN
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.core.worker_thread import LANE
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.intents.execution import fetches, shares
from comity.node.intents.execution.recipient_observations import sign_unrecorded_changes
from comity.node.node_dir.config import Config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.shared_files import RetainedFiles, SharedFileStore, read_range
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.errors import DecodeError, StoreError
from comity.protocol.exchange.file_ranges import FileRangeHeader, FileRangeRequest
from comity.protocol.exchange.frames import ProblemFrame
from comity.protocol.limits import FRAME_BYTES_MAX
from comity.protocol.serialization.encoding import decode
from comity.protocol.serialization.identifiers import get_member_id

POLL_INTERVAL_S: Final = 1.0
"""How often the node checks for new approvals of shared versions and new reports on them."""
FULL_SCAN_INTERVAL_S: Final = 300.0
"""How often the node rechecks all partitions, because a confirmed restore or the passage of time may have changed their
state.
"""
PARTITION_BATCH_SIZE: Final = 16
"""The number of partitions that one call on the worker thread processes, which takes a few hundredths of a second."""


class ShareService:
    """The service that stores and serves a node's shared files, for all of its coalitions."""

    def __init__(self, home: NodeDirectory, config: Config) -> None:
        self._home = home
        self.files = SharedFileStore(
            home.shared_files, config.shares_bytes_max, requires_full_check=config.check_shares == "required"
        )
        self.uploads = UploadReceiver(self.files, home, config)
        self.partner_terms = ShareTermsFetcher()
        self.served_assets = ServedAssetLister(self.files, home)

    async def handle_file_request(self, service: CoalitionService, peer: PeerName, payload: bytes) -> bytes:
        """Handle a peer's request for a byte range of shared files. This is the transport's file request handler."""
        # All transfers share one scheduling lane, so a vote waits for at most one range request.
        lane = LANE.set(self)
        try:
            if peer in service.expired_peers or peer in service.former_peers:
                raise RequestRefusedError(
                    "fetch_refused",
                    "The requesting node's certificate is no longer valid, or its organization has left the"
                    " coalition.",
                )
            request = decode(payload, FileRangeRequest, FRAME_BYTES_MAX)
            await service.admit_in_batches(peer, request.records)
            file_range, paths = await service.call(
                fetches.authorize_file_download, service.core, self.files, get_member_id(peer), request
            )
            length = file_range.compute_payload_length(request.offset)
            return await trio.to_thread.run_sync(
                read_range, file_range.to_prefixed_bytes(), paths, request.offset, length
            )
        except RequestRefusedError as exc:
            problem = ProblemFrame.from_message(exc.code, exc.message)
        except DecodeError as exc:
            problem = ProblemFrame("frame_wrong", str(exc)[:200])
        except OSError as exc:
            problem = ProblemFrame(
                TRANSFER_BROKEN, f"The writer's node cannot read the file: {exc.strerror}."
            )
        finally:
            LANE.reset(lane)
        return FileRangeHeader(problem=problem).to_prefixed_bytes()

    async def reconcile_partitions(
        self, service: CoalitionService, asset: str, partitions: Collection[str]
    ) -> None:
        """Make the approved versions of the given partitions available to partners, and delete unneeded files."""
        ordered = sorted(partitions)
        for first in range(0, len(ordered), PARTITION_BATCH_SIZE):
            batch = ordered[first : first + PARTITION_BATCH_SIZE]
            for retained_files in await service.call(
                shares.release_and_plan_retention, service.core, self.files, asset, batch
            ):
                await trio.to_thread.run_sync(self.files.prune_partition, retained_files)

    async def reconcile_asset(self, service: CoalitionService, asset: str) -> None:
        """Make an asset's approved versions available to partners, and delete its shared files that aren't needed.

        This covers every partition of the asset that has shared files.
        """
        folders = set(await trio.to_thread.run_sync(self.files.list_folders, asset))
        materialized_partitions = await service.call(_list_asset_partitions, service.core, asset)
        by_folder = {
            self.files.get_folder(asset, partition): partition for partition in materialized_partitions
        }
        await self.reconcile_partitions(
            service, asset, [by_folder[folder] for folder in folders & by_folder.keys()]
        )
        for folder in folders - by_folder.keys():
            await trio.to_thread.run_sync(self.files.prune_partition, RetainedFiles(folder))

    async def remove_unshared_files(self, service: CoalitionService) -> None:
        """Delete the files of assets that are no longer shared.

        Nothing is deleted while a coalition is unavailable, because that coalition may still share the assets.
        """
        # List the folders first, so that an asset that becomes shared afterward is not in the list.
        folders = await trio.to_thread.run_sync(self.files.list_folders)
        if not folders or service.core.coalitions.unavailable:
            return
        shared = set(map(self.files.get_folder, await service.call(_list_shared_assets, service.core)))
        for folder in folders:
            if folder not in shared:
                await trio.to_thread.run_sync(self.files.remove_asset_folder, folder)

    async def run_reconciliation_loop(self, service: CoalitionService) -> None:
        """Keep the shared files of all coalitions consistent with the records until canceled."""
        LANE.set(self)
        next_full_scan_at = trio.current_time()
        changes: list[trio.Event] = []
        while True:
            if trio.current_time() >= next_full_scan_at or any(change.is_set() for change in changes):
                changes = [other.get_governance_change_event() for other in service.list_all_services()]
                await _run_ignoring_store_errors(service, partial(self._reconcile_all_assets, service))
                next_full_scan_at = trio.current_time() + FULL_SCAN_INTERVAL_S
            if any(other.core.reported_subjects for other in service.list_all_services()):
                await _run_ignoring_store_errors(
                    service, partial(self._reconcile_changed_partitions, service)
                )
            await trio.sleep(POLL_INTERVAL_S)

    async def _reconcile_all_assets(self, service: CoalitionService) -> None:
        for other in service.list_all_services():
            await other.call(sign_unrecorded_changes, other.core)
        await self.remove_unshared_files(service)
        has_shares = any(other.core.shares for other in service.list_all_services())
        if has_shares:
            for asset in await service.call(_list_shared_assets, service.core):
                await self.reconcile_asset(service, asset)
                # Otherwise, votes would wait for these comparisons during a fetch.
                for other in service.list_all_services():
                    # If a coalition's new policy hasn't arrived yet, the fetch makes them instead.
                    with suppress(RequestRefusedError):
                        await find_outdated_versions(other, self._home, asset)

    async def _reconcile_changed_partitions(self, service: CoalitionService) -> None:
        while any(other.core.reported_subjects for other in service.list_all_services()):
            for asset, partitions in (await service.call(_pop_changed_partitions, service.core)).items():
                await self.reconcile_partitions(service, asset, partitions)


async def _run_ignoring_store_errors(service: CoalitionService, work: Callable[[], Awaitable[None]]) -> None:
    """Run `work` and ignore any `StoreError`, so that a failure of one coalition's store doesn't stop the node.

    That coalition's `CoalitionService` handles the failure, by restarting the node without the coalition.
    """
    with suppress(StoreError):
        await service.run_and_log_errors("this node", work)


def _pop_changed_partitions(core: CoalitionCore) -> Mapping[str, set[str]]:
    """Return the partitions of shared assets that are affected by newly arrived records, grouped by asset.

    The node queues a notification for each new record, and each call consumes one batch from that queue. A record about
    one version affects only that version's partition. A record about the release of a whole asset affects all of the
    asset's partitions.
    """
    partitions_by_asset: defaultdict[str, set[str]] = defaultdict(set)
    by_subject = {compute_release_subject(asset): asset for asset in _list_shared_assets(core)}
    for coalition in core.coalitions:
        subjects = [
            coalition.reported_subjects.pop()
            for _ in range(min(PARTITION_BATCH_SIZE, len(coalition.reported_subjects)))
        ]
        for asset in (by_subject[subject] for subject in subjects if subject in by_subject):
            partitions_by_asset[asset] |= _list_asset_partitions(core, asset)
        for version in coalition.record_set.get_all(subjects, MaterializationRecord):
            if list_sharing_coalitions(core, version.body.asset):
                partitions_by_asset[version.body.asset].add(version.body.partition)
    return partitions_by_asset


def _list_shared_assets(core: CoalitionCore) -> list[str]:
    return sorted({asset for coalition in core.coalitions.list_active_cores() for asset in coalition.shares})


def _list_asset_partitions(core: CoalitionCore, asset: str) -> set[str]:
    heads = (other.store.list_heads(asset, coalition=other.coalition) for other in core.coalitions)
    return {head.partition for head in chain.from_iterable(heads)}
