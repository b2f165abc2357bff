"""Updates gauges from the node's state at each scrape, counts API requests, and detects when the node is idle."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, get_args

import trio
from prometheus_client import generate_latest

from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES, TrackedIntent
from comity.node.client.recipient_schemas import FeedState
from comity.node.client.responses import LogStatus
from comity.node.coalition.expiring_items import find_earliest_credential_expiries
from comity.node.core.coalitions import get_certificate_expiry
from comity.node.core.peers import PeerConnection
from comity.node.core.service import CoalitionService
from comity.node.derived_state.export_attempts import list_feed_statuses
from comity.node.derived_state.held_run_lookup import list_held_runs
from comity.node.derived_state.inspections import InspectionSummary, merge_summaries, summarize_inspections
from comity.node.telemetry.log_lines import count_dropped_lines
from comity.node.telemetry.metrics import OTHER, Metrics
from comity.node.views.health import CHECKS, list_health_problems
from comity.node.views.invalidated_versions import INVALID_STATES, list_own_invalidated_versions
from comity.node.views.log_state import build_log_status
from comity.node.views.member_problems import (
    explain_why_undecidable,
    find_voting_members,
    summarize_misbehavior_proofs,
)

SCRAPE_CACHE_S: Final = 1.0
"""How long one reading of the node's state is reused. However often the node is scraped, it is read at most once per
second.
"""
COUNTED_NEEDS: Final = frozenset(
    {"approval", "consent", "corroboration", "credential", "epoch", "launch_ticket", "membership", "record"}
    | {"code_review", "tier", "transition"}
)
"""The needs (requirements that a deferred intent waits for) that get their own label value. Needs that a policy defines
itself are counted as `other`.
"""
_SUFFIXES: Final = ("", "-wal", "-shm")


@dataclass(frozen=True, slots=True)
class _CoalitionSnapshot:
    """A snapshot of one coalition's state, from which metrics are computed.

    Only the node's worker thread may read a coalition's state, so the snapshot is taken on that thread.
    """

    members: dict[str, int]
    read_at: dict[str, int]
    has_quorum: bool
    epoch: int
    voting: bool
    complete: bool
    accused: int
    invalid_versions: Counter[str]
    waiting: Counter[str]
    needs: Counter[str]
    oldest_s: float
    certificate_expires: int
    credential_expires: dict[str, int]
    logs: dict[str, LogStatus]
    problems: Counter[str]
    inspections: InspectionSummary
    feeds: Counter[str]


class MetricsExporter:
    """The exporter that renders one node's metrics in the Prometheus text format.

    Args:
        stores: a function that returns the paths of the store files.
        queue: a function that returns how many calls are waiting for the worker thread.
        known_peers: a function that returns how many nodes the other members have.
        connections: a function that returns the connection state of other nodes, as seen by a coalition's transport.
    """

    def __init__(
        self,
        metrics: Metrics,
        service: CoalitionService,
        *,
        stores: Callable[[], Iterable[Path]],
        queue: Callable[[], int],
        known_peers: Callable[[], int],
        connections: Callable[[CoalitionService], Mapping[str, PeerConnection]] = lambda _: {},
    ) -> None:
        self._metrics = metrics
        self._service = service
        self._stores = stores
        self._get_queue_length = queue
        self._count_known_peers = known_peers
        self._get_peer_connections = connections
        self._scrape_lock = trio.Lock()
        self._text = b""
        self._dropped = 0
        self._read_at = float("-inf")
        self._on_request: Callable[[], None] = lambda: None

    def count_request(self, role: str, status: int) -> None:
        """Count a request to the local API. `role` is empty if the request has no token."""
        self._metrics.api.add(role or "none", str(status))
        self._on_request()

    async def wait_until_idle(self, idle_s: float, shutdown: trio.Event) -> None:
        """Wait until `shutdown` is set, or until the local API has received no request for `idle_s` seconds."""
        with trio.move_on_after(idle_s) as idle:

            def reset_idle_deadline() -> None:
                idle.deadline = trio.current_time() + idle_s

            self._on_request = reset_idle_deadline
            await shutdown.wait()

    def count_notification(self, result: str) -> None:
        self._metrics.notifications.add(result)

    async def render_metrics(self) -> bytes:
        """Return all metrics in the Prometheus text format, reusing a result that is under `SCRAPE_CACHE_S` old."""
        async with self._scrape_lock:
            if time.monotonic() - self._read_at >= SCRAPE_CACHE_S:
                waiting = self._get_queue_length()
                connections = {
                    service: self._get_peer_connections(service)
                    for service in self._service.list_all_services()
                }
                self._set_gauges(
                    await self._service.call(_snapshot_all_coalitions, self._service, connections), waiting
                )
                self._text = await trio.to_thread.run_sync(generate_latest, self._metrics.registry)
                self._read_at = time.monotonic()
            return self._text

    def _set_gauges(self, snapshots: list[_CoalitionSnapshot], queue: int) -> None:
        """Set the gauges by combining the snapshots of all coalitions.

        Counts are summed across coalitions. Any other gauge gets the value of the coalition that is in the worst state.
        """
        metrics = self._metrics
        core = self._service.core
        metrics.queue.set(queue)
        metrics.store_bytes.set(sum(map(_measure_store_size, self._stores())))
        free, total = _read_disk_space(next(iter(self._stores())))
        metrics.disk_free.set(free)
        metrics.disk.set(total)
        metrics.peers_known.set(self._count_known_peers())
        metrics.peers_connected.set(
            sum(len(service.get_connected_nodes()) for service in self._service.list_all_services())
        )
        metrics.members.set(_min_by_key(snapshot.members for snapshot in snapshots))
        metrics.members_read.set(_min_by_key(snapshot.read_at for snapshot in snapshots))
        metrics.quorum_reachable.set(all(snapshot.has_quorum for snapshot in snapshots))
        metrics.voting.set(all(snapshot.voting for snapshot in snapshots))
        metrics.governance.set(all(snapshot.complete for snapshot in snapshots))
        metrics.waiting.set(
            {status: sum(snapshot.waiting[status] for snapshot in snapshots) for status in UNDECIDED_STATUSES}
        )
        metrics.waiting_for.set(sum((snapshot.needs for snapshot in snapshots), Counter[str]()))
        metrics.oldest_waiting.set(max(snapshot.oldest_s for snapshot in snapshots))
        metrics.accused.set(sum(snapshot.accused for snapshot in snapshots))
        metrics.versions_invalidated.set(
            {
                state: sum(snapshot.invalid_versions[state] for snapshot in snapshots)
                for state in INVALID_STATES
            }
        )
        inspections = merge_summaries([snapshot.inspections for snapshot in snapshots])
        metrics.inspected_assets.set(inspections.count_by_status())
        # Feeds belong to the whole node, so every snapshot has the same ones.
        metrics.feeds.set({state: snapshots[0].feeds[state] for state in get_args(FeedState)})
        metrics.last_inspection.set(inspections.newest_at)
        metrics.epoch.set(sum(snapshot.epoch for snapshot in snapshots))
        logs = [entry for snapshot in snapshots for entry in snapshot.logs.items()]
        now = core.clock.now()
        metrics.log_records.set({name: log["size"] for name, log in logs})
        metrics.log_witnessed.set({name: log["witnessed"] for name, log in logs})
        since = {name: log["unwitnessed_since"] if log["witnesses"] else 0 for name, log in logs}
        metrics.log_unwitnessed.set({name: max(0, now - (at or now)) for name, at in since.items()})
        metrics.store_rolled_back.set(any(log["set_back"] for _, log in logs))
        metrics.certificate_expires.set(min(snapshot.certificate_expires for snapshot in snapshots))
        metrics.credential_expires.set(_min_by_key(snapshot.credential_expires for snapshot in snapshots))
        metrics.problems.set(
            dict.fromkeys(CHECKS, 0)
            | dict(sum((snapshot.problems for snapshot in snapshots), Counter[str]()))
        )
        metrics.clock.set(core.clock.get_precise_time())
        metrics.started.set(core.clock.started)
        dropped = count_dropped_lines()
        metrics.lines_dropped.inc(max(0, dropped - self._dropped))
        self._dropped = dropped


def _measure_store_size(store: Path) -> int:
    """Return the total size, in bytes, of a store's database file and its auxiliary SQLite files."""
    files = [store.with_name(store.name + suffix) for suffix in _SUFFIXES]
    return sum(file.stat().st_size for file in files if file.exists())


def _read_disk_space(store: Path) -> tuple[int, int]:
    """Return the bytes available to this user on the store's disk and the disk's size, or zeros if unreadable."""
    try:
        disk = os.statvfs(store.parent)
    except OSError:
        # The store reports its own disk problems, and the other metrics must remain available.
        return 0, 0
    return disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize


def _snapshot_all_coalitions(
    first: CoalitionService, connections: Mapping[CoalitionService, Mapping[str, PeerConnection]]
) -> list[_CoalitionSnapshot]:
    services = map(first.get_service_for_core, first.core.coalitions.list_active_cores())
    return [_snapshot_coalition(service, connections.get(service, {})) for service in services]


def _min_by_key(values: Iterable[dict[str, int]]) -> dict[str, int]:
    """Merge several dictionaries, keeping the smallest value for each key."""
    return dict(sorted((pair for by_key in values for pair in by_key.items()), reverse=True))


def _snapshot_coalition(
    service: CoalitionService, connections: Mapping[str, PeerConnection]
) -> _CoalitionSnapshot:
    core = service.core
    epoch = core.record_set.epoch
    now = core.clock.now()
    own_member = core.identity.member
    reachable = service.get_connected_members() | {own_member}
    live_connections = dict.fromkeys(service.get_connected_nodes(), PeerConnection(connected=True, since=now))
    undecided = [
        tracked for tracked in core.requester.list_active_intents() if tracked.status in UNDECIDED_STATUSES
    ]
    is_unique = all(other.name != core.name for other in core.coalitions.list_other_cores(core))
    has_quorum = len(reachable & find_voting_members(core)) >= epoch.quorum and not explain_why_undecidable(
        core, live_connections
    )
    # Held runs are included separately, because a held run may have had several intents or none.
    since = [
        *(tracked.intent.header.at for tracked in undecided),
        *(run.since for run in list_held_runs(core)),
    ]
    return _CoalitionSnapshot(
        members={name: name in reachable for name in epoch.members},
        read_at={name: service.last_synced_at.get(name, 0) for name in epoch.members if name != own_member},
        has_quorum=has_quorum and not core.coalitions.unavailable,
        epoch=epoch.number,
        voting=core.voter.is_ready_to_vote(now) and not core.is_disk_reverted,
        complete=core.record_set.get_governance() is not None,
        accused=len(summarize_misbehavior_proofs(core)),
        invalid_versions=Counter[str](
            version.state for version in list_own_invalidated_versions(core) if version.newest
        ),
        waiting=Counter[str](tracked.status for tracked in undecided),
        needs=_count_intents_by_need(undecided),
        oldest_s=now - min(since, default=now),
        certificate_expires=get_certificate_expiry(core) or 0,
        credential_expires=find_earliest_credential_expiries(core, now),
        problems=Counter[str](
            problem["check"]
            for problem in list_health_problems(core, service.get_connected_members(), connections)
        ),
        inspections=summarize_inspections(core),
        feeds=Counter[str](feed.state for feed in list_feed_statuses(core)),
        logs={core.name if is_unique else core.coalition.hex()[:8]: log}
        if (log := build_log_status(core))
        else {},
    )


def _count_intents_by_need(undecided: list[TrackedIntent]) -> Counter[str]:
    """Count the undecided intents by the kind of requirement that they are waiting for, such as an approval.

    An intent that needs two approvals is counted only once for `approval`.
    """
    counts: Counter[str] = Counter()
    for tracked in undecided:
        counts.update({need.code if need.code in COUNTED_NEEDS else OTHER for need in tracked.needs})
    return counts
