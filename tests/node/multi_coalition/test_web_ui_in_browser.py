"""Tests the web UI of a node that belongs to several coalitions, in a real browser."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio
from playwright.sync_api import Page

from browser import launch_browser
from comity.node.node_dir.config import read_config, write_config
from command_line import run_comity
from node_barrier import UNTIL_SETTLED_S
from organizations import find_free_ports
from study_coalitions import (
    APPROVED,
    DEFERRED,
    HOME_POLICY,
    INSTITUTE,
    NORTH,
    STUDY_POLICY,
    StudyHarness,
    build_asset_rule,
)
from web_ui_actions import approve_open_intent, import_key, navigate_to, open_intent

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]


def test_web_ui_shows_pending_request_from_another_coalition(
    study_harness: StudyHarness, *, thorough: bool
) -> None:
    north = study_harness.member(NORTH)
    institute = study_harness.member(INSTITUTE)
    settings = north.home / "node.toml"
    address = f"127.0.0.1:{find_free_ports(1)[0]}"
    write_config(settings, replace(read_config(settings), page_listen=address), replace=True)
    study_harness.create_coalition(
        "home", [north], HOME_POLICY, build_asset_rule("letters", DEFERRED, APPROVED)
    )
    study_harness.create_coalition(
        "study", [north, institute], STUDY_POLICY, build_asset_rule("released", DEFERRED, APPROVED)
    )
    north.materialize("secret_patients")
    study_response = north.step("released", "secret_patients", wait_s=UNTIL_SETTLED_S)
    link = north.comity("page")["link"]
    key = study_harness.directory / "anna.pem"
    run_comity("key", "new", key)
    person = ("--subject", "operator/anna", "--kind", "person", "--public", key.with_name("anna.pub.json"))
    north.comity(
        "credential", "issue", *person, "--class", "officer", "--action", "approve", "--coalition", "home"
    )

    def check_page(page: Page) -> None:
        page.goto(link)
        # The first page has the data sets of one coalition, and the request of the other.
        assert "1 step." in page.inner_text("#state")
        page.click("#total-assets")
        page.locator("#assets", has_text="secret_patients").wait_for()
        navigate_to(page, "Waiting")
        page.locator("main", has_text="in the coalition study").wait_for()
        page.locator("#coalition option", has_text="study (1 waiting)").wait_for(state="attached")
        # A link to a request leads to its coalition.
        open_intent(page, study_response.intent)
        assert "internal data (according to the requester" in page.locator("main").text_content()
        # Commands name the coalition that is shown, and a credential in another coalition is found.
        navigate_to(page, "Your key")
        import_key(page, key)
        page.locator("code", has_text="comity credential issue --coalition study --subject").wait_for()
        page.locator(".elsewhere", has_text="home").locator("button").click()
        page.locator(".output", has_text="operator/anna").wait_for()

    def check_tabs(page: Page) -> None:
        """The one request for this person opens. Tabs of both coalitions hear of each, and sign in their own."""
        rights = ("--class", "officer", "--action", "approve", "--asset", "*/**", "--coalition", "study")
        north.comity("credential", "issue", *person, *rights)
        page.locator("#count", has_text="1 for you").wait_for()
        tabs = [page.context.new_page() for _ in range(12 if thorough else 2)]
        for tab in tabs[::2]:
            tab.goto(f"http://{address}/")
            tab.locator("h1", has_text="Request to create released").wait_for()
        home_response = north.step("letters", "secret_patients", wait_s=UNTIL_SETTLED_S)
        for tab in tabs[1::2]:
            tab.goto(f"http://{address}/#/intent/{home_response.intent}")
        for tab in tabs:
            tab.locator("#count", has_text="2 for you").wait_for()
        for tab, coalition, response in (
            (tabs[-1], "home", home_response),
            (tabs[-2], "study", study_response),
        ):
            approve_open_intent(tab)
            (approval,) = north.reader(coalition).get_intent(response.intent)["approvals"]
            assert approval["state"] == "counts"
        for tab in tabs:
            tab.locator("#count", has_text="for you").wait_for(state="detached")

    with launch_browser() as browser, browser.open_session() as session:
        trio.run(session.run_in_first_tab, check_page)
        trio.run(session.run_in_first_tab, check_tabs)
        assert [error for error in session.errors if "409" not in error] == []
