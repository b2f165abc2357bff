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


async def list_approvals(node: InProcessNode, intent: str) -> list[Any]:
    intent_details: Any = await node.call_api(lambda client: client.get_intent(intent), "reader")
    rows: list[Any] = intent_details["approvals"]
    return rows


async def test_double_click_or_held_key_signs_at_most_once(browser_session, web_ui_nodes, deferred_step):
    def click_twice(page: Page) -> list[str]:
        """Of a double one on *Approve*, where the button that signs has come to stand by then."""
        open_intent(page, deferred_step.intent)
        page.locator("#approve").click()
        page.locator("#sign:focus").hover()
        requests: list[str] = []
        page.on("request", lambda request: requests.append(request.url))
        page.mouse.down(click_count=2)
        page.mouse.up(click_count=2)
        page.evaluate("fetch('/')")
        return [url for url in requests if url.endswith("/api/people")]

    def hold_key_down(page: Page) -> None:
        page.locator("#sign").focus()
        for _ in range(5):
            page.keyboard.down("Enter")
        page.keyboard.up("Enter")
        page.locator("#outcome", has_text="submitted").wait_for()

    south = web_ui_nodes[SOUTH]
    # Whoever signs asks for the time first.
    assert await browser_session.run_in_first_tab(click_twice) == []
    await browser_session.run_in_first_tab(hold_key_down)
    assert len(await list_approvals(south, deferred_step.intent)) == 1
    assert browser_session.errors == []


async def test_title_and_prompt_come_from_signed_record(browser_session, deferred_step):
    """Not of what the node says beside it."""

    def alter_response(route: Route) -> None:
        response = route.fetch(max_retries=3)
        body = response.json()
        forged_fields = {
            "requester": "somebody else",
            "purpose": "care",
            "realm": "preview/x",
            "assets": [],
            "inputs": {},
        }
        route.fulfill(response=response, json={**body, **forged_fields})

    def read_confirmation(page: Page) -> list[str]:
        page.route("**/api/intents/**", alter_response)
        open_intent(page, deferred_step.intent)
        page.locator("#approve").click()
        return [page.locator(selector).inner_text() for selector in ("#title", "#sure")]

    sentence, confirmation = await browser_session.run_in_first_tab(read_confirmation)
    assert sentence == "Request to create pooled"
    assert "somebody else" not in confirmation
    assert f"you approve {NORTH} creating pooled for the purpose survival_study," in confirmation


async def test_prompt_closes_when_selected_credential_is_revoked(temp_dir, browser_session, web_ui_nodes):
    def choose(page: Page) -> None:
        open_intent(page, step.intent)
        page.locator("#credential").select_option(chosen.id.hex())
        page.locator("#approve").click()
        page.locator("#sign").wait_for()

    south = web_ui_nodes[SOUTH]
    step = await submit_deferred_step(web_ui_nodes[NORTH])
    await log_in(browser_session, south)
    public = await generate_browser_key(browser_session)
    await issue_browser_credential(south, temp_dir, public, subject="operator/1")
    chosen = await issue_browser_credential(south, temp_dir, public, subject="operator/2")
    await browser_session.run_in_first_tab(choose)
    organization = create_signing_context(south.home).load_organization_identity(
        None, bytes.fromhex(south.ready.coalition)
    )
    body = Revocation(salt=NO_SALT, reason="withdrawn")
    revocation = organization.create_record("revocation", body, int(time.time()), subject=(chosen.id,))
    await submit_record(south, revocation)
    await browser_session.run_in_first_tab(lambda page: page.locator("text=You are responding as").wait_for())
    assert await browser_session.run_in_first_tab(lambda page: page.locator("#sign").count()) == 0
    assert browser_session.errors == []


async def test_failed_submission_is_reported_after_navigating_away(
    browser_session, web_ui_nodes, deferred_step
):
    """What somebody signed may not have arrived: whoever looks at something else by then has to know."""

    def sign_and_leave(page: Page) -> None:
        paused_routes: list[Route] = []
        page.route("**/api/records", paused_routes.append)
        open_intent(page, deferred_step.intent)
        page.locator("#approve").click()
        with page.expect_request("**/api/records"):
            page.locator("#sign").click()
        navigate_to(page, "Decisions")
        paused_routes[0].abort()
        page.locator("#status", has_text="was not submitted").wait_for()
        navigate_to(page, "Members")
        page.locator("#status", has_text="was not submitted").wait_for(state="hidden")

    await browser_session.run_in_first_tab(sign_and_leave)
    assert await list_approvals(web_ui_nodes[SOUTH], deferred_step.intent) == []
