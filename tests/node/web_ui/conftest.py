"""Provides the browser and nodes for the web UI tests. Each browser session has its own profile."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from browser import SharedBrowser, launch_browser
from in_process_nodes import create_coalition, run_connected_nodes
from memory_coalition import NORTH, SOUTH
from web_ui_actions import (
    enable_web_ui,
    log_in,
    run_members_with_web_ui,
    set_up_officer,
    submit_deferred_step,
)


@pytest.fixture(scope="session")
def shared_browser() -> Iterator[SharedBrowser]:
    with launch_browser() as browser:
        yield browser


@pytest.fixture
def browser_session(shared_browser):
    with shared_browser.open_session() as session:
        yield session


@pytest.fixture
async def web_ui_nodes(temp_dir):
    async with run_members_with_web_ui(temp_dir) as nodes:
        yield nodes


@pytest.fixture
async def solo_web_ui_node(temp_dir):
    """Yield the node of a single-member coalition, with the web UI enabled."""
    node_dirs = create_coalition(temp_dir, (NORTH,))
    enable_web_ui(node_dirs[NORTH])
    async with run_connected_nodes(node_dirs) as nodes:
        yield nodes[NORTH]


@pytest.fixture
async def deferred_step(temp_dir, browser_session, web_ui_nodes):
    """Submit a deferred step from `NORTH`, and log in to the web UI as an officer of `SOUTH`."""
    response = await submit_deferred_step(web_ui_nodes[NORTH])
    await log_in(browser_session, web_ui_nodes[SOUTH])
    await set_up_officer(browser_session, web_ui_nodes[SOUTH], temp_dir)
    return response
