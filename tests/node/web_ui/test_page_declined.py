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


async def test_officer_declines_and_requester_sees_reason(place: Path, at: SharedBrowser) -> None:
    with at.open_session() as screen, at.open_session() as requester:
        async with run_members_with_web_ui(place) as houses:
            north = houses[NORTH]
            south = houses[SOUTH]
            asked = await submit_deferred_step(north)
            await log_in(requester, north)
            await log_in(screen, south)
            await set_up_officer(screen, south, place)
            await screen.run_in_first_tab(lambda page: open_intent(page, asked.intent))
            question = await screen.run_in_first_tab(partial(decline, reason=f"no{HIDDEN}{HOSTILE}"))
            assert f"you decline the request from {NORTH} to create" in question
            assert f"no {HOSTILE}" in question
            outcome = await screen.run_in_first_tab(lambda page: page.locator("#outcome").inner_text())
            assert outcome == f"Your decision to decline was submitted and sent to {NORTH}."
            assert HOSTILE in await screen.run_in_first_tab(
                lambda page: page.locator("#declined").inner_text()
            )

            # The request no longer waits for this person, who can still read it and approve.
            def listed(page: Page) -> str:
                page.evaluate("location.hash = '#/waiting'")
                page.locator("h1", has_text="Waiting").wait_for()
                return page.locator("main").inner_text()

            said = await screen.run_in_first_tab(listed)
            assert "One request is waiting for" in said
            assert "for your response" not in said
            assert "View details" in said
            assert f"operator/7f3a at {SOUTH} declined this request: no " in said

            # It appears where whoever asked is looking, by itself.
            def told(page: Page, view: str, title: str) -> str:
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
                "Request": f"#/intent/{asked.intent}",
                "Why": f"#/why/{asked.intent}",
            }
            for title, view in views.items():
                said = await requester.run_in_first_tab(partial(told, view=view, title=f"{title} - Comity"))
                assert sentence in said, title
                assert "<img src=x" in said, title
            assert screen.errors == []
            assert requester.errors == []


async def test_officer_can_withdraw_decline_or_approve_later(screen, houses, asked):
    north = houses[NORTH]

    def taken_back(page: Page) -> None:
        open_intent(page, asked.intent)
        decline(page, "too early")
        page.locator("#declined button", has_text="Withdraw").click()
        page.locator("#outcome", has_text="was withdrawn").wait_for()
        page.locator("#declined").wait_for(state="detached")

    await screen.run_in_first_tab(taken_back)
    await screen.run_in_first_tab(partial(decline, reason="still too early"))
    await screen.run_in_first_tab(approve_open_intent)
    said: Any = await north.call_api(lambda client: client.get_step(asked.intent, 10.0))
    assert said.outcome == "execute"
    await screen.run_in_first_tab(lambda page: page.locator("#declined").wait_for(state="detached"))
    assert screen.errors == []


async def test_form_input_survives_live_updates(place, screen, houses):
    north = houses[NORTH]
    south = houses[SOUTH]
    asked = await submit_deferred_step(north)
    await log_in(screen, south)
    public = await generate_browser_key(screen)
    for number in range(2):
        await issue_browser_credential(south, place, public, subject=f"operator/{number}")

    def written(page: Page) -> list[str]:
        open_intent(page, asked.intent)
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

    def kept(page: Page) -> list[str]:
        # A credential more is a line more for each that cannot be used, and an option for each that can.
        assert "approval_missing" in page.locator("summary:focus").inner_text()
        reason = page.locator("#reason").input_value()
        page.locator("#back").click()
        page.locator("#credential option").nth(2).wait_for(state="attached")
        chosen = page.locator("#credential").input_value()
        page.locator("#approve").click()
        return [chosen, page.locator("#until").input_value(), reason]

    before = await screen.run_in_first_tab(written)
    await issue_browser_credential(south, place, public, subject="operator/2")
    assert await screen.run_in_first_tab(kept) == before

    def asks_why(page: Page) -> None:
        page.evaluate("intent => { location.hash = `#/why/${intent}` }", asked.intent)
        page.locator("summary", has_text="Requires: approval").first.wait_for(state="attached")
        page.locator("#why-name").fill("pat")

    await screen.run_in_first_tab(asks_why)
    await north.call_api(lambda client: client.withdraw_intent(WithdrawalRequest(asked.intent)), "operator")
    await screen.run_in_first_tab(
        lambda page: page.locator("summary", has_text="Required: approval").first.wait_for(state="attached")
    )
    assert await screen.run_in_first_tab(lambda page: page.locator("#why-name").input_value()) == "pat"
    assert screen.errors == []
