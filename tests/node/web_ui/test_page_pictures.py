"""Tests that capture the screenshots for the README and the manual from a running node.

`scripts/pictures` runs these tests to save the screenshots.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from PIL import Image
from playwright.sync_api import Page

import comity
from api_calls import (
    build_step_request,
    materialize_output,
    publish_automation_credential,
    submit_step,
)
from browser import BrowserSession, SharedBrowser
from comity.node.client import InputSpec, OutputSpec
from comity.node.client.step_schemas import ColumnAnnotationSpec
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from in_process_nodes import create_coalition, run_connected_nodes
from memory_coalition import INSTITUTE, NORTH, SOUTH, build_policy_body
from shared_study import SharedStudy
from study_coalitions import StudyHarness, StudyMember, build_policy_toml, run_study_harness
from web_ui_actions import (
    approve_open_intent,
    build_pooled_step_request,
    enable_web_ui,
    log_in,
    navigate_to,
    open_intent,
    run_four_members,
    set_up_officer,
)

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
PAGE = Path(__file__).resolve().parents[3] / "docs/access.md"
COLOURS = 96
"""Of a picture of text on a few grounds: with all of them it is three times as large and looks the same."""
BYTES_MAX = 100_000
"""Of one picture: it travels with the repository."""
WIDE: dict[str, Any] = {"viewport": {"width": 1_100, "height": 500}}
NARROW: dict[str, Any] = {"viewport": {"width": 360, "height": 740}}
DESKTOP: dict[str, Any] = {"viewport": {"width": 1_280, "height": 600}}
OFFICER_PICTURES = {"page-overview", "page-disclosures", "page-export"}
MAKER, FREIGHT, INSURER, REPAIR = (f"{name}.example" for name in ("maker", "freight", "insurer", "repair"))


@dataclass
class ScreenshotCollector:
    """Where the pictures go: into a folder of the test, or into the one that `COMITY_PICTURES` names."""

    folder: Path
    scratch_dir: Path
    captured_names: set[str] = field(default_factory=set[str])

    def get_path(self, name: str) -> Path:
        """The file of a picture; what the page of officers does not show is looked at and left aside."""
        self.captured_names.add(name)
        return (self.folder if name in list_documented_screenshots() else self.scratch_dir) / f"{name}.png"


def list_documented_screenshots() -> set[str]:
    pages = (PAGE, PAGE.with_name("audit.md"), PAGE.with_name("audit-reference.md"))
    text = "".join(page.read_text() for page in pages)
    return set(re.findall(r"\(pictures/(page-[a-z-]+)\.png\)", text))


@pytest.fixture
def screenshots(tmp_path: Path) -> ScreenshotCollector:
    return ScreenshotCollector(Path(os.environ.get("COMITY_PICTURES") or tmp_path), tmp_path)


async def take_screenshot(
    browser_session: BrowserSession, screenshots: ScreenshotCollector, name: str, **size: Any
) -> None:
    """A picture of what is shown, which fits its window and is small."""
    file = screenshots.get_path(name)

    def capture(page: Page) -> None:
        if size:
            page.set_viewport_size(size["viewport"])
        page.mouse.move(0, 0)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name
        # The sidebar is only as tall as the window.
        viewport = page.viewport_size
        assert viewport is not None
        page.set_viewport_size({**viewport, "height": page.evaluate("document.documentElement.scrollHeight")})
        page.screenshot(path=file)
        page.set_viewport_size(viewport)

    await browser_session.run_in_first_tab(capture)
    shrink(file)


def shrink(file: Path) -> None:
    with Image.open(file) as picture:
        quantized_image = picture.convert("RGB").quantize(COLOURS)
    quantized_image.save(file, optimize=True)
    assert 5_000 < file.stat().st_size < BYTES_MAX, file.name


async def materialize_patients(north) -> list[str]:
    """Materialize `patients` with one personal column, and return the names of all its columns."""
    columns = ["name", "time", "status", "sex"]
    notes = [ColumnAnnotationSpec("name", ["personal"])]
    patients = OutputSpec("patients", columns=columns, column_notes=notes)
    await materialize_output(
        north,
        await submit_step(north, build_step_request("patients", outputs=[patients], purpose="care")),
        b"p",
    )
    return columns


async def test_captures_approval_screenshots(
    temp_dir: Path, shared_browser: SharedBrowser, screenshots: ScreenshotCollector
) -> None:
    with shared_browser.open_session(color_scheme="light", **WIDE) as browser_session:
        async with run_four_members(temp_dir) as nodes:
            columns = await materialize_patients(nodes[NORTH])
            step = await submit_step(
                nodes[NORTH], build_pooled_step_request(outputs=[OutputSpec("pooled", columns=columns)])
            )
            await submit_step(nodes[NORTH], build_step_request("forbidden/list", run="run-2"))
            await log_in(browser_session, nodes[SOUTH])
            await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Your key"))
            await set_up_officer(browser_session, nodes[SOUTH], temp_dir)
            await browser_session.run_in_first_tab(
                lambda page: page.locator(".badge", has_text="active").wait_for()
            )
            await take_screenshot(browser_session, screenshots, "page-key")
            await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Waiting"))
            await browser_session.run_in_first_tab(
                lambda page: page.locator("text=Review and respond").wait_for()
            )
            await take_screenshot(browser_session, screenshots, "page-waiting")
            await browser_session.run_in_first_tab(lambda page: open_intent(page, step.intent))
            await take_screenshot(browser_session, screenshots, "page-intent")
            await browser_session.run_in_first_tab(lambda page: page.locator("#approve").click())
            await browser_session.run_in_first_tab(lambda page: page.locator("#sign").wait_for())
            await take_screenshot(browser_session, screenshots, "page-sign", **NARROW)
            await browser_session.run_in_first_tab(lambda page: page.locator("#back").click())
            await browser_session.run_in_first_tab(approve_open_intent)
            await browser_session.run_in_first_tab(lambda page: page.emulate_media(color_scheme="dark"))
            await take_screenshot(browser_session, screenshots, "page-approved", **WIDE)
            await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Members"))
            await take_screenshot(browser_session, screenshots, "page-connected", **NARROW)
            decided = await nodes[NORTH].call_api(lambda client: client.get_step(step.intent, 10.0))
            await nodes[SOUTH].call_api(lambda client: client.get_record(decided.permit), "reader")
            await browser_session.run_in_first_tab(lambda page: page.emulate_media(color_scheme="light"))
            await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Decisions"))
            await browser_session.run_in_first_tab(lambda page: page.locator("main h2 a").first.click())
            await browser_session.run_in_first_tab(lambda page: page.locator("text=View request").wait_for())
            await take_screenshot(browser_session, screenshots, "page-why", **WIDE)
            await log_in(browser_session, nodes[NORTH])
            await browser_session.run_in_first_tab(lambda page: navigate_to(page, "Decisions"))
            await take_screenshot(browser_session, screenshots, "page-decided", **WIDE)
            await browser_session.run_in_first_tab(
                lambda page: page.locator("main h2 a", has_text="forbidden").click()
            )
            await browser_session.run_in_first_tab(lambda page: page.locator("text=View request").wait_for())
            await browser_session.run_in_first_tab(lambda page: page.locator("summary").first.click())
            await take_screenshot(browser_session, screenshots, "page-refused", **WIDE)
            assert browser_session.errors == []
            assert list_documented_screenshots() - OFFICER_PICTURES <= screenshots.captured_names


async def test_captures_lineage_screenshot(
    temp_dir: Path, shared_browser: SharedBrowser, screenshots: ScreenshotCollector
) -> None:
    columns = {"name": "quasi_identifier", "email": "quasi_identifier", "time": "plain", "status": "plain"}
    export = AssetRule(
        "*/partner_export", "health", columns=tuple(ColumnClass(*column) for column in columns.items())
    )
    node_dirs = create_coalition(
        temp_dir, (NORTH, INSTITUTE), policy=build_policy_body(assets=(*build_policy_body().assets, export))
    )
    enable_web_ui(node_dirs[INSTITUTE])
    file = screenshots.folder / "page-lineage.png"
    with shared_browser.open_session(color_scheme="light", device_scale_factor=2, **WIDE) as browser_session:
        async with run_connected_nodes(node_dirs) as nodes:
            clinic = nodes[NORTH]
            institute = nodes[INSTITUTE]
            await publish_automation_credential(clinic)
            await publish_automation_credential(institute)
            await materialize_output(
                clinic,
                await submit_step(clinic, build_step_request("patients", purpose="survival_study")),
                b"p",
            )
            response = await submit_step(
                clinic, build_step_request("partner_export", "patients", purpose="survival_study")
            )
            sidecar = await materialize_output(clinic, response, b"e", withheld=["email", "name"])
            read = InputSpec(f"{NORTH}/partner_export", sidecar=sidecar)
            await materialize_output(
                institute, await submit_step(institute, build_step_request("survival", inputs=[read])), b"s"
            )
            await log_in(browser_session, institute)
            await browser_session.run_in_first_tab(
                lambda page: page.evaluate("location.hash = '#/lineage/survival'")
            )
            await browser_session.run_in_first_tab(
                lambda page: page.locator("#drawing svg", has_text="withheld").screenshot(path=file)
            )
            assert browser_session.errors == []
    shrink(file)


def run_supply_chain(harness: StudyHarness) -> StudyMember:
    """Send a manufacturer's orders to three partners and a vendor, and return the manufacturer."""
    maker, freight, insurer, repair = members = [
        harness.member(name) for name in (MAKER, FREIGHT, INSURER, REPAIR)
    ]
    enable_web_ui(NodeDirectory(maker.home))
    study = SharedStudy(harness, maker, freight)

    def derive(member: StudyMember, asset: str, source: str) -> None:
        with comity.step(inputs=[source], outputs=[asset], **study.build_step_options(member)) as step:
            step.write(asset, step.read(source))

    own_entries = {
        "*/orders": 'internal\ncolumn_classes = { personal = ["customer_id", "email"] }',
        "*/shipments": 'outgoing\nkeep = ["city"]\nkeep_personal = ["email"]\n'
        'withhold = ["customer_id", "product", "price", "notes"]',
        "*/warranties": 'outgoing\nkeep = ["city", "product", "price"]\npseudonymize = ["customer_id"]\n'
        'withhold = ["email"]',
        "*/survey": 'outgoing\nkeep = ["product"]\npseudonymize = ["customer_id"]\n'
        'withhold = ["email", "city", "price", "notes"]\ndeclared_recipient = "Survey Ltd"',
    }
    shared = dict.fromkeys(("*/shipments", "*/routes", "*/claims", "*/risks", "*/repairs"), "open")
    shared["*/warranties"] = (
        'outgoing\nkeep = ["city", "product", "notes"]\npseudonymize = ["customer_id"]\nwithhold = ["email", "price"]'
    )
    harness.create_coalition("home", [maker], build_policy_toml({**own_entries, "*/**": "internal"}))
    harness.create_coalition("chain", members, build_policy_toml(shared))
    maker.comity("share", "shipments", "--to", FREIGHT)
    maker.comity("share", "warranties", "--to", INSURER, "--to", REPAIR)
    freight.comity("share", "routes", "--to", INSURER)
    maker.comity("release", "approve", f"{FREIGHT}/routes", "--to", INSURER, "--coalition", "chain")
    orders = pd.DataFrame({"customer_id": [f"C{number}" for number in range(1001, 1041)]})
    orders["email"] = orders["customer_id"] + "@mail.example"
    study.release(orders.assign(city="Leeds", product="kettle", price=30, notes="gift"), "orders")
    for asset in ("survey", "warranties", "shipments"):
        derive(maker, asset, "orders")
    derive(repair, "repairs", f"{MAKER}/warranties")
    derive(insurer, "claims", f"{MAKER}/warranties")
    derive(freight, "routes", f"{MAKER}/shipments")
    derive(insurer, "risks", f"{FREIGHT}/routes")
    return maker


@pytest.fixture
def maker() -> Iterator[StudyMember]:
    with run_study_harness() as harness:
        yield run_supply_chain(harness)


async def test_captures_officer_screenshots(
    maker: StudyMember, shared_browser: SharedBrowser, screenshots: ScreenshotCollector
) -> None:
    def open_overview(page: Page) -> None:
        page.goto(maker.comity("page")["link"])
        page.locator("#flows svg", has_text=f"Forwarded by {FREIGHT}").wait_for()

    def expand_disclosure(page: Page) -> None:
        navigate_to(page, "Disclosures")
        page.locator(".disclosure", has_text="Forwarded").locator(".toggle").click()

    def follow_forward(page: Page) -> None:
        for link, title in (("routes", "Uses of"), ("View the decision", "Why")):
            expand_disclosure(page)
            page.get_by_role("link", name=link).click()
            page.locator("h1", has_text=title).wait_for()
            page.locator("main", has_text="routes").wait_for()

    def open_export(page: Page) -> None:
        navigate_to(page, "Exports")
        page.locator("#exports a", has_text="warranties").click()
        page.locator("#export-columns").wait_for()

    with shared_browser.open_session(color_scheme="light", **DESKTOP) as browser_session:
        for name, visit in (
            ("overview", open_overview),
            ("disclosures", expand_disclosure),
            ("export", open_export),
        ):
            await browser_session.run_in_first_tab(visit)
            await take_screenshot(browser_session, screenshots, f"page-{name}")
        await browser_session.run_in_first_tab(follow_forward)
        assert [error for error in browser_session.errors if "409" not in error] == []
    assert screenshots.captured_names == OFFICER_PICTURES
