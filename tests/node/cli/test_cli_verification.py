"""Tests the `comity verification` commands, which record the result of checking a version."""

from __future__ import annotations

from pathlib import Path

from api_calls import build_step_request, materialize_output, run_solo_node, submit_step
from audit_scenario import run_cli
from in_process_nodes import InProcessNode
from memory_coalition import NORTH

A = f"{NORTH}/plain/a"


async def versions(house: InProcessNode, *contents: bytes) -> None:
    for number, content in enumerate(contents):
        form = build_step_request("plain/a", run=f"run-{number}")
        form.outputs[0] = type(form.outputs[0])("plain/a", media_type="text/csv", reversible=True)
        await materialize_output(house, await submit_step(house, form), content)


async def test_failed_content_verification_rolls_back_to_previous_version(place: Path) -> None:
    async with run_solo_node(place) as house:
        await versions(house, b"first", b"second")
        file = place / "a.csv"
        file.write_bytes(b"second")
        right = await run_cli(house, "verification", "publish", "plain/a", "--file", file)
        assert right.output.startswith(f"Confirmed {A}, ")
        file.write_bytes(b"changed")
        # The file may be another one than that of the version: nothing is said of the version by that.
        for _ in range(2):
            others = await run_cli(house, "verification", "publish", "plain/a", "--file", file, status=1)
            assert "Nothing was published" in others.output
        untouched = (await run_cli(house, "verification", "list", "plain/a", "--json")).json
        assert (untouched["generation"], untouched["state"]) == (2, "promoted")
        wrong = await run_cli(
            house, "verification", "publish", "plain/a", "--failed", "--file", file, status=1
        )
        assert "content_changed: " in wrong.output
        assert "The version is invalidated" in wrong.output
        listed = (await run_cli(house, "verification", "list", "plain/a", "--json")).json
        assert (listed["generation"], listed["said"]) == (1, [])
        shown = (await run_cli(house, "lineage", "show", "plain/a", "--json")).json
        assert shown["actuations"][0]["generation"] == 1


async def test_verification_can_be_listed_and_withdrawn(place: Path) -> None:
    async with run_solo_node(place) as house:
        await versions(house, b"first")
        words = ("verification", "publish", "plain/a", "--failed", "--check", "row_count_wrong", "--json")
        said = (await run_cli(house, *words)).json
        assert (said["asset"], said["outcome"], said["counts"]) == (A, "failed", True)
        listed = await run_cli(house, "verification", "list", said["actuation"])
        assert "generation 1" in listed.output
        assert "quarantined" in listed.output
        assert "row_count_wrong" in listed.output
        told = await run_cli(house, "lineage", "show", said["actuation"])
        assert "quarantined: must not be used (actuation_quarantined, verification_failed" in told.output
        back = [
            (await run_cli(house, "verification", "withdraw", said["verification"][:16], "--json")).json
            for _ in (1, 2)
        ]
        assert back[0] == back[1]
        again = (await run_cli(house, "verification", "list", said["actuation"], "--json")).json
        rows = {row["kind"]: (row["counts"], row["withdrawn"]) for row in again["said"]}
        assert rows == {"verification": (False, True), "actuation": (True, False)}


MISTAKES = [
    (("publish", "plain/a"), "--file"),
    (("publish", "plain/a", "--failed", "--passed"), "cannot be used together"),
    (
        ("publish", "plain/a", "--failed", "--check", "No Code!"),
        "No Code!' is not a valid code. Use up to 64 lowercase letters",
    ),
    (("publish", "plain/a", "--file", "/no/such/file"), "/no/such/file"),
    (("publish", "plain/none", "--failed"), "no materialization record"),
    (("list", "plain/none"), "no materialization record"),
    (("withdraw", "00" * 32), "no verification with the ID 000000"),
]


async def test_invalid_arguments_produce_specific_errors(place: Path) -> None:
    async with run_solo_node(place) as house:
        await versions(house, b"first")
        for words, problem in MISTAKES:
            refused = await run_cli(house, "verification", *words, status=None)
            assert refused.status in (1, 2), words
            assert problem in refused.errors, words
