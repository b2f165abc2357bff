"""Tests every view of the web UI on a phone, in light and dark mode, and with keyboard-only navigation."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from playwright.sync_api import Page

from accessibility import ALL_SCREENS, PHONE_SCREENS, find_accessibility_violations
from api_calls import build_step_request, materialize_released_asset, submit_step
from browser import SharedBrowser
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.node_dir.keystore import create_key
from comity.protocol.exchange.sidecar import decode_sidecar
from memory_coalition import NORTH, SOUTH
from web_ui_actions import (
    CONTEXT,
    build_pooled_step_request,
    generate_browser_key,
    issue_browser_credential,
    log_in,
    run_members_with_web_ui,
)

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
FOCUS = """wanted => {
  const at = document.activeElement;
  const isSeen = at.tabIndex < 0 || !at.matches(":focus-visible") || getComputedStyle(at).outlineStyle === "solid";
  return [at.matches(wanted), isSeen];
}"""


def press(page: Page, selector: str) -> None:
    """Go to a control with the Tab key, see the focus at each stop, and press Enter."""
    page.locator(selector).first.wait_for()
    for _ in range(80):
        is_focused, is_visible = page.evaluate(FOCUS, selector)
        assert is_visible
        if is_focused:
            page.keyboard.press("Enter")
            return
        page.keyboard.press("Tab")
    raise AssertionError(f"the keyboard does not reach {selector}")


@dataclass
class Visit:
    """The parts of a visit, and the faults of the views that it has seen."""

    screens: Sequence[tuple[int, str]]
    violations: list[str] = field(default_factory=list[str])

    def check(self, page: Page, selector: str) -> None:
        page.locator(selector).first.wait_for()
        self.violations += find_accessibility_violations(page, self.screens)

    def follow(self, page: Page, link: str, title: str) -> None:
        page.locator(link).first.press("Enter")
        self.check(page, f"#title:focus:has-text('{title}')")

    def read(self, page: Page) -> None:
        self.follow(page, "nav [href='#/overview']", "Overview")
        assert f"released to {SOUTH}" in page.inner_text("#flows")
        assert "1 step." in page.inner_text("#state")
        page.locator("#to-disclosures").focus()

    def continue_tour(self, page: Page) -> None:
        page.locator("#total-stops", has_text="1 refused").wait_for()
        assert page.locator("#to-disclosures:focus").count() == 1, "an update has taken the focus"
        self.follow(page, "#total-stops", "Blocked")
        self.follow(page, "nav [href='#/disclosures']", "Disclosures")
        page.locator(".toggle", has_text=SOUTH).press("Enter")
        self.check(page, ".details:visible:has-text('Received a copy')")
        self.follow(page, ".disclosure a", "Uses")
        self.follow(page, "nav [href='#/decided']", "Decisions")
        self.follow(page, "main h2 a", "Why")
        page.evaluate("location.hash = '#/lineage/released'")
        self.check(page, "#drawing")
        page.locator("#drawing").evaluate("drawing => drawing.scrollTo(0, 0)")
        press(page, "#drawing")
        page.keyboard.press("ArrowRight")
        page.wait_for_function("() => document.getElementById('drawing').scrollLeft > 0")
        self.follow(page, "nav [href='#/agents']", "Agents")
        self.follow(page, "#agents a", "agent")
        self.follow(page, "nav [href='#/connected']", "Members")
        self.follow(page, "nav [href='#/key']", "Your key")

    def answer(self, page: Page) -> None:
        press(page, "nav [href='#/waiting']")
        self.check(page, "#title:focus:has-text('Waiting')")
        press(page, "main .button.primary")
        self.check(page, "#approve")
        press(page, "#decline")
        self.check(page, "#reason:focus")
        page.keyboard.type("Not yet.\n")
        press(page, "[id^=take-]")
        page.locator("#outcome:focus", has_text="decline was withdrawn").wait_for()
        press(page, "#approve")
        self.check(page, "#sign:focus")
        page.keyboard.press("Enter")
        page.locator("#outcome:focus", has_text="submitted").wait_for()
        self.follow(page, "nav [href='#/key']", "Your key")
        press(page, "[id^=take-]")
        page.locator("#outcome:focus", has_text="approval was withdrawn").wait_for()

    def leave(self, page: Page) -> None:
        page.locator("nav [href='#/overview']").press("Enter")
        self.check(page, f"#state li:has-text('{SOUTH}: ')")
        assert "no decisions can be made right now" in page.inner_text("#state")
        page.locator("#leave").press("Enter")
        self.check(page, "#title:focus:has-text('Signed out')")


async def test_all_views_work_on_a_phone_and_by_keyboard(
    temp_dir: Path, shared_browser: SharedBrowser, *, thorough: bool
) -> None:
    visit = Visit(ALL_SCREENS if thorough else PHONE_SCREENS)
    with shared_browser.open_session(viewport={"width": 360, "height": 740}) as browser_session:
        async with run_members_with_web_ui(temp_dir) as nodes:
            north = nodes[NORTH]
            version = decode_sidecar(b64decode(await materialize_released_asset(north))).actuation.hex()
            await north.call_api(
                lambda client: client.check_release(ReleaseRequest(version, SOUTH, copying=True))
            )
            await submit_step(north, build_pooled_step_request())
            await log_in(browser_session, north)
            await browser_session.run_in_first_tab(visit.read)
            await submit_step(
                north,
                build_step_request("forbidden/" + "long-name-" * 10 + "x", run="run-2", context=CONTEXT),
            )
            create_key(temp_dir / "agent.pem")
            public = json.loads((temp_dir / "agent.pub.json").read_text())
            await issue_browser_credential(
                north,
                temp_dir,
                public,
                subject="agent/helper",
                kind="agent",
                classes=("agent",),
                actions=("materialize",),
            )
            await browser_session.run_in_first_tab(visit.continue_tour)
            await issue_browser_credential(north, temp_dir, await generate_browser_key(browser_session))
            await browser_session.run_in_first_tab(visit.answer)
            await nodes[SOUTH].shut_down()
            await browser_session.run_in_first_tab(visit.leave)
    assert not visit.violations, "\n".join(visit.violations)
