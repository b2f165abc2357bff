"""Requests that no longer count, at the command and at the page; many tabs; quotation marks."""

from __future__ import annotations

import json

import pytest
from playwright.sync_api import Page

from api_calls import make, step, submit
from audited import run
from comity.node.node_dir.keystore import create_key
from comity.protocol.serialization.identifiers import sha256
from houses import DEADLINE_S
from page_visits import CONTEXT, approve, ask_for_pooled, enter, issue, look_at, officer, pair, pooled
from waiting import Wait
from world import NORTH, SOUTH

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
CHANGED = sha256(b"changed").hex()


async def test_a_replaced_request_names_the_one_that_counts(place, screen):
    async with pair(place) as houses:
        north, south, key = houses[NORTH], houses[SOUTH], place / "anna.pem"
        create_key(key)
        credential = await issue(south, place, json.loads(key.with_name("anna.pub.json").read_text()))
        signer = ("--key", key, "--credential", credential.id.hex(), "--yes")
        first = await ask_for_pooled(north)
        other_run = await submit(north, pooled(run="run-2", code=sha256(b"other").hex()))
        second = await submit(north, pooled(code=CHANGED))

        async def shown(intent: str) -> tuple[str, str, bool]:
            said = await north.ask(lambda client: client.get_intent(intent), "reader")
            return said["standing"], said["replaced_by"], said["outdated"]

        wait = Wait(DEADLINE_S)
        while "asking" in [(await shown(answer.intent))[0] for answer in (other_run, second)]:
            await wait.let_run()
        assert await shown(first.intent) == ("withdrawn", second.intent, False)
        assert await shown(other_run.intent) == await shown(second.intent) == ("deferred", "", False)
        await enter(screen, south)
        await screen.do(lambda page: look_at(page, first.intent))
        await screen.do(lambda page: page.locator(f"a[href='#/intent/{second.intent}']").wait_for())
        for house in (north, south):
            assert second.intent in (await run(house, "intent", "show", first.intent)).output
            assert second.intent in (await run(house, "approve", first.intent, *signer, status=2)).errors

        # A permit whose input gets a newer version before the work begins.
        await run(south, "approve", second.intent, *signer)
        assert (await submit(north, pooled(code=CHANGED, wait_s=10))).outcome == "execute"
        await make(
            north,
            await submit(north, step("patients", run="run-3", context=CONTEXT, purpose="care")),
            b"q",
        )
        await enter(screen, north)
        await screen.do(lambda page: look_at(page, second.intent))
        assert await screen.do(lambda page: page.locator(".who .badge").first.text_content()) == "outdated"
        third = await submit(north, pooled(code=CHANGED))
        assert await shown(second.intent) == ("permitted", third.intent, True)
    assert [each for each in screen.errors if "net::" not in each] == []


async def test_seven_tabs_learn_the_news_and_approve(place, screen, houses):
    def quoted(page: Page) -> list[str]:
        texts = ["\u201eja\u201c und \u201cyes\u201d", "a\u201d says \u201cb"]
        return page.evaluate(
            "async (texts) => { const { quoted } = await import('/files/dom.js');"
            " return texts.map((each) => quoted(each).textContent); }",
            texts,
        )

    address = await enter(screen, houses[SOUTH])
    await officer(screen, houses[SOUTH], place)
    tabs = [await screen.tab() for _ in range(6)]
    for tab in tabs:
        await screen.at(tab, lambda page: page.goto(f"{address}#/waiting"))
        await screen.at(tab, lambda page: page.locator("main", has_text="Nothing is waiting").wait_for())
    assert await screen.do(quoted) == [
        "\u201eja\u201c und \u201cyes\u201d",
        r"a\u{201d} says \u{201c}b",
    ]
    # Another tab takes over the stream.
    await screen.do(lambda page: page.goto("about:blank"))
    asked = await ask_for_pooled(houses[NORTH])
    for tab in tabs:
        await screen.at(tab, lambda page: page.locator("main", has_text="pooled").wait_for())
    await screen.at(tabs[-1], lambda page: look_at(page, asked.intent))
    await screen.at(tabs[-1], approve)
    assert "was submitted" in await screen.at(tabs[-1], lambda page: page.inner_text("#outcome"))
