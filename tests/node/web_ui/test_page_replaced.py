"""Tests superseded requests in the CLI and web UI, live updates in many tabs, and escaping of quotation marks."""

from __future__ import annotations

import json

import pytest
from playwright.sync_api import Page

from api_calls import build_step_request, materialize_output, submit_step
from audit_scenario import run_cli
from comity.node.node_dir.keystore import create_key
from comity.protocol.serialization.identifiers import sha256
from in_process_nodes import DEADLINE_S
from memory_coalition import NORTH, SOUTH
from waiting import PollTimer
from web_ui_actions import (
    CONTEXT,
    approve_open_intent,
    build_pooled_step_request,
    issue_browser_credential,
    log_in,
    open_intent,
    run_members_with_web_ui,
    set_up_officer,
    submit_deferred_step,
)

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
CHANGED = sha256(b"changed").hex()


async def test_superseded_request_links_to_its_replacement(temp_dir, browser_session):
    async with run_members_with_web_ui(temp_dir) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        key = temp_dir / "anna.pem"
        create_key(key)
        credential = await issue_browser_credential(
            south, temp_dir, json.loads(key.with_name("anna.pub.json").read_text())
        )
        signer = ("--key", key, "--credential", credential.id.hex(), "--yes")
        first = await submit_deferred_step(north)
        other_run = await submit_step(
            north, build_pooled_step_request(run="run-2", code=sha256(b"other").hex())
        )
        second = await submit_step(north, build_pooled_step_request(code=CHANGED))

        async def get_intent_status(intent: str) -> tuple[str, str, bool]:
            intent_details = await north.call_api(lambda client: client.get_intent(intent), "reader")
            return intent_details["standing"], intent_details["replaced_by"], intent_details["outdated"]

        wait = PollTimer(DEADLINE_S)
        while "asking" in [(await get_intent_status(response.intent))[0] for response in (other_run, second)]:
            await wait.pause_async()
        assert await get_intent_status(first.intent) == ("withdrawn", second.intent, False)
        assert (
            await get_intent_status(other_run.intent)
            == await get_intent_status(second.intent)
            == ("deferred", "", False)
        )
        await log_in(browser_session, south)
        await browser_session.run_in_first_tab(lambda page: open_intent(page, first.intent))
        await browser_session.run_in_first_tab(
            lambda page: page.locator(f"a[href='#/intent/{second.intent}']").wait_for()
        )
        for node in (north, south):
            assert second.intent in (await run_cli(node, "intent", "show", first.intent)).output
            assert second.intent in (await run_cli(node, "approve", first.intent, *signer, status=2)).errors

        # A permit whose input gets a newer version before the work begins.
        await run_cli(south, "approve", second.intent, *signer)
        assert (
            await submit_step(north, build_pooled_step_request(code=CHANGED, wait_s=10))
        ).outcome == "execute"
        await materialize_output(
            north,
            await submit_step(
                north, build_step_request("patients", run="run-3", context=CONTEXT, purpose="care")
            ),
            b"q",
        )
        await log_in(browser_session, north)
        await browser_session.run_in_first_tab(lambda page: open_intent(page, second.intent))
        assert (
            await browser_session.run_in_first_tab(
                lambda page: page.locator(".who .badge").first.text_content()
            )
            == "outdated"
        )
        third = await submit_step(north, build_pooled_step_request(code=CHANGED))
        assert await get_intent_status(second.intent) == ("permitted", third.intent, True)
    assert [error for error in browser_session.errors if "net::" not in error] == []


async def test_live_updates_and_approval_work_with_seven_tabs(temp_dir, browser_session, web_ui_nodes):
    def quote_texts(page: Page) -> list[str]:
        texts = ["\u201eja\u201c und \u201cyes\u201d", "a\u201d says \u201cb"]
        return page.evaluate(
            "async (texts) => { const { quoted } = await import('/files/dom.js');"
            " return texts.map((each) => quoted(each).textContent); }",
            texts,
        )

    address = await log_in(browser_session, web_ui_nodes[SOUTH])
    await set_up_officer(browser_session, web_ui_nodes[SOUTH], temp_dir)
    tabs = [await browser_session.open_tab() for _ in range(6)]
    for tab in tabs:
        await browser_session.run_in_tab(tab, lambda page: page.goto(f"{address}#/waiting"))
        await browser_session.run_in_tab(
            tab, lambda page: page.locator("main", has_text="Nothing is waiting").wait_for()
        )
    assert await browser_session.run_in_first_tab(quote_texts) == [
        "\u201eja\u201c und \u201cyes\u201d",
        r"a\u{201d} says \u{201c}b",
    ]
    # Another tab takes over the stream.
    await browser_session.run_in_first_tab(lambda page: page.goto("about:blank"))
    step = await submit_deferred_step(web_ui_nodes[NORTH])
    for tab in tabs:
        await browser_session.run_in_tab(tab, lambda page: page.locator("main", has_text="pooled").wait_for())
    await browser_session.run_in_tab(tabs[-1], lambda page: open_intent(page, step.intent))
    await browser_session.run_in_tab(tabs[-1], approve_open_intent)
    assert "was submitted" in await browser_session.run_in_tab(
        tabs[-1], lambda page: page.inner_text("#outcome")
    )
