"""Tests pagination and retention of the values that obligations withheld."""

from __future__ import annotations

from comity.node.store.rows import DAY_S, IntentRow, WithheldRow
from comity.node.views.withheld_values import PAGE_ROWS, get_withheld_values_page
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import NORTH, START, MemoryCoalition
from virtual_time_nodes import create_standalone_core


def test_pagination_skips_no_entries_and_old_values_are_erased() -> None:
    core = create_standalone_core(MemoryCoalition((NORTH,)), NORTH)
    long_values = tuple(str(number) * 60_000 for number in range(10))
    for number in range(PAGE_ROWS + 5):
        intent = sha256(str(number).encode())
        core.store.save_intent(
            IntentRow(intent, "run", "step", b"", "permitted", b"", START - number * DAY_S)
        )
        values = long_values if number < 20 else ("1",)
        core.store.save_withheld([WithheldRow(intent, f"{NORTH}/monthly", "min_count", "persons", 3, values)])
    pages = [get_withheld_values_page(core, 30, "monthly")]
    while pages[-1]["next"]:
        pages.append(get_withheld_values_page(core, 30, "monthly", pages[-1]["next"]))
    rows = [row for page in pages for row in page["withheld"]]
    assert [row["at"] for row in rows] == [START - number * DAY_S for number in range(PAGE_ROWS + 5)]
    assert len(pages[0]["withheld"]) < 20
    assert get_withheld_values_page(core, 30, "other")["withheld"] == []
    core.store.erase_withheld_values(core.clock.now() - 30 * DAY_S)
    has_values = [row["values"] != [] for row in get_withheld_values_page(core, 30, skip=20)["withheld"]]
    assert has_values == [True] * 11 + [False] * (PAGE_ROWS + 5 - 31)
