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


async def test_truncated_lists_show_notice(temp_dir, monkeypatch, browser_session):
    for name, limit in LIMITS.items():
        monkeypatch.setattr(f"comity.node.{name}", limit)

    def build_text_waiter(text: str, view: str = "") -> Callable[[Page], None]:
        def wait_for_text(page: Page) -> None:
            if view:
                navigate_to(page, view)
            page.locator("main p", has_text=text).wait_for()

        return wait_for_text

    async with run_members_with_web_ui(
        temp_dir, policy=build_policy_body(purposes=PURPOSES_WITH_EXECUTION_MODES)
    ) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        await materialize_and_invalidate(north)
        await log_in(browser_session, north)
        await browser_session.run_in_first_tab(
            build_text_waiter("Additional assets with problems not shown: 1.")
        )
        await browser_session.run_in_first_tab(
            build_text_waiter("Older decisions are not listed.", "Decisions")
        )
        step = await submit_deferred_step(north)
        assert (
            await submit_step(north, build_pooled_step_request(run="run-2", inputs=[]))
        ).outcome == "defer"
        await browser_session.run_in_first_tab(
            build_text_waiter("Additional waiting requests not shown: 1.", "Waiting")
        )
        await browser_session.run_in_first_tab(lambda page: page.locator("#count", has_text="2").wait_for())
        await log_in(browser_session, south)
        await set_up_officer(browser_session, south, temp_dir)
        await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
        await browser_session.run_in_first_tab(approve_open_intent)
        await browser_session.run_in_first_tab(
            build_text_waiter("Older approvals are not listed.", "Your key")
        )
        assert browser_session.errors == []
