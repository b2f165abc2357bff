"""Reads a node's current state into gauges at each scrape, counts API requests, and notices that a node is idle."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio
from prometheus_client import generate_latest

from comity.attestation.state_machines.tracked_intent import UNDECIDED, TrackedIntent
from comity.node.client.responses import LogStatus
from comity.node.coalition.expiring_items import find_earliest_credential_expiries
from comity.node.core.coalitions import get_certificate_expiry
from comity.node.core.peers import PeerConnection
from comity.node.core.service import CoalitionService
from comity.node.derived_state.held_run_lookup import list_held_runs
from comity.node.telemetry.log_lines import count_dropped_lines
from comity.node.telemetry.metrics import OTHER, Metrics
from comity.node.views.health import CHECKS, list_health_problems
from comity.node.views.invalidated_versions import STATES, list_own_invalidated_versions
from comity.node.views.log_state import build_log_status
from comity.node.views.member_problems import (
    explain_why_undecidable,
    find_voting_members,
    summarize_misbehavior_proofs,
)

FRESH_S: Final = 1.0
"""Seconds for which one reading answers every request. So frequent scraping costs the node one reading a second."""
NEEDS: Final = frozenset(
    {"approval", "consent", "corroboration", "credential", "epoch", "launch_ticket", "membership", "record"}
    | {"code_review", "tier", "transition"}
)
"""The needs that are counted separately. A policy's own words are counted as `other`."""
_SUFFIXES: Final = ("", "-wal", "-shm")


@dataclass(frozen=True, slots=True)
class _CoalitionSnapshot:
    """The part of the node's state that only the worker's thread may read."""

    members: dict[str, int]
    read_at: dict[str, int]
    has_quorum: bool
    epoch: int
    voting: bool
    complete: bool
    accused: int
    wrong: Counter[str]
    waiting: Counter[str]
    needs: Counter[str]
    oldest_s: float
    certificate_expires: int
    credential_expires: dict[str, int]
    logs: dict[str, LogStatus]
    problems: Counter[str]


class MetricsExporter:
    """The metrics of one node, as text.

    Args:
        stores: returns the files of the stores.
        queue: returns how many calls wait for the worker's thread.
        known: returns how many nodes the other members have.
        seen: returns what the transport of a coalition has seen of other nodes.
    """

    def __init__(
        self,
        metrics: Metrics,
        service: CoalitionService,
        *,
        stores: Callable[[], Iterable[Path]],
        queue: Callable[[], int],
        known: Callable[[], int],
        seen: Callable[[CoalitionService], Mapping[str, PeerConnection]] = lambda _: {},
    ) -> None:
        self._metrics = metrics
        self._service = service
        self._stores = stores
        self._queue = queue
        self._known = known
        self._seen = seen
        self._turn = trio.Lock()
        self._text = b""
        self._dropped = 0
        self._read_at = float("-inf")
        self._used: Callable[[], None] = lambda: None

    def count_request(self, role: str, status: int) -> None:
        """Count a request to the local API. The role is empty if the request has no token."""
        self._metrics.api.add(role or "none", str(status))
        self._used()

    async def wait_until_idle(self, idle_s: float, ended: trio.Event) -> None:
        """Wait until the node has to end, or until it has had no request to the local API for so many seconds."""
        with trio.move_on_after(idle_s) as idle:

            def reset_idle_deadline() -> None:
                idle.deadline = trio.current_time() + idle_s

            self._used = reset_idle_deadline
            await ended.wait()

    def count_notification(self, result: str) -> None:
        self._metrics.notifications.add(result)

    async def render_metrics(self) -> bytes:
        """All series in Prometheus' text format, at most `FRESH_S` old."""
        async with self._turn:
            if time.monotonic() - self._read_at >= FRESH_S:
                waiting = self._queue()
                seen = {service: self._seen(service) for service in self._service.list_all_services()}
                self._set_gauges(
                    await self._service.call(_snapshot_all_coalitions, self._service, seen), waiting
                )
                self._text = await trio.to_thread.run_sync(generate_latest, self._metrics.registry)
                self._read_at = time.monotonic()
            return self._text

    def _set_gauges(self, parts: list[_CoalitionSnapshot], queue: int) -> None:
        """Set the series over all coalitions: the sum of what is counted, and otherwise the worst value."""
        metrics, core = self._metrics, self._service.core
        metrics.queue.set(queue)
        metrics.store_bytes.set(sum(map(_measure_store_size, self._stores())))
        free, whole = _read_disk_space(next(iter(self._stores())))
        metrics.disk_free.set(free)
        metrics.disk.set(whole)
        metrics.peers_known.set(self._known())
        metrics.peers_connected.set(
            sum(len(service.get_connected_nodes()) for service in self._service.list_all_services())
        )
        metrics.members.set(_min_by_key(part.members for part in parts))
        metrics.members_read.set(_min_by_key(part.read_at for part in parts))
        metrics.quorum_reachable.set(all(part.has_quorum for part in parts))
        metrics.voting.set(all(part.voting for part in parts))
        metrics.governance.set(all(part.complete for part in parts))
        metrics.waiting.set({word: sum(part.waiting[word] for part in parts) for word in UNDECIDED})
        metrics.waiting_for.set(sum((part.needs for part in parts), Counter[str]()))
        metrics.oldest_waiting.set(max(part.oldest_s for part in parts))
        metrics.accused.set(sum(part.accused for part in parts))
        metrics.versions_wrong.set({state: sum(part.wrong[state] for part in parts) for state in STATES})
        metrics.epoch.set(sum(part.epoch for part in parts))
        logs, now = [named for part in parts for named in part.logs.items()], core.clock.now()
        metrics.log_records.set({name: log["size"] for name, log in logs})
        metrics.log_witnessed.set({name: log["witnessed"] for name, log in logs})
        since = {name: log["unwitnessed_since"] if log["witnesses"] else 0 for name, log in logs}
        metrics.log_unwitnessed.set({name: max(0, now - (at or now)) for name, at in since.items()})
        metrics.set_back.set(any(log["set_back"] for _, log in logs))
        metrics.certificate_expires.set(min(part.certificate_expires for part in parts))
        metrics.credential_expires.set(_min_by_key(part.credential_expires for part in parts))
        metrics.problems.set(
            dict.fromkeys(CHECKS, 0) | dict(sum((part.problems for part in parts), Counter[str]()))
        )
        metrics.clock.set(core.clock.get_precise_time())
        metrics.started.set(core.clock.started)
        dropped = count_dropped_lines()
        metrics.lines_dropped.inc(max(0, dropped - self._dropped))
        self._dropped = dropped


def _measure_store_size(store: Path) -> int:
    """Return the bytes of the store and of the existing files that belong to it."""
    files = [store.with_name(store.name + suffix) for suffix in _SUFFIXES]
    return sum(file.stat().st_size for file in files if file.exists())


def _read_disk_space(store: Path) -> tuple[int, int]:
    """Return the free bytes on the store's disk for this user, and the disk's size. Both are 0 if it cannot be read."""
    try:
        disk = os.statvfs(store.parent)
    except OSError:
        # The store reports problems with its disk. The other series must be readable all the same.
        return 0, 0
    return disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize


def _snapshot_all_coalitions(
    first: CoalitionService, seen: Mapping[CoalitionService, Mapping[str, PeerConnection]]
) -> list[_CoalitionSnapshot]:
    services = map(first.get_service_for_core, first.core.coalitions.list_active_cores())
    return [_snapshot_coalition(service, seen.get(service, {})) for service in services]


def _min_by_key(values: Iterable[dict[str, int]]) -> dict[str, int]:
    """The smallest value of each key."""
    return dict(sorted((pair for by_key in values for pair in by_key.items()), reverse=True))


def _snapshot_coalition(service: CoalitionService, seen: Mapping[str, PeerConnection]) -> _CoalitionSnapshot:
    core = service.core
    epoch, now, own = core.holdings.epoch, core.clock.now(), core.identity.member
    reachable = service.get_connected_members() | {own}
    met = dict.fromkeys(service.get_connected_nodes(), PeerConnection(connected=True, since=now))
    open_ones = [tracked for tracked in core.requester.list_active_intents() if tracked.standing in UNDECIDED]
    is_unique = all(other.name != core.name for other in core.coalitions.list_other_cores(core))
    has_quorum = len(reachable & find_voting_members(core)) >= epoch.quorum and not explain_why_undecidable(
        core, met
    )
    # A held run may have had several intents, or have none.
    since = [
        *(tracked.intent.header.at for tracked in open_ones),
        *(run.since for run in list_held_runs(core)),
    ]
    return _CoalitionSnapshot(
        members={name: name in reachable for name in epoch.members},
        read_at={name: service.read_to_end.get(name, 0) for name in epoch.members if name != own},
        has_quorum=has_quorum and not core.coalitions.out,
        epoch=epoch.number,
        voting=core.voter.is_ready_to_vote(now) and not core.is_disk_reverted,
        complete=core.holdings.get_governance() is not None,
        accused=len(summarize_misbehavior_proofs(core)),
        wrong=Counter[str](
            version.state for version in list_own_invalidated_versions(core) if version.newest
        ),
        waiting=Counter[str](tracked.standing for tracked in open_ones),
        needs=_count_intents_by_need(open_ones),
        oldest_s=now - min(since, default=now),
        certificate_expires=get_certificate_expiry(core) or 0,
        credential_expires=find_earliest_credential_expiries(core, now),
        problems=Counter[str](
            problem["check"] for problem in list_health_problems(core, service.get_connected_members(), seen)
        ),
        logs={core.name if is_unique else core.coalition.hex()[:8]: log}
        if (log := build_log_status(core))
        else {},
    )


def _count_intents_by_need(open_ones: list[TrackedIntent]) -> Counter[str]:
    """Count the intents by need. An intent that needs two approvals is counted once for `approval`."""
    counted: Counter[str] = Counter()
    for tracked in open_ones:
        counted.update({need.code if need.code in NEEDS else OTHER for need in tracked.needs})
    return counted
