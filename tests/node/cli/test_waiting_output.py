"""Tests the output of `comity waiting` for an intent that is waiting for members' votes."""

from __future__ import annotations

from typing import Any

from rich.console import Console

from comity.libraries.phrases import format_count
from comity.node.cli.decisions.intent_output import format_asset_partitions, print_waiting_intents
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH

ROW: dict[str, Any] = {
    "intent": "ab" * 32,
    "member": NORTH,
    "standing": "held",
    "own_vote": "",
    "requester": f"spiffe://{NORTH}/automation/dagster",
    "purpose": "care",
    "realm": "preview/trial",
    "run": "run-1",
    "job": "study",
    "step": "a",
    "assets": [{"asset": "plain/a", "partitions": [""], "generations": [2], "items": 1}],
    "inputs_differ": [],
    "inputs_differ_more": 0,
    "at": 1_800_000_000,
    "causes": [],
    "needs": [],
    "votes": {NORTH: "execute", BOARD: "refuse", SOUTH: "silent", INSTITUTE: "starting"},
    "goes_on_by_itself": True,
}


def capture_output(member: str) -> str:
    out = Console(width=200, record=True, color_system=None)
    with out.capture() as capture:
        print_waiting_intents(out, [ROW], member)
    return capture.get()


def test_held_intent_lists_members_that_did_not_vote_and_why() -> None:
    text = capture_output(NORTH)
    assert f"no response from: {SOUTH}\n" in text
    assert f"did not vote: {INSTITUTE} (starting)\n" in text
    assert BOARD not in text
    assert "resumes automatically" in text


def test_entry_shows_requester_and_outputs() -> None:
    text = capture_output(NORTH)
    assert text.startswith("plain/a generation 2: held since 2027-01-15T08:00")
    assert f"intent {ROW['intent']}\n" in text
    assert (
        f"by spiffe://{NORTH}/automation/dagster, for care, in preview/trial, job study, run run-1, step a\n"
        in text
    )
    assert "unlike" not in text


def test_partner_intent_omits_voter_details() -> None:
    text = capture_output(SOUTH)
    assert "no response from" not in text
    assert "did not vote" not in text


def test_asset_list_is_unambiguous_when_names_contain_spaces() -> None:
    rows: list[Any] = [
        {"asset": f"{NORTH}/{name}", "partitions": parts, "generations": [1], "items": len(parts)}
        for name, parts in (("daily trips", [""]), ("b", ["x", "y"]))
    ]
    assert format_asset_partitions(rows) == f"{NORTH}/daily trips, {NORTH}/b@x,y"
    many_rows: list[Any] = [rows[0] | {"asset": f"{NORTH}/{number:02}"} for number in range(18)]
    assert format_asset_partitions(many_rows) == f"{NORTH}/00, {NORTH}/01 and 16 more"
    # The asset that somebody looks for is not among those that are left out.
    assert format_asset_partitions(many_rows, "*/17") == f"{NORTH}/17, {NORTH}/00 and 16 more"
    assert format_asset_partitions(many_rows[:3]) == f"{NORTH}/00, {NORTH}/01, {NORTH}/02"
    assert [format_count(number, "row") for number in (0, 1, 2)] == ["0 rows", "1 row", "2 rows"]
