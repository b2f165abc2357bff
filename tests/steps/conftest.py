"""Provides each test with a single-organization node."""

from step_fixtures import bench, home, node, place, quiet_dagster

__all__ = ["bench", "home", "node", "place", "quiet_dagster"]
