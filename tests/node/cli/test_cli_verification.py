"""Tests the `comity verification` commands, which record the result of checking a version."""

from __future__ import annotations

from pathlib import Path

from api_calls import build_step_request, materialize_output, run_solo_node, submit_step
from audit_scenario import run_cli
from in_process_nodes import InProcessNode
from memory_coalition import NORTH

A = f"{NORTH}/plain/a"


async def create_versions(node: InProcessNode, *contents: bytes) -> None:
    for number, content in enumerate(contents):
        request = build_step_request("plain/a", run=f"run-{number}")
        request.outputs[0] = type(request.outputs[0])("plain/a", media_type="text/csv", reversible=True)
        await materialize_output(node, await submit_step(node, request), content)


async def test_failed_content_verification_rolls_back_to_previous_version(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        await create_versions(node, b"first", b"second")
        file = temp_dir / "a.csv"
        file.write_bytes(b"second")
        right = await run_cli(node, "verification", "publish", "plain/a", "--file", file)
        assert right.output.startswith(f"Confirmed {A}, ")
        file.write_bytes(b"changed")
        # The file may be another one than that of the version: nothing is said of the version by that.
        for _ in range(2):
            others = await run_cli(node, "verification", "publish", "plain/a", "--file", file, status=1)
            assert "Nothing was published" in others.output
        initial_listing = (await run_cli(node, "verification", "list", "plain/a", "--json")).json
        assert (initial_listing["generation"], initial_listing["state"]) == (2, "promoted")
        failure = await run_cli(
            node, "verification", "publish", "plain/a", "--failed", "--file", file, status=1
        )
        assert "content_changed: " in failure.output
        assert "The version is invalidated" in failure.output
        listed = (await run_cli(node, "verification", "list", "plain/a", "--json")).json
        assert (listed["generation"], listed["said"]) == (1, [])
        lineage = (await run_cli(node, "lineage", "show", "plain/a", "--json")).json
        assert lineage["actuations"][0]["generation"] == 1


async def test_verification_can_be_listed_and_withdrawn(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        await create_versions(node, b"first")
        arguments = ("verification", "publish", "plain/a", "--failed", "--check", "row_count_wrong", "--json")
        result = (await run_cli(node, *arguments)).json
        assert (result["asset"], result["outcome"], result["counts"]) == (A, "failed", True)
        listed = await run_cli(node, "verification", "list", result["actuation"])
        assert "generation 1" in listed.output
        assert "quarantined" in listed.output
        assert "row_count_wrong" in listed.output
        lineage_result = await run_cli(node, "lineage", "show", result["actuation"])
        assert (
            "quarantined: must not be used (actuation_quarantined, verification_failed"
            in lineage_result.output
        )
        withdrawals = [
            (await run_cli(node, "verification", "withdraw", result["verification"][:16], "--json")).json
            for _ in (1, 2)
        ]
        assert withdrawals[0] == withdrawals[1]
        later_listing = (await run_cli(node, "verification", "list", result["actuation"], "--json")).json
        rows = {row["kind"]: (row["counts"], row["withdrawn"]) for row in later_listing["said"]}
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


async def test_invalid_arguments_produce_specific_errors(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        await create_versions(node, b"first")
        for arguments, problem in MISTAKES:
            refused = await run_cli(node, "verification", *arguments, status=None)
            assert refused.status in (1, 2), arguments
            assert problem in refused.errors, arguments
