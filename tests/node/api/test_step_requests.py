"""Tests how a node fetches the latest input versions from its partners before evaluating a step or a run."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
import trio

from comity.node.api.step_requests import (
    KNOWN_HEAD_TIMEOUT_S,
    UNKNOWN_HEAD_TIMEOUT_S,
    InputPartition,
    fetch_latest_versions,
    prefetch_step_inputs,
)
from comity.node.client.step_schemas import InputSpec, OutputSpec, StepRequest
from comity.protocol.serialization.identifiers import PRODUCTION, sha256
from memory_coalition import INSTITUTE, NORTH, SOUTH, MemoryCoalition
from memory_network import MemoryNetwork
from virtual_time_nodes import TrioClock, VirtualTimeNode


class FakePartners:
    """The part of a service that asks writers. One of them is connected, and never answers."""

    def __init__(self, silent_partner: str) -> None:
        self.silent = silent_partner
        self.queried_nodes: list[str] = []

    async def fetch_head(self, asset: str, partition: str, realm: str) -> None:
        self.queried_nodes.append(f"{asset}@{partition}")
        if asset.startswith(self.silent):
            await trio.sleep_forever()


async def test_unresponsive_writer_costs_only_one_timeout(autojump_clock: object) -> None:
    partners: Any = FakePartners(NORTH)
    slots = [
        InputPartition(f"{member}/released", str(day), PRODUCTION, known=member == SOUTH)
        for member in (NORTH, SOUTH)
        for day in range(400)
    ]
    start_time = trio.current_time()
    await fetch_latest_versions(partners, slots)
    assert trio.current_time() - start_time == UNKNOWN_HEAD_TIMEOUT_S > KNOWN_HEAD_TIMEOUT_S
    assert sum(node_name.startswith(SOUTH) for node_name in partners.queried_nodes) == 400
    assert sum(node_name.startswith(NORTH) for node_name in partners.queried_nodes) < 400


async def test_input_shared_by_steps_is_fetched_once(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    coalition = MemoryCoalition()
    partners = FakePartners("nobody")
    node = VirtualTimeNode(coalition[INSTITUTE], MemoryNetwork(Random(1)), TrioClock())
    node.core.admit_records(coalition.common)
    node.core.drain_outbox()
    monkeypatch.setattr(node.service, "fetch_head", partners.fetch_head)

    def build_request(number: int) -> StepRequest:
        read = [InputSpec(f"{NORTH}/released"), InputSpec(f"{SOUTH}/released", f"day-{number % 2}")]
        outputs = [OutputSpec(f"plain/{number}")]
        return StepRequest("dagster", "run-1", f"s{number}", "job", sha256(b"code").hex(), outputs, read)

    await prefetch_step_inputs(node.service, *map(build_request, range(40)))
    assert sorted(partners.queried_nodes) == [
        f"{NORTH}/released@",
        f"{SOUTH}/released@day-0",
        f"{SOUTH}/released@day-1",
    ]
