"""Provides each test with a single-organization node."""

from step_fixtures import exec_workspace, home, node, quiet_dagster, temp_dir

__all__ = ["exec_workspace", "home", "node", "quiet_dagster", "temp_dir"]
