"""Provides each test with a single-organization node and a Dagster instance."""

from __future__ import annotations

from collections.abc import Iterator

import dagster as dg
import pytest

from dagster_databases import close_databases, speed_up_dagster_databases
from fake_node import FakeNode, decide_execute
from step_fixtures import exec_workspace, home, node, quiet_dagster, temp_dir

__all__ = ["exec_workspace", "home", "node", "quiet_dagster", "temp_dir"]


@pytest.fixture(autouse=True, scope="session")
def fast_dagster_databases() -> Iterator[None]:
    with speed_up_dagster_databases():
        yield


@pytest.fixture(autouse=True)
def database_cleanup() -> Iterator[None]:
    yield
    close_databases()


@pytest.fixture
def instance() -> Iterator[dg.DagsterInstance]:
    with dg.DagsterInstance.ephemeral() as instance:
        yield instance


@pytest.fixture
def permit_all_steps(node: FakeNode) -> None:
    """Make the node permit every step unless the test sets a different decision."""
    node.default_decision = decide_execute
