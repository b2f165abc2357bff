"""Tests three nodes over 800 simulated days, with operators who only run the commands that messages suggest."""

from __future__ import annotations

import os
import re
import shlex

import pytest

from comity.node.client import NodeError
from comity.node.client.audit_client import AuditClient
from comity.node.clock import DAY_S
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_tokens import issue_worker_token
from comity.node.signing.context import now
from command_line import run_comity
from shifted_clock import ShiftedClock
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    SOUTH,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    run_study_harness,
    wait_until_truthy,
)

DAYS = 800


def create_three_nodes(harness):
    """North also has rules of its own. It has a person, a worker, a waiver and a standing consent."""
    north, south, _ = members = [harness.member(name) for name in (NORTH, SOUTH, INSTITUTE)]
    harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
    harness.create_coalition(
        "study",
        members,
        build_policy_toml({"*/shared": "shared", "*/result": "shared"}),
        build_asset_rule("result", DEFERRED, APPROVED),
    )
    north.comity("owner-policy", "publish", "--consent", "*=standing:120", "--coalition", "study")
    north.comity("waive", "--accept-loss", "--asset", f"{INSTITUTE}/result", "--coalition", "study")
    issue_worker_token(NodeDirectory(north.home), "etl-1", ("*/**",), "production", now(), now() + 90 * DAY_S)
    automation = (
        "--kind",
        "automation",
        "--node-key",
        "--subject",
        "automation/dagster",
        "--class",
        "data-steward",
    )
    south.comity("credential", "issue", *automation, "--days", "400")
    return members, create_approver(north, "study")


def run_step(member, asset, *inputs, approve=None):
    """A step. Returns whether it made its version, and the lines of its log."""
    try:
        response = member.bridge.submit_step(request := member.build_step_request(asset, *inputs, wait_s=0.0))
        log = list(response.warnings)
        if approve is not None:
            approve(response.intent)
        if response.outcome in ("defer", "held"):
            response = member.bridge.get_step(response.intent, 2.0)
            log += response.warnings
        if response.outcome != "execute":
            return False, log
        member.record_outputs(response, request.run.encode())
    except (NodeError, AssertionError) as error:
        return False, [f"{error} {getattr(error, 'hint', '')}"]
    return True, log


def follow_messages(member, log):
    """Run the commands in the steps' logs, and then those in the node's status. Returns how many there were."""
    logged_commands = {
        command for line in log for command in re.findall(r"`(comity renew[^`]* --home [^`]+)`", line)
    }
    results = [
        run_comity(*shlex.split(command)[1:], "--yes")
        for command in sorted(logged_commands, key=len, reverse=True)
    ]
    while commands := re.findall(
        r"^ *(comity renew.* --home .+)$", member.run_for_output("node", "status"), re.MULTILINE
    ):
        results.append(run_comity(*shlex.split(commands[0])[1:], "--yes"))
        assert len(results) < 10, results
    return len(results)


@pytest.mark.slow
@pytest.mark.parametrize(("renewal_trigger", "stride"), [("at a warning", 14), ("after a failure", 7)])
def test_no_step_fails_without_two_weeks_of_warning(monkeypatch, renewal_trigger, stride):
    stride = 1 if os.environ.get("COMITY_THOROUGH") else stride
    clock = ShiftedClock(monkeypatch)
    with run_study_harness() as harness:
        members, sign_approval = create_three_nodes(harness)
        north, south, institute = members

        def approve(intent):
            # A node asks for one intent only once in a second.
            clock.second += 2
            sign_approval(intent)

        started = [member.reader("study").get_status()["started"] for member in members]
        steps = {
            NORTH: lambda: run_step(north, "shared"),
            SOUTH: lambda: run_step(south, "shared"),
            INSTITUTE: lambda: run_step(institute, "result", f"{NORTH}/shared", approve=approve),
        }
        warned_since = {}
        failures = []
        commands = 0
        for clock.day in range(0, DAYS + stride, stride):
            results = {member: step() for member, step in steps.items()}
            failed = [member for member in steps if not results[member][0]]
            for member in failed:
                assert clock.day - warned_since.get(member, clock.day) >= 14, (clock.day, member, results)
            for member, (_, log) in results.items():
                if log:
                    warned_since.setdefault(member, clock.day)
                elif member not in failed:
                    warned_since.pop(member, None)
            if failed or renewal_trigger == "at a warning":
                commands += sum(follow_messages(member, results[member.name][1]) for member in members)
            if failed:
                failures.append(clock.day)
                for member, step in steps.items():
                    wait_until_truthy(lambda step=step: step()[0])
                    warned_since.pop(member, None)
        assert bool(failures) == (renewal_trigger == "after a failure"), failures
        assert commands > 20
        for member, start_time in zip(members, started, strict=True):
            follow_messages(member, [])
            # A cosignature that was on its way when the clock jumped looks days old until the node asks again.
            assert AuditClient(member.reader("study")).request_cosignatures()["problems"] == {}
            status = member.reader("study").get_status()
            assert (status["started"], [row for row in status["problems"] if row["check"] != "disk"]) == (
                start_time,
                [],
            )
