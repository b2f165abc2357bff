"""Tests which inspection results a node accepts, and how long they apply."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from api_calls import build_step_request, materialize_output, run_solo_node, submit_step
from comity.node.client import NodeClient, NodeError, StartRequest
from comity.node.client.adoption_schemas import InspectionResult
from comity.node.client.step_schemas import FailureRequest
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.client.stored_data_schemas import PartitionName
from comity.node.intents.execution import inspection_results
from in_process_nodes import InProcessNode
from worker_host import run_worker_host

IGNORED = [PartitionName("plain/a")]


async def write_version(node: InProcessNode, asset: str, run: str = "run-1") -> str:
    await materialize_output(node, await submit_step(node, build_step_request(asset, run=run)), run.encode())
    return (await node.call_api(lambda client: client.get_explanation(asset), "reader"))["actuation"]


async def start_write(node: InProcessNode, asset: str, run: str) -> str:
    step = await submit_step(node, build_step_request(asset, run=run))
    await node.call_api(lambda client: client.start_output(StartRequest(step.intent, asset)))
    return step.intent


async def report_inspection(node: InProcessNode, *results: InspectionResult) -> list[PartitionName]:
    return await node.call_api(lambda client: StoredDataClient(client).report_inspections(results))


async def test_ignores_results_that_overlap_a_write(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_solo_node(temp_dir) as node:
        unrecorded = InspectionResult("plain/a", "violates")
        assert await report_inspection(node, unrecorded) == []
        await start_write(node, "plain/a", "run-0")
        assert await report_inspection(node, unrecorded) == IGNORED
        first = InspectionResult("plain/a", "matches", actuation=await write_version(node, "plain/a"))
        assert await report_inspection(node, first, unrecorded) == IGNORED
        second = InspectionResult(
            "plain/a", "changed", actuation=await write_version(node, "plain/a", "run-2")
        )
        assert await report_inspection(node, first) == IGNORED
        assert await report_inspection(node, second) == []

        intent = await start_write(node, "plain/a", "run-3")
        assert await report_inspection(node, second) == IGNORED
        await node.call_api(lambda client: client.report_failure(FailureRequest(intent, "run-3")))
        assert await report_inspection(node, second) == []

        await start_write(node, "plain/a", "run-4")
        assert await report_inspection(node, second) == IGNORED
        monkeypatch.setattr(inspection_results, "WRITE_DURATION_MAX_S", -1)
        assert await report_inspection(node, second) == []


@pytest.mark.slow
async def test_worker_reports_only_within_its_scope(temp_dir: Path) -> None:
    async with run_worker_host(temp_dir) as host:
        client = NodeClient.from_worker_access(await host.issue("etl", "plain/a", "scratch"))

        async def report_as_worker(result: InspectionResult, realm: str = "") -> object:
            reporter = StoredDataClient(client)
            reporter.realm = realm
            try:
                return await trio.to_thread.run_sync(reporter.report_inspections, [result])
            except NodeError as exc:
                return exc.code

        assert await report_as_worker(InspectionResult("plain/a", "violates")) == []
        assert await report_as_worker(InspectionResult("scratch", "violates")) == [PartitionName("scratch")]
        assert await report_as_worker(InspectionResult("plain/b", "violates")) == "outside_of_token"
        assert (
            await report_as_worker(InspectionResult("plain/a", "violates"), "preview/x") == "outside_of_token"
        )
        assert await report_as_worker(InspectionResult("plain/a", "violates", "x" * 5_000)) == "form_invalid"
        assert (
            await report_as_worker(InspectionResult("plain/a", "violates", actuation="x")) == "form_invalid"
        )


@pytest.mark.slow
async def test_worker_neither_opens_nor_closes_a_gap(temp_dir: Path) -> None:
    async with run_worker_host(temp_dir) as host:
        worker = StoredDataClient(NodeClient.from_worker_access(await host.issue("etl", "plain/a")))
        version = await write_version(host.node, "plain/a")
        changed = InspectionResult("plain/a", "changed", actuation=version, is_overwritten=True)
        matches = InspectionResult("plain/a", "matches", actuation=version)

        async def has_gap() -> bool:
            return bool(
                (await host.node.call_api(lambda client: client.get_explanation("plain/a"), "reader"))["gaps"]
            )

        await trio.to_thread.run_sync(worker.report_inspections, [changed])
        assert not await has_gap()
        await report_inspection(host.node, changed)
        await trio.to_thread.run_sync(worker.report_inspections, [matches])
        assert await has_gap()
        await report_inspection(host.node, matches)
        assert not await has_gap()
