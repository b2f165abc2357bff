"""The metrics of a node, from `comity.node.telemetry.metrics_catalogue`."""

from __future__ import annotations

from comity.node.api.metrics_routes import CONNECTIONS_MAX
from comity.node.telemetry.metrics import LABEL_VALUES_MAX, OTHER, Metrics
from comity.node.telemetry.metrics_at_scrape import FRESH_S
from comity.node.telemetry.metrics_catalogue import GROUPS, PROCESS_METRICS
from manual.markdown import table

_INTRODUCTION = """\
# Metrics

A node serves these metrics for Prometheus at `GET /metrics` of the [local API](local-api.md), and on the loopback port
of `metrics_listen`. That port needs no token, and shows the names of members and workers, but no assets or people.
[Monitor the node](../operate.md#monitor-the-node) sets up scraping and alerts.

With several coalitions, counts are sums, and health metrics show the worst coalition. Timestamps are seconds since
1970. Counters start at zero with the process."""


def page() -> str:
    """Return the page."""
    types = {family.name: family.type for family in Metrics().registry.collect()}
    parts = [_INTRODUCTION]
    for heading, metrics in GROUPS.items():
        rows = (
            (
                f"`{metric.name}`",
                types[metric.name.removesuffix("_total")],
                "; ".join(f"`{label}`: {values}" for label, values in metric.labels.items()),
                metric.meaning,
                metric.trouble,
            )
            for metric in metrics
        )
        parts += [f"## {heading}", table(("metric", "type", "labels", "meaning", "sign of trouble"), rows)]
    process = ", ".join(f"`{name}`" for name in PROCESS_METRICS)
    limits = (
        ("age of a reading", f"{FRESH_S:g} s"),
        (
            "combinations of labels for one metric",
            f"{LABEL_VALUES_MAX}; a counter adds further ones to `{OTHER}`",
        ),
        ("connections to the port at one time", str(CONNECTIONS_MAX)),
    )
    parts += [f"On Linux, the node also serves the usual metrics of a process, such as\n{process}."]
    return "\n\n".join([*parts, "## Limits", table(("limit", "value"), limits)])
