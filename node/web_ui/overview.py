"""Builds the web UI's overview page: assets, exports, exported data, refusals, and the node's problems.

The overview covers all of the node's coalitions. Records are read in batches, so that voting isn't delayed.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import trio

from comity.attestation.evaluation.inherited_classes import (
    get_column_labels,
    get_listed_column_classes,
    pack_column_classes,
)
from comity.node.api.context import run_generator_incrementally
from comity.node.coalition.epoch_proposals import list_proposals
from comity.node.coalition.personal_column_names import list_possibly_personal_columns
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import resolve_effective_head
from comity.node.core.peers import PeerConnection
from comity.node.core.service import CoalitionService
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.exports import build_review_command
from comity.node.derived_state.inspections import find_asset_inspection
from comity.node.derived_state.listing_quotas import select_round_robin
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_heads_by_asset
from comity.node.store.rows import DAY_S, build_record_row
from comity.node.views import intents_and_decisions
from comity.node.views.exports import iter_active_exports
from comity.node.views.health import list_health_problems
from comity.node.views.intents_and_decisions import build_decision_summary
from comity.node.views.invalidated_versions import list_own_invalidated_versions
from comity.node.views.outflow import EgressPath, EgressTracker
from comity.node.views.paging import LISTED_MAX, list_recent_records
from comity.node.views.stored_data import StoredDataScan
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import PLAIN
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import is_decision

LOOKBACK_DAYS: Final = 30
"""Number of days that the overview covers. An asset's list of uses and audit reports go further back."""
REFUSALS_MAX: Final = 5
"""Number of refusals shown in the overview. The *Decided* page lists more."""
ASSET_BATCH_SIZE: Final = 20
"""Number of assets to read before yielding to other work. A batch takes about a hundredth of a second."""
ASSETS_PER_SECOND: Final = 100
"""The overview is cached for one second per this many assets or checked partitions, so that open tabs take little of a
large node's time.
"""


class OverviewBuilder:
    """A builder that computes and caches the overview page's data, one request at a time."""

    def __init__(self) -> None:
        self._outflows = defaultdict[bytes, EgressTracker](EgressTracker)
        self._lock = trio.Lock()
        self._cached: dict[str, Any] = {}
        self._cached_until = -float("inf")
        self._versions_checked = 0

    async def get_overview(
        self, coalitions: Sequence[tuple[CoalitionService, Mapping[str, PeerConnection]]]
    ) -> dict[str, Any]:
        """Return the overview page's data, recomputing it if the cached copy is stale.

        `coalitions` has one pair for each coalition: the service that runs it, and the state of its connections to
        other nodes.
        """
        requested_at, first = trio.current_time(), coalitions[0][0]
        async with self._lock:
            if requested_at >= self._cached_until:
                started_at = trio.current_time()
                self._cached = await run_generator_incrementally(first, self.compute_overview(first.core))
                self._cached_until = started_at + self._versions_checked // ASSETS_PER_SECOND
        states = [
            await service.call(
                _summarize_coalition_health, service.core, service.get_connected_members(), peer_connections
            )
            for service, peer_connections in coalitions
        ]
        return self._cached | {"coalitions": [state for state in states if state]}

    def compute_overview(self, first: CoalitionCore) -> Iterator[dict[str, Any] | None]:
        """Compute the overview, yielding `None` between batches of records and finally the result.

        The result doesn't include the `coalitions` field.
        """
        now = first.clock.now()
        since, assets, last_exported_at = (
            now - LOOKBACK_DAYS * DAY_S,
            dict[str, Any](),
            dict[EgressPath, int](),
        )
        refused, refusals, exports = list[Any](), 0, list[dict[str, Any]]()
        scans = [StoredDataScan(core) for core in first.coalitions]
        for core, scan in zip(first.coalitions, scans, strict=True):
            yield from scan.scan_all_assets(checks_policy=True)
            yield from _add_assets(core, assets)
            yield from _add_exports(core, exports, scan)
            for egress, at in (
                yield from self._outflows[core.coalition].find_egress_since(core, since)
            ).items():
                last_exported_at[egress] = max(at, last_exported_at.get(egress, 0))
            refusals += len(core.store.list_row_numbers("refusal", since, 0))
            yield None
            refused += _iter_recent_refusals(core, since)
        rows = sorted(assets.values(), key=lambda row: (not row["classed"], not row["guessed"], row["asset"]))
        for row in rows[:LISTED_MAX]:
            row.update(_describe_stored_data(row["asset"], scans))
            yield None
        self._versions_checked, active = (
            sum(s.versions_checked for s in scans),
            first.coalitions.list_active_cores(),
        )
        egress_paths = sorted(last_exported_at, key=lambda egress: (-last_exported_at[egress], egress))
        listed = set(select_round_robin(egress_paths, lambda egress: egress.to, LISTED_MAX))
        yield {
            "member": first.identity.member,
            "days": LOOKBACK_DAYS,
            "assets": rows[:LISTED_MAX],
            "assets_count": len(rows),
            "exports": sorted(exports, key=lambda row: not row["review"])[:LISTED_MAX],
            "exports_count": len(exports),
            "classes": Counter(name for row in rows for name in row["classes"]).most_common(),
            "left": [
                egress._asdict() | {"at": last_exported_at[egress]}
                for egress in egress_paths
                if egress in listed
            ],
            "left_count": len(egress_paths),
            "refused": sorted(refused, key=lambda row: -row["t"])[:REFUSALS_MAX],
            "refused_count": refusals,
            "stored_data_problems": [
                p for scan in scans if scan.core in active for p in scan.list_problems()
            ],
            "audit_mode": first.read_audit_mode().patterns,
        }


def _add_assets(core: CoalitionCore, rows: dict[str, Any]) -> Generator[None, None, None]:
    """Add a row to `rows` for each of this organization's assets, with the classes of its newest version.

    For a partitioned asset, the last partition is used.
    """
    governance, own_member = (
        core.record_set.get_governance(),
        core.record_set.epoch.members.get(core.identity.member),
    )
    domains = [
        build_head_name(domain, get_default_environment(core))
        for domain in (own_member.namespaces if own_member else ())
    ]
    assets = (
        heads for domain in domains for heads in iter_heads_by_asset(core.store, domain, core.coalition)
    )
    for number, heads in enumerate(assets):
        candidates = (head for head in reversed(heads) if not is_pooled_query_pattern(head.asset))
        current_head = next(
            filter(None, (resolve_effective_head(core.record_set, head) for head in candidates)), None
        )
        for record in core.store.get([current_head.actuation] if current_head else ()):
            version, state = (
                build_record_row(record, 0).read_body(MaterializationRecord),
                record.header.governance,
            )
            if governance is None or version is None or state is None or get_extract_source(version.asset):
                continue
            entries = (
                *state.column_classes,
                *pack_column_classes(governance, get_listed_column_classes(governance, version.asset)),
            )
            labels = get_column_labels(governance, entries, version.content.columns, version.asset)
            # Another coalition may already have classified this asset.
            row = rows.setdefault(version.asset, {"asset": version.asset, "classes": [], "classed": {}})
            row["classes"] = sorted({*row["classes"], *state.data_classes})
            names = {
                unescape_column_name(name): {pair[0] for pair in labels[name]} - {PLAIN} for name in labels
            }
            for name in filter(names.get, names):
                row["classed"][name] = sorted({*row["classed"].get(name, ()), *names[name]})
            row["guessed"] = [
                name
                for name in list_possibly_personal_columns(version.asset, names)
                if name not in row["classed"]
            ]
            row["columns"] = len(names)
        if number % ASSET_BATCH_SIZE == 0 or len(heads) > LISTED_MAX:
            yield


def _describe_stored_data(asset: str, scans: Sequence[StoredDataScan]) -> dict[str, Any]:
    """Return the fields of an asset's row that say whether its record still describes the stored data."""
    inspections = (
        find_asset_inspection(scan.core, asset, get_default_environment(scan.core)) for scan in scans
    )
    warnings = {warning["code"]: warning for scan in scans for warning in scan.warnings.get(asset, ())}
    return {"inspection": next(filter(None, inspections), None), "warnings": list(warnings.values())}


def _add_exports(
    core: CoalitionCore, rows: list[dict[str, Any]], scan: StoredDataScan
) -> Generator[None, None, None]:
    """Add a row to `rows` for each export, with its columns grouped by state as in the export review."""
    if (governance := core.record_set.get_governance()) is None:
        return
    for export in iter_active_exports(core, governance):
        yield from scan.scan_export(export.asset)
        by_state: dict[str, list[str]] = {}
        for column in export.columns:
            by_state.setdefault(column.state, []).append(column.name)
        rows.append(
            {
                "asset": export.asset,
                "coalition": core.name if core.coalitions.has_multiple else "",
                "kind": export.kind,
                "columns": by_state,
                "is_unseen": export.is_unseen,
                "own_writes": export.own_writes,
                "review": build_review_command(core) if export.is_undecided else "",
                **_describe_stored_data(export.asset, [scan]),
            }
        )
        yield


def _iter_recent_refusals(core: CoalitionCore, since: int) -> Iterable[Any]:
    for stored in list_recent_records(core, ("refusal",), REFUSALS_MAX):
        if stored.header.at >= since and is_decision(record := core.record_set.get(stored.id)):
            row = build_decision_summary(core, record)
            causes = (
                intents_and_decisions.build_intent_details(core, record.body.intent)["causes"]
                if row["slots"]
                else []
            )
            yield {**row, "causes": causes}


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
