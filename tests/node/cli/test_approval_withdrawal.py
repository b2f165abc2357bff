"""Tests withdrawing an approval with the CLI, and how approvals are then displayed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from audit_scenario import run_cli
from comity.node.cli.terminal.formatting import format_time
from comity.node.client import NotPermittedError, StartRequest
from comity.protocol.serialization.envelope import decode_record
from command_line import run_comity
from in_process_nodes import InProcessNode
from memory_coalition import NORTH, SOUTH
from web_ui_actions import OFFICER, run_members_with_web_ui, submit_deferred_step

pytestmark = pytest.mark.slow


async def create_approver(
    node: InProcessNode, directory: Path, name: str, *bounds: str, asset: str = "*/pooled"
) -> tuple[Path, str]:
    """Somebody who may approve: the key, and the credential's id."""
    key = directory / f"{name}.pem"
    run_comity("key", "new", key)
    issued: Any = await run_cli(
        node,
        *("credential", "issue", "--subject", f"operator/{name}", "--kind", "person", "--class", OFFICER),
        *("--public", directory / f"{name}.pub.json", "--action", "approve", "--asset", asset, "--json"),
        *bounds,
    )
    return key, issued.json["credential"]


async def test_approval_can_be_withdrawn_only_by_its_signer(temp_dir: Path) -> None:
    async with run_members_with_web_ui(temp_dir) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        deferred_step = await submit_deferred_step(north)
        key, credential = await create_approver(south, temp_dir, "one")
        arguments = ("approve", deferred_step.intent[:12], "--key", key, "--credential", credential)
        early_result = await run_cli(south, *arguments, "--withdraw", status=2)
        assert "Nothing to withdraw" in early_result.errors
        approved = (await run_cli(south, *arguments, "--yes", "--json")).json
        response = await north.call_api(lambda client: client.get_step(deferred_step.intent, 10.0))
        assert response.outcome == "execute"
        other, other_credential = await create_approver(south, temp_dir, "two")
        other_arguments = (
            "approve",
            deferred_step.intent,
            "--key",
            other,
            "--credential",
            other_credential,
            "--withdraw",
        )
        assert "Nothing to withdraw" in (await run_cli(south, *other_arguments, status=2)).errors
        written = temp_dir / "withdrawal"
        await run_cli(south, *arguments, "--withdraw", "--out", written)
        assert decode_record(written.read_bytes()).header.kind == "revocation"
        result = (await run_cli(south, *arguments, "--withdraw", "--json")).json
        assert [withdrawal["approval"] for withdrawal in result["withdrawn"]] == [approved["approval"]]
        assert result["withdrawn"][0]["told"] == [NORTH]
        intent_view = await south.call_api(lambda client: client.get_intent(deferred_step.intent), "reader")
        assert [row["state"] for row in intent_view["approvals"]] == ["withdrawn"]
        # What was permitted with it, and has not begun, does not begin where that is known.
        await north.call_api(lambda client: client.get_record(result["withdrawn"][0]["record"]), "reader")
        with pytest.raises(NotPermittedError, match="invalidates the permit"):
            await north.call_api(
                lambda client: client.start_output(StartRequest(response.intent, response.outputs[0].asset))
            )
        assert "Nothing to withdraw" in (await run_cli(south, *arguments, "--withdraw", status=2)).errors


async def test_why_shows_approvers_expiry_and_invalid_approvals(temp_dir: Path) -> None:
    async with run_members_with_web_ui(temp_dir) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        deferred_step = await submit_deferred_step(north)
        for name, purpose, status in (("one", "care", 1), ("two", "survival_study", 0)):
            key, credential = await create_approver(south, temp_dir, name, "--purpose", purpose)
            signing = ("--key", key, "--credential", credential, "--yes")
            await run_cli(south, "approve", deferred_step.intent, *signing, status=status)
        assert (
            await north.call_api(lambda client: client.get_step(deferred_step.intent, 10.0))
        ).outcome == "execute"
        for node in (north, south):
            intent_view = await node.call_api(
                lambda client: client.get_intent(deferred_step.intent), "reader"
            )
            ends = {row["by"][-3:]: row["not_after"] for row in intent_view["approvals"]}
            text = (await run_cli(node, "why", deferred_step.intent)).output
            approval_lines = [
                line.strip()
                for line in text.splitlines()
                if "approved by" in line or "not currently valid" in line
            ]
            for name in ("one", "two"):
                who = f"approved by spiffe://{SOUTH}/operator/{name} ({OFFICER}) from {SOUTH}, "
                (line,) = [
                    number for number, text_line in enumerate(approval_lines) if text_line.startswith(who)
                ]
                assert approval_lines[line].endswith(f", valid until {format_time(ends[name])}")
                reason_lines = [
                    text_line
                    for text_line in approval_lines[line + 1 : line + 2]
                    if text_line.startswith("this approval is not currently valid")
                ]
                assert len(reason_lines) == (name == "one")
                assert all(
                    "is limited to care" in text_line or "[credential_bound]" in text_line
                    for text_line in reason_lines
                )
