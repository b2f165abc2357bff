"""Tests how pooled queries appear in the web UI (in a real browser), commands, audit reports, and webhook events."""

import json

import pytest

from accessibility import find_accessibility_violations
from comity.node.audit.statement import JSONL_FILE
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.notify.webhook import Webhook
from command_line import run_comity
from pooling_study import (
    HOME_POLICY,
    TOTAL_SQL,
    WARDS_SQL,
    build_pooling_policy,
    build_visits_table,
    create_officer_options,
    offer_table,
)
from study_coalitions import INSTITUTE, NORTH, SOUTH, run_study_harness, wait_until_truthy
from web_ui_actions import enable_web_ui, import_key, navigate_to

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
MARKUP = "<img src=x>"
SQL = WARDS_SQL.format("visits") + f"\n-- {MARKUP}"
WAITS = 75


@pytest.fixture(scope="module")
def notifications():
    with pytest.MonkeyPatch.context() as patch:
        bodies = []
        patch.setattr(Webhook, "enqueue", lambda _, body, member: bodies.append(body))
        yield bodies


@pytest.fixture(scope="module")
def study(notifications):
    """The institute, the north, and the officer who approves each answer of the north."""
    with run_study_harness() as harness:
        members = institute, north, south = [harness.member(name) for name in (INSTITUTE, NORTH, SOUTH)]
        enable_web_ui(NodeDirectory(institute.home))
        enable_web_ui(NodeDirectory(north.home), notify_webhook="http://127.0.0.1:9/never-called")
        harness.create_coalition("home", [north], HOME_POLICY)
        harness.create_coalition("study", members, build_pooling_policy("visits"))
        offer_table(
            north,
            institute,
            "visits",
            build_visits_table(east=40, icu=30, burns=3, eyes=3, **{MARKUP: 9}),
            "--approval",
            "officer",
        )
        offer_table(south, institute, "visits", build_visits_table(east=20, icu=4, burns=3))
        yield institute, north, create_officer_options(north)


def enter(page, member, *options):
    page.goto("about:blank")
    page.goto(member.comity("page", *options)["link"])
    page.locator("nav a[aria-current]").wait_for()


def open_question(page):
    navigate_to(page, "Queries")
    page.locator("article", has_text=MARKUP).locator("a").press("Enter")
    page.locator("#sql").wait_for()


def review_request(page, north, key):
    enter(page, north)
    assert page.locator("#to-questions").is_hidden(), "the coalition at home has no tables"
    navigate_to(page, "Your key")
    import_key(page, key)
    page.locator("#companion").wait_for(state="attached")
    navigate_to(page, "Waiting")
    page.locator("main .button.primary").click()
    page.click("#look")
    assert MARKUP in page.inner_text("#table-rows")
    facts = page.inner_text(".labelled")
    assert all(
        phrase in facts
        for phrase in (*SQL.split("\n"), f"{INSTITUTE} is querying", "at least 5 people", "study")
    )
    page.click("#approve-0")
    page.click("#sign")
    page.locator("#outcome", has_text="was submitted").wait_for()


def page_through_rows(page):
    def serve_large_table(route):
        rows = [
            [{"text": text, "low": number, "high": number} for text in [str(number)] * 6 + ["yes"]]
            for number in range(10_000)
        ]
        route.fulfill(json={"headings": list("abcdefg"), "rows": rows, "notes": []})

    page.route("**/api/figures/*", serve_large_table, times=1)
    open_question(page)
    page.press("#table-pooled-Next", "Enter")
    page.locator(":focus", has_text="Rows 201 to 400 of 10,000").wait_for()
    assert page.locator("tbody tr").count() == 200


async def test_officer_reviews_site_response_and_requester_sees_bar_chart(study, shared_browser):
    institute, north, person = study

    def visit(page):
        institute.comity("pool", SQL, "--partial")
        enter(page, institute)
        open_question(page)
        assert f"do not include a response from {NORTH}" in page.inner_text("#pooled")
        assert page.locator("td:has-text('at least 20') .open").count() == 1

        review_request(page, north, person[1])
        version = institute.comity("pool", SQL)["version"]
        with page.expect_response("**/api/questions/*") as details:
            open_question(page)
        assert ("icu" in page.inner_text("#given"), "burns" in details.value.text()) == (True, False)
        navigate_to(page, "Overview")
        assert "_answers" not in page.inner_text("main")
        navigate_to(page, "Disclosures")
        assert page.locator(".disclosure").count() == 1
        assert "_answers" not in page.inner_text("main")

        enter(page, institute)
        open_question(page)
        assert page.locator("td:has-text('30 to 34') .range").count() == 1
        assert page.locator("tr:has-text('icu') .partial").count() == 3
        assert page.locator("tr:has-text('east') :is(.range, .partial), main img").count() == 0
        assert find_accessibility_violations(page) == []
        page_through_rows(page)
        institute.comity("invalidate", version)
        page.locator("#pooled", has_text="can no longer be displayed").wait_for()

        enter(page, institute, "--read-only")
        fetch_script = "async path => (await import('/files/server.js')).get(path).catch(error => error.code)"
        assert page.evaluate(fetch_script, f"/api/figures/{version}") == "role_forbidden"

    with shared_browser.open_session(viewport={"width": 960, "height": 600}) as browser_session:
        await browser_session.run_in_first_tab(visit)


async def test_table_one_shows_bars_only_for_percentages(study, shared_browser):
    def visit(page):
        study[0].comity("pool", "--describe", "visits", "--columns", "ward,days", "--sites", SOUTH)
        enter(page, study[0])
        navigate_to(page, "Queries")
        page.locator("article", has_text="DESCRIBE").locator("a").press("Enter")
        page.locator("#pooled", has_text=f"no data cut at {SOUTH}").wait_for()
        assert page.locator("tr:has-text('ward=east') td:has-text('40 (74.1%)') .certain").count() == 1
        assert page.locator("tr:has-text('days, mean (SD)')").locator(".bar").count() == 0
        assert find_accessibility_violations(page) == []

    with shared_browser.open_session(viewport={"width": 960, "height": 600}) as browser_session:
        await browser_session.run_in_first_tab(visit)


def test_commands_do_not_report_padded_sizes_or_false_failures(study, notifications, tmp_path):
    institute, north, person = study
    sql = TOTAL_SQL.format("visits")
    institute.comity("pool", sql, status=WAITS)
    question = next(entry for entry in north.comity("offer")["questions"] if entry["sql"] == sql)
    response_asset = question["answer_asset"]
    coalition_option = ("--coalition", "study")
    wait_until_truthy(
        lambda: any(body["page"].endswith(f"#/result/{question['answer']}") for body in notifications)
    )
    assert f"the response to a query from {INSTITUTE}" in north.run_for_output("waiting")
    outputs = [
        north.run_for_output("release", "show", response_asset, *person),
        north.run_for_output("release", "approve", response_asset, "--yes", *person),
    ]
    assert sql in outputs[0]
    outputs += [
        north.run_for_output("release", "list"),
        north.run_for_output("why", response_asset),
        north.run_for_output("why", "visits"),
    ]
    pooled = institute.comity("pool", sql)["version"]
    outputs += [
        institute.run_for_output("lineage", "show", pooled),
        north.run_for_output("usage", *coalition_option),
    ]
    misleading_phrases = (" 0 rows", "1,048,576", "1048576", "sensor", "failed", "discarded", "agent")
    assert [(phrase, output) for output in outputs for phrase in misleading_phrases if phrase in output] == []

    summary = north.comity("audit", "--out", tmp_path / "report", "--coalition", "home")
    assert [(other["name"], other["problem"]) for other in summary["other_coalitions"]] == [("study", "")]
    run_comity("verify", tmp_path / "report")
    rows = list(map(json.loads, (tmp_path / "report" / JSONL_FILE).read_text().splitlines()))
    assert {row["rows_made"] for row in rows if row["versions"]} == {None}
    assert any(
        f"requested permission to read {NORTH}/visits for pooled queries" in row["text"] for row in rows
    )
