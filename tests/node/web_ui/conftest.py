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
def at() -> Iterator[SharedBrowser]:
    with launch_browser() as started:
        yield started


@pytest.fixture
def screen(at):
    with at.open_session() as opened:
        yield opened


@pytest.fixture
async def houses(place):
    async with run_members_with_web_ui(place) as running:
        yield running


@pytest.fixture
async def alone(place):
    """Yield the node of a single-member coalition, with the web UI enabled."""
    homes = create_coalition(place, (NORTH,))
    enable_web_ui(homes[NORTH])
    async with run_connected_nodes(homes) as running:
        yield running[NORTH]


@pytest.fixture
async def asked(place, screen, houses):
    """Submit a deferred step from `NORTH`, and log in to the web UI as an officer of `SOUTH`."""
    answer = await submit_deferred_step(houses[NORTH])
    await log_in(screen, houses[SOUTH])
    await set_up_officer(screen, houses[SOUTH], place)
    return answer
