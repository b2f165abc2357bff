"""The page for people at a node with several coalitions, in a real browser."""

from __future__ import annotations

import pytest
import trio
from playwright.sync_api import Page

from browser import browsers
from organizations import free_ports
from studies import APPROVED, AT_HOME, DEFERRED, IN_STUDY, INSTITUTE, NORTH, Studies, on

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]


def test_a_request_of_another_coalition_is_not_missed(here: Studies) -> None:
    north, institute = here.member(NORTH), here.member(INSTITUTE)
    settings = north.home / "node.toml"
    settings.write_text(f'page_listen = "127.0.0.1:{free_ports(1)[0]}"\n{settings.read_text()}')
    here.found("home", [north], AT_HOME)
    here.found("study", [north, institute], IN_STUDY, on("released", DEFERRED, APPROVED))
    north.make("secret_patients")
    assert north.step("released", "secret_patients", wait_s=0.3).outcome == "defer"
    link = north.comity("page")["link"]

    def look(page: Page) -> None:
        page.goto(link)
        page.locator("#coalition").select_option(label="study (1 waiting)")
        page.locator("main a", has_text="released").first.click()
        page.locator("main", has_text="another coalition").wait_for()

    with browsers() as at, at.screen() as screen:
        trio.run(screen.do, look)
        assert screen.errors == []
