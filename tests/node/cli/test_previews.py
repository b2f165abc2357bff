"""Tests what the `comity preview` commands reject.

`docs/dev.md` covers the full workflow.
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


async def run_preview(node: InProcessNode, *arguments: object, status: int = 0) -> CommandResult:
    return await run_cli(node, "preview", *arguments, status=status)


async def test_accept_rejects_empty_unmaterialized_unmeasured_or_ended_preview(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        assert "no steps have been submitted" in (await run_preview(node, "accept", "pr-1", status=2)).errors
        begin = ("start", "pr-1", "--class", "data-steward", "--asset", "**", "--json")
        started = (await run_preview(node, *begin)).json
        assert started["not_after"] <= time.time() + 72 * 3_600
        assert started["warnings"] == []
        await run_preview(node, "start", "pr-1", "--class", "data-steward", "--hours", "73", status=2)
        build_request: Any = functools.partial(build_step_request, credential="preview/pr-1")
        response = await submit_step(node, build_request("plain/a"))
        assert (response.outcome, response.apart) == ("execute", "preview/pr-1")
        assert "plain/a was not materialized" in (await run_preview(node, "accept", "pr-1", status=2)).errors
        await materialize_output(node, response, b"a")
        # This step has not measured its code.
        assert (
            "did not record measurements of their code"
            in (await run_preview(node, "accept", "pr-1", status=2)).errors
        )
        assert "No data will be deleted" in (await run_preview(node, "end", "pr-1")).output
        assert "preview/pr-1 has ended" in (await run_preview(node, "accept", "pr-1", status=2)).errors
        result = await run_preview(node, "start", "pr-2", "--class", "data-stewart")
        assert "did you mean data-steward?" in result.errors


async def test_ending_preview_cleans_up_only_its_own_resources(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        for name in ("pr-1", "pr-2"):
            await run_preview(node, "start", name, "--class", "data-steward")
            issue_worker_token(node.home, f"worker-{name}", (f"{NORTH}/**",), f"preview/{name}", 0, 2**40)
        waiting_step = await submit_step(
            node, build_step_request("pooled", credential="preview/pr-1", wait_s=0)
        )
        other_waiting_step = await submit_step(
            node, build_step_request("pooled", run="run-2", credential="preview/pr-2", wait_s=0)
        )
        preview_dir = temp_dir / "own"
        for file in ("a", ".apart/preview/pr-1/a", ".apart/preview/pr-2/a", ".apart/isolated/a"):
            (preview_dir / file).parent.mkdir(parents=True, exist_ok=True)
            (preview_dir / file).write_text("1")
        output = (await run_preview(node, "end", "pr-1", "--folder", preview_dir, "--json")).json
        assert (output["intents"], len(output["credentials"]), output["files"]) == (
            [waiting_step.intent],
            1,
            1,
        )
        assert [token.name for token in list_tokens(node.home)] == ["worker-pr-2"]
        left = sorted(str(file.relative_to(preview_dir)) for file in preview_dir.rglob("*") if file.is_file())
        assert left == [".apart/isolated/a", ".apart/preview/pr-2/a", "a"]
        intents = await node.call_api(lambda client: client.list_intents(), "reader")
        assert {row["intent"]: row["standing"] for row in intents} == {
            waiting_step.intent: "withdrawn",
            other_waiting_step.intent: "deferred",
        }
        credentials = await node.call_api(lambda client: client.list_credentials(), "reader")
        assert {row["realms"][0]: row["state"] for row in credentials} == {
            "production": "in force",
            "preview/pr-1": "revoked",
            "preview/pr-2": "in force",
        }
        output = (await run_preview(node, "end", "pr-1", "--folder", preview_dir)).output
        assert ("already been cleaned up" in output, "No data will be deleted" in output) == (True, False)

        # A link may lead to production.
        (preview_dir / ".apart/preview/pr-3").symlink_to(preview_dir)
        assert (
            "is a symlink"
            in (await run_preview(node, "end", "pr-3", "--folder", preview_dir, status=2)).errors
        )
        for name in ("..", "isolated", "a/b", "PR"):
            await run_preview(node, "end", name, "--folder", preview_dir, status=2)
        assert (preview_dir / "a").exists()
        assert (
            "does not exist"
            in (await run_preview(node, "end", "pr-2", "--folder", preview_dir / "x", status=2)).errors
        )


async def test_accept_rejects_preview_with_failed_check(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        await run_preview(node, "start", "pr-1", "--class", "data-steward")
        response = await submit_step(node, build_step_request("plain/a", credential="preview/pr-1"))
        await materialize_output(node, response, b"a")
        explanation = (await node.call_api(lambda client: client.get_explanation(response.intent), "reader"))[
            "intents"
        ][0]["work"][-1]
        failed = VerificationRequest(explanation["record"], "failed")
        await node.call_api(lambda client: client.publish_verification(failed), "operator")
        assert "preview/pr-1 has not passed: " in (await run_preview(node, "accept", "pr-1", status=2)).errors
