"""Tests reading and displaying the lineage of an asset with thousands of chained versions."""

from __future__ import annotations

import io
from contextlib import redirect_stdout

import msgspec
import pytest
import trio.testing

from comity.node.cli.provenance import lineage as cli_lineage
from comity.node.cli.terminal.output import Console
from comity.node.client.list_filters import ListFilter
from comity.node.core.core import CoalitionCore
from comity.node.views import api_listings
from comity.node.views import lineage as lineage_views
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, run_virtual_nodes

pytestmark = pytest.mark.slow

GENERATIONS = 2_500


async def create_chain(node: VirtualTimeNode, coalition: MemoryCoalition, count: int) -> list[bytes]:
    """One version that was made, and many that say to be made from the one before. Returns their ids."""
    await record_first_output(
        node, await submit_and_wait(node, coalition, build_step_request("plain/a")), b"x"
    )
    (head,) = node.store.list_heads(f"{NORTH}/plain/a")
    first = node.core.record_set.get(head.actuation)
    assert first is not None
    records = [first.record]
    for number in range(1, count):
        body = msgspec.structs.replace(
            first.body, inputs=(records[-1].id,), previous=records[-1].id, generation=number + 1
        )
        written = coalition[NORTH].node.create_record(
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


def render_lineage(core: CoalitionCore, target: bytes) -> str:
    out = io.StringIO()
    with redirect_stdout(out):
        cli_lineage.print_lineage(Console(), lineage_views.build_lineage(core, target))
    return out.getvalue()


async def test_lineage_with_thousands_of_versions_is_summarized(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        versions = await create_chain(north, coalition, GENERATIONS)
        target = versions[-1]
        # Others are answered between the parts in which it is read.
        parts = sum(1 for _ in lineage_views.prefetch_dependencies(north.core, target))
        assert parts == (GENERATIONS + 9) // lineage_views.READ_BATCH_SIZE
        assert lineage_views.find_missing_ancestors(north.core, target) == ()
        text = render_lineage(north.core, target)
        assert text.count("  written ") == cli_lineage.DETAILED_VERSIONS_MAX
        assert len(text) < 100_000
        assert max(map(len, text.splitlines())) < 200
        omitted_count = lineage_views.ANCESTORS_MAX - cli_lineage.DETAILED_VERSIONS_MAX
        assert (
            f"Showing the nearest {cli_lineage.DETAILED_VERSIONS_MAX} versions. "
            f"To list the {omitted_count} further upstream" in text
        )
        assert f"  {NORTH}/plain/a: {omitted_count}, written " in text
        assert f"Not shown: {GENERATIONS - lineage_views.ANCESTORS_MAX} versions further upstream." in text
        assert "reachable member" not in text
        assert "not stored on this node" not in text
        # Of a short one every version is shown, and nothing is said of more.
        text = render_lineage(north.core, versions[cli_lineage.DETAILED_VERSIONS_MAX - 1])
        assert text.count("  written ") == cli_lineage.DETAILED_VERSIONS_MAX
        assert "further upstream" not in text


async def test_lineage_pagination_returns_each_version_once(autojump_clock: trio.testing.MockClock) -> None:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        versions = await create_chain(north, coalition, 250)
        page = api_listings.get_filtered_lineage(north.core, versions[-1], ListFilter(asset="plain/*"))
        assert (len(page["actuations"]), page["left_out"], page["complete"]) == (200, 50, False)
        rest = api_listings.get_filtered_lineage(
            north.core, versions[-1], ListFilter(asset="plain/*", before=page["next"])
        )
        assert (len(rest["actuations"]), rest["left_out"], rest["next"]) == (50, 0, "")
        version_ids = [row["actuation"] for row in (*page["actuations"], *rest["actuations"])]
        assert version_ids == [version.hex() for version in reversed(versions)]
        for empty_filter in ({"asset": "x"}, {"outcome": "restrict"}, {"member": SOUTH}, {"data_class": "x"}):
            assert (
                api_listings.get_filtered_lineage(north.core, versions[-1], ListFilter(**empty_filter))[
                    "actuations"
                ]
                == []
            )
