"""Browser tests of how the web UI shows a blocked write, lays out its menu on a laptop, and downloads reports."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path
from zipfile import ZipFile

import pandas as pd
import pytest
import trio
from playwright.sync_api import Page

import comity
from accessibility import PHONE_SCREENS, find_accessibility_violations
from api_calls import build_step_request, materialize_output, publish_automation_credential, submit_step
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.web_ui import reports
from comity.protocol.bodies.governance import AssetRule, Export
from command_line import run_comity as command
from in_process_nodes import create_coalition, run_connected_nodes
from memory_coalition import NORTH, build_policy_body
from study_coalitions import build_policy_toml, run_study_harness
from web_ui_actions import enable_web_ui, expand_all_sections, log_in, navigate_to

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
ADDRESS = "ada@mail.example"
MENU = """() => {
  const boxes = [...document.querySelectorAll("header .name, nav > *")].map((part) => part.getBoundingClientRect());
  const shown = boxes.filter((box) => box.width);
  const isBesideContent = shown.every((box) => box.right <= document.querySelector("main").offsetLeft);
  return [isBesideContent, shown.every((box) => box.left >= 0 && box.bottom <= innerHeight)];
}"""
FULL_MENU = """() => {
  const choice = document.getElementById("coalition");
  choice.replaceChildren(new Option("survival-study-of-the-northern-clinics (12 waiting)"));
  choice.hidden = document.getElementById("to-questions").hidden = false;
  document.getElementById("count").textContent = "12 for you";
}"""
REQUEST_REPORTS = """async (forms) => {
  const { file } = await import("/files/server.js");
  return Promise.all(forms.map((form) => file("/api/reports", form).then((zip) => zip.type, (error) => error.code)));
}"""


async def test_shows_why_write_was_blocked_for_its_values(temp_dir: Path, browser_session) -> None:
    entries = (AssetRule("*/closed", "outgoing", export=Export(False, ("time",))),)
    node_dirs = create_coalition(
        temp_dir, (NORTH,), policy=build_policy_body(assets=entries, critical=("closed",))
    )
    enable_web_ui(node_dirs[NORTH])

    def write() -> None:
        store = comity.Files(temp_dir / "stored")
        home = node_dirs[NORTH].path
        with comity.step(outputs=["closed"], purpose="survival_study", store=store, home=home) as work:
            work.write("closed", pd.DataFrame({"time": [ADDRESS]}))

    def read(page: Page) -> str:
        page.evaluate("location.hash = '#/why/closed'")
        page.locator("main", has_text="started, attempt 1").wait_for()
        expand_all_sections(page)
        return page.inner_text("main")

    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        with pytest.raises(comity.WriteRefused):
            await trio.to_thread.run_sync(write)
        await log_in(browser_session, nodes[NORTH], "reader")
        text = await browser_session.run_in_first_tab(read)
        assert "column `time` contains 1 email address" in text
        assert "Who can fix it" in text
        assert "No result was recorded, because the step was stopped" in text
        assert ADDRESS not in await browser_session.run_in_first_tab(lambda page: page.content())
        assert browser_session.errors == []


async def test_menu_fits_in_the_sidebar_at_laptop_width(browser_session, solo_web_ui_node) -> None:
    await log_in(browser_session, solo_web_ui_node)

    def measure(page: Page) -> list[list[bool]]:
        page.set_viewport_size({"width": 1_280, "height": 720})
        plain = page.evaluate(MENU)
        page.evaluate(FULL_MENU)
        return [plain, page.evaluate(MENU)]

    assert await browser_session.run_in_first_tab(measure) == [[True, True], [True, True]]


async def test_reader_downloads_verifiable_audit_report(
    temp_dir: Path, browser_session, solo_web_ui_node, monkeypatch
) -> None:
    await publish_automation_credential(solo_web_ui_node)
    await materialize_output(
        solo_web_ui_node,
        await submit_step(solo_web_ui_node, build_step_request("patients", purpose="survival_study")),
        b"rows",
    )
    await log_in(browser_session, solo_web_ui_node, "reader")
    zip_path = temp_dir / "report.zip"
    today = datetime.now(UTC).date().isoformat()
    period = {"since": today, "until": today}

    def download(page: Page) -> None:
        navigate_to(page, "Decisions")
        page.click("#to-report")
        with page.expect_download() as started:
            page.click("#report")
            page.locator("#outcome", has_text="is generating the report").wait_for()
        started.value.save_as(zip_path)

    await browser_session.run_in_first_tab(download)
    verified = await trio.to_thread.run_sync(
        command, "verify", zip_path, "--roots", solo_web_ui_node.home.roots
    )
    assert "Level: re-judged" in verified.output
    with ZipFile(zip_path) as archive:
        assert b"/patients" in archive.read("report/decisions.csv")
        assert not json.loads(archive.read("report/statement.json"))["question"].get("names")
    assert browser_session.errors == []
    # One report at a time, within its time, and only for a period.
    monkeypatch.setattr(reports, "REPORT_TIMEOUT_S", 0.3)
    invalid_requests = [{"since": "--names", "until": today}, {"since": today, "until": "2020-01-01"}]
    codes = await browser_session.run_in_first_tab(
        lambda page: page.evaluate(REQUEST_REPORTS, [period, period, *invalid_requests])
    )
    assert sorted(codes) == ["busy", "form_invalid", "form_invalid", "node_timeout"]
    assert not (solo_web_ui_node.home.path / reports.DRAFT_FOLDER).exists()
    assert (
        await browser_session.run_in_first_tab(
            lambda page: find_accessibility_violations(page, PHONE_SCREENS)
        )
        == []
    )


@pytest.fixture(scope="module")
def two_coalition_member():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        enable_web_ui(NodeDirectory(north.home))
        texts = {
            "home": build_policy_toml({"*/private": "internal"}),
            "study": build_policy_toml({"*/shared": "shared"}),
        }
        coalitions = {name: harness.create_coalition(name, [north], text) for name, text in texts.items()}
        north.materialize("private")
        north.materialize("shared")
        yield north, coalitions


async def test_downloaded_report_covers_selected_coalition(two_coalition_member, browser_session) -> None:
    north, coalitions = two_coalition_member

    def download(page: Page, coalition: str) -> bytes:
        with page.expect_event("load"):
            page.select_option("#coalition", coalitions[coalition])
        navigate_to(page, "Decisions")
        page.click("#to-report")
        page.locator("main .lead", has_text=f"coalition {coalition}").wait_for()
        with page.expect_download() as started:
            page.click("#report")
        with ZipFile(started.value.path()) as archive:
            return archive.read("report/decisions.csv")

    def visit(page: Page) -> None:
        page.goto(north.comity("page")["link"])
        page.locator("nav a[aria-current]").wait_for()
        study_report = download(page, "study")
        home_report = download(page, "home")
        assert (b"/shared" in study_report, b"/private" in study_report) == (True, False)
        assert (b"/shared" in home_report, b"/private" in home_report) == (False, True)

    await browser_session.run_in_first_tab(visit)
