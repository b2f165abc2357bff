"""The SQL of the demo's operator fits today's store. Only a slow test runs the story around it."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from api_calls import equip, solo, step, submit
from command_line import comity
from demo_main.tampering import copy_without_intent
from older_stores import sql

pytestmark = pytest.mark.slow


async def test_only_the_earlier_report_shows_the_removed_refusal(place):
    earlier, later, copy = place / "earlier", place / "later", place / "copy"
    place.mkdir()
    async with solo(place) as house:
        await equip(house)
        refused = await submit(house, step("forbidden/a"))
        await submit(house, step("plain/a"))
        await trio.to_thread.run_sync(partial(comity, "audit", "--out", earlier, "--home", house.home.path))
        copy_without_intent(house.home.path, copy, bytes.fromhex(refused.intent))
    assert comity("audit", "--out", later, "--home", copy, "--json").json["totals"] == {"execute": 1}
    assert comity("verify", later, "--json").json["missing"] == []
    missing = comity("verify", later, "--after", earlier, "--json", status=1).json["missing"]
    ((refusal,),) = sql(house.home.store, "SELECT id FROM records WHERE kind = 'refusal'")
    assert any(refusal.hex() in each for each in missing), missing
