"""Lists of the people's page that are cut say so, in a real browser at nodes that run."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from playwright.sync_api import Page

from api_calls import WAYS_FOR_CARE, found_wrong, submit
from page_visits import approve, ask_for_pooled, enter, go, look_at, officer, pair, pooled
from world import NORTH, SOUTH, policy_body

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
LIMITS = {
    "facts.approvers.APPROVALS_MAX": 0,
    "page.views.DECIDED_MAX": 1,
    "page.views.WRONG_MAX": 0,
    "views.waiting_list.LISTED_MAX": 1,
}


async def test_a_list_that_is_cut_says_so(place, monkeypatch, screen):
    for name, most in LIMITS.items():
        monkeypatch.setattr(f"comity.node.{name}", most)

    def says(words: str, view: str = "") -> Callable[[Page], None]:
        def look(page: Page) -> None:
            if view:
                go(page, view)
            page.locator("main p", has_text=words).wait_for()

        return look

    async with pair(place, policy=policy_body(purposes=WAYS_FOR_CARE)) as houses:
        north, south = houses[NORTH], houses[SOUTH]
        await found_wrong(north)
        await enter(screen, north)
        await screen.do(says("Additional assets with problems not shown: 1."))
        await screen.do(says("Older decisions are not listed.", "Decisions"))
        asked = await ask_for_pooled(north)
        assert (await submit(north, pooled(run="run-2", inputs=[]))).outcome == "defer"
        await screen.do(says("Additional waiting requests not shown: 1.", "Waiting"))
        await screen.do(lambda page: page.locator("#count", has_text="2").wait_for())
        await enter(screen, south)
        await officer(screen, south, place)
        await screen.do(lambda page: look_at(page, asked.intent))
        await screen.do(approve)
        await screen.do(says("Older approvals are not listed.", "Your key"))
        assert screen.errors == []
