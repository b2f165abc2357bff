"""Tests the web UI's lineage diagram and decision chart, in a real browser."""

from __future__ import annotations

import json
from base64 import b64decode
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from playwright.sync_api import Page, Route

from api_calls import (
    build_step_request,
    materialize_output,
    materialize_released_asset,
    publish_automation_credential,
    submit_step,
)
from comity.node.client import InputSpec, OutputSpec, ReleaseRequest
from comity.protocol.bodies.engine_media_types import build_engine_media_type
from comity.protocol.exchange.sidecar import decode_sidecar
from memory_coalition import NORTH, SOUTH
from web_ui_actions import log_in, navigate_to

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
HOSTILE = '<img src=x onerror="document.title=1">'


def as_fetch(route: Route) -> None:
    uses = route.fetch().json()
    route.fulfill(json=uses | {"copies": [row | {"fetched": True} for row in uses["copies"]]})


async def test_lineage_diagram_includes_partner_assets(screen, houses):
    north = houses[NORTH]
    south = houses[SOUTH]
    sidecar = await materialize_released_asset(north)
    await publish_automation_credential(south)
    read = InputSpec(f"{NORTH}/released", sidecar=sidecar)
    own = await materialize_output(
        south, await submit_step(south, build_step_request("plain/a", inputs=[read])), b"a"
    )
    await log_in(screen, south)

    def drawn(page: Page) -> Any:
        page.evaluate("location.hash = '#/why/plain/a'")
        page.locator("#to-lineage").click()
        page.locator("#drawing").wait_for()
        boxes = page.locator(".box")
        assert page.locator(".lane-name").all_text_contents() == [NORTH, SOUTH]
        tops = [box.bounding_box()["y"] for box in boxes.all()]
        assert tops[0] > page.locator(".lane").last.bounding_box()["y"] > tops[1]
        assert page.locator(".step").all_inner_texts() == [
            "allowed",
            "partly allowed\nwithheld\ninst\nage\nmeal_cal\n1 condition",
        ]
        places = [each.bounding_box()["x"] for each in boxes.all()]
        return boxes.all_inner_texts(), places, page.locator("#ancestors li").all_inner_texts()

    boxes, places, told = await screen.run_in_first_tab(drawn)
    assert [each.split("\n")[:2] for each in boxes] == [
        ["plain/a", "version 1"],
        ["released", "version 1"],
        ["patients", "version 1"],
    ]
    assert places == sorted(places, reverse=True)
    assert told[0] == f"plain/a at {SOUTH}, version 1: allowed, derived from {NORTH}/released"
    assert told[1].splitlines()[:2] == [
        f"released at {NORTH}, version 1: partly allowed, derived from patients",
        "Withheld: inst, age, and meal_cal",
    ]

    def partners(page: Page) -> str:
        page.evaluate("name => { location.hash = `#/why/${name}` }", f"{NORTH}/released")
        page.locator("article .because").wait_for()
        return page.locator("article").inner_text()

    assert "The members allowed this request with restrictions." in await screen.run_in_first_tab(partners)

    def used(page: Page) -> list[str]:
        page.locator("#to-uses").click()
        page.locator("#made").wait_for()
        return page.locator("main li").all_inner_texts()

    use, made = await screen.run_in_first_tab(used)
    assert use.startswith(f"An automated pipeline at {SOUTH}, for the purpose ")
    assert ", to create plain/a: once, most recently on " in use
    assert made.startswith("plain/a, last created on ")
    copy = ReleaseRequest(decode_sidecar(b64decode(own)).actuation.hex(), NORTH, copying=True)
    assert (await south.call_api(lambda client: client.check_release(copy))).record

    def copied(page: Page) -> str:
        page.evaluate("location.hash = '#/uses/30/plain/a'")
        return page.locator("#copies li").inner_text()

    assert f"{NORTH} received a copy of version 1, " in await screen.run_in_first_tab(copied)

    def fetched(page: Page) -> str:
        page.route("**/api/uses*", as_fetch)
        page.evaluate("location.hash = '#/uses/365/plain/a'")
        return page.locator("#fetches li").inner_text()

    assert f"{NORTH} fetched the table of version 1, " in await screen.run_in_first_tab(fetched)
    assert screen.errors == []


async def test_column_is_labeled_withheld_only_if_record_confirms_it(screen, houses):
    def arrow(page: Page, version: str) -> str:
        page.evaluate("version => { location.hash = `#/lineage/${version}` }", version)
        page.locator(f"#a-{version[:16]}").wait_for()
        return page.inner_text(".step")

    north = houses[NORTH]
    await log_in(screen, north, "reader")
    for words, media_type, columns, withheld in (
        ("withheld", build_engine_media_type("duckdb", is_applied=True), ["time"], ["age"]),
        ("not allowed", "text/csv", ["time"], []),
        ("confirmed absent", build_engine_media_type("duckdb", is_applied=False), ["time"], None),
        ("not allowed,\nbut not checked", "text/csv", [], None),
    ):
        output = OutputSpec("released", columns=["age", "time"], media_type=media_type)
        answer = await submit_step(
            north,
            build_step_request("released", run=str(len(words)), outputs=[output], purpose="survival_study"),
        )
        answer = replace(answer, outputs=[replace(answer.outputs[0], columns=columns)])
        version = decode_sidecar(
            b64decode(await materialize_output(north, answer, b"x", media_type, withheld=withheld))
        ).actuation
        assert f"\n{words}\nage\n" in await screen.run_in_first_tab(partial(arrow, version=version.hex()))


def many(count: int) -> dict[str, Any]:
    """A lineage in which each data set is made from the next two, and the last one from the first."""
    names = [f"{NORTH}/{HOSTILE if i == 1 else f'table_{i}'}" for i in range(count)]
    told = {
        "member": NORTH,
        "versions": 1000,
        "partitions": 1000,
        "modes": {"execute": 997, "restrict": 3},
        "wrong": 0,
        "marked": 2,
        "left_out": [
            {"evidence": "unseen", "in_all": False, "columns": [HOSTILE, "email", "name"], "count": 30}
        ],
        "conditions": [HOSTILE],
        "conditions_count": 1,
    }
    assets = [
        told | {"asset": name, "actuation": f"{i:064x}", "inputs": names[i + 1 : i + 3] or names[:1]}
        for i, name in enumerate(names)
    ]
    return {
        "asset": names[0],
        "partition": "",
        "assets": assets,
        "assets_more": 7,
        "unknown": 1,
        "older": False,
    }


async def test_large_lineage_is_partly_drawn_and_the_rest_listed(at, alone):
    with at.open_session(viewport={"width": 360, "height": 740}) as screen:
        await log_in(screen, alone)

        def look(page: Page) -> None:
            def answer(route: Route) -> None:
                route.fulfill(body=json.dumps(many(500)), content_type="application/json")

            page.route("**/api/lineage?*", answer)
            page.evaluate("location.hash = '#/lineage/x'")
            page.locator("#drawing").wait_for()
            assert page.locator(".box").count() == 24
            arrow = page.locator(".step").last.inner_text()
            assert "in 3 of 1,000\nnot allowed,\nbut not checked\nin some versions" in arrow
            assert arrow.endswith("and 27 more\n1 condition\n2 inputs not shown")
            assert page.locator("#ancestors li").count() == 500
            said = page.locator("main").inner_text()
            assert "The diagram shows 24 of the closest assets. The list below includes 476 more." in said
            assert "Additional upstream assets not listed: 7." in said
            assert HOSTILE in said
            assert page.locator("main img").count() == 0
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
            # The data set itself is seen first, and the keyboard reaches the rest.
            assert page.evaluate("document.getElementById('drawing').scrollLeft") > 0
            page.locator("#drawing").focus()

        await screen.run_in_first_tab(look)
        assert screen.errors == []


async def test_decisions_are_charted_by_day(screen, houses):
    north = houses[NORTH]
    await materialize_output(north, await submit_step(north, build_step_request("plain/a")), b"a")
    await materialize_released_asset(north)
    await submit_step(north, build_step_request("forbidden/list", run="run-2"))
    await log_in(screen, north)

    def look(page: Page) -> str:
        navigate_to(page, "Decisions")
        page.locator("#chart summary").click()
        assert page.locator("#chart g").count() == 90
        return page.locator("#chart").inner_text()

    said = await screen.run_in_first_tab(look)
    assert "Decisions in the last 90 days: 2 allowed, 1 partly allowed, 1 refused." in said
    # Midnight may pass between the steps.
    _, *days = (line.split("\t")[1:] for line in said.splitlines() if line.count("\t") == 3)
    assert [sum(map(int, column)) for column in zip(*days, strict=True)] == [2, 1, 1]
    assert "not finished counting" not in said
    assert screen.errors == []
