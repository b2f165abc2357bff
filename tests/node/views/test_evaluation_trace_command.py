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


async def test_decision_show_prints_evaluation_trace(place: Path) -> None:
    async with run_solo_node(place) as house:
        await materialize_output(
            house,
            await submit_step(house, build_step_request("patients", purpose="survival_study")),
            b"patients",
        )
        answer = await submit_step(
            house, build_step_request("released", "patients", purpose="survival_study")
        )
        text = (await run_cli(house, "decision", "show", answer.permit[:12], "--working")).output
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
        said = (await run_cli(house, "decision", "show", answer.intent, "--working", "--json")).json
        assert (said["decision"], said["outcome"]) == (answer.permit, "restrict")
        assert said["workings"][0]["votes"][0]["equal"]
        waiting = await submit_step(house, build_step_request("pooled", "patients", wait_s=0.0))
        await house.wait_for_status(
            lambda status: [each["standing"] for each in status["waiting"]] == ["deferred"]
        )
        text = (await run_cli(house, "decision", "show", waiting.intent[:10], "--working")).output
        assert "not decided" in text
        assert f"{NORTH}/pooled must wait." in text
        assert "because approval_missing, from the rule dpo" in text
        assert (await run_cli(house, "decision", "show", waiting.intent, status=1)).errors
        with pytest.raises(NotFoundError):
            await house.call_api(lambda client: client.get_evaluation_traces("ab" * 32), "reader")


async def test_short_ids_are_accepted_and_wrong_token_error_shows_file(place: Path) -> None:
    """What a list shows of an id will do wherever an id is asked for, and a wrong token is named by its file."""
    async with run_solo_node(place) as house:
        (row,) = (await run_cli(house, "credential", "list", "--json")).json
        said = await run_cli(
            house, "intent", "explain", "--asset", "plain/a", "--credential", row["credential"][:16]
        )
        assert "execute" in said.output
        out = place / "revocation.bin"
        revoked = await run_cli(house, "credential", "revoke", row["credential"][:16], "--out", out, "--json")
        assert revoked.json["revoked"] == row["credential"]
        said = await run_cli(house, "credential", "revoke", "0" * 16, status=2)
        assert "This node has no credential or node certificate" in said.errors
        said = await run_cli(
            house, "intent", "explain", "--asset", "plain/a", "--purpose", "No Purpose", status=2
        )
        assert "Invalid purpose 'No Purpose'" in said.errors
        token = house.home.path / "tokens/reader"
        token.write_text("x" * 43)
        said = await run_cli(house, "waiting", "--json", status=2)
        assert said.json["error"]["code"] == "token_wrong"
        assert str(token) in said.errors


@pytest.mark.slow
async def test_status_shows_connected_members_and_waiting_intents(place: Path) -> None:
    homes = create_coalition(place, (NORTH, SOUTH))
    async with open_node_group() as here:
        north = await here.start(homes[NORTH])
        said = await north.call_api(lambda client: client.get_status(), "reader")
        (absent,) = (row for row in said["members"] if row["member"] == SOUTH)
        assert (absent["connected"], absent["since"], absent["nodes"]) == (False, 0, [])
        assert "has no fault tolerance" in said["tolerance"]
        text = (await run_cli(north, "node", "status")).output
        assert "not seen since this node started" in text
        # It has no address that could have changed.
        assert absent["dials_out"]
        assert "has changed" not in text
        before = int(time.time())
        south = await here.start(homes[SOUTH])
        await south.wait_for_members(2)
        said = await north.wait_for_members(2)
        (present,) = (row for row in said["members"] if row["member"] == SOUTH)
        assert before <= present["since"] <= time.time()
        (node,) = present["nodes"]
        assert (node["node"], node["connected"]) == (f"spiffe://{SOUTH}/node/n1", True)
        await north.wait_for_status(
            lambda status: all(row["versions"] == [__version__] for row in status["members"])
        )
        await publish_automation_credential(north)
        answer = await submit_step(north, build_step_request("pooled", wait_s=0.0))
        await north.wait_for_status(
            lambda status: [each["standing"] for each in status["waiting"]] == ["deferred"]
        )
        text = (await run_cli(north, "node", "status")).output
        assert "requires approval from someone with the data-protection-officer authority class" in text
        assert answer.intent[:16] in text
        await south.shut_down()
        said = await north.wait_for_status(lambda status: status["reachable"] == 1)
        (lost,) = (row for row in said["members"] if row["member"] == SOUTH)
        assert lost["since"] >= present["since"]
