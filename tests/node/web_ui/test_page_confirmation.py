"""Tests the confirmation prompt that the web UI shows before signing, using a real browser and running nodes."""

from __future__ import annotations

import time
from typing import Any

import pytest
from playwright.sync_api import Page, Route

from api_calls import submit_record
from comity.attestation.authority.authoring import NO_SALT
from comity.protocol.bodies.governance import Revocation
from in_process_nodes import InProcessNode, create_signing_context
from memory_coalition import NORTH, SOUTH
from web_ui_actions import (
    generate_browser_key,
    issue_browser_credential,
    log_in,
    navigate_to,
    open_intent,
    submit_deferred_step,
)

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]


async def approvals(house: InProcessNode, intent: str) -> list[Any]:
    shown: Any = await house.call_api(lambda client: client.get_intent(intent), "reader")
    rows: list[Any] = shown["approvals"]
    return rows


async def test_double_click_or_held_key_signs_at_most_once(screen, houses, asked):
    def second_click(page: Page) -> list[str]:
        """Of a double one on *Approve*, where the button that signs has come to stand by then."""
        open_intent(page, asked.intent)
        page.locator("#approve").click()
        page.locator("#sign:focus").hover()
        requests: list[str] = []
        page.on("request", lambda request: requests.append(request.url))
        page.mouse.down(click_count=2)
        page.mouse.up(click_count=2)
        page.evaluate("fetch('/')")
        return [url for url in requests if url.endswith("/api/people")]

    def held_down(page: Page) -> None:
        page.locator("#sign").focus()
        for _ in range(5):
            page.keyboard.down("Enter")
        page.keyboard.up("Enter")
        page.locator("#outcome", has_text="submitted").wait_for()

    south = houses[SOUTH]
    # Whoever signs asks for the time first.
    assert await screen.run_in_first_tab(second_click) == []
    await screen.run_in_first_tab(held_down)
    assert len(await approvals(south, asked.intent)) == 1
    assert screen.errors == []


async def test_title_and_prompt_come_from_signed_record(screen, asked):
    """Not of what the node says beside it."""

    def another(route: Route) -> None:
        answer = route.fetch(max_retries=3)
        said = answer.json()
        lies = {
            "requester": "somebody else",
            "purpose": "care",
            "realm": "preview/x",
            "assets": [],
            "inputs": {},
        }
        route.fulfill(response=answer, json={**said, **lies})

    def question(page: Page) -> list[str]:
        page.route("**/api/intents/**", another)
        open_intent(page, asked.intent)
        page.locator("#approve").click()
        return [page.locator(each).inner_text() for each in ("#title", "#sure")]

    sentence, asked_last = await screen.run_in_first_tab(question)
    assert sentence == "Request to create pooled"
    assert "somebody else" not in asked_last
    assert f"you approve {NORTH} creating pooled for the purpose survival_study," in asked_last


async def test_prompt_closes_when_selected_credential_is_revoked(place, screen, houses):
    def choose(page: Page) -> None:
        open_intent(page, asked.intent)
        page.locator("#credential").select_option(chosen.id.hex())
        page.locator("#approve").click()
        page.locator("#sign").wait_for()

    south = houses[SOUTH]
    asked = await submit_deferred_step(houses[NORTH])
    await log_in(screen, south)
    public = await generate_browser_key(screen)
    await issue_browser_credential(south, place, public, subject="operator/1")
    chosen = await issue_browser_credential(south, place, public, subject="operator/2")
    await screen.run_in_first_tab(choose)
    organization = create_signing_context(south.home).load_organization_identity(
        None, bytes.fromhex(south.ready.coalition)
    )
    body = Revocation(salt=NO_SALT, reason="withdrawn")
    taken = organization.create_record("revocation", body, int(time.time()), subject=(chosen.id,))
    await submit_record(south, taken)
    await screen.run_in_first_tab(lambda page: page.locator("text=You are responding as").wait_for())
    assert await screen.run_in_first_tab(lambda page: page.locator("#sign").count()) == 0
    assert screen.errors == []


async def test_failed_submission_is_reported_after_navigating_away(screen, houses, asked):
    """What somebody signed may not have arrived: whoever looks at something else by then has to know."""

    def sign_and_leave(page: Page) -> None:
        held: list[Route] = []
        page.route("**/api/records", held.append)
        open_intent(page, asked.intent)
        page.locator("#approve").click()
        with page.expect_request("**/api/records"):
            page.locator("#sign").click()
        navigate_to(page, "Decisions")
        held[0].abort()
        page.locator("#status", has_text="was not submitted").wait_for()
        navigate_to(page, "Members")
        page.locator("#status", has_text="was not submitted").wait_for(state="hidden")

    await screen.run_in_first_tab(sign_and_leave)
    assert await approvals(houses[SOUTH], asked.intent) == []
