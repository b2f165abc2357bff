"""Tests that the node's responses to the reader role match the types that the client declares."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from api_calls import build_step_request, materialize_and_invalidate, run_solo_node, submit_step
from memory_coalition import NORTH
from node_barrier import UNTIL_SETTLED_S
from response_types import READ_METHODS, find_type_mismatches


@pytest.mark.slow
async def test_responses_have_exactly_the_declared_fields(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        first_response, second_response = await materialize_and_invalidate(node)
        await submit_step(node, build_step_request("pooled", run="run-3", wait_s=UNTIL_SETTLED_S))
        calls: dict[str, tuple[str, ...]] = {
            **dict.fromkeys(READ_METHODS, ()),
            "get_intent": (second_response.intent,),
            "get_decision": (second_response.permit,),
            "get_evaluation_traces": (second_response.intent,),
            "get_lineage": ("plain/a",),
            "list_asset_uses": ("plain/a",),
            "list_derived_assets": ("plain/a",),
            "get_explanation": (f"{NORTH}/plain/a",),
            "list_version_reports": ("plain/a",),
            "get_departure_impact": (NORTH,),
            "find_records_by_prefix": (first_response.intent[:8],),
            "get_record": (first_response.permit,),
        }

        def call_all(client: Any) -> dict[str, Any]:
            return {method: getattr(client, method)(*arguments) for method, arguments in calls.items()}

        responses = await node.call_api(call_all, "reader")
        responses["list_withheld_rows"] = await node.call_api(
            lambda client: client.list_withheld_rows(), "operator"
        )
    assert {
        method: mismatches
        for method, response in responses.items()
        if (mismatches := find_type_mismatches(method, response))
    } == {}
    empty = {method for method, response in responses.items() if not response}
    assert empty == {
        "list_revocations",
        "list_transitions",
        "list_owner_policies",
        "list_releases",
        "list_proposals",
        "list_code_statements",
    }


def test_type_check_detects_extra_missing_and_mistyped_fields() -> None:
    row = {"id": "ab", "kind": "intent"}
    assert find_type_mismatches("find_records_by_prefix", [row]) == []
    assert len(find_type_mismatches("find_records_by_prefix", [row | {"more": 1}])) == 1
    assert len(find_type_mismatches("find_records_by_prefix", [{"id": "ab"}])) == 1
    assert len(find_type_mismatches("find_records_by_prefix", [row | {"kind": 1}])) == 1
