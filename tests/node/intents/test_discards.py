"""Tests that a version that was staged but not committed is recorded, and is never treated as lineage."""

from __future__ import annotations

import dataclasses
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from api_calls import build_step_request, materialize_output, run_solo_node, submit_step
from comity.node.client import (
    CodedReason,
    DiscardRequest,
    InvalidRequestError,
    NodeClient,
    NodeError,
    NotPermittedError,
    ReadRequest,
    StartRequest,
    StepResponse,
)
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity
from in_process_nodes import InProcessNode
from memory_coalition import NORTH

ASSET = f"{NORTH}/plain/a"
CONTENT = b"more than is permitted"
WHY = CodedReason(
    "staged_column_not_permitted", {"column": "inst"}, message="it has a column that is not permitted"
)


async def start_step(node: InProcessNode) -> tuple[StepResponse, DiscardRequest]:
    response = await submit_step(node, build_step_request("plain/a"))
    started = await node.call_api(partial(NodeClient.start_output, form=StartRequest(response.intent, ASSET)))
    digest = sha256(CONTENT).hex()
    return response, DiscardRequest(
        response.intent, started.start, ASSET, digest, len(CONTENT), "text/csv", [WHY]
    )


async def record_discard(node: InProcessNode, request: DiscardRequest) -> Any:
    return await node.call_api(partial(NodeClient.record_discard, form=request))


@pytest.mark.slow
async def test_discarded_version_is_recorded_with_reason(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        response, request = await start_step(node)
        discard_response = await record_discard(node, request)
        staged = await node.call_api(lambda client: client.get_record(discard_response.actuation), "reader")
        assert (staged["header"]["outcome"], staged["body"]["content"]["size"]) == ("staged", len(CONTENT))
        failed = await node.call_api(
            lambda client: client.get_record(discard_response.verification), "reader"
        )
        assert (failed["header"]["outcome"], failed["header"]["subject"]) == (
            "failed",
            [discard_response.actuation],
        )
        assert [check["code"] for check in failed["body"]["checks"]] == ["staged_column_not_permitted"]
        # It is nobody's lineage: not read, no head, and the permit is still good for another attempt.
        read = ReadRequest("", ASSET, request.digest, request.size)
        assert not (await node.call_api(partial(NodeClient.verify_input, form=read))).admitted
        second_response = await submit_step(node, build_step_request("plain/a"))
        assert second_response.intent == response.intent
        await materialize_output(node, second_response, b"within")
        lineage = await node.call_api(lambda client: client.get_lineage(ASSET), "reader")
        assert discard_response.actuation not in str(lineage)


async def test_why_explains_reason_for_discard(temp_dir: Path) -> None:
    """Of the run, of the asset and of the intent."""
    async with run_solo_node(temp_dir) as node:
        response, request = await start_step(node)
        await record_discard(node, request)
        for what in ("run-1", "plain/a", response.intent):
            result = await trio.to_thread.run_sync(partial(run_comity, "why", what, "--home", node.home.path))
            assert "plain/a failed after it was permitted: its result was discarded" in result.output
            assert "by run run-1; the staged result was discarded" in result.output
            assert "discarded because staged_column_not_permitted (column inst)" in result.output
            assert "included a column that its permit does not allow" in result.output
            assert "Write only the permitted columns" in result.output


async def test_committed_version_cannot_be_discarded(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        response, request = await start_step(node)
        await materialize_output(node, response, b"within")
        with pytest.raises(NotPermittedError) as caught:
            await record_discard(node, request)
        assert caught.value.code == "permit_used"


async def test_rejects_invalid_discard_request(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        _, request = await start_step(node)
        for changes, code in (
            ({"start": "00" * 32}, "start_unknown"),
            ({"asset": f"{NORTH}/plain/b"}, "start_unknown"),
            ({"digest": "short"}, "form_invalid"),
            ({"causes": [CodedReason("No Code!")]}, "form_invalid"),
            ({"media_type": "y" * 300}, "actuation_unwritable"),
        ):
            with pytest.raises(InvalidRequestError if code == "form_invalid" else NodeError) as caught:
                await record_discard(node, dataclasses.replace(request, **changes))
            assert caught.value.code == code, changes


@pytest.mark.slow
async def test_discard_reasons_are_truncated_to_record_limit(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        _, request = await start_step(node)
        causes = [CodedReason("staged_column_not_permitted", {"number": n}) for n in range(200)]
        discard_response = await record_discard(node, dataclasses.replace(request, causes=causes))
        failed = await node.call_api(
            lambda client: client.get_record(discard_response.verification), "reader"
        )
        assert len(failed["body"]["checks"]) == 64
