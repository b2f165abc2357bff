"""Builds the web UI's overview page: assets, exports, exported data, refusals, and the node's problems.

The overview covers all of the node's coalitions. Records are read in batches, so that voting isn't delayed.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import trio

from comity.node.client.problems import RequestRefusedError
from comity.node.coalition.epoch_proposals import list_proposals
from comity.node.core.core import CoalitionCore
from comity.node.core.peers import PeerConnection
from comity.node.core.service import CoalitionService
from comity.node.store.rows import DAY_S
from comity.node.views.delivery_attempts import AttemptIndex
from comity.node.views.health import list_health_problems
from comity.node.views.invalidated_versions import list_own_invalidated_versions
from comity.node.views.outflow import Egress, EgressHistory, EgressTracker
from comity.node.views.paging import LISTED_MAX
from comity.node.views.stored_data import StoredDataScan
from comity.node.web_ui.overview_assets import build_export_rows, describe_stored_data, read_latest_versions
from comity.node.web_ui.overview_egress import build_egress_tables, list_audit_mode_patterns
from comity.node.web_ui.overview_stops import summarize_refusals, summarize_stopped_steps
from comity.node.web_ui.recipient_page import summarize_recipients

PERIODS: Final = (30, 92, 365)
"""The numbers of days that the overview can cover: a month, a quarter, or a year. Audit reports go further back."""
EXPORT_ROWS_MAX: Final = 2_000
"""Number of rows in the table of exports, and of disclosures' details."""
ASSETS_PER_SECOND: Final = 100
"""The overview is cached for one second per this many assets or checked partitions, so that open tabs take little of a
large node's time.
"""
BUSY_PAUSE_S: Final = 0.05
"""The pause after the overview has worked for `BUSY_SLICE_S` while the node had other work."""
BUSY_SLICE_S: Final = 0.005


@dataclass(slots=True)
class _PeriodState:
    """The indexes and the cached result for one of `PERIODS`. `lifetime_s` is 0 on a small node."""

    trackers: defaultdict[bytes, EgressTracker] = field(default_factory=lambda: defaultdict(EgressTracker))
    cached: dict[str, Any] = field(default_factory=dict[str, Any])
    lifetime_s: int = 0
    cached_until: float = -math.inf
    is_refreshing: bool = False


class OverviewBuilder:
    """A builder that computes and caches the overview page's data, one request at a time.

    Attributes:
        nursery: Runs a large node's updates, during which requests get the previous result, marked as such.
    """

    def __init__(self) -> None:
        self.nursery: trio.Nursery | None = None
        self._periods = {days: _PeriodState() for days in PERIODS}
        self._lock = trio.Lock()

    async def get_overview(
        self,
        coalitions: Sequence[tuple[CoalitionService, Mapping[str, PeerConnection]]],
        days: int = PERIODS[0],
    ) -> dict[str, Any]:
        """Return the overview page's data, recomputing it if the cached copy is stale.

        `coalitions` has one pair for each coalition: the service that runs it, and the state of its connections to
        other nodes.
        """
        if (period := self._periods.get(days)) is None:
            raise RequestRefusedError("form_invalid", f"`days` must be one of {PERIODS}.", 422)
        first = coalitions[0][0]
        if not (period.cached and period.lifetime_s and self.nursery):
            await self._refresh(first, days)
        elif trio.current_time() >= period.cached_until and not period.is_refreshing:
            period.is_refreshing = True
            self.nursery.start_soon(self._refresh_in_background, first, days)
        overview = period.cached | {"is_refreshing": period.is_refreshing}
        states = [
            await service.call(
                _summarize_coalition_health, service.core, service.get_connected_members(), peer_connections
            )
            for service, peer_connections in coalitions
        ]
        return overview | {"coalitions": [state for state in states if state]}

    async def _refresh(self, first: CoalitionService, days: int) -> None:
        period = self._periods[days]
        requested_at = trio.current_time()
        async with self._lock:
            if requested_at >= period.cached_until:
                started_at = trio.current_time()
                period.cached = await _run_at_low_priority(first, self.compute_overview(first.core, days))
                period.cached_until = (
                    trio.current_time() + period.lifetime_s if period.lifetime_s else started_at
                )

    async def _refresh_in_background(self, first: CoalitionService, days: int) -> None:
        period = self._periods[days]
        try:
            await self._refresh(first, days)
        except Exception:  # noqa: BLE001  # without a cached result, the next request repeats the work and reports this
            period.cached = {}
        finally:
            period.is_refreshing = False

    def compute_overview(
        self, first: CoalitionCore, days: int = PERIODS[0]
    ) -> Iterator[dict[str, Any] | None]:
        """Compute the overview, yielding `None` between batches of records and finally the result.

        The result doesn't include the `coalitions` field.
        """
        now = first.clock.now()
        period = self._periods[days]
        since = now - days * DAY_S
        egress = dict[Egress, EgressHistory]()
        attempts = AttemptIndex(first)
        scans = [StoredDataScan(core) for core in first.coalitions]
        for scan in scans:
            yield from scan.scan_all_assets(checks_policy=True)
            yield from period.trackers[scan.core.coalition].add_egress_since(
                scan.core, since, attempts, egress
            )
        egress_tables = yield from build_egress_tables(first, egress, EXPORT_ROWS_MAX)
        versions = yield from read_latest_versions(first, attempts)
        exports = yield from build_export_rows(scans, versions)
        summaries = (version.summary for version in versions.values())
        rows = sorted(summaries, key=lambda row: (not row["classed"], not row["guessed"], row["asset"]))
        for row in rows[:LISTED_MAX]:
            row.update(describe_stored_data(row["asset"], scans))
            yield None
        refusals = yield from summarize_refusals(first, since)
        stops = yield from summarize_stopped_steps(first, since, attempts)
        period.lifetime_s = sum(scan.versions_checked for scan in scans) // ASSETS_PER_SECOND
        active = first.coalitions.list_active_cores()
        yield {
            "member": first.identity.member,
            "days": days,
            "as_of": now if period.lifetime_s else None,
            "assets": rows[:LISTED_MAX],
            "assets_count": len(rows),
            "exports": exports[:EXPORT_ROWS_MAX],
            "exports_count": len(exports),
            "classes": Counter(name for row in rows for name in row["classes"]).most_common(),
            **egress_tables,
            "unenforced": list_audit_mode_patterns(first, since),
            **summarize_recipients(first, since),
            **refusals,
            **stops,
            "stored_data_problems": [
                p for scan in scans if scan.core in active for p in scan.list_problems()
            ],
            "audit_mode": first.read_audit_mode().patterns,
        }


async def _run_at_low_priority(
    service: CoalitionService, batches: Iterator[dict[str, Any] | None]
) -> dict[str, Any]:
    """Advance a generator until it yields its result, pausing while the node has other work.

    A step makes about ten calls to the worker thread. Without the pauses, each of them would wait for one batch.
    """

    def count_calls() -> int:
        return sum(each.call_count for each in service.list_all_services())

    expected = count_calls()
    resumed_at = trio.current_time()
    while (result := await service.call(lambda: next(batches))) is None:
        expected += 1
        if count_calls() > expected and trio.current_time() - resumed_at > BUSY_SLICE_S:
            expected = count_calls()
            await trio.sleep(BUSY_PAUSE_S)
            resumed_at = trio.current_time()
    return result


def _summarize_coalition_health(
    core: CoalitionCore, connected: frozenset[str], peer_connections: Mapping[str, PeerConnection]
) -> Any:
    """Return a coalition's health problems, and its numbers of pending proposals and invalid versions."""
    if core not in core.coalitions.list_active_cores():
        return None
    prefix = f"{core.name}: " if core.coalitions.has_multiple else ""
    problems = [
        problem if problem["check"] == "coalition" else problem | {"sentence": prefix + problem["sentence"]}
        for problem in list_health_problems(core, connected, peer_connections)
    ]
    return {
        "name": core.name,
        "problems": problems,
        "changes": sum(proposal["state"] in ("signing", "ballot") for proposal in list_proposals(core)),
        "wrong": sum(version.newest for version in list_own_invalidated_versions(core)),
    }
