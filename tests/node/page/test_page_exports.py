"""The exports on the first page, in a real browser."""

from __future__ import annotations

import pytest

from accessibility import PHONES, faults
from api_calls import equip, make, step, submit
from comity.node.client.export_schemas import ReturnedColumns
from comity.protocol.bodies.governance import AssetRule, Export
from houses import found, inhabited
from page_visits import enter, go, with_page
from world import NORTH, policy_body

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]
HOSTILE = '<img src=x onerror="document.title=1">'
MEASURES = [f"measure_{number:02}" for number in range(12)]


async def test_the_overview_shows_each_column_of_an_export_with_its_state(place, screen):
    export = Export(False, ("email", *MEASURES), replaced=("email",), withheld=("notes",))
    entries = (AssetRule("*/closed", "outgoing", export=export), AssetRule("*/open", "outgoing"))
    homes = found(place, (NORTH,), policy=policy_body(assets=entries, critical=("closed",)))
    with_page(homes[NORTH])
    async with inhabited(homes) as houses:
        for note in (
            ReturnedColumns("closed", [*MEASURES, "email", "notes", HOSTILE]),
            ReturnedColumns("open", ["ward"], own_writes=["to_csv in job.py:7"]),
        ):
            await houses[NORTH].ask(lambda client, note=note: client.report_returned_columns(note))
        await equip(houses[NORTH])
        await make(
            houses[NORTH], await submit(houses[NORTH], step("open", purpose="survival_study")), b"rows"
        )
        await enter(screen, houses[NORTH], "reader")

        def rows(page):
            go(page, "Overview")
            page.locator("#exports summary").click()
            assert "Written as an export" in page.inner_text("#left")
            return [" ".join(text.split()) for text in page.locator("#exports tbody tr").all_inner_texts()]

        closed, opened = await screen.do(rows)
        assert f"needs review {HOSTILE} exported measure_00, " in closed
        assert closed.endswith("and measure_11 replaced email withheld notes")
        assert "comity policy review" in closed
        assert "Open export" in opened
        assert "to_csv in job.py:7" in opened
        assert screen.errors == []
        assert await screen.do(lambda page: faults(page, PHONES)) == []
