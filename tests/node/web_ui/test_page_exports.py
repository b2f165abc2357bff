"""Tests the exports section of the web UI's overview, in a real browser."""

from __future__ import annotations

import pytest

from accessibility import PHONE_SCREENS, find_accessibility_violations
from api_calls import build_step_request, materialize_output, publish_automation_credential, submit_step
from comity.node.client.export_schemas import ReturnedColumns
from comity.protocol.bodies.governance import AssetRule, Export
from in_process_nodes import create_coalition, run_connected_nodes
from memory_coalition import NORTH, build_policy_body
from web_ui_actions import enable_web_ui, log_in, navigate_to

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
HOSTILE = '<img src=x onerror="document.title=1">'
MEASURES = [f"measure_{number:02}" for number in range(12)]


async def test_overview_shows_state_of_each_export_column(place, screen):
    export = Export(False, ("email", *MEASURES), replaced=("email",), withheld=("notes",))
    entries = (AssetRule("*/closed", "outgoing", export=export), AssetRule("*/open", "outgoing"))
    homes = create_coalition(place, (NORTH,), policy=build_policy_body(assets=entries, critical=("closed",)))
    enable_web_ui(homes[NORTH])
    async with run_connected_nodes(homes) as houses:
        for note in (
            ReturnedColumns("closed", [*MEASURES, "email", "notes", HOSTILE]),
            ReturnedColumns("open", ["ward"], own_writes=["to_csv in job.py:7"]),
        ):
            await houses[NORTH].call_api(lambda client, note=note: client.report_returned_columns(note))
        await publish_automation_credential(houses[NORTH])
        await materialize_output(
            houses[NORTH],
            await submit_step(houses[NORTH], build_step_request("open", purpose="survival_study")),
            b"rows",
        )
        await log_in(screen, houses[NORTH], "reader")

        def rows(page):
            navigate_to(page, "Overview")
            page.locator("#exports summary").click()
            assert "Written as an export" in page.inner_text("#left")
            return [" ".join(text.split()) for text in page.locator("#exports tbody tr").all_inner_texts()]

        closed, opened = await screen.run_in_first_tab(rows)
        assert f"needs review {HOSTILE} exported measure_00, " in closed
        assert closed.endswith("and measure_11 replaced email withheld notes")
        assert "comity policy review" in closed
        assert "Open export" in opened
        assert "to_csv in job.py:7" in opened
        assert screen.errors == []
        assert (
            await screen.run_in_first_tab(lambda page: find_accessibility_violations(page, PHONE_SCREENS))
            == []
        )
