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


async def test_lineage_diagram_includes_partner_assets(browser_session, web_ui_nodes):
    north = web_ui_nodes[NORTH]
    south = web_ui_nodes[SOUTH]
    sidecar = await materialize_released_asset(north)
    await publish_automation_credential(south)
    read = InputSpec(f"{NORTH}/released", sidecar=sidecar)
    south_version = await materialize_output(
        south, await submit_step(south, build_step_request("plain/a", inputs=[read])), b"a"
    )
    await log_in(browser_session, south)

    def read_diagram(page: Page) -> Any:
        page.evaluate("location.hash = '#/why/plain/a'")
        page.locator("#to-lineage").click()
        page.locator("#drawing").wait_for()
        boxes = page.locator(".box")
        assert page.locator(".lane-name").all_text_contents() == [NORTH, SOUTH]
        y_positions = [box.bounding_box()["y"] for box in boxes.all()]
        assert y_positions[0] > page.locator(".lane").last.bounding_box()["y"] > y_positions[1]
        assert page.locator(".step").all_inner_texts() == [
            "allowed",
            "partly allowed\nwithheld\ninst\nage\nmeal_cal\n1 condition",
        ]
        x_positions = [box.bounding_box()["x"] for box in boxes.all()]
        return boxes.all_inner_texts(), x_positions, page.locator("#ancestors li").all_inner_texts()

    boxes, x_positions, ancestors = await browser_session.run_in_first_tab(read_diagram)
    assert [label.split("\n")[:2] for label in boxes] == [
        ["plain/a", "version 1"],
        ["released", "version 1"],
        ["patients", "version 1"],
    ]
    assert x_positions == sorted(x_positions, reverse=True)
    assert ancestors[0] == f"plain/a at {SOUTH}, version 1: allowed, derived from {NORTH}/released"
    assert ancestors[1].splitlines()[:2] == [
        f"released at {NORTH}, version 1: partly allowed, derived from patients",
        "Withheld: inst, age, and meal_cal",
    ]

    def read_partner_decision(page: Page) -> str:
        page.evaluate("name => { location.hash = `#/why/${name}` }", f"{NORTH}/released")
        page.locator("article .because").wait_for()
        return page.locator("article").inner_text()

    assert "The members allowed this request with restrictions." in await browser_session.run_in_first_tab(
        read_partner_decision
    )

    def read_uses(page: Page) -> list[str]:
        page.locator("#to-uses").click()
        page.locator("#made").wait_for()
        return page.locator("main li").all_inner_texts()

    use, derived_asset = await browser_session.run_in_first_tab(read_uses)
    assert use.startswith(f"An automated pipeline at {SOUTH}, for the purpose ")
    assert ", to create plain/a: once, most recently on " in use
    assert derived_asset.startswith("plain/a, last created on ")
    copy = ReleaseRequest(decode_sidecar(b64decode(south_version)).actuation.hex(), NORTH, copying=True)
    assert (await south.call_api(lambda client: client.check_release(copy))).record

    def read_copies(page: Page) -> str:
        page.evaluate("location.hash = '#/uses/30/plain/a'")
        return page.locator("#copies li").inner_text()

    assert f"{NORTH} received a copy of version 1, " in await browser_session.run_in_first_tab(read_copies)

    def read_fetches(page: Page) -> str:
        page.route("**/api/uses*", as_fetch)
        page.evaluate("location.hash = '#/uses/365/plain/a'")
        return page.locator("#fetches li").inner_text()

    assert f"{NORTH} fetched the table of version 1, " in await browser_session.run_in_first_tab(read_fetches)
    assert browser_session.errors == []


async def test_column_is_labeled_withheld_only_if_record_confirms_it(browser_session, web_ui_nodes):
    def read_arrow(page: Page, version: str) -> str:
        page.evaluate("version => { location.hash = `#/lineage/${version}` }", version)
        page.locator(f"#a-{version[:16]}").wait_for()
        return page.inner_text(".step")

    north = web_ui_nodes[NORTH]
    await log_in(browser_session, north, "reader")
    for expected_text, media_type, columns, withheld in (
        ("withheld", build_engine_media_type("duckdb", is_applied=True), ["time"], ["age"]),
        ("not allowed", "text/csv", ["time"], []),
        ("confirmed absent", build_engine_media_type("duckdb", is_applied=False), ["time"], None),
        ("not allowed,\nbut not checked", "text/csv", [], None),
    ):
        output = OutputSpec("released", columns=["age", "time"], media_type=media_type)
        response = await submit_step(
            north,
            build_step_request(
                "released", run=str(len(expected_text)), outputs=[output], purpose="survival_study"
            ),
        )
        response = replace(response, outputs=[replace(response.outputs[0], columns=columns)])
        version = decode_sidecar(
            b64decode(await materialize_output(north, response, b"x", media_type, withheld=withheld))
        ).actuation
        assert f"\n{expected_text}\nage\n" in await browser_session.run_in_first_tab(
            partial(read_arrow, version=version.hex())
        )


def build_large_lineage(count: int) -> dict[str, Any]:
    """A lineage in which each data set is made from the next two, and the last one from the first."""
    names = [f"{NORTH}/{HOSTILE if i == 1 else f'table_{i}'}" for i in range(count)]
    asset_fields = {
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
        asset_fields | {"asset": name, "actuation": f"{i:064x}", "inputs": names[i + 1 : i + 3] or names[:1]}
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


async def test_large_lineage_is_partly_drawn_and_the_rest_listed(shared_browser, solo_web_ui_node):
    with shared_browser.open_session(viewport={"width": 360, "height": 740}) as browser_session:
        await log_in(browser_session, solo_web_ui_node)

        def inspect_page(page: Page) -> None:
            def serve_large_lineage(route: Route) -> None:
                route.fulfill(body=json.dumps(build_large_lineage(500)), content_type="application/json")

            page.route("**/api/lineage?*", serve_large_lineage)
            page.evaluate("location.hash = '#/lineage/x'")
            page.locator("#drawing").wait_for()
            assert page.locator(".box").count() == 24
            arrow_text = page.locator(".step").last.inner_text()
            assert "in 3 of 1,000\nnot allowed,\nbut not checked\nin some versions" in arrow_text
            assert arrow_text.endswith("and 27 more\n1 condition\n2 inputs not shown")
            assert page.locator("#ancestors li").count() == 500
            text = page.locator("main").inner_text()
            assert "The diagram shows 24 of the closest assets. The list below includes 476 more." in text
            assert "Additional upstream assets not listed: 7." in text
            assert HOSTILE in text
            assert page.locator("main img").count() == 0
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
            # The data set itself is seen first, and the keyboard reaches the rest.
            assert page.evaluate("document.getElementById('drawing').scrollLeft") > 0
            page.locator("#drawing").focus()

        await browser_session.run_in_first_tab(inspect_page)
        assert browser_session.errors == []


async def test_decisions_are_charted_by_day(browser_session, web_ui_nodes):
    north = web_ui_nodes[NORTH]
    await materialize_output(north, await submit_step(north, build_step_request("plain/a")), b"a")
    await materialize_released_asset(north)
    await submit_step(north, build_step_request("forbidden/list", run="run-2"))
    await log_in(browser_session, north)

    def inspect_page(page: Page) -> str:
        navigate_to(page, "Decisions")
        page.locator("#chart summary").click()
        assert page.locator("#chart g").count() == 90
        return page.locator("#chart").inner_text()

    text = await browser_session.run_in_first_tab(inspect_page)
    assert "Decisions in the last 90 days: 2 allowed, 1 partly allowed, 1 refused." in text
    # Midnight may pass between the steps.
    _, *days = (line.split("\t")[1:] for line in text.splitlines() if line.count("\t") == 3)
    assert [sum(map(int, column)) for column in zip(*days, strict=True)] == [2, 1, 1]
    assert "not finished counting" not in text
    assert browser_session.errors == []
