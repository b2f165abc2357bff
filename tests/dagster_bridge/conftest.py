"""A node of one organization, and a Dagster instance, for each test."""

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
    """The node permits every step for which the test sets no other decision."""
    node.otherwise = decide_execute
