"""Builds a quarter's history, and answers a privacy officer's four questions from the web UI alone.

To save screenshots, set `COMITY_QUARTER_PICTURES` to a directory.
"""

import os
import time
from pathlib import Path

import pandas as pd
import pytest

import comity
from accessibility import PHONE_SCREENS, find_accessibility_violations
from comity.node.client.adoption_schemas import InspectionResult
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.rows import DAY_S
from shared_study import SharedStudy
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    REFUSED,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    run_study_harness,
)
from web_ui_actions import enable_web_ui

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
NUMBERS = range(1001, 1041)
PATIENTS = pd.DataFrame(
    {
        "patient_id": [f"P{n}" for n in NUMBERS],
        "email": [f"p{n}@mail.example" for n in NUMBERS],
        "ward": "east",
    }
)
VENDOR = "Mailer <b>Inc.</b>"
RULES = build_asset_rule("newsletter", DEFERRED, APPROVED) + build_asset_rule("ad_audience", REFUSED)


def build_own_policy(newsletter):
    released = (
        'outgoing\nkeep = ["ward"]\npseudonymize = ["patient_id"]\nwithhold = ["email"]\n'
        'without_listed = { patient_id = { list = "withdrawals", within_days = 7 } }'
    )
    entries = {
        "*/patients": 'health\ncolumn_classes = { personal = ["email", "patient_id"] }',
        "*/newsletter": f"outgoing\n{newsletter}",
        "*/released": released,
        "*/registry": released,
        "*/feedback": 'outgoing\nkeep = ["notes"]',
        "*/billing": 'outgoing\nkeep = ["ward"]\nwithhold = ["email", "patient_id"]',
    }
    return build_policy_toml({**entries, "*/**": "internal"})


def run_quarter(study, go_back_days):
    harness = study.harness
    north = study.north

    def derive(asset, transform=lambda rows: rows, source="patients", **options):
        with comity.step(
            inputs=[source], outputs=[asset], **study.build_step_options(north, **options)
        ) as step:
            step.write(asset, transform(step.read(source)))

    def send_newsletter():
        with pytest.raises(comity.StepDeferred) as deferred:
            derive("newsletter", source="contacts", wait_max_s=0)
        approve(deferred.value.intent)
        derive("newsletter", source="contacts")

    def withdraw(*people):
        study.release(pd.DataFrame({"patient_id": people}), comity.Asset("withdrawals", subject="patient_id"))

    first_policy = build_own_policy(
        f'keep = ["ward"]\nkeep_personal = ["contact"]\ndeclared_recipient = "{VENDOR}"'
    )
    harness.create_coalition("home", [north], first_policy, RULES)
    harness.create_coalition(
        "study", [north, study.institute], build_policy_toml({"*/released": "open", "*/pooled": "open"})
    )
    approve = create_approver(north, "home")
    north.comity("share", "released", "--to", INSTITUTE)
    study.release(PATIENTS, "patients")
    derive("contacts", lambda rows: rows[["email", "ward"]].rename(columns={"email": "contact"}))
    send_newsletter()
    withdraw("P1001")
    derive("released")
    study.read()
    derive("registry")
    derive("billing")

    go_back_days(45)
    withdraw("P1001", "P1002")
    with pytest.raises(comity.WriteRefused):
        study.release(pd.DataFrame({"notes": ["Reply to ann@mail.example"]}), "feedback")
    with pytest.raises(comity.StepRefused):
        derive("ad_audience")
    north.comity("audit-mode", "start", "billing")
    derive("billing")
    north.comity("audit-mode", "end", "billing")

    go_back_days(0)
    second_policy = build_own_policy(
        'keep = ["ward", "contact"]\nmask = { "class:personal" = "hidden" }\ndeclared_recipient = "Survey Ltd"'
    )
    harness.change_policy("home", [north], second_policy, RULES)
    send_newsletter()
    derive("released")
    assert len(study.read()) == len(PATIENTS) - 2
    with pytest.raises(KeyError):
        derive("forecast", lambda rows: rows["missing"])
    changed = InspectionResult("newsletter", "changed", "", north.comity("why", "newsletter")["actuation"])
    StoredDataClient(north.bridge).report_inspections([changed])


@pytest.fixture(scope="module")
def north():
    clock = time.time_ns

    def go_back_days(days):
        running_members = [member for member in members if member.stop]
        for member in running_members:
            member.stop()
        patch.setattr(time, "time_ns", lambda: clock() - days * DAY_S * 10**9)
        patch.setattr(time, "time", lambda: time.time_ns() / 10**9)
        for member in running_members:
            harness.start(member)
        for member in running_members:
            harness.wait_until_connected(member, "study")

    with run_study_harness() as harness:
        with pytest.MonkeyPatch.context() as patch:
            members = []
            go_back_days(80)
            members += [harness.member(NORTH), harness.member(INSTITUTE)]
            enable_web_ui(NodeDirectory(members[0].home))
            run_quarter(SharedStudy(harness, *members), go_back_days)
        yield members[0]


def read_rows(page, section, asset):
    """Return the visible text of the cells in an asset's rows."""
    rows = page.locator(f"{section} tbody tr", has=page.locator("td:first-child", has_text=asset))
    return [[" ".join(text.split()) for text in row.locator("td").all_inner_texts()] for row in rows.all()]


def capture(page, name):
    if folder := os.environ.get("COMITY_QUARTER_PICTURES"):
        page.screenshot(path=Path(folder) / f"quarter-{name}.png", full_page=True)


def read_details(page, recipient, asset):
    """Expand the row of a recipient and an asset, and return its text and the text of its details."""
    row = page.locator(".disclosure", has=page.locator(".toggle", has_text=recipient), has_text=asset)
    row.locator(".toggle").click()
    return [" ".join(part.inner_text().split()) for part in (row, row.locator("+ .details"))]


def check_what_left(page):
    page.click("#to-disclosures")
    first_row, first = read_details(page, VENDOR, "newsletter")
    row, latest = read_details(page, "Survey Ltd", "newsletter")
    assert ("Declared" in first_row, "Declared" in row) == (True, True)
    assert ("unmasked contact" in first_row, "replaced contact" in row) == (True, True)
    assert "contact personal" in first
    assert ("masked" in first, "masked" in latest) == (False, True)
    for text, version in ((first, 0), (latest, 1)):
        assert all(part in text for part in (f"version {version}", f"signed by {NORTH}", "operator/officer"))
    _, copy = read_details(page, INSTITUTE, "released")
    assert ("pseudonymized" in copy, "email" in copy) == (True, False)
    assert f"signed by {INSTITUTE} and {NORTH}" in copy
    assert "feedback" not in page.inner_text("#disclosures")
    assert "billing" in page.inner_text("main .warning")
    capture(page, "disclosures")
    page.locator(".disclosure", has_text="Received a copy").locator("a").first.click()
    assert f"{INSTITUTE} fetched 2 tables" in page.inner_text("[id^=fetches]")
    capture(page, "uses")


def check_exports(page):
    page.click("#total-exports")
    page.locator("h1", has_text="Exports").wait_for()
    billing, newsletter, registry, released = (
        page.locator("main tbody tr", has_text=name).inner_text()
        for name in ("billing", "newsletter", "registry", "released")
    )
    assert ("may be overwritten" in billing, "may be overwritten" in released) == (True, False)
    assert ("out of date" in registry, "out of date" in released) == (True, False)
    assert "changed without a record" in newsletter
    capture(page, "exports")
    page.locator("#exports a", has_text="billing").click()
    page.locator("#export .warning", has_text="audit mode").wait_for()
    ((_, classes, latest, next_run, *_),) = read_rows(page, "#export", "email")
    assert (classes, latest, next_run) == ("personal", "Withheld", "Withheld may be stored")
    assert "comity " not in page.inner_text("main")
    capture(page, "export")


def check_stops(page):
    page.click("#total-stops")
    page.locator("#refused").wait_for()
    ((_, blocked_text, cause),), ((_, failed, _),) = (
        read_rows(page, "#refused", name) for name in ("feedback", "forecast")
    )
    assert (blocked_text.split()[0], cause.split()[0], failed.split()[0]) == (
        "blocked",
        "personal_kept",
        "failed",
    )
    assert "ad_audience" in page.inner_text("#refused ul")
    ((_, timeout_text, cause),) = read_rows(page, "#refused", "newsletter")
    assert ("gave up waiting" in timeout_text, cause.split()[0]) == (True, "gave_up_waiting")
    assert page.locator("#refused tbody tr").count() == 3
    capture(page, "stops")
    page.evaluate("run => { location.hash = `#/why/${run}` }", timeout_text.split()[-1])
    page.locator(".stopped h2", has_text="gave up waiting").wait_for()


def check_column_path(page):
    page.click("#total-assets")
    page.locator("#assets tr", has_text="newsletter").get_by_role("link", name="contact").click()
    page.locator("#column-2").wait_for(state="attached")
    text = page.locator("main").text_content()
    assert all(
        part in text for part in ("patients", "email", "detected", "matched by name", "masked", "personal")
    )
    capture(page, "column")


async def test_officer_answers_four_questions_within_two_clicks(north, browser_session):
    def visit(page):
        page.goto(north.comity("page")["link"])
        page.locator("#flows").wait_for()
        assert VENDOR not in page.inner_text("main")
        page.select_option("#days", "92")
        page.locator("#flows", has_text=VENDOR).wait_for()
        capture(page, "overview")
        for check in (check_what_left, check_exports, check_stops, check_column_path):
            check(page)
            assert "@mail.example" not in page.content()
            page.evaluate("location.hash = '#/overview/92'")
            page.locator("#flows").wait_for()
        assert find_accessibility_violations(page, PHONE_SCREENS) == []

    await browser_session.run_in_first_tab(visit)
    assert [error for error in browser_session.errors if "409" not in error] == []
