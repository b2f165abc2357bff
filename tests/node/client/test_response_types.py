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
async def test_responses_have_exactly_the_declared_fields(place: Path) -> None:
    async with run_solo_node(place) as house:
        wrong, made = await materialize_and_invalidate(house)
        await submit_step(house, build_step_request("pooled", run="run-3", wait_s=UNTIL_SETTLED_S))
        asked: dict[str, tuple[str, ...]] = {
            **dict.fromkeys(READ_METHODS, ()),
            "get_intent": (made.intent,),
            "get_decision": (made.permit,),
            "get_evaluation_traces": (made.intent,),
            "get_lineage": ("plain/a",),
            "list_asset_uses": ("plain/a",),
            "list_derived_assets": ("plain/a",),
            "get_explanation": (f"{NORTH}/plain/a",),
            "list_version_reports": ("plain/a",),
            "get_departure_impact": (NORTH,),
            "find_records_by_prefix": (wrong.intent[:8],),
            "get_record": (wrong.permit,),
        }

        def ask(client: Any) -> dict[str, Any]:
            return {method: getattr(client, method)(*words) for method, words in asked.items()}

        answers = await house.call_api(ask, "reader")
        answers["list_withheld_rows"] = await house.call_api(
            lambda client: client.list_withheld_rows(), "operator"
        )
    assert {
        method: found for method, said in answers.items() if (found := find_type_mismatches(method, said))
    } == {}
    empty = {method for method, said in answers.items() if not said}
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
