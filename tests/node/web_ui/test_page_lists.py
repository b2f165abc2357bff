"""Tests that the web UI indicates when a list is truncated, using a real browser and running nodes."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from playwright.sync_api import Page

from api_calls import PURPOSES_WITH_EXECUTION_MODES, materialize_and_invalidate, submit_step
from memory_coalition import NORTH, SOUTH, build_policy_body
from web_ui_actions import (
    approve_open_intent,
    build_pooled_step_request,
    log_in,
    navigate_to,
    open_intent,
    run_members_with_web_ui,
    set_up_officer,
    submit_deferred_step,
)

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
LIMITS = {
    "derived_state.approvers.APPROVALS_MAX": 0,
    "web_ui.views.DECIDED_MAX": 1,
    "web_ui.views.INVALID_VERSIONS_MAX": 0,
    "views.waiting_list.LISTED_MAX": 1,
}


async def test_truncated_lists_show_notice(place, monkeypatch, screen):
    for name, most in LIMITS.items():
        monkeypatch.setattr(f"comity.node.{name}", most)

    def says(words: str, view: str = "") -> Callable[[Page], None]:
        def look(page: Page) -> None:
            if view:
                navigate_to(page, view)
            page.locator("main p", has_text=words).wait_for()

        return look

    async with run_members_with_web_ui(
        place, policy=build_policy_body(purposes=PURPOSES_WITH_EXECUTION_MODES)
    ) as houses:
        north = houses[NORTH]
        south = houses[SOUTH]
        await materialize_and_invalidate(north)
        await log_in(screen, north)
        await screen.run_in_first_tab(says("Additional assets with problems not shown: 1."))
        await screen.run_in_first_tab(says("Older decisions are not listed.", "Decisions"))
        asked = await submit_deferred_step(north)
        assert (
            await submit_step(north, build_pooled_step_request(run="run-2", inputs=[]))
        ).outcome == "defer"
        await screen.run_in_first_tab(says("Additional waiting requests not shown: 1.", "Waiting"))
        await screen.run_in_first_tab(lambda page: page.locator("#count", has_text="2").wait_for())
        await log_in(screen, south)
        await set_up_officer(screen, south, place)
        await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
        await screen.run_in_first_tab(approve_open_intent)
        await screen.run_in_first_tab(says("Older approvals are not listed.", "Your key"))
        assert screen.errors == []
