"""Reads and counts the results of `comity inspect`, which `node/intents/execution/inspection_results.py` stores.

A result is a pipeline's unsigned claim. It is displayed, can remove a table from the list that agents see, and can keep
an export from being sent. Only a program on the node's machine can open a gap with a result, or close that gap again,
so that a worker can neither block nor launder other reads. A result applies until its partition gets another version.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

import msgspec

from comity.node.client.stored_data_responses import AssetInspection, InspectionEntry
from comity.node.client.stored_data_schemas import FAILED_INSPECTIONS, InspectionStatus, get_inspection_label
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.export_entries import is_retired
from comity.node.derived_state.versions import Version, list_latest_versions
from comity.node.store.head_names import build_head_name
from comity.node.store.rows import DAY_S
from comity.node.store.state_rows import InspectionRow

STATUSES_BY_RANK: Final[tuple[InspectionStatus, ...]] = (
    "matches",
    "columns_match",
    "unreadable",
    "changed",
    "violates",
)
"""The statuses from best to worst. Stores contain these positions, so they must not change."""
UNRECORDED_RESULT_LIFETIME_S: Final = 8 * DAY_S
"""How long a result applies to a partition without a record, which may since have been renamed or removed. A weekly
inspection renews the result in time.
"""
RESULTS_PER_CACHED_SECOND: Final = 1_000
"""A summary is reused for one second per this many results, so that counting takes about 1% of a large node's time."""


@dataclass(frozen=True, slots=True)
class InspectionDetails:
    """The strings of an `InspectionResult`, shortened and with their invisible characters escaped."""

    reason: str = ""
    unchecked: list[str] = field(default_factory=list[str])
    columns: list[str] = field(default_factory=list[str])
    opens_gap: bool = False


@dataclass(frozen=True, slots=True)
class InspectionSummary:
    """The inspection results that still apply in a coalition's default environment.

    Attributes:
        statuses: The worst status of each inspected asset, by asset ID.
        newest_at: The time of the newest result, or 0 if there is none.
    """

    statuses: dict[str, InspectionStatus]
    newest_at: int

    def count_by_status(self) -> dict[str, int]:
        counts = Counter(self.statuses.values())
        return {status: counts[status] for status in STATUSES_BY_RANK}


_summaries: Final = WeakKeyDictionary[CoalitionCore, tuple[float, InspectionSummary]]()


def find_inspection(core: CoalitionCore, asset: str, partition: str, realm: str) -> InspectionEntry | None:
    """Return the result for a partition's latest version, or for the partition itself if it has no record."""
    row = _find_worst_row(core, asset, partition, realm)
    return _convert_row(row) if row is not None and _is_about_latest_version(core, asset, row) else None


def was_found_overwritten(core: CoalitionCore, version: Version) -> bool:
    """Check whether an inspection on the node's machine has found that a version's data was overwritten."""
    body = version.body
    row = _find_worst_row(core, body.asset, body.partition, version.header.realm)
    if row is None or row.generation != body.generation:
        return False
    return msgspec.json.decode(row.details, type=InspectionDetails).opens_gap


def find_asset_inspection(core: CoalitionCore, asset: str, realm: str) -> AssetInspection | None:
    """Return the worst result among an asset's partitions, and the number of partitions with each status."""
    row = _find_worst_row(core, asset, None, realm)
    if row is None:
        return None
    counts = core.store.count_inspections(core.coalition, realm, row.name, _get_expiry_cutoff(core))
    return {
        "worst": _convert_row(row),
        "partitions": {STATUSES_BY_RANK[rank]: count for _, rank, count, _ in sorted(counts, reverse=True)},
    }


def summarize_inspections(core: CoalitionCore) -> InspectionSummary:
    """Summarize the results for all assets, leaving out failures of assets that the policy marks as retired."""
    valid_until, summary = _summaries.get(core, (0.0, None))
    if summary is not None and core.clock.monotonic() < valid_until:
        return summary
    realm = get_default_environment(core)
    counts = core.store.count_inspections(core.coalition, realm, None, _get_expiry_cutoff(core))
    prefix = build_head_name("", realm)
    worst: dict[str, InspectionStatus] = {
        name.removeprefix(prefix): STATUSES_BY_RANK[rank] for name, rank, _, _ in sorted(counts)
    }
    statuses: dict[str, InspectionStatus] = {
        asset: status
        for asset, status in worst.items()
        if status not in FAILED_INSPECTIONS or not is_asset_retired(core, asset)
    }
    summary = InspectionSummary(statuses, max((at for *_, at in counts), default=0))
    lifetime_s = sum(count for _, _, count, _ in counts) // RESULTS_PER_CACHED_SECOND
    _summaries[core] = (core.clock.monotonic() + lifetime_s, summary)
    return summary


def merge_summaries(summaries: Sequence[InspectionSummary]) -> InspectionSummary:
    """Merge the summaries of several coalitions, counting an asset only once if more than one of them governs it."""
    statuses: dict[str, InspectionStatus] = {
        asset: status for summary in summaries for asset, status in summary.statuses.items()
    }
    return InspectionSummary(statuses, max((summary.newest_at for summary in summaries), default=0))


def is_asset_retired(core: CoalitionCore, asset: str) -> bool:
    governance = core.record_set.get_governance()
    return governance is not None and any(map(is_retired, governance.list_asset_rules(asset)))


def _get_expiry_cutoff(core: CoalitionCore) -> int:
    return core.clock.now() - UNRECORDED_RESULT_LIFETIME_S


def _find_worst_row(
    core: CoalitionCore, asset: str, partition: str | None, realm: str
) -> InspectionRow | None:
    name = build_head_name(asset, realm)
    return core.store.find_worst_inspection(core.coalition, name, partition, _get_expiry_cutoff(core))


def _is_about_latest_version(core: CoalitionCore, asset: str, row: InspectionRow) -> bool:
    """Check for what one store's heads don't show: a rollback, or a version that only another coalition recorded."""
    versions = list_latest_versions(core, asset, row.partition, row.realm)
    return row.generation == max((version.body.generation for _, version in versions), default=0)


def _convert_row(row: InspectionRow) -> InspectionEntry:
    details = msgspec.json.decode(row.details, type=InspectionDetails)
    status = STATUSES_BY_RANK[row.rank]
    return {
        "status": status,
        "label": get_inspection_label(status, details.reason),
        "partition": row.partition,
        "at": row.at,
        "reason": details.reason,
        "unchecked": details.unchecked,
        "columns": details.columns,
    }
