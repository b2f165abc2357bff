"""Tests how lineage commands resolve asset names and display adopted versions."""

from __future__ import annotations

from typing import Any

import pytest

from comity.node.cli.provenance.lineage import print_lineage
from comity.node.cli.terminal.output import Console
from comity.node.client.problems import RequestRefusedError
from comity.node.derived_state.record_lookup import resolve_record_id
from comity.node.store.rows import Head
from memory_coalition import NORTH, MemoryCoalition
from virtual_time_nodes import create_standalone_core


def test_target_resolves_partition_suffix_and_suggests_similar_asset() -> None:
    core = create_standalone_core(MemoryCoalition(), NORTH)
    versions_by_day = {day: bytes([number]) * 32 for number, day in enumerate(("2026-12-01", "2026-12-02"))}
    for day, actuation in versions_by_day.items():
        core.store.advance_head(Head(core.coalition, f"{NORTH}/plain/a", day, 1, actuation))
    assert {day: resolve_record_id(core, f"plain/a@{day}") for day in versions_by_day} == versions_by_day
    core.store.advance_head(Head(core.coalition, f"{NORTH}/monthly_counts", "", 1, bytes(32)))
    with pytest.raises(RequestRefusedError) as refused:
        resolve_record_id(core, "montly_counts")
    assert refused.value.hint == f"Did you mean {NORTH}/monthly_counts?"


@pytest.mark.parametrize("adopted", [True, False])
def test_adopted_version_is_shown_with_unknown_origin(
    capsys: pytest.CaptureFixture[str], *, adopted: bool
) -> None:
    version: Any = {
        "actuation": "aa",
        "asset": "plain/a",
        "partition": "",
        "made_at": 1_800_000_000,
        "member": NORTH,
        "adopted": adopted,
        "generation": 1,
        "bound": True,
        "rows": 1,
        "size": 1,
        "digest": "bb",
        "media_type": "text/csv",
        "permit": "cc",
        "inputs": [],
        "against": [],
    }
    lineage: Any = {
        "target": "aa",
        "actuations": [version],
        "missing": [],
        "left_out": 0,
        "gaps": [],
        "audit_mode_sources": [],
        "may_be_overwritten": False,
    }
    print_lineage(Console(), lineage)
    text = capsys.readouterr().out
    assert ("  adopted 20" in text, "  written 20" in text) == (adopted, not adopted)
    assert ("its origin is unknown" in text) == adopted
