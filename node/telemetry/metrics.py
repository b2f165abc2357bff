"""Defines a node's Prometheus metrics and their histogram buckets, in a separate registry for each node.

Metrics are either updated when an event happens, or read from the node at scrape time (see
`node/telemetry/metrics_at_scrape.py`). Label values are protocol terms or the names of members and coalitions, and the
number of distinct values is capped. Record IDs, paths, and free text are never used as labels.
`node/telemetry/metrics_catalog.py` provides the meaning and labels of each metric.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector

from comity import __version__
from comity.node.telemetry.metrics_catalog import METRICS

LABEL_VALUES_MAX: Final = 64
"""The maximum number of values for one label. Each value is a term defined by this version of Comity. Additional values
are counted as `other`.
"""
OTHER: Final = "other"

_DECISION_BUCKETS_S: Final = (0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
_CALL_BUCKETS_S: Final = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.5, 2.0)
_COMMIT_BUCKETS_S: Final = (0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.05, 0.2, 1.0)


class LabeledCounter:
    """A Prometheus counter with a few labels. `add` takes one value for each label, in order.

    The child counter for each combination of label values is cached, because looking it up costs as much as
    incrementing it.
    """

    def __init__(
        self, registry: CollectorRegistry, name: str, help_text: str, labels: tuple[str, ...]
    ) -> None:
        self._counter = Counter(name, help_text, labels, registry=registry)
        self._children: dict[tuple[str, ...], Counter] = {}
        self._other = (OTHER,) * len(labels)

    def add(self, *values: str, by: float = 1.0) -> None:
        child = self._children.get(values)
        if child is None:
            if len(self._children) >= LABEL_VALUES_MAX and values != self._other:
                self.add(*self._other, by=by)
                return
            child = self._children[values] = self._counter.labels(*values)
        child.inc(by)


class LabeledGauge:
    """A Prometheus gauge with one label. Each call to `set` replaces all of the gauge's time series at once."""

    def __init__(self, registry: CollectorRegistry, name: str, help_text: str, label: str) -> None:
        self._gauge = Gauge(name, help_text, (label,), registry=registry)

    def set(self, values: Mapping[str, float]) -> None:
        self._gauge.clear()
        for label_value in sorted(values)[:LABEL_VALUES_MAX]:
            self._gauge.labels(label_value).set(values[label_value])


class Metrics:
    """All Prometheus metrics of one node. They can be updated from any thread."""

    def __init__(self) -> None:  # noqa: PLR0915  # one statement per metric
        registry = self.registry = CollectorRegistry()
        ProcessCollector(registry=registry)

        self.decisions = self._register_labeled_counter("comity_decisions_total")
        self.decision_seconds = self._register_histogram("comity_decision_seconds", _DECISION_BUCKETS_S)
        self.settled = self._register_labeled_counter("comity_intents_settled_total")
        self.vote_requests_sent = self._register_counter("comity_asks_sent_total")
        self.votes = self._register_labeled_counter("comity_votes_total")
        self.declined = self._register_labeled_counter("comity_asks_declined_total")
        # Prometheus detects an increase only if the series already existed.
        self.declined.add("clock", by=0.0)
        self.waiting = self._register_labeled_gauge("comity_intents_waiting")
        self.waiting_for = self._register_labeled_gauge("comity_intents_waiting_for")
        self.oldest_waiting = self._register_gauge("comity_intent_oldest_waiting_seconds")

        self.quorum_reachable = self._register_gauge("comity_quorum_reachable")
        self.members = self._register_labeled_gauge("comity_member_reachable")
        self.members_read = self._register_labeled_gauge("comity_member_read_timestamp_seconds")
        self.peers_known = self._register_gauge("comity_peers_known")
        self.peers_connected = self._register_gauge("comity_peers_connected")
        self.voting = self._register_gauge("comity_voting")
        self.governance = self._register_gauge("comity_governance_complete")
        self.accused = self._register_gauge("comity_members_accused")
        self.sent = self._register_labeled_counter("comity_requests_sent_total")
        self.received = self._register_labeled_counter("comity_requests_received_total")
        self.bytes = self._register_labeled_counter("comity_peer_bytes_total")

        self.admitted = self._register_labeled_counter("comity_records_admitted_total")
        self.adverse = self._register_labeled_counter("comity_adverse_records_total")
        self.rejected = self._register_labeled_counter("comity_records_rejected_total")
        self.parked = self._register_counter("comity_records_parked_total")
        self.versions_invalidated = self._register_labeled_gauge("comity_versions_wrong")
        self.inspected_assets = self._register_labeled_gauge("comity_inspected_assets")
        self.feeds = self._register_labeled_gauge("comity_feeds")
        self.last_inspection = self._register_gauge("comity_last_inspection_timestamp_seconds")
        self.pages = self._register_labeled_counter("comity_feed_pages_total")
        self.epoch = self._register_gauge("comity_epoch_number")
        self.log_records = self._register_labeled_gauge("comity_log_records")
        self.log_witnessed = self._register_labeled_gauge("comity_log_witnessed_records")
        self.log_unwitnessed = self._register_labeled_gauge("comity_log_unwitnessed_seconds")
        self.store_rolled_back = self._register_gauge("comity_store_set_back")

        self.queue = self._register_gauge("comity_worker_queue_calls")
        self.call_seconds = self._register_histogram("comity_worker_call_seconds", _CALL_BUCKETS_S)
        self.commit_seconds = self._register_histogram("comity_store_commit_seconds", _COMMIT_BUCKETS_S)
        self.store_bytes = self._register_gauge("comity_store_bytes")
        self.disk_free = self._register_gauge("comity_disk_free_bytes")
        self.disk = self._register_gauge("comity_disk_bytes")
        self.notifications = self._register_labeled_counter("comity_notifications_total")
        self.api = self._register_labeled_counter("comity_api_requests_total")
        self.lines_dropped = self._register_counter("comity_log_lines_dropped_total")
        self.clock = self._register_gauge("comity_clock_timestamp_seconds")
        self.started = self._register_gauge("comity_start_timestamp_seconds")
        self.certificate_expires = self._register_gauge("comity_certificate_expires_timestamp_seconds")
        self.credential_expires = self._register_labeled_gauge("comity_credential_expires_timestamp_seconds")
        self.problems = self._register_labeled_gauge("comity_problems")
        self._register_gauge("comity_info").labels(__version__).set(1)

    def _register_labeled_counter(self, name: str) -> LabeledCounter:
        return LabeledCounter(self.registry, name, METRICS[name].meaning, tuple(METRICS[name].labels))

    def _register_labeled_gauge(self, name: str) -> LabeledGauge:
        (label,) = METRICS[name].labels
        return LabeledGauge(self.registry, name, METRICS[name].meaning, label)

    def _register_counter(self, name: str) -> Counter:
        return Counter(name, METRICS[name].meaning, registry=self.registry)

    def _register_gauge(self, name: str) -> Gauge:
        return Gauge(name, METRICS[name].meaning, tuple(METRICS[name].labels), registry=self.registry)

    def _register_histogram(self, name: str, buckets: tuple[float, ...]) -> Histogram:
        return Histogram(name, METRICS[name].meaning, buckets=buckets, registry=self.registry)
