"""Tests asset and column names with non-ASCII characters, spaces, and line breaks, from the step to the record."""

from __future__ import annotations

from functools import partial
from operator import methodcaller
from pathlib import Path

import pytest
import trio

from api_calls import build_step_request, run_solo_node, submit_step
from comity.node.client import CodedReason, DiscardRequest, MaterializationRequest, OutputSpec, StartRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.derived_state.record_limits import require_within_limits
from comity.node.messages.escaping import escape_invisible
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity
from memory_coalition import NORTH, MemoryCoalition

ASSET = "plain/Größe der Praxis"
QUESTION = "How often do you eat fish?\nIn a usual week"
COLUMNS = [QUESTION, "количество", QUESTION * 20]


@pytest.mark.slow
async def test_unicode_names_round_trip_through_records(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        outputs = [OutputSpec(ASSET, columns=COLUMNS, media_type="text/csv")]
        response = await submit_step(node, build_step_request(ASSET, outputs=outputs))
        assert response.outcome == "execute", response
        (permitted,) = response.outputs
        assert permitted.columns == COLUMNS
        assert permitted.asset.isascii()
        assert escape_invisible(permitted.asset).endswith(f"/{ASSET}")
        start_response = await node.call_api(
            lambda client: client.start_output(StartRequest(response.intent, ASSET))
        )
        digest = sha256(b"made").hex()
        request = MaterializationRequest(
            response.intent, start_response.start, ASSET, digest, 4, "text/csv", columns=COLUMNS
        )
        recorded = (await node.call_api(lambda client: client.record_materialization(request))).actuation
        record = await node.call_api(methodcaller("get_record", recorded), "reader")
        assert record["body"]["content"]["columns"] == [name.replace("\n", "_x000A_") for name in COLUMNS]

        # With --json people's names are printed, too, and every command takes them.
        show = partial(run_comity, "lineage", "show", ASSET, "--json", "--home", node.home.path)
        assert (await trio.to_thread.run_sync(show)).json["asset"] == f"{NORTH}/{ASSET}"

        # A reason may name the column, too. It is shortened.
        second_response = await submit_step(node, build_step_request(ASSET, outputs=outputs, run="run-2"))
        start_response = await node.call_api(
            lambda client: client.start_output(StartRequest(second_response.intent, ASSET))
        )
        why = [CodedReason("staged_column_not_permitted", {"column": COLUMNS[2]})]
        staged = DiscardRequest(
            second_response.intent, start_response.start, ASSET, digest, 4, "text/csv", why
        )
        verification_id = (await node.call_api(lambda client: client.record_discard(staged))).verification
        (reason,) = (await node.call_api(methodcaller("get_record", verification_id), "reader"))["body"][
            "checks"
        ]
        assert reason["parameters"]["column"] == COLUMNS[2].replace("\n", "_x000A_")[:255]


def test_first_edition_rejects_long_column_name_and_suggests_upgrade() -> None:
    coalition = MemoryCoalition()
    intent = decode_body(coalition[NORTH].intent("plain/a", columns=[QUESTION.replace("\n", " ") * 7]))
    require_within_limits(intent, Edition.SECOND)
    with pytest.raises(
        RequestRefusedError, match=r"column name has 294 characters, but .* limit is 255"
    ) as raised:
        require_within_limits(intent, Edition.FIRST)
    assert "comity coalition upgrade" in raised.value.hint
