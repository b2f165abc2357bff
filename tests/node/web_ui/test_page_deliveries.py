"""Tests, in a real browser, that the web UI shows an export's source, destination, and delivery as text."""

import pytest

from accessibility import find_accessibility_violations
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR, DeliveryRequest, ExportRoute
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.serialization.identifiers import sha256
from study_coalitions import (
    APPROVED,
    DEFERRED,
    NORTH,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    run_study_harness,
)
from web_ui_actions import enable_web_ui, navigate_to

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
DIRECTORY = "s3://outbound/<img src=y>/"
ROUTE = ExportRoute("/data/<img src=x>.csv", DIRECTORY + "k" * 1_000)


@pytest.fixture
def north():
    with run_study_harness() as harness:
        member = harness.member(NORTH)
        enable_web_ui(NodeDirectory(member.home))
        rule = build_asset_rule("vendor", DEFERRED, APPROVED)
        harness.create_coalition("home", [member], build_policy_toml({"*/**": "internal"}), rule)
        yield member


def check_route_is_shown(page):
    page.locator("main dd", has_text=ROUTE.destination).wait_for()
    assert ROUTE.source in page.inner_text("main")
    assert page.locator("main img").count() == 0
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


async def test_route_is_shown_from_the_request_to_the_delivery(north, browser_session):
    def visit(page):
        options = {"orchestrator": EXPORT_ORCHESTRATOR, "route": ROUTE}
        intent = north.step("vendor", wait_s=0, **options).intent
        page.goto(north.comity("page")["link"])
        navigate_to(page, "Waiting")
        check_route_is_shown(page)
        page.click(f"#go-{intent[:16]}")
        page.locator(".labelled").wait_for()
        check_route_is_shown(page)

        create_approver(north, "home")(intent)
        version = north.record_outputs(north.step("vendor", **options))["vendor"].actuation
        page.evaluate("location.hash = '#/why/vendor'")
        page.locator("main dd", has_text="delivery not confirmed").wait_for()
        check_route_is_shown(page)
        digest = sha256(b"rows").hex()
        north.bridge.confirm_delivery(DeliveryRequest(version, ROUTE.destination, digest, 4))
        page.reload()
        page.locator("main dd", has_text=digest).wait_for()
        assert find_accessibility_violations(page) == []

        navigate_to(page, "Disclosures")
        page.locator(".disclosure", has_text=DIRECTORY).locator("a").click()
        page.locator("#deliveries", has_text=DIRECTORY).wait_for()

    await browser_session.run_in_first_tab(visit)
