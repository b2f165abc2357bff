"""Pytest fixtures for tests of code that runs in a step's process, including a fake node for each test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from exec_runs import ExecWorkspace, register_file_version
from fake_node import FakeNode, create_fake_node_directory, decide_execute
from in_process_nodes import create_short_temp_dir


@pytest.fixture(autouse=True)
def quiet_dagster(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable Dagster telemetry, and unset the variables that could point a test at any node but its own."""
    monkeypatch.setenv("DAGSTER_DISABLE_TELEMETRY", "1")
    monkeypatch.delenv("COMITY_HOME", raising=False)
    monkeypatch.delenv("COMITY_TICKET", raising=False)


@pytest.fixture
def temp_dir() -> Iterator[Path]:
    """Yield a temporary directory whose path is short enough for Unix sockets inside it."""
    with create_short_temp_dir() as folder:
        yield folder


@pytest.fixture
def home() -> Iterator[Path]:
    with create_fake_node_directory() as home:
        yield home


@pytest.fixture
def node(home: Path) -> Iterator[FakeNode]:
    with FakeNode(home).serve() as node:
        yield node


@pytest.fixture
def exec_workspace(node: FakeNode, tmp_path: Path) -> ExecWorkspace:
    """Return a working directory for `comity exec`, with an input file that matches the fake node's record."""
    (node.home / "node.toml").write_text("")
    node.default_decision = decide_execute
    workspace = ExecWorkspace(tmp_path, node.home)
    register_file_version(node, workspace.patients, "patients")
    return workspace
