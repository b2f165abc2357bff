"""Tests that a waiting intent stays approvable while the coalition's policies change."""

import pytest

from comity.attestation.state_machines import requester
from memory_coalition import (
    FOUR_MEMBERS,
    NORTH,
    START,
    MemoryCoalition,
    build_policy_body,
    hash_body,
    sign_with_own_salt,
)
from next_epochs import build_next_epoch
from node_barrier import UNTIL_SETTLED_S
from study_coalitions import (
    APPROVED,
    DEFERRED,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    run_study_harness,
    wait_until_truthy,
)
from virtual_time_nodes import advance_time, advance_time_until, run_virtual_nodes


@pytest.mark.parametrize("members", [(NORTH,), FOUR_MEMBERS])
async def test_waiting_intent_can_be_approved_after_many_policy_changes(autojump_clock, members):
    coalition = MemoryCoalition(members)
    north = coalition[NORTH]
    officer = north.credential("operator/dpo", classes=("data-protection-officer",), actions=("approve",))
    intent = north.intent("pooled")
    async with run_virtual_nodes(coalition) as nodes:
        node = nodes[NORTH]
        await node.service.call(node.core.publish, [officer])
        await node.service.call(node.core.submit_intent, intent, ())
        tracked = node.core.requester.get_tracked_intent(intent.id)
        epoch = None
        for number in range(8):
            await advance_time_until(lambda: tracked.status == "deferred", 30)
            await advance_time(2)
            policy = build_policy_body(salt=bytes([number]) * 32)
            epoch = build_next_epoch(coalition, START + number, after=epoch, policies=(hash_body(policy),))
            # A node receives an epoch before the policy that the epoch lists.
            for records in ([epoch], [sign_with_own_salt(north.owner, "policy", policy)]):
                for other in nodes.values():
                    await other.service.call(other.core.admit_records, records)
                await advance_time(0.5)
            assert tracked.status == "deferred"
            assert not tracked.is_from_earlier_epoch(epoch.id)
        await node.service.call(node.core.publish, [north.approve("operator/dpo", intent)])
        await advance_time_until(lambda: tracked.status == "permitted", 2)


async def test_intent_filed_between_an_epoch_and_its_policy_is_decided_when_the_policy_arrives(
    autojump_clock,
):
    coalition = MemoryCoalition((NORTH,))
    policy = build_policy_body(salt=bytes(32))
    intent = coalition[NORTH].intent("plain/a")
    async with run_virtual_nodes(coalition) as nodes:
        node = nodes[NORTH]
        await node.service.call(
            node.core.accept_epoch, build_next_epoch(coalition, START, policies=(hash_body(policy),))
        )
        await node.service.call(node.core.submit_intent, intent, ())
        # By now, the next retry is minutes away.
        await advance_time(1_000)
        await node.service.call(
            node.core.admit_records, [sign_with_own_salt(coalition[NORTH].owner, "policy", policy)]
        )
        await advance_time_until(lambda: node.core.requester.get_tracked_intent(intent.id).permit, 2)


@pytest.mark.slow
def test_request_on_a_one_member_node_can_be_approved_after_unrelated_policy_changes(monkeypatch):
    # People leave more than this interval between two changes.
    monkeypatch.setattr(requester, "MIN_REQUEST_INTERVAL_S", 0)
    rule = build_asset_rule("report", DEFERRED, APPROVED)
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], build_policy_toml({"*/report": "internal"}), rule)
        approve = create_approver(north, "home")
        intent = north.step("report", wait_s=UNTIL_SETTLED_S).intent
        for number in range(3):
            policy = build_policy_toml({"*/report": "internal", f"*/other{number}": "internal"})
            harness.change_policy("home", [north], policy, rule)
            assert north.bridge.get_step(intent).outcome == "defer"
        approve(intent)
        wait_until_truthy(lambda: north.bridge.get_step(intent).permit)
