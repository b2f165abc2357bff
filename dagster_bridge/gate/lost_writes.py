"""Uses Dagster's event log to find the writes whose records the node lost in a restore.

A restored node treats an older version as the latest one. A content hash reveals the difference, but a step that
compares no hash would inherit the older version's classes and list that version in its lineage.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.introspection.asset_facts import (
    get_asset_id_from_graph,
    list_view_parents,
    trace_view_sources,
)
from comity.dagster_bridge.introspection.column_facts import may_retain_older_rows
from comity.dagster_bridge.introspection.internals import AssetGraph
from comity.node.client import NodeClient, NodeError
from comity.node.client.step_schemas import UNKNOWN_RECORDS_MAX
from comity.node.client.stored_data_schemas import PartitionName, WriteEvidence
from comity.steps.lifecycle.errors import ReadRefused, translate_node_error

RECORD: Final = "comity/record"
"""Materialization metadata. The ID of the signed record, or the ID for each partition if the step wrote several
partitions."""
REALM: Final = "comity/realm"
"""Materialization metadata. The preview that wrote the version. Production versions don't have this key."""
CLOCK_SKEW_S: Final = 600
"""The allowance for the difference between the clocks of Dagster and the node."""
_CODE_VERSION_TAG: Final = "dagster/code_version"


class LostWrites:
    """The materializations between a backup and its restore for which the node has no record.

    `periods` has the times of each backup and its restore, and `realm` is the reader's preview, if any.
    """

    def __init__(
        self,
        client: NodeClient,
        instance: dg.DagsterInstance,
        graph: AssetGraph,
        periods: Sequence[tuple[int, int]],
        realm: str,
        may_govern: Callable[[frozenset[str]], bool],
    ) -> None:
        self._client = client
        self._instance = instance
        self._may_govern = may_govern
        self._graph = getattr(graph, "source_asset_graph", graph)
        self._periods = periods
        self._realm = realm
        self._by_asset: dict[dg.AssetKey, list[dg.EventLogRecord]] = {}

    def has_rows_from_other_sql(self, key: dg.AssetKey) -> bool:
        """Check whether a dbt model may retain rows that a lost build derived with different SQL than today's.

        If the SQL is the same, the next build assigns the same classes as the lost one, so the rows can remain.
        """
        if not may_retain_older_rows(self._graph.get(key).metadata):
            return False
        events = self._list_events(key)
        if not events or not self._is_latest(key, events[-1], ""):
            return False
        # The model's last recorded build has already accounted for everything that was lost before it.
        lost = {event.storage_id for event in events}
        builds = chain.from_iterable(self._iter_pages(dg.AssetRecordsFilter(key), len(lost) + 1))
        last_recorded = next((event.storage_id for event in builds if event.storage_id not in lost), 0)
        return any(
            (event.asset_materialization.tags or {}).get(_CODE_VERSION_TAG) != version
            for model in self._graph.get_ancestor_asset_keys(key, include_self=True)
            for event in self._list_events(model)
            if last_recorded < event.storage_id <= events[-1].storage_id
            and event.asset_materialization
            and (version := self._graph.get(model).code_version)
        )

    def iter_lost_versions(self, key: dg.AssetKey, partitions: Collection[str]) -> Iterator[PartitionName]:
        """Yield each partition whose latest write was lost, among these partitions and the sources of that view."""
        for source in (*sorted(trace_view_sources(self._graph, key)[1]), key):
            latest = {event.partition_key or "": event for event in self._list_events(source)}
            for partition, event in latest.items():
                if (source != key or partition in partitions) and self._is_latest(source, event, partition):
                    yield PartitionName(get_asset_id_from_graph(self._graph, source), partition)

    def _is_latest(self, key: dg.AssetKey, event: dg.EventLogRecord, partition: str) -> bool:
        later = dg.AssetRecordsFilter(
            key, asset_partitions=[partition] if partition else None, after_storage_id=event.storage_id
        )
        return not any(self._iter_pages(later, 1))

    def _iter_pages(self, selection: dg.AssetRecordsFilter, size: int) -> Iterator[list[dg.EventLogRecord]]:
        """Yield pages of materializations, without those of previews and isolated runs that the step can't read."""
        cursor = None
        has_more = True
        while has_more:
            events, cursor, has_more = self._instance.fetch_materializations(selection, size, cursor)
            yield [event for event in events if _get_metadata(event, REALM) in ("", self._realm)]

    def _list_events(self, key: dg.AssetKey) -> list[dg.EventLogRecord]:
        """List an asset's lost materializations, oldest first."""
        if key not in self._by_asset:
            events = (event for period in self._periods for event in self._iter_lost_events(key, *period))
            self._by_asset[key] = sorted(events, key=lambda event: event.storage_id)
        return self._by_asset[key]

    def _iter_lost_events(self, key: dg.AssetKey, backup: int, restore: int) -> Iterator[dg.EventLogRecord]:
        period = dg.AssetRecordsFilter(
            key, after_timestamp=float(backup - CLOCK_SKEW_S), before_timestamp=float(restore + CLOCK_SKEW_S)
        )
        expects_record = (
            self._graph.has(key)
            and self._graph.get(key).is_materializable
            and self._may_govern(frozenset({get_asset_id_from_graph(self._graph, key)}))
        )
        for events in self._iter_pages(period, UNKNOWN_RECORDS_MAX):
            ids = [_get_metadata(event, RECORD) for event in events]
            try:
                unknown = set(self._client.list_unknown_records([*filter(None, ids)]) if any(ids) else ())
            except NodeError as exc:
                raise translate_node_error(ReadRefused, f"Cannot verify {key.to_user_string()}", exc) from exc
            for event, record in zip(events, ids, strict=True):
                # A write in audit mode has no record, and the node may have lost the record of audit mode itself.
                is_unrecorded = expects_record and not record and backup < int(event.timestamp) <= restore
                if record in unknown or is_unrecorded:
                    yield event


def collect_write_evidence(
    graph: AssetGraph, key: dg.AssetKey, partitions: Collection[str], lost: LostWrites | None
) -> WriteEvidence:
    """Return what Dagster knows about the writes that affect some partitions of an asset."""
    full_graph = getattr(graph, "source_asset_graph", graph)
    view_sources = {
        get_asset_id_from_graph(full_graph, view): list_view_parents(graph, view) or []
        for view in trace_view_sources(graph, key)[0]
    }
    return WriteEvidence(view_sources, list(lost.iter_lost_versions(key, partitions)) if lost else [])


def _get_metadata(event: dg.EventLogRecord, name: str) -> str:
    """Return a metadata value of the materialized partition, or an empty string if there is none."""
    entry = event.asset_materialization.metadata.get(name) if event.asset_materialization else None
    value: Any = entry.value if entry is not None else ""
    return str(value.get(event.partition_key or "", "") if isinstance(entry, dg.JsonMetadataValue) else value)
