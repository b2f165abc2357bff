"""Tests `comity ticket` for a run that the launch gate has paused because the run has no launch ticket."""

from __future__ import annotations

from pathlib import Path

import trio

from api_calls import run_solo_node
from comity.node.client import LaunchRequest, LaunchStepSpec, OutputSpec, RunStatusRequest
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity
from memory_coalition import RULES, build_policy_body
from node_barrier import UNTIL_SETTLED_S
from web_ui_actions import CONTEXT

TICKETED = """
@id("asked-for") @mode("defer") @reason("nobody_asked") @needs("launch_ticket(subject=person)")
forbid(principal, action == Action::"materialize", resource in DataClass::"aggregate")
unless { context.ticket };
"""


async def test_held_run_resumes_after_ticket_is_signed_with_cli(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=build_policy_body(RULES + TICKETED)) as node:
        steps = [LaunchStepSpec("survival", [OutputSpec("survival")])]
        code = sha256(b"code").hex()
        launch_request = LaunchRequest(
            "dagster", "r7", "study", code, steps, context=CONTEXT, holds=True, wait_s=UNTIL_SETTLED_S
        )
        await node.call_api(lambda client: client.submit_launch(launch_request))

        def sign_ticket() -> None:
            key = temp_dir / "op.pem"
            run_comity("key", "new", key)
            arguments = ("credential", "issue", "--subject", "operator/me", "--kind", "person", "--json")
            arguments += (
                "--public",
                temp_dir / "op.pub.json",
                "--class",
                "data-steward",
                "--asset",
                "survival",
            )
            issued = run_comity(*arguments, "--home", node.home.path).json["credential"]
            arguments = (
                "ticket",
                "--key",
                key,
                "--credential",
                issued,
                "--job",
                "study",
                "--asset",
                "survival",
            )
            arguments += ("--home", node.home.path)
            for missing in ((), ("--run", "r8")):
                failed = run_comity(*arguments, *missing, status=2)
                assert "No matching paused run" in failed.errors
            assert "for run r7, which will now resume" in run_comity(*arguments, "--run", "r7").output

        await trio.to_thread.run_sync(sign_ticket)
        (run_status,) = await node.call_api(lambda client: client.get_run_statuses(RunStatusRequest(["r7"])))
        assert run_status.standing == "ready"
        assert run_status.ticket
