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


async def approver(
    house: InProcessNode, place: Path, name: str, *bounds: str, asset: str = "*/pooled"
) -> tuple[Path, str]:
    """Somebody who may approve: the key, and the credential's id."""
    key = place / f"{name}.pem"
    run_comity("key", "new", key)
    issued: Any = await run_cli(
        house,
        *("credential", "issue", "--subject", f"operator/{name}", "--kind", "person", "--class", OFFICER),
        *("--public", place / f"{name}.pub.json", "--action", "approve", "--asset", asset, "--json"),
        *bounds,
    )
    return key, issued.json["credential"]


async def test_approval_can_be_withdrawn_only_by_its_signer(place: Path) -> None:
    async with run_members_with_web_ui(place) as houses:
        north = houses[NORTH]
        south = houses[SOUTH]
        asked = await submit_deferred_step(north)
        key, credential = await approver(south, place, "one")
        words = ("approve", asked.intent[:12], "--key", key, "--credential", credential)
        early = await run_cli(south, *words, "--withdraw", status=2)
        assert "Nothing to withdraw" in early.errors
        approved = (await run_cli(south, *words, "--yes", "--json")).json
        answer = await north.call_api(lambda client: client.get_step(asked.intent, 10.0))
        assert answer.outcome == "execute"
        other, theirs = await approver(south, place, "two")
        stranger = ("approve", asked.intent, "--key", other, "--credential", theirs, "--withdraw")
        assert "Nothing to withdraw" in (await run_cli(south, *stranger, status=2)).errors
        written = place / "withdrawal"
        await run_cli(south, *words, "--withdraw", "--out", written)
        assert decode_record(written.read_bytes()).header.kind == "revocation"
        said = (await run_cli(south, *words, "--withdraw", "--json")).json
        assert [each["approval"] for each in said["withdrawn"]] == [approved["approval"]]
        assert said["withdrawn"][0]["told"] == [NORTH]
        shown = await south.call_api(lambda client: client.get_intent(asked.intent), "reader")
        assert [row["state"] for row in shown["approvals"]] == ["withdrawn"]
        # What was permitted with it, and has not begun, does not begin where that is known.
        await north.call_api(lambda client: client.get_record(said["withdrawn"][0]["record"]), "reader")
        with pytest.raises(NotPermittedError, match="invalidates the permit"):
            await north.call_api(
                lambda client: client.start_output(StartRequest(answer.intent, answer.outputs[0].asset))
            )
        assert "Nothing to withdraw" in (await run_cli(south, *words, "--withdraw", status=2)).errors


async def test_why_shows_approvers_expiry_and_invalid_approvals(place: Path) -> None:
    async with run_members_with_web_ui(place) as houses:
        north = houses[NORTH]
        south = houses[SOUTH]
        asked = await submit_deferred_step(north)
        for name, purpose, status in (("one", "care", 1), ("two", "survival_study", 0)):
            key, credential = await approver(south, place, name, "--purpose", purpose)
            signing = ("--key", key, "--credential", credential, "--yes")
            await run_cli(south, "approve", asked.intent, *signing, status=status)
        assert (await north.call_api(lambda client: client.get_step(asked.intent, 10.0))).outcome == "execute"
        for house in (north, south):
            shown = await house.call_api(lambda client: client.get_intent(asked.intent), "reader")
            ends = {row["by"][-3:]: row["not_after"] for row in shown["approvals"]}
            text = (await run_cli(house, "why", asked.intent)).output
            by = [
                line.strip()
                for line in text.splitlines()
                if "approved by" in line or "not currently valid" in line
            ]
            for name in ("one", "two"):
                who = f"approved by spiffe://{SOUTH}/operator/{name} ({OFFICER}) from {SOUTH}, "
                (line,) = [number for number, each in enumerate(by) if each.startswith(who)]
                assert by[line].endswith(f", valid until {format_time(ends[name])}")
                because = [
                    each
                    for each in by[line + 1 : line + 2]
                    if each.startswith("this approval is not currently valid")
                ]
                assert len(because) == (name == "one")
                assert all("is limited to care" in each or "[credential_bound]" in each for each in because)
