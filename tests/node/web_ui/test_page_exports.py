"""Tests the web UI's list of exports and an export's page, in a real browser."""

from __future__ import annotations

import pandas as pd
import pytest

from accessibility import PHONE_SCREENS, find_accessibility_violations
from api_calls import build_step_request, materialize_output, publish_automation_credential, submit_step
from comity.node.client.adoption_schemas import InspectionResult
from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.governance import AssetRule, Export
from in_process_nodes import create_coalition, run_connected_nodes
from memory_coalition import NORTH, build_policy_body
from shared_study import SharedStudy
from study_coalitions import INSTITUTE, build_policy_toml, run_study_harness
from web_ui_actions import enable_web_ui, log_in, navigate_to

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
HOSTILE = '<img src=x onerror="document.title=1">'
MEASURES = [f"measure_{number:02}" for number in range(12)]


def read_export(page, name):
    navigate_to(page, "Exports")
    page.locator("#exports a", has_text=name).click()
    page.locator("#export-columns").wait_for()
    return " ".join(page.locator("#export").text_content().split())


@pytest.fixture
def north():
    with run_study_harness() as harness:
        study = SharedStudy(harness, harness.member(NORTH), harness.member(INSTITUTE))
        enable_web_ui(NodeDirectory(study.north.home))
        export_entry = 'outgoing\nkeep = ["ward", "price"]\npseudonymize = ["code"]'
        shared = 'outgoing\nkeep = ["ward", "code", "notes"]\nwithhold = ["price"]'
        harness.create_coalition(
            "home", [study.north], build_policy_toml({"*/released": export_entry, "*/**": "internal"})
        )
        harness.create_coalition(
            "study", [study.north, study.institute], build_policy_toml({"*/released": shared})
        )
        study.north.comity("share", "released", "--to", INSTITUTE)
        study.release(pd.DataFrame({"ward": ["east"], "price": [3], "code": ["A1"], "notes": ["none"]}))
        yield study.north


async def test_strictest_policy_decides_each_column(north, browser_session):
    def visit(page):
        page.goto(north.comity("page")["link"])
        read_export(page, "released")
        rows = [row.locator("td").all_inner_texts() for row in page.locator("#export tbody tr").all()]
        assert {row[0]: row[2:5] for row in rows} == {
            "ward": ["Exported", "Exported", "Your policy\nShared policy study"],
            "price": ["Withheld", "Withheld", "Shared policy study"],
            "code": ["Pseudonymized", "Pseudonymized", "Your policy"],
            "notes": ["Withheld", "Withheld until reviewed", "Your policy"],
        }
        assert find_accessibility_violations(page, (*PHONE_SCREENS, (1280, "light"))) == []

    await browser_session.run_in_first_tab(visit)
    assert browser_session.errors == []


async def test_export_page_shows_state_of_each_column(temp_dir, browser_session):
    export = Export(False, ("email", *MEASURES), replaced=("email",), withheld=("notes",))
    entries = (AssetRule("*/closed", "outgoing", export=export), AssetRule("*/open", "outgoing"))
    node_dirs = create_coalition(
        temp_dir, (NORTH,), policy=build_policy_body(assets=entries, critical=("closed",))
    )
    enable_web_ui(node_dirs[NORTH])
    async with run_connected_nodes(node_dirs) as nodes:
        for returned_columns in (
            ReturnedColumns("closed", [*MEASURES, "email", "notes", HOSTILE]),
            ReturnedColumns("open", ["ward"], own_writes=["to_csv in job.py:7"]),
        ):
            await nodes[NORTH].call_api(
                lambda client, returned_columns=returned_columns: client.report_returned_columns(
                    returned_columns
                )
            )
        await publish_automation_credential(nodes[NORTH])
        await materialize_output(
            nodes[NORTH],
            await submit_step(nodes[NORTH], build_step_request("open", purpose="survival_study")),
            b"rows",
        )
        await log_in(browser_session, nodes[NORTH], "reader")

        closed = await browser_session.run_in_first_tab(lambda page: read_export(page, "closed"))
        opened = await browser_session.run_in_first_tab(lambda page: read_export(page, "open"))
        assert f"{HOSTILE}UnknownUnknownWithheld until reviewed" in closed
        assert "emailUnknownUnknownReplaced may be stored" in closed
        assert "notesUnknownUnknownWithheld may be stored" in closed
        assert "comity policy review" in closed
        assert "Open export" in opened
        assert "to_csv in job.py:7" in opened
        assert browser_session.errors == []
        assert (
            await browser_session.run_in_first_tab(
                lambda page: find_accessibility_violations(page, PHONE_SCREENS)
            )
            == []
        )


async def test_column_is_called_withheld_only_while_nothing_contradicts_the_record(temp_dir, browser_session):
    entries = (AssetRule("*/closed", "outgoing", export=Export(False, ("days",), withheld=("name",))),)
    node_dirs = create_coalition(
        temp_dir, (NORTH,), policy=build_policy_body(assets=entries, critical=("closed",))
    )
    enable_web_ui(node_dirs[NORTH])
    async with run_connected_nodes(node_dirs) as nodes:
        node = nodes[NORTH]
        await publish_automation_credential(node)
        await node.call_api(
            lambda client: client.report_returned_columns(ReturnedColumns("closed", ["days", "name"]))
        )
        await materialize_output(
            node, await submit_step(node, build_step_request("closed", purpose="care")), b"rows"
        )
        version = (await node.call_api(lambda client: client.get_explanation("closed"), "reader"))[
            "actuation"
        ]
        await log_in(browser_session, node, "reader")

        def read_export_row(page):
            page.reload()
            return read_export(page, "closed")

        def read_why_card(page):
            page.evaluate("location.hash = '#/why/closed'")
            return page.inner_text("#stored-data")

        before = await browser_session.run_in_first_tab(read_export_row)
        assert ("not inspected" in before, "may be stored" in before) == (True, False)
        result = InspectionResult("closed", "violates", "", version, HOSTILE, ["list filters"], ["name"])
        await node.call_api(lambda client: StoredDataClient(client).report_inspections([result]))
        after = await browser_session.run_in_first_tab(read_export_row)
        assert "Withheld may be stored" in after
        assert "violates the current policy" in after
        card = await browser_session.run_in_first_tab(read_why_card)
        assert "violates the current policy less than a minute ago" in card
        assert "<img src=x" in card
        assert browser_session.errors == []
        assert (
            await browser_session.run_in_first_tab(
                lambda page: find_accessibility_violations(page, PHONE_SCREENS)
            )
            == []
        )


async def test_large_node_shows_its_previous_overview_while_it_updates(
    browser_session, solo_web_ui_node, monkeypatch
):
    async def write(asset):
        await materialize_output(
            solo_web_ui_node,
            await submit_step(solo_web_ui_node, build_step_request(asset, purpose="care")),
            b"rows",
        )

    monkeypatch.setattr("comity.node.web_ui.overview.ASSETS_PER_SECOND", 1)
    await publish_automation_credential(solo_web_ui_node)
    await write("plain/first")
    await log_in(browser_session, solo_web_ui_node, "reader")
    await browser_session.run_in_first_tab(
        lambda page: (navigate_to(page, "Overview"), page.wait_for_selector("#as-of"))
    )
    await write("plain/second")

    def has_update_badge(page):
        page.reload()
        page.wait_for_selector("#as-of")
        return page.locator("#as-of .badge").count() == 1

    await browser_session.wait_until(has_update_badge)
    await browser_session.run_in_first_tab(
        lambda page: page.locator("#total-assets b", has_text="2").wait_for()
    )
    assert browser_session.errors == []
