"""Logging, Prometheus metrics, and systemd liveness notifications for the node.

Start with `node/telemetry/instrumented_core.py`, which wraps the protocol's state machines with metrics and logging.
"""
