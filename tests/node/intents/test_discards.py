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


async def begun(house: InProcessNode) -> tuple[StepResponse, DiscardRequest]:
    answer = await submit_step(house, build_step_request("plain/a"))
    started = await house.call_api(partial(NodeClient.start_output, form=StartRequest(answer.intent, ASSET)))
    digest = sha256(CONTENT).hex()
    return answer, DiscardRequest(
        answer.intent, started.start, ASSET, digest, len(CONTENT), "text/csv", [WHY]
    )


async def discard(house: InProcessNode, form: DiscardRequest) -> Any:
    return await house.call_api(partial(NodeClient.record_discard, form=form))


@pytest.mark.slow
async def test_discarded_version_is_recorded_with_reason(place: Path) -> None:
    async with run_solo_node(place) as house:
        answer, form = await begun(house)
        said = await discard(house, form)
        staged = await house.call_api(lambda client: client.get_record(said.actuation), "reader")
        assert (staged["header"]["outcome"], staged["body"]["content"]["size"]) == ("staged", len(CONTENT))
        failed = await house.call_api(lambda client: client.get_record(said.verification), "reader")
        assert (failed["header"]["outcome"], failed["header"]["subject"]) == ("failed", [said.actuation])
        assert [check["code"] for check in failed["body"]["checks"]] == ["staged_column_not_permitted"]
        # It is nobody's lineage: not read, no head, and the permit is still good for another attempt.
        read = ReadRequest("", ASSET, form.digest, form.size)
        assert not (await house.call_api(partial(NodeClient.verify_input, form=read))).admitted
        again = await submit_step(house, build_step_request("plain/a"))
        assert again.intent == answer.intent
        await materialize_output(house, again, b"within")
        lineage = await house.call_api(lambda client: client.get_lineage(ASSET), "reader")
        assert said.actuation not in str(lineage)


async def test_why_explains_reason_for_discard(place: Path) -> None:
    """Of the run, of the asset and of the intent."""
    async with run_solo_node(place) as house:
        answer, form = await begun(house)
        await discard(house, form)
        for what in ("run-1", "plain/a", answer.intent):
            said = await trio.to_thread.run_sync(partial(run_comity, "why", what, "--home", house.home.path))
            assert "plain/a failed after it was permitted: its result was discarded" in said.output
            assert "by run run-1; the staged result was discarded" in said.output
            assert "discarded because staged_column_not_permitted (column inst)" in said.output
            assert "included a column that its permit does not allow" in said.output
            assert "Write only the permitted columns" in said.output


async def test_committed_version_cannot_be_discarded(place: Path) -> None:
    async with run_solo_node(place) as house:
        answer, form = await begun(house)
        await materialize_output(house, answer, b"within")
        with pytest.raises(NotPermittedError) as caught:
            await discard(house, form)
        assert caught.value.code == "permit_used"


async def test_rejects_invalid_discard_request(place: Path) -> None:
    async with run_solo_node(place) as house:
        _, form = await begun(house)
        for changes, code in (
            ({"start": "00" * 32}, "start_unknown"),
            ({"asset": f"{NORTH}/plain/b"}, "start_unknown"),
            ({"digest": "short"}, "form_invalid"),
            ({"causes": [CodedReason("No Code!")]}, "form_invalid"),
            ({"media_type": "y" * 300}, "actuation_unwritable"),
        ):
            with pytest.raises(InvalidRequestError if code == "form_invalid" else NodeError) as caught:
                await discard(house, dataclasses.replace(form, **changes))
            assert caught.value.code == code, changes


@pytest.mark.slow
async def test_discard_reasons_are_truncated_to_record_limit(place: Path) -> None:
    async with run_solo_node(place) as house:
        _, form = await begun(house)
        causes = [CodedReason("staged_column_not_permitted", {"number": n}) for n in range(200)]
        said = await discard(house, dataclasses.replace(form, causes=causes))
        failed = await house.call_api(lambda client: client.get_record(said.verification), "reader")
        assert len(failed["body"]["checks"]) == 64
