"""Tests what the `comity preview` commands reject.

`docs/previews.md` covers the full workflow.
"""

from __future__ import annotations

import functools
import time
from pathlib import Path
from typing import Any

from api_calls import build_step_request, materialize_output, run_solo_node, submit_step
from audit_scenario import run_cli
from comity.node.client import VerificationRequest
from comity.node.node_dir.worker_tokens import issue_worker_token, list_tokens
from command_line import CommandResult
from in_process_nodes import InProcessNode
from memory_coalition import NORTH


async def typed(house: InProcessNode, *words: object, status: int = 0) -> CommandResult:
    return await run_cli(house, "preview", *words, status=status)


async def test_accept_rejects_empty_unmaterialized_unmeasured_or_ended_preview(place: Path) -> None:
    async with run_solo_node(place) as house:
        assert "no steps have been submitted" in (await typed(house, "accept", "pr-1", status=2)).errors
        begin = ("start", "pr-1", "--class", "data-steward", "--asset", "**", "--json")
        started = (await typed(house, *begin)).json
        assert started["not_after"] <= time.time() + 72 * 3_600
        assert started["warnings"] == []
        await typed(house, "start", "pr-1", "--class", "data-steward", "--hours", "73", status=2)
        form: Any = functools.partial(build_step_request, credential="preview/pr-1")
        answer = await submit_step(house, form("plain/a"))
        assert (answer.outcome, answer.apart) == ("execute", "preview/pr-1")
        assert "plain/a was not materialized" in (await typed(house, "accept", "pr-1", status=2)).errors
        await materialize_output(house, answer, b"a")
        # This step has not measured its code.
        assert (
            "did not record measurements of their code"
            in (await typed(house, "accept", "pr-1", status=2)).errors
        )
        assert "No data will be deleted" in (await typed(house, "end", "pr-1")).output
        assert "preview/pr-1 has ended" in (await typed(house, "accept", "pr-1", status=2)).errors
        said = await typed(house, "start", "pr-2", "--class", "data-stewart")
        assert "did you mean data-steward?" in said.errors


async def test_ending_preview_cleans_up_only_its_own_resources(place: Path) -> None:
    async with run_solo_node(place) as house:
        for name in ("pr-1", "pr-2"):
            await typed(house, "start", name, "--class", "data-steward")
            issue_worker_token(house.home, f"worker-{name}", (f"{NORTH}/**",), f"preview/{name}", 0, 2**40)
        waits = await submit_step(house, build_step_request("pooled", credential="preview/pr-1", wait_s=0))
        stays = await submit_step(
            house, build_step_request("pooled", run="run-2", credential="preview/pr-2", wait_s=0)
        )
        own = place / "own"
        for file in ("a", ".apart/preview/pr-1/a", ".apart/preview/pr-2/a", ".apart/isolated/a"):
            (own / file).parent.mkdir(parents=True, exist_ok=True)
            (own / file).write_text("1")
        said = (await typed(house, "end", "pr-1", "--folder", own, "--json")).json
        assert (said["intents"], len(said["credentials"]), said["files"]) == ([waits.intent], 1, 1)
        assert [token.name for token in list_tokens(house.home)] == ["worker-pr-2"]
        left = sorted(str(file.relative_to(own)) for file in own.rglob("*") if file.is_file())
        assert left == [".apart/isolated/a", ".apart/preview/pr-2/a", "a"]
        found = await house.call_api(lambda client: client.list_intents(), "reader")
        assert {each["intent"]: each["standing"] for each in found} == {
            waits.intent: "withdrawn",
            stays.intent: "deferred",
        }
        held = await house.call_api(lambda client: client.list_credentials(), "reader")
        assert {each["realms"][0]: each["state"] for each in held} == {
            "production": "in force",
            "preview/pr-1": "revoked",
            "preview/pr-2": "in force",
        }
        said = (await typed(house, "end", "pr-1", "--folder", own)).output
        assert ("already been cleaned up" in said, "No data will be deleted" in said) == (True, False)

        # A link may lead to production.
        (own / ".apart/preview/pr-3").symlink_to(own)
        assert "is a symlink" in (await typed(house, "end", "pr-3", "--folder", own, status=2)).errors
        for name in ("..", "isolated", "a/b", "PR"):
            await typed(house, "end", name, "--folder", own, status=2)
        assert (own / "a").exists()
        assert "does not exist" in (await typed(house, "end", "pr-2", "--folder", own / "x", status=2)).errors


async def test_accept_rejects_preview_with_failed_check(place: Path) -> None:
    async with run_solo_node(place) as house:
        await typed(house, "start", "pr-1", "--class", "data-steward")
        answer = await submit_step(house, build_step_request("plain/a", credential="preview/pr-1"))
        await materialize_output(house, answer, b"a")
        made = (await house.call_api(lambda client: client.get_explanation(answer.intent), "reader"))[
            "intents"
        ][0]["work"][-1]
        failed = VerificationRequest(made["record"], "failed")
        await house.call_api(lambda client: client.publish_verification(failed), "operator")
        assert "preview/pr-1 has not passed: " in (await typed(house, "accept", "pr-1", status=2)).errors
