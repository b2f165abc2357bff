"""Tests the commands that show a decision's evaluation trace and which members are connected."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from api_calls import (
    build_step_request,
    materialize_output,
    publish_automation_credential,
    run_solo_node,
    submit_step,
)
from audit_scenario import run_cli
from comity import __version__
from comity.node.client import NotFoundError
from in_process_nodes import create_coalition, open_node_group
from memory_coalition import NORTH, SOUTH


async def test_decision_show_prints_evaluation_trace(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        await materialize_output(
            node,
            await submit_step(node, build_step_request("patients", purpose="survival_study")),
            b"patients",
        )
        response = await submit_step(
            node, build_step_request("released", "patients", purpose="survival_study")
        )
        text = (await run_cli(node, "decision", "show", response.permit[:12], "--trace")).output
        for part in (
            "matches the signed vote byte for byte",
            f"spiffe://{NORTH}/node/n1 (automation) made the request using credential ",
            "The process that runs the step was not measured: trust tier 0.",
            "No one has approved the intent.",
            "No adverse records (such as revocations) affect the intent.",
            f"{NORTH}/released may be written with restrictions (allowed columns: time, status, ",
            "The weight is 0.6 (minimum required: 0): 0.6 because the requester has the authority class data-steward.",
            ", from the rule quasi-identifiers",
            f"Input: {NORTH}/patients, generation 1",
        ):
            assert part in text, (part, text)
        result = (await run_cli(node, "decision", "show", response.intent, "--trace", "--json")).json
        assert (result["decision"], result["outcome"]) == (response.permit, "restrict")
        assert result["workings"][0]["votes"][0]["equal"]
        waiting = await submit_step(node, build_step_request("pooled", "patients", wait_s=0.0))
        await node.wait_for_status(
            lambda status: [row["standing"] for row in status["waiting"]] == ["deferred"]
        )
        text = (await run_cli(node, "decision", "show", waiting.intent[:10], "--trace")).output
        assert "not decided" in text
        assert f"{NORTH}/pooled must wait." in text
        assert "because approval_missing, from the rule dpo" in text
        assert (await run_cli(node, "decision", "show", waiting.intent, status=1)).errors
        with pytest.raises(NotFoundError):
            await node.call_api(lambda client: client.get_evaluation_traces("ab" * 32), "reader")


async def test_short_ids_are_accepted_and_wrong_token_error_shows_file(temp_dir: Path) -> None:
    """What a list shows of an id will do wherever an id is asked for, and a wrong token is named by its file."""
    async with run_solo_node(temp_dir) as node:
        (row,) = (await run_cli(node, "credential", "list", "--json")).json
        result = await run_cli(
            node, "intent", "explain", "--asset", "plain/a", "--credential", row["credential"][:16]
        )
        assert "execute" in result.output
        out = temp_dir / "revocation.bin"
        revoked = await run_cli(node, "credential", "revoke", row["credential"][:16], "--out", out, "--json")
        assert revoked.json["revoked"] == row["credential"]
        result = await run_cli(node, "credential", "revoke", "0" * 16, status=2)
        assert "This node has no credential or node certificate" in result.errors
        result = await run_cli(
            node, "intent", "explain", "--asset", "plain/a", "--purpose", "No Purpose", status=2
        )
        assert "Invalid purpose 'No Purpose'" in result.errors
        token = node.home.path / "tokens/reader"
        token.write_text("x" * 43)
        result = await run_cli(node, "waiting", "--json", status=2)
        assert result.json["error"]["code"] == "token_wrong"
        assert str(token) in result.errors


@pytest.mark.slow
async def test_status_shows_connected_members_and_waiting_intents(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    async with open_node_group() as node_group:
        north = await node_group.start(node_dirs[NORTH])
        status = await north.call_api(lambda client: client.get_status(), "reader")
        (absent,) = (row for row in status["members"] if row["member"] == SOUTH)
        assert (absent["connected"], absent["since"], absent["nodes"]) == (False, 0, [])
        assert "has no fault tolerance" in status["tolerance"]
        text = (await run_cli(north, "node", "status")).output
        assert "not seen since this node started" in text
        # It has no address that could have changed.
        assert absent["dials_out"]
        assert "has changed" not in text
        before = int(time.time())
        south = await node_group.start(node_dirs[SOUTH])
        await south.wait_for_members(2)
        status = await north.wait_for_members(2)
        (present,) = (row for row in status["members"] if row["member"] == SOUTH)
        assert before <= present["since"] <= time.time()
        (node,) = present["nodes"]
        assert (node["node"], node["connected"]) == (f"spiffe://{SOUTH}/node/n1", True)
        await north.wait_for_status(
            lambda status: all(row["versions"] == [__version__] for row in status["members"])
        )
        await publish_automation_credential(north)
        response = await submit_step(north, build_step_request("pooled", wait_s=0.0))
        await north.wait_for_status(
            lambda status: [row["standing"] for row in status["waiting"]] == ["deferred"]
        )
        text = (await run_cli(north, "node", "status")).output
        assert "requires approval from someone with the data-protection-officer authority class" in text
        assert response.intent[:16] in text
        await south.shut_down()
        status = await north.wait_for_status(lambda status: status["reachable"] == 1)
        (lost,) = (row for row in status["members"] if row["member"] == SOUTH)
        assert lost["since"] >= present["since"]
