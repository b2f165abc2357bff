"""Lists the partitions that the node serves and the runs that wrote them, so that Dagster can detect stale shares."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from typing import Final

import trio

from comity.node.api.outdated_shares import describe_outdated_versions, find_outdated_versions
from comity.node.client.share_schemas import ServedAsset, ServedRun
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.derived_state.versions import get_version_record
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.shared_files import SharedFileStore
from comity.node.node_dir.worker_tokens import WorkerToken
from comity.protocol.bodies.execution import Start
from comity.protocol.serialization.identifiers import PRODUCTION

RUNS_MAX: Final = 1_024
"""The number of runs that the node remembers, so that only one step of each run does the comparison."""
BATCH_SIZE: Final = 64
"""The number of versions to read in one call on the worker thread, during which votes have to wait."""


class ServedAssetLister:
    """Lists the served assets once per run. Each version's writer is cached, because reading records is slow."""

    def __init__(self, files: SharedFileStore, home: NodeDirectory) -> None:
        self._home = home
        self._files = files
        self._listed_runs = deque[int](maxlen=RUNS_MAX)
        self._writers: dict[str, dict[bytes, tuple[int, str]]] = {}

    def list_unchecked_assets(
        self, service: CoalitionService, worker: WorkerToken | None, run: str
    ) -> list[str]:
        """Return the shared assets in a caller's scope, unless the caller has already listed them for this run."""
        shared = {asset for other in service.list_all_services() for asset in other.core.shares}
        if _hash_run(worker, run) in self._listed_runs:
            return []
        return sorted(
            asset
            for asset in shared
            if worker is None or (worker.realm == PRODUCTION and worker.covers(asset))
        )

    async def list_once(
        self, service: CoalitionService, worker: WorkerToken | None, run: str
    ) -> list[ServedAsset]:
        assets = self.list_unchecked_assets(service, worker, run)
        self._listed_runs.append(_hash_run(worker, run))
        served: list[ServedAsset] = []
        for asset in assets:
            if runs := await self._list_runs(service, asset):
                stopped = await service.call(_list_stopped_partitions, service.core, asset)
                served.append(ServedAsset(asset, runs, stopped, await self._list_warnings(service, asset)))
        return served

    async def _list_warnings(self, service: CoalitionService, asset: str) -> list[str]:
        warnings: list[str] = []
        for other in service.list_all_services():
            warnings += describe_outdated_versions(await find_outdated_versions(other, self._home, asset))
        return list(dict.fromkeys(warnings))

    async def _list_runs(self, service: CoalitionService, asset: str) -> list[ServedRun]:
        latest = await service.call(_map_latest_versions, service.core, asset)
        served = await trio.to_thread.run_sync(
            lambda: {version: key for key, version in latest.items() if self._files.has_files(asset, key)}
        )
        cached = self._writers.get(asset, {})
        self._writers[asset] = writers = {version: cached[version] for version in served if version in cached}
        unread = [version for version in served if version not in writers]
        for first in range(0, len(unread), BATCH_SIZE):
            writers.update(
                await service.call(_read_writers, service.core, unread[first : first + BATCH_SIZE])
            )
        partitions = defaultdict[tuple[int, str], list[str]](list)
        for version, key in served.items():
            partitions[writers[version]].append(key)
        return [ServedRun(run, written_at, keys) for (written_at, run), keys in sorted(partitions.items())]


def _hash_run(worker: WorkerToken | None, run: str) -> int:
    return hash((worker.name if worker is not None else "", run))


def _map_latest_versions(core: CoalitionCore, asset: str) -> dict[str, bytes]:
    return {
        head.partition: head.actuation
        for coalition in list_sharing_coalitions(core, asset)
        for head in coalition.store.list_heads(asset, coalition=coalition.coalition)
        if head.partition not in coalition.shares[asset].stopped_partitions
    }


def _list_stopped_partitions(core: CoalitionCore, asset: str) -> list[str]:
    shares = (coalition.shares[asset] for coalition in list_sharing_coalitions(core, asset))
    return sorted(
        {key for share in shares for key, status in share.stopped_partitions.items() if status == "stopped"}
    )


def _read_writers(core: CoalitionCore, version_ids: Iterable[bytes]) -> dict[bytes, tuple[int, str]]:
    """Return the time at which each version was recorded, and the ID of its Dagster run, if it has one."""
    writers: dict[bytes, tuple[int, str]] = {}
    for version_id in version_ids:
        coalition = core.coalitions.find_core_with_record(version_id, core)
        version = get_version_record(coalition, version_id)
        start = coalition.record_set.get(version.body.start, Start)
        run = start.body.run.run if start is not None and start.body.run.orchestrator == "dagster" else ""
        writers[version_id] = version.header.at, run
    return writers
