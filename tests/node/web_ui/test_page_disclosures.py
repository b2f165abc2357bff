"""Tests the Overview, Exports, export, and Disclosures pages in a real browser, with few exports and with many.

To save screenshots, set `COMITY_OFFICER_PICTURES` to a directory.
"""

import csv
import os
from pathlib import Path

import pytest

from accessibility import find_accessibility_violations
from comity.node.audit.csv_escaping import UTF8_BOM, format_csv_line
from comity.node.node_dir.node_directory import NodeDirectory
from study_coalitions import NORTH, build_policy_toml, run_study_harness
from web_ui_actions import enable_web_ui, navigate_to

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
FORMULA = '=SUM(1;-2), "@x" <img src=x>'
COLUMNS = ["city", "ward"]
DESKTOP = {"width": 1_280, "height": 800}
PHONE = {"width": 360, "height": 740}
SCREENS = ((1_280, "light"), (1_280, "dark"), (320, "light"))
FITS = "document.documentElement.scrollHeight <= innerHeight"


@pytest.fixture(scope="module", params=[2, 200])
def exporter(request):
    """Yield a member with this many exports, one of which has a declared recipient, and their number."""
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        enable_web_ui(NodeDirectory(north.home))
        entries = {"*/survey": f"outgoing\ndeclared_recipient = '{FORMULA}'", "*/out/*": "outgoing"}
        harness.create_coalition("home", [north], build_policy_toml(entries))
        north.materialize("survey", columns=COLUMNS)
        for number in range(1, request.param):
            north.materialize(f"out/table_{number}", columns=COLUMNS)
        yield north, request.param


def open_overview(page, north):
    page.set_viewport_size(DESKTOP)
    page.goto(north.comity("page")["link"])
    page.locator("#flows").wait_for()


def check_appearance(page, name):
    if folder := os.environ.get("COMITY_OFFICER_PICTURES"):
        for size in (PHONE, DESKTOP):
            page.set_viewport_size(size)
            page.screenshot(path=Path(folder) / f"{name}-{size['width']}.png")
    assert find_accessibility_violations(page, SCREENS) == []


def download_lines(page):
    with page.expect_download() as started:
        page.click("#download")
    text = Path(started.value.path()).read_bytes().decode()
    assert text.startswith(UTF8_BOM)
    return text.removeprefix(UTF8_BOM).splitlines(keepends=True)


async def test_overview_fits_on_one_screen_and_counts_what_it_omits(exporter, browser_session):
    north, count = exporter

    def visit(page):
        open_overview(page, north)
        assert page.evaluate(FITS)
        assert page.inner_text("#total-exports b") == str(count)
        assert page.locator("#flows .flow").count() == min(count, 6)
        assert page.locator("#flows .flow.declared").count() == 1
        assert ("194 more" in page.inner_text("#flows")) == (count == 200)
        check_appearance(page, f"overview-{count}")
        for total, section in (("stops", "#refused"), ("assets", "#assets"), ("node", "#attention")):
            page.click(f"#total-{total}")
            page.locator(section).wait_for()
            assert find_accessibility_violations(page, SCREENS[-1:]) == []
            page.go_back()
        page.fill("#find", "survey")
        page.press("#find", "Enter")
        page.wait_for_url("**/#/why/survey")

    await browser_session.run_in_first_tab(visit)
    assert browser_session.errors == []


async def test_exports_are_paged_and_searched_and_lead_to_their_columns(exporter, browser_session):
    north, count = exporter

    def visit(page):
        open_overview(page, north)
        navigate_to(page, "Exports")
        links = page.locator("#exports a")
        first_page = links.all_inner_texts()
        assert len(first_page) == min(count, 20)
        check_appearance(page, f"exports-{count}")
        if count > 20:
            page.click("#exports-Next")
            assert len(set(links.all_inner_texts()) - set(first_page)) == 20
        page.fill("#export-search", "SURV")
        assert links.all_inner_texts() == ["survey"]
        links.click()
        page.locator("#export-columns").wait_for()
        assert page.locator("#export-columns td:first-child").all_inner_texts() == COLUMNS
        assert page.locator("main details[open]").count() == 0
        check_appearance(page, f"export-{count}")
        page.evaluate("location.hash = '#/export/missing'")
        page.locator("h1", has_text="missing").wait_for()
        assert page.locator("#export-columns").count() == 0

    await browser_session.run_in_first_tab(visit)
    assert browser_session.errors == []


async def test_forward_is_drawn_first_and_found_by_our_own_asset(exporter, browser_session):
    north, _ = exporter
    forwarded_row = {
        "recipient": "insurer.example",
        "asset": "carrier.example/routes",
        "how": ["forward"],
        "basis": "stated",
        "via": "carrier.example",
        "derived_from": [f"{NORTH}/survey"],
        "personal": "unmasked",
    }

    def add_forward(route):
        data = route.fetch(headers=route.request.all_headers()).json()
        data["disclosures"].append(data["disclosures"][0] | forwarded_row)
        data["disclosures_count"] += 1
        route.fulfill(json=data)

    def visit(page):
        page.route("**/api/overview*", add_forward)
        open_overview(page, north)
        assert "Forwarded by carrier.example" in page.locator(".flow.stated").first.text_content()
        page.locator("#flows svg a", has_text="survey").click()
        page.locator(".disclosure", has_text="insurer.example").wait_for()
        assert page.locator(".disclosure").count() == 2

    await browser_session.run_in_first_tab(visit)


async def test_recipients_are_counted_by_name_and_all_partners_is_no_name(exporter, browser_session):
    north, _ = exporter

    def add_deliveries(route):
        data = route.fetch(headers=route.request.all_headers()).json()
        declared = next(row for row in data["disclosures"] if row["recipient"]) | {"personal": "unmasked"}
        other = declared | {"asset": f"{NORTH}/other"}
        copies = [declared | {"recipient": name, "recipient_kind": "partner"} for name in ("a.example", "*")]
        route.fulfill(json=data | {"disclosures": [declared, other, *copies], "disclosures_count": 4})

    def visit(page):
        page.route("**/api/overview*", add_deliveries)
        open_overview(page, north)
        assert page.inner_text("#total-recipients b") == "2 or more"

    await browser_session.run_in_first_tab(visit)


async def test_disclosures_are_paged_filtered_and_downloaded_as_text(exporter, browser_session):
    north, count = exporter

    def visit(page):
        open_overview(page, north)
        navigate_to(page, "Disclosures")
        assert page.locator(".disclosure").count() == min(count, 25)
        assert len(download_lines(page)) == count + 1
        assert page.locator(".details:visible").count() == 0
        page.locator(".toggle").first.click()
        assert f"signed by {NORTH}" in page.locator(".details:visible").inner_text()
        check_appearance(page, f"disclosures-{count}")
        if count > 25:
            page.get_by_role("link", name="Next").click()
            page.locator("#range", has_text="26 to 50 of 200").wait_for()

        page.select_option("#recipient", FORMULA)
        page.locator("#recipient:focus").wait_for()
        page.reload()
        page.locator("#range", has_text="1 to 1 of 1").wait_for()
        assert page.locator("main img").count() == 0
        _, line = download_lines(page)
        assert line.startswith(format_csv_line([FORMULA, "declared", f"{NORTH}/survey"]).rstrip())
        assert next(csv.reader([line]))[0].startswith("'=")
        page.go_back()
        page.locator("#range", has_text=f"of {count}").wait_for()

    await browser_session.run_in_first_tab(visit)
    assert browser_session.errors == []
