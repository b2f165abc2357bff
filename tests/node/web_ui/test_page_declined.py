"""Tests declining a request in the web UI, using a real browser and running nodes."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Page

from browser import SharedBrowser
from comity.node.client import WithdrawalRequest
from memory_coalition import NORTH, SOUTH
from web_ui_actions import (
    OFFICER,
    approve_open_intent,
    expand_all_sections,
    generate_browser_key,
    issue_browser_credential,
    log_in,
    open_intent,
    run_members_with_web_ui,
    set_up_officer,
    submit_deferred_step,
)

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
HOSTILE = '<img src=x onerror="document.title=1">\u05d0'
HIDDEN = "\u202e\u2028\u200f"
"""What turns the direction of a line: pasted without being seen."""


def decline(page: Page, reason: str) -> str:
    """Write the reason, and sign by Enter. Answers with what was signed, as it was shown."""
    page.locator("#decline").click()
    page.locator("#reason:focus").fill(reason)
    question = f"{page.locator('#sure').inner_text()} {page.locator('#reason').input_value()}"
    page.locator("#reason").press("Enter")
    page.locator("#outcome").wait_for()
    return question


async def test_officer_declines_and_requester_sees_reason(
    temp_dir: Path, shared_browser: SharedBrowser
) -> None:
    with shared_browser.open_session() as browser_session, shared_browser.open_session() as requester:
        async with run_members_with_web_ui(temp_dir) as nodes:
            north = nodes[NORTH]
            south = nodes[SOUTH]
            step = await submit_deferred_step(north)
            await log_in(requester, north)
            await log_in(browser_session, south)
            await set_up_officer(browser_session, south, temp_dir)
            await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
            question = await browser_session.run_in_first_tab(partial(decline, reason=f"no{HIDDEN}{HOSTILE}"))
            assert f"you decline the request from {NORTH} to create" in question
            assert f"no {HOSTILE}" in question
            outcome = await browser_session.run_in_first_tab(
                lambda page: page.locator("#outcome").inner_text()
            )
            assert outcome == f"Your decision to decline was submitted and sent to {NORTH}."
            assert HOSTILE in await browser_session.run_in_first_tab(
                lambda page: page.locator("#declined").inner_text()
            )

            # The request no longer waits for this person, who can still read it and approve.
            def read_list(page: Page) -> str:
                page.evaluate("location.hash = '#/waiting'")
                page.locator("h1", has_text="Waiting").wait_for()
                return page.locator("main").inner_text()

            text = await browser_session.run_in_first_tab(read_list)
            assert "One request is waiting for" in text
            assert "for your response" not in text
            assert "View details" in text
            assert f"operator/7f3a at {SOUTH} declined this request: no " in text

            # It appears where whoever asked is looking, by itself.
            def read_view(page: Page, view: str, title: str) -> str:
                page.evaluate("view => { location.hash = view }", view)
                page.wait_for_function("title => document.title === title", arg=title)
                page.locator("summary", has_text="declined by").first.wait_for(state="attached")
                assert "declined" in page.locator("main").inner_text()
                expand_all_sections(page)
                page.locator("text=comity intent withdraw").first.wait_for()
                assert page.locator("main img").count() == 0
                return page.locator("main").inner_text()

            sentence = f"declined by spiffe://{SOUTH}/operator/7f3a ({OFFICER} at {SOUTH}): "
            views = {
                "Waiting": "#/waiting",
                "Request": f"#/intent/{step.intent}",
                "Why": f"#/why/{step.intent}",
            }
            for title, view in views.items():
                text = await requester.run_in_first_tab(
                    partial(read_view, view=view, title=f"{title} - Comity")
                )
                assert sentence in text, title
                assert "<img src=x" in text, title
            assert browser_session.errors == []
            assert requester.errors == []


async def test_officer_can_withdraw_decline_or_approve_later(browser_session, web_ui_nodes, deferred_step):
    north = web_ui_nodes[NORTH]

    def withdraw_decline(page: Page) -> None:
        open_intent(page, deferred_step.intent)
        decline(page, "too early")
        page.locator("#declined button", has_text="Withdraw").click()
        page.locator("#outcome", has_text="was withdrawn").wait_for()
        page.locator("#declined").wait_for(state="detached")

    await browser_session.run_in_first_tab(withdraw_decline)
    await browser_session.run_in_first_tab(partial(decline, reason="still too early"))
    await browser_session.run_in_first_tab(approve_open_intent)
    step_status: Any = await north.call_api(lambda client: client.get_step(deferred_step.intent, 10.0))
    assert step_status.outcome == "execute"
    await browser_session.run_in_first_tab(lambda page: page.locator("#declined").wait_for(state="detached"))
    assert browser_session.errors == []


async def test_form_input_survives_live_updates(temp_dir, browser_session, web_ui_nodes):
    north = web_ui_nodes[NORTH]
    south = web_ui_nodes[SOUTH]
    step = await submit_deferred_step(north)
    await log_in(browser_session, south)
    public = await generate_browser_key(browser_session)
    for number in range(2):
        await issue_browser_credential(south, temp_dir, public, subject=f"operator/{number}")

    def fill_in_form(page: Page) -> list[str]:
        open_intent(page, step.intent)
        page.locator("#credential").select_option(index=1)
        chosen = page.locator("#credential").input_value()
        page.locator("#approve").click()
        tomorrow = f"{datetime.now(UTC) + timedelta(days=1):%Y-%m-%dT%H:%M}"
        page.locator("#until").fill(tomorrow)
        page.locator("#back").click()
        page.locator("#decline").click()
        page.locator("#reason").press_sequentially("no dates")
        expand_all_sections(page)
        page.locator("summary", has_text="approval_missing").focus()
        return [chosen, tomorrow, "no dates"]

    def read_form_values(page: Page) -> list[str]:
        # A credential more is a line more for each that cannot be used, and an option for each that can.
        assert "approval_missing" in page.locator("summary:focus").inner_text()
        reason = page.locator("#reason").input_value()
        page.locator("#back").click()
        page.locator("#credential option").nth(2).wait_for(state="attached")
        chosen = page.locator("#credential").input_value()
        page.locator("#approve").click()
        return [chosen, page.locator("#until").input_value(), reason]

    before = await browser_session.run_in_first_tab(fill_in_form)
    await issue_browser_credential(south, temp_dir, public, subject="operator/2")
    assert await browser_session.run_in_first_tab(read_form_values) == before

    def request_explanation(page: Page) -> None:
        page.evaluate("intent => { location.hash = `#/why/${intent}` }", step.intent)
        page.locator("summary", has_text="Requires: approval").first.wait_for(state="attached")
        page.locator("#why-name").fill("pat")

    await browser_session.run_in_first_tab(request_explanation)
    await north.call_api(lambda client: client.withdraw_intent(WithdrawalRequest(step.intent)), "operator")
    await browser_session.run_in_first_tab(
        lambda page: page.locator("summary", has_text="Required: approval").first.wait_for(state="attached")
    )
    assert (
        await browser_session.run_in_first_tab(lambda page: page.locator("#why-name").input_value()) == "pat"
    )
    assert browser_session.errors == []
