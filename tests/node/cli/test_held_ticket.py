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


async def test_held_run_resumes_after_ticket_is_signed_with_cli(place: Path) -> None:
    async with run_solo_node(place, policy=build_policy_body(RULES + TICKETED)) as house:
        steps = [LaunchStepSpec("survival", [OutputSpec("survival")])]
        code = sha256(b"code").hex()
        clicked = LaunchRequest(
            "dagster", "r7", "study", code, steps, context=CONTEXT, holds=True, wait_s=UNTIL_SETTLED_S
        )
        await house.call_api(lambda client: client.submit_launch(clicked))

        def signed() -> None:
            key = place / "op.pem"
            run_comity("key", "new", key)
            words = ("credential", "issue", "--subject", "operator/me", "--kind", "person", "--json")
            words += ("--public", place / "op.pub.json", "--class", "data-steward", "--asset", "survival")
            issued = run_comity(*words, "--home", house.home.path).json["credential"]
            words = ("ticket", "--key", key, "--credential", issued, "--job", "study", "--asset", "survival")
            words += ("--home", house.home.path)
            for missing in ((), ("--run", "r8")):
                failed = run_comity(*words, *missing, status=2)
                assert "No matching paused run" in failed.errors
            assert "for run r7, which will now resume" in run_comity(*words, "--run", "r7").output

        await trio.to_thread.run_sync(signed)
        (said,) = await house.call_api(lambda client: client.get_run_statuses(RunStatusRequest(["r7"])))
        assert said.standing == "ready"
        assert said.ticket
