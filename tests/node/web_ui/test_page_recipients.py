"""Tests, in a real browser, how the web UI counts and shows recipients, failed deliveries, and an export's next run.

To save screenshots, set `COMITY_OFFICER_PICTURES` to a directory.
"""

import csv
import os
from pathlib import Path

import pytest
import trio

from accessibility import find_accessibility_violations
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR, ExportRoute, SendCheckRequest
from comity.node.client.step_schemas import OutputSpec
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from export_destinations import open_destination
from export_shop import open_export_shop
from recipient_shop import PSEUDONYMIZED, build_entry, publish, write_policy
from shifted_clock import ShiftedClock
from study_coalitions import back_up_node, restore_node
from web_ui_actions import enable_web_ui, navigate_to

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
PERSONAL = 'keep = ["id", "region"]\nkeep_personal = ["email"]'
HOSTILE = "<img src=x> & Co"
SCREENS = ((1_280, "light"), (320, "dark"))


@pytest.fixture
def shop():
    with open_export_shop() as shop:
        shop.node.home = shop.harness.directory / "own"
        run_comity("init", shop.node.name, "--home", shop.node.home)
        enable_web_ui(NodeDirectory(shop.node.home))
        shop.harness.start(shop.node)
        Path("shops.csv").write_text("name,price\nCorner,3\n")
        Path("members.csv").write_text("id,region,plan,price,notes,tier\n1,north,gold,3,none,a\n")
        yield shop


def configure(shop, exports, recipients=""):
    write_policy(exports)
    publish(shop, recipients, "--accept-loss")


def add_rule(mode, action, condition):
    with Path("comity/policy.cedar").open("a") as rules:
        rules.write(f'\n@id("added") @mode("{mode}") @reason("added")\n')
        rules.write(f'forbid (principal, action == Action::"{action}", resource) when {{ {condition} }};\n')


def send(shop, export, to, status=0, **options):
    if "://" not in to:
        Path(to).parent.mkdir(parents=True, exist_ok=True)
    return shop.export(asset=f"exports/{export}", to=to, status=status, **options)


def sign_in(page, shop):
    """Open the Overview, and return its data."""
    page.set_viewport_size({"width": 1_280, "height": 800})
    page.goto("about:blank")
    page.goto(shop.node.comity("page")["link"])
    page.locator(".totals").wait_for()
    return page.evaluate("import('/files/server.js').then(({ get }) => get('/api/overview'))")


def check_appearance(page, name):
    if folder := os.environ.get("COMITY_OFFICER_PICTURES"):
        for width in (360, 1_280):
            page.set_viewport_size({"width": width, "height": 800})
            page.screenshot(path=Path(folder) / f"{name}-{width}.png", full_page=True)
    assert page.locator("main img").count() == 0
    assert find_accessibility_violations(page, SCREENS) == []


def download_rows(page):
    navigate_to(page, "Disclosures")
    with page.expect_download() as started:
        page.click("#download")
    return list(csv.DictReader(Path(started.value.path()).read_text("utf-8-sig").splitlines()))


def read_columns(page, shop, export):
    """Return the latest version and the next run of each of an export's columns."""
    sign_in(page, shop)
    navigate_to(page, "Exports")
    page.locator("#exports a", has_text=f"exports/{export}").click()
    page.locator("#export-columns").wait_for()
    rows = [row.locator("td").all_inner_texts() for row in page.locator("#export-columns tbody tr").all()]
    return {row[0]: row[2:4] for row in rows}


async def test_deliveries_are_grouped_by_recipient_or_directory(shop, browser_session):
    exports = {
        "rx": PERSONAL,
        "mail": PERSONAL,
        "shops": 'keep = ["name"]',
        "prices": 'keep = ["price"]\nmask = ["price"]',
    }
    configure(shop, exports)
    send(shop, "rx", "out/rxco/1.csv")
    send(shop, "mail", "out/old/1.csv")
    send(shop, "shops", "out/maps/1.csv", source="shops.csv")
    send(shop, "prices", "out/market/1.csv", source="shops.csv")
    exports["mail"] += '\ndeclared_recipient = "Mailer"'
    configure(shop, exports, build_entry("rxco", "rx").replace("Rxco Inc.", HOSTILE))
    for name in ("2.csv", "3.csv"):
        send(shop, "rx", f"out/rxco/{name}")
        send(shop, "mail", f"out/new/{name}")

    def visit(page):
        sign_in(page, shop)
        assert page.inner_text("#total-recipients b") == "4"
        assert page.locator("#flows .flow").count() == 5
        assert page.locator("#flows .box", has_text="out/old/").count() == 1
        check_appearance(page, "recipients-overview")
        rows = download_rows(page)
        check_appearance(page, "recipients-disclosures")
        found = {
            row["recipient"].removeprefix(f"{Path.cwd()}/"): (row["times"], row["personal"]) for row in rows
        }
        assert found == {
            HOSTILE: ("3", "unmasked"),
            "Mailer": ("2", "unmasked"),
            "out/old/": ("1", "unmasked"),
            "out/maps/": ("1", "possible_pii"),
            "out/market/": ("1", "none"),
        }
        assert all(shop.node.name in row["allowed_by"] for row in rows)

        page.click(".recipient-link a")
        page.locator("#contract", has_text="pharmacy").wait_for()
        assert page.inner_text("h1") == HOSTILE
        assert "email" in page.inner_text("#feeds")
        assert page.locator("#attempts td:nth-child(3)").all_inner_texts() == ["3.csv", "2.csv", "1.csv"]
        for text, section in (("& co", "#found-recipients a[href$='/rxco']"), ("EMAIL", "#found-columns")):
            navigate_to(page, "Overview")
            page.locator(".totals").wait_for()
            page.fill("#find", text)
            page.press("#find", "Enter")
            page.locator(section).wait_for()
        check_appearance(page, "search")

    await browser_session.run_in_first_tab(visit)
    assert browser_session.errors == []


async def test_each_failed_run_counts_once_and_is_no_disclosure(shop, browser_session, tmp_path):
    configure(shop, {"rx": PERSONAL, "denied": PERSONAL}, build_entry("rxco", "rx"))
    send(shop, "rx", "out/rxco/1.csv", None, source="missing.csv")
    send(shop, "rx", "out/elsewhere/1.csv", None)
    denials = []
    with open_destination(
        "s3",
        tmp_path,
        refusal=lambda query: 403 if denials and query.keys().isdisjoint({"list-type", "location"}) else None,
    ) as bucket:
        denials.append(403)
        send(shop, "denied", bucket.url, None)
    add_rule("refuse", "materialize", 'context.purpose == "pharmacy"')
    publish(shop, build_entry("rxco", "rx"))
    send(shop, "rx", "out/rxco/1.csv", None)

    def visit(page):
        data = sign_in(page, shop)
        assert page.inner_text("#total-stops b") == "4"
        assert data["stopped_totals"] == {"blocked": 1, "failed": 2}
        assert data["disclosures"] == []
        assert page.locator("#state .badge", has_text="Failed").count() == 2
        check_appearance(page, "failures-overview")
        page.click("#total-stops")
        page.locator("#refused").wait_for()
        check_appearance(page, "failures")
        assert read_columns(page, shop, "denied")["region"] == ["Not delivered", "Exported"]

    await browser_session.run_in_first_tab(visit)
    assert browser_session.errors == []


async def test_unconfirmed_overdue_and_lost_deliveries_are_visible(shop, browser_session, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    entries = build_entry("rxco", "rx", more='expect_every = "26h"\nuntil = 2099-01-31') + build_entry(
        "fitco", "fit", "coaching"
    )
    configure(shop, {"rx": PSEUDONYMIZED, "fit": PERSONAL}, entries)
    send(shop, "rx", "out/rxco/1.csv")
    clock.day = 2
    route = ExportRoute("/customers.csv", f"{Path.cwd()}/out/fitco/1.csv")
    outputs = [OutputSpec("exports/fit", columns=["email"])]
    step = shop.node.step(outputs, orchestrator=EXPORT_ORCHESTRATOR, route=route, purpose="coaching")
    version = shop.node.record_outputs(step)["exports/fit"].actuation
    shop.node.bridge.check_sendable(SendCheckRequest(version))

    def visit(page):
        data = sign_in(page, shop)
        assert {row["recipient_key"]: row["unconfirmed_times"] for row in data["disclosures"]} == {
            "rxco": 0,
            "fitco": 1,
        }
        assert page.inner_text("#total-recipients b") == "1 or more"
        assert page.locator("#state .badge").all_inner_texts() == ["Unconfirmed", "Overdue", "Review"]
        check_appearance(page, "unconfirmed-overview")

    await browser_session.run_in_first_tab(visit)
    backup = back_up_node(shop.node)
    send(shop, "rx", "out/rxco/2.csv")
    await trio.to_thread.run_sync(restore_node, shop.harness, shop.node, backup)

    def visit_restored(page):
        sign_in(page, shop)
        assert page.locator("#flows .unknown-period").count() == 1
        check_appearance(page, "restored-overview")
        assert download_rows(page)[-1]["recipient_kind"] == "unknown_period"
        page.evaluate("location.hash = '#/recipients'")
        page.locator("#recipients").wait_for()
        check_appearance(page, "recipients")
        page.locator("#recipients a", has_text="Rxco").click()
        page.locator("#attempts").wait_for()
        assert page.locator("#attempts .badge").all_inner_texts() == ["Unknown", "Delivered"]
        check_appearance(page, "recipient")

    await browser_session.run_in_first_tab(visit_restored)


async def test_next_run_follows_rules_and_new_settings(shop, browser_session):
    configure(shop, {"rx": 'keep = ["id", "region", "plan", "price"]\nwithhold = ["notes"]'})
    send(shop, "rx", "out/1.csv", source="members.csv")
    add_rule("restrict", "include", 'resource.column_class == "secret"')
    settings = [
        'keep = ["region", "plan", "tier", "added"]',
        'pseudonymize = ["id"]',
        'mask = ["price"]',
        'withhold = ["notes"]',
        'column_classes = { secret = ["plan"] }',
    ]
    configure(shop, {"rx": "\n".join(settings)})

    def visit(page):
        assert read_columns(page, shop, "rx") == {
            "id": ["Exported", "Pseudonymized may be stored"],
            "region": ["Exported", "Exported"],
            "plan": ["Exported", "Withheld may be stored"],
            "price": ["Exported", "Masked may be stored"],
            "notes": ["Withheld", "Withheld"],
            "tier": ["Not allowed", "Exported"],
            "added": ["Not allowed", "Exported"],
        }
        check_appearance(page, "next-run")

    await browser_session.run_in_first_tab(visit)
    assert browser_session.errors == []


async def test_empty_node_suggests_a_first_step_and_sign_in_retains_a_bookmark(shop, browser_session):
    def visit(page):
        link = shop.node.comity("page")["link"]
        bookmark = link.partition("#")[0] + "#/disclosures?days=92&personal=unmasked"
        page.goto(bookmark)
        page.locator("h1", has_text="Signed out").wait_for()
        page.goto(link)
        page.locator("#disclosures").wait_for()
        assert (page.url, page.input_value("#personal")) == (bookmark, "unmasked")
        sign_in(page, shop)
        page.locator("#first-steps").wait_for()
        check_appearance(page, "empty")

    await browser_session.run_in_first_tab(visit)
    assert browser_session.errors == []
