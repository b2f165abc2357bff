"""The browser and the nodes of the tests of the page. Every screen has a profile of its own."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from browser import Browsers, browsers
from houses import found, inhabited
from page_visits import ask_for_pooled, enter, officer, pair, with_page
from world import NORTH, SOUTH


@pytest.fixture(scope="session")
def at() -> Iterator[Browsers]:
    with browsers() as started:
        yield started


@pytest.fixture
def screen(at):
    with at.screen() as opened:
        yield opened


@pytest.fixture
async def houses(place):
    async with pair(place) as running:
        yield running


@pytest.fixture
async def alone(place):
    """The node of a coalition of one, with a page."""
    homes = found(place, (NORTH,))
    with_page(homes[NORTH])
    async with inhabited(homes) as running:
        yield running[NORTH]


@pytest.fixture
async def asked(place, screen, houses):
    """A request of the north that waits. An officer of the south is at the screen."""
    answer = await ask_for_pooled(houses[NORTH])
    await enter(screen, houses[SOUTH])
    await officer(screen, houses[SOUTH], place)
    return answer
