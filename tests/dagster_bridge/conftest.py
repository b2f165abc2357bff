"""Provides each test with a single-organization node and a Dagster instance."""

from __future__ import annotations

from collections.abc import Iterator

import dagster as dg
import pytest

from dagster_databases import close_databases, speed_up_dagster_databases
from fake_node import FakeNode, decide_execute
from step_fixtures import bench, home, node, place, quiet_dagster

__all__ = ["bench", "home", "node", "place", "quiet_dagster"]


@pytest.fixture(autouse=True, scope="session")
def databases() -> Iterator[None]:
    with speed_up_dagster_databases():
        yield


@pytest.fixture(autouse=True)
def databases_of_the_test() -> Iterator[None]:
    yield
    close_databases()


@pytest.fixture
def instance() -> Iterator[dg.DagsterInstance]:
    with dg.DagsterInstance.ephemeral() as instance:
        yield instance


@pytest.fixture
def permitting(node: FakeNode) -> None:
    """Make the node permit every step unless the test sets a different decision."""
    node.otherwise = decide_execute
