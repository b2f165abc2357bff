"""Tests, in a real browser, that the Overview shows the recipients that haven't been told about an erasure."""

import os
from pathlib import Path

import pytest

from accessibility import find_accessibility_violations
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from erasure_shop import build_erasure_entry, send, write_ids
from export_shop import open_export_shop
from recipient_shop import PLAIN, publish, write_policy
from web_ui_actions import enable_web_ui

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
HOSTILE = "<img src=x> & Co"


@pytest.fixture
def shop():
    with open_export_shop() as shop:
        shop.node.home = shop.harness.directory / "own"
        run_comity("init", shop.node.name, "--home", shop.node.home)
        enable_web_ui(NodeDirectory(shop.node.home))
        shop.harness.start(shop.node)
        yield shop


def read_attention(page, shop):
    page.set_viewport_size({"width": 1_280, "height": 800})
    page.goto("about:blank")
    page.goto(shop.node.comity("page")["link"])
    page.locator(".totals").wait_for()
    return [text for text in page.locator("#state li").all_inner_texts() if "erasure" in text]


async def test_overview_shows_each_recipient_until_it_is_told(shop, browser_session):
    write_policy({"members": f'{PLAIN}\nsubject = "id"'})
    active = build_erasure_entry("rxco", "members").replace("Rxco Inc.", HOSTILE)
    ended = build_erasure_entry("fitco", "members", more='contact = "privacy@fit.example"')
    write_ids("abc", [])
    publish(shop, active + ended, "--accept-loss")
    send(shop, 1)
    publish(shop, active + ended.replace("contact", "until = 2020-01-01\ncontact"))
    write_ids("c", "ab")
    send(shop, 2, status=75)

    def visit_both(page):
        by_hand, waiting = read_attention(page, shop)
        assert "privacy@fit.example" in by_hand
        assert HOSTILE in waiting
        assert page.locator("main img").count() == 0
        if folder := os.environ.get("COMITY_OFFICER_PICTURES"):
            page.screenshot(path=Path(folder) / "erasures-overview.png", full_page=True)
        assert find_accessibility_violations(page, ((1_280, "light"), (320, "dark"))) == []

    def visit_ended(page):
        (by_hand,) = read_attention(page, shop)
        assert "privacy@fit.example" in by_hand
        shop.node.comity("export", "--recipient", "fitco", "--told-by-hand")
        assert read_attention(page, shop) == []
        page.evaluate("location.hash = '#/recipient/rxco'")
        page.locator("#attempts td", has_text="erase_").wait_for()

    await browser_session.run_in_first_tab(visit_both)
    shop.node.comity("export", "--recipient", "rxco", "--yes", "--confirm-erasures", 2)
    await browser_session.run_in_first_tab(visit_ended)
    assert browser_session.errors == []
