"""Tests that an intent with many partitions is drafted with few queries, because votes are blocked meanwhile."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any, cast

import pytest

from comity.node.client import OutputSpec
from comity.node.client.problems import RequestRefusedError
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.intents.drafting.drafts import draft_intent
from comity.node.store.head_names import ALL_PREVIEWS, build_head_name
from comity.node.store.queries import Store
from comity.node.store.rows import Head
from comity.protocol.bodies.execution import Intent, OutputPartition
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.identifiers import sha256
from core_steps import build_step_defaults, build_step_request
from memory_coalition import INSTITUTE, MemoryCoalition
from virtual_time_nodes import create_standalone_core


def test_draft_finds_previous_version_of_each_partition_in_few_queries(tmp_path: Path) -> None:
    names = [f"{number:03}" for number in range(500)]
    queries = list[str]()
    outputs = [OutputSpec("plain/a", name, reversible=name != "007") for name in reversed(names)]
    coalition = MemoryCoalition()
    with closing(Store(tmp_path / "store.sqlite3")) as store:
        core = create_standalone_core(coalition, INSTITUTE, cast("Any", store))
        defaults = build_step_defaults(coalition, INSTITUTE)
        asset = resolve_asset_id(core, "plain/a")
        with store.open_batch():
            for name in names[2:]:
                store.advance_head(Head(core.coalition, asset, name, int(name), sha256(name.encode())))
            store.advance_head(
                Head(core.coalition, build_head_name(asset, ALL_PREVIEWS), "001", 8, bytes(32))
            )
        store._reader.set_trace_callback(queries.append)
        intent = decode_body(
            draft_intent(core, build_step_request("plain/a", outputs=outputs), defaults).intent, Intent
        )
        assert 0 < len(queries) < 50
        with pytest.raises(RequestRefusedError, match="partition 'xxx"):
            draft_intent(
                core,
                build_step_request("plain/a", outputs=[*outputs, OutputSpec("plain/a", "x" * 256)]),
                defaults,
            )
    items = [OutputPartition(generation=1, partition="000"), OutputPartition(generation=9, partition="001")]
    items += [
        OutputPartition(generation=int(name) + 1, partition=name, previous=sha256(name.encode()))
        for name in names[2:]
    ]
    assert [list(group.items) for group in intent.classes] == [[items[7]], items[:7] + items[8:]]
