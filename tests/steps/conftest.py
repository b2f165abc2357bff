"""A node of one organization for each test."""

from step_fixtures import bench, home, node, place, quiet_dagster

__all__ = ["bench", "home", "node", "place", "quiet_dagster"]
