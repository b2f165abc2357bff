"""Tests that passed checks and verifications of a version add evidence weight, and that rules can require them."""

from __future__ import annotations

from typing import Any

import pytest

from asset_versions import materialize_version, request_permit
from comity.node.client.command_schemas import VerificationRequest
from comity.node.client.step_schemas import CheckRequest, CodedReason
from comity.node.intents.deciding import explanations
from comity.node.intents.execution import verifications
from core_steps import build_step_defaults, build_step_request
from memory_coalition import FOUR_MEMBERS, INSTITUTE, NORTH, RULES, SOUTH, MemoryCoalition, build_policy_body
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes

A = f"{NORTH}/plain/a"
pytestmark = pytest.mark.usefixtures("gossip")

DEMANDING = RULES + (
    '@id("unchecked") @mode("defer") @reason("check_missing") @needs("approval(class=data-steward)")\n'
    'forbid(principal, action == Action::"materialize", resource in DataClass::"plain")\n'
    'when { context.input_owners.contains("clinic-north.example") }\n'
    'unless { context.input_checks.contains("plain/a:rows_there") };\n'
)


async def record_check(
    node: VirtualTimeNode, version: bytes, *, passed: bool, severity: Any = "error"
) -> None:
    request = CheckRequest(
        A if node.name != NORTH else "plain/a", version.hex(), "rows_there", passed, severity=severity
    )
    await node.service.call(lambda: verifications.record_check_result(node.core, request))


async def explain_weight(node: VirtualTimeNode, coalition: MemoryCoalition, run: str) -> Any:
    """What a dry run says of the weight of a work on the version."""
    await node.service.fetch_head(A, "")
    request = build_step_request("plain/b", A, run=run, step="s")
    defaults = build_step_defaults(coalition, node.name)
    response = await node.service.call(
        lambda: explanations.explain_step(node.core, request, defaults, frozenset(FOUR_MEMBERS), tier=0)
    )
    return response.weights[0]


def has_observation(node: VirtualTimeNode, version: bytes, outcome: str, member: str) -> bool:
    records = node.core.record_set.list_by_subject(version)
    return any((record.header.outcome, record.member) == (outcome, member) for record in records)


async def test_passed_checks_from_other_members_increase_weight(autojump_clock) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS, policy=build_policy_body(observation_weight=100_000))
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        institute = nodes[INSTITUTE]
        a = await materialize_version(north, coalition, "plain/a")
        before = await explain_weight(institute, coalition, "before")
        assert [(term.code, term.ppm) for term in before.terms] == [("authority_class", 600_000)]
        await record_check(north, a, passed=True)
        await south.service.fetch_head(A, "")
        request = VerificationRequest(a.hex(), "passed", checks=[CodedReason("read_by_hand")])
        await south.service.call(lambda: verifications.record_verification(south.core, request))
        await advance_time_until(
            lambda: (
                has_observation(institute, a, "passed", NORTH)
                and has_observation(institute, a, "passed", SOUTH)
            )
        )
        after = await explain_weight(institute, coalition, "after")
        assert [(term.source, term.ppm) for term in after.terms[1:]] == [(NORTH, 100_000), (SOUTH, 100_000)]
        assert (before.ppm, after.ppm) == (600_000, 676_000)
        assert after.checks == ["plain/a:rows_there"]


async def test_required_check_permits_step_until_later_warning(autojump_clock) -> None:
    coalition = MemoryCoalition(FOUR_MEMBERS, policy=build_policy_body(DEMANDING))
    async with run_virtual_nodes(coalition) as nodes:
        north = nodes[NORTH]
        institute = nodes[INSTITUTE]
        a = await materialize_version(north, coalition, "plain/a")
        unchecked = await request_permit(institute, coalition, "plain/b", A)
        assert (unchecked.outcome, [c.code for c in unchecked.causes]) == ("defer", ["check_missing"])
        await record_check(north, a, passed=True)
        waiting = institute.core.requester.get_tracked_intent(bytes.fromhex(unchecked.intent))
        assert waiting is not None
        # It goes on by itself, under the same intent.
        await advance_time_until(lambda: waiting.status == "permitted")
        await record_check(north, a, passed=False, severity="warn")
        await advance_time_until(lambda: has_observation(institute, a, "observed", NORTH))
        assert (await request_permit(institute, coalition, "plain/c", A)).outcome == "defer"
