"""Tests reading and displaying the lineage of an asset with thousands of chained versions."""

from __future__ import annotations

import io

import msgspec
import pytest
import trio.testing
from rich.console import Console

from comity.node.cli.provenance import lineage as cli_lineage
from comity.node.client.list_filters import ListFilter
from comity.node.core.core import CoalitionCore
from comity.node.views import api_listings
from comity.node.views import lineage as ancestry
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, run_virtual_nodes

pytestmark = pytest.mark.slow

GENERATIONS = 2_500


async def chain(node: VirtualTimeNode, world: MemoryCoalition, count: int) -> list[bytes]:
    """One version that was made, and many that say to be made from the one before. Returns their ids."""
    await record_first_output(node, await submit_and_wait(node, world, build_step_request("plain/a")), b"x")
    (head,) = node.store.list_heads(f"{NORTH}/plain/a")
    first = node.core.record_set.get(head.actuation)
    assert first is not None
    records = [first.record]
    for number in range(1, count):
        body = msgspec.structs.replace(
            first.body, inputs=(records[-1].id,), previous=records[-1].id, generation=number + 1
        )
        written = world[NORTH].node.create_record(
            "actuation",
            body,
            first.header.at + number,
            outcome="promoted",
            realm=first.header.realm,
            governance=first.header.governance,
        )
        records.append(written)
    node.store.put(records)
    return [record.id for record in records]


def text_of(core: CoalitionCore, target: bytes) -> str:
    out = io.StringIO()
    cli_lineage.print_lineage(Console(file=out, width=200), ancestry.build_lineage(core, target))
    return out.getvalue()


async def test_lineage_with_thousands_of_versions_is_summarized(
    autojump_clock: trio.testing.MockClock,
) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        made = await chain(north, world, GENERATIONS)
        target = made[-1]
        # Others are answered between the parts in which it is read.
        parts = sum(1 for _ in ancestry.prefetch_dependencies(north.core, target))
        assert parts == (GENERATIONS + 9) // ancestry.READ_BATCH_SIZE
        assert ancestry.find_missing_ancestors(north.core, target) == ()
        text = text_of(north.core, target)
        assert text.count("  written ") == cli_lineage.DETAILED_VERSIONS_MAX
        assert len(text) < 100_000
        assert max(map(len, text.splitlines())) < 200
        far = ancestry.ANCESTORS_MAX - cli_lineage.DETAILED_VERSIONS_MAX
        assert (
            f"Showing the nearest {cli_lineage.DETAILED_VERSIONS_MAX} versions. To list the {far} further upstream"
            in text
        )
        assert f"  {NORTH}/plain/a: {far}, written " in text
        assert f"Not shown: {GENERATIONS - ancestry.ANCESTORS_MAX} versions further upstream." in text
        assert "reachable member" not in text
        assert "not stored on this node" not in text
        # Of a short one every version is shown, and nothing is said of more.
        text = text_of(north.core, made[cli_lineage.DETAILED_VERSIONS_MAX - 1])
        assert text.count("  written ") == cli_lineage.DETAILED_VERSIONS_MAX
        assert "further upstream" not in text


async def test_lineage_pagination_returns_each_version_once(autojump_clock: trio.testing.MockClock) -> None:
    world = MemoryCoalition()
    async with run_virtual_nodes(world) as nodes:
        north = nodes[NORTH]
        made = await chain(north, world, 250)
        page = api_listings.get_filtered_lineage(north.core, made[-1], ListFilter(asset="plain/*"))
        assert (len(page["actuations"]), page["left_out"], page["complete"]) == (200, 50, False)
        rest = api_listings.get_filtered_lineage(
            north.core, made[-1], ListFilter(asset="plain/*", before=page["next"])
        )
        assert (len(rest["actuations"]), rest["left_out"], rest["next"]) == (50, 0, "")
        found = [row["actuation"] for row in (*page["actuations"], *rest["actuations"])]
        assert found == [each.hex() for each in reversed(made)]
        for nothing in ({"asset": "x"}, {"outcome": "restrict"}, {"member": SOUTH}, {"data_class": "x"}):
            assert (
                api_listings.get_filtered_lineage(north.core, made[-1], ListFilter(**nothing))["actuations"]
                == []
            )
