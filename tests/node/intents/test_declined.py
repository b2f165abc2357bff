"""Tests declining an approval: the requester immediately sees who declined and why, and the intent stays open."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from audit_scenario import run_cli
from comity.node.client import LaunchRequest, LaunchStepSpec, NodeClient, OutputSpec, RunStatusRequest
from comity.node.signing import approvals_and_tickets
from comity.node.signing.context import SigningContext, now
from comity.protocol.serialization.envelope import SignedRecord
from command_line import run_comity
from in_process_nodes import DEADLINE_S, InProcessNode
from memory_coalition import NORTH, SOUTH
from node_barrier import UNTIL_SETTLED_S
from waiting import PollTimer
from web_ui_actions import CONTEXT, OFFICER, run_members_with_web_ui, submit_deferred_step

pytestmark = pytest.mark.slow_file

REASON = 'no birth dates, "please" \u05d0\u3164'
"""Of another direction of reading, with quotes, and with a letter that nobody sees."""
ESCAPED_REASON = r'"no birth dates, \"please\" ' + "\u05d0" + r'\u3164"'


@pytest.fixture
async def nodes(temp_dir):
    async with run_members_with_web_ui(temp_dir) as started_nodes:
        yield started_nodes


@pytest.fixture
def north(nodes):
    return nodes[NORTH]


@pytest.fixture
def south(nodes):
    return nodes[SOUTH]


@pytest.fixture
async def deferred_response(north):
    return await submit_deferred_step(north)


async def create_approver_options(
    node: InProcessNode, directory: Path, name: str, *, authority_class: str = OFFICER, subject: str = ""
) -> tuple[object, ...]:
    """Somebody who may approve: the options that name the key and the credential."""
    key = directory / f"{name}.pem"
    run_comity("key", "new", key)
    issued = await run_cli(
        node,
        *("credential", "issue", "--subject", subject or f"operator/{name}", "--kind", "person"),
        *("--class", authority_class, "--public", directory / f"{name}.pub.json"),
        *("--action", "approve", "--asset", "*/pooled", "--json"),
    )
    return "--key", key, "--credential", issued.json["credential"]


async def get_intent_details(node: InProcessNode, intent_id: str) -> Any:
    return await node.call_api(lambda client: client.get_intent(intent_id), "reader")


async def wait_for_record(node: InProcessNode, record: str) -> None:
    """Wait until a record is held."""
    with trio.fail_after(DEADLINE_S):
        await node.call_api(lambda client: client.get_record(record), "reader")


async def test_requester_sees_who_declined_and_why(temp_dir, north, south, deferred_response):
    officer = await create_approver_options(south, temp_dir, "one")
    wait = PollTimer(DEADLINE_S)
    while (before := await get_intent_details(north, deferred_response.intent))["votes"].get(
        SOUTH
    ) != "defer":
        await wait.pause_async(before)
    result = (
        await run_cli(
            south, "approve", deferred_response.intent, *officer, "--decline", REASON, "--yes", "--json"
        )
    ).json
    assert (result["told"], result["problem"]) == ([NORTH], "")
    await wait_for_record(north, result["declined"])
    sentence = f"declined by spiffe://{SOUTH}/operator/one ({OFFICER} at {SOUTH}): {ESCAPED_REASON}"
    withdraw_command = f"comity intent withdraw {deferred_response.intent}"
    for node in (north, south):
        for arguments in (
            ("waiting",),
            ("why", deferred_response.intent),
            ("intent", "show", deferred_response.intent),
        ):
            output = (await run_cli(node, *arguments)).output
            assert f"because {sentence}" in output, arguments
    for arguments in (("waiting",), ("why", deferred_response.intent)):
        assert withdraw_command in (await run_cli(north, *arguments)).output
    after = await get_intent_details(north, deferred_response.intent)
    assert [(row["reason"], row["by"]) for row in after["declined"]] == [
        (REASON, f"spiffe://{SOUTH}/operator/one")
    ]
    # Nobody was asked again for it, and nothing was judged otherwise.
    assert {name: after[name] for name in ("asks", "ask", "needs", "votes")} == {
        name: before[name] for name in ("asks", "ask", "needs", "votes")
    }


async def test_held_run_reports_who_declined(temp_dir, north, south):
    step = LaunchStepSpec("pooled", [OutputSpec("pooled", media_type="text/csv")])
    request = LaunchRequest(
        *("dagster", "run-1", "study", "ab" * 32, [step]),
        context=CONTEXT,
        purpose="survival_study",
        holds=True,
        wait_s=UNTIL_SETTLED_S,
    )
    launch_response = await north.call_api(lambda client: client.submit_launch(request))
    officer = await create_approver_options(south, temp_dir, "one")
    arguments = (
        "approve",
        launch_response.steps[0].intent,
        *officer,
        "--decline",
        "too early",
        "--yes",
        "--json",
    )
    await wait_for_record(north, (await run_cli(south, *arguments)).json["declined"])
    (run_status,) = await north.call_api(lambda client: client.get_run_statuses(RunStatusRequest(["run-1"])))
    (cause,) = run_status.steps["pooled"].declined_approvals
    assert run_status.standing == "waits"
    assert cause.message.endswith(f'({OFFICER} at {SOUTH}): "too early"')
    assert run_status.steps["pooled"].waiting_reasons[0] == cause


async def test_approver_can_withdraw_decline_or_approve_later(temp_dir, north, south, deferred_response):
    officer = await create_approver_options(south, temp_dir, "one")
    arguments = ("approve", deferred_response.intent, *officer)
    await run_cli(south, *arguments, "--decline", "first", "--yes")
    await run_cli(south, *arguments, "--decline", "second", "--yes")
    assert len((await get_intent_details(south, deferred_response.intent))["declined"]) == 1
    withdrawal_result = (await run_cli(south, *arguments, "--withdraw", "--json")).json
    assert [entry["told"] for entry in withdrawal_result["withdrawn"]] == [[NORTH]]
    await wait_for_record(north, withdrawal_result["withdrawn"][0]["record"])
    for node in (north, south):
        assert "declined" not in (await run_cli(node, "waiting")).output
    assert "has not declined it" in (await run_cli(south, *arguments, "--withdraw", status=2)).errors
    await run_cli(south, *arguments, "--decline", "third", "--yes")
    await run_cli(south, *arguments, "--yes")
    decided = await north.call_api(lambda client: client.get_step(deferred_response.intent, 10.0))
    assert decided.outcome == "execute"
    assert decided.declined_approvals == []
    too_late = await run_cli(south, *arguments, "--decline", "fourth", "--yes", status=2)
    assert "Withdraw the approval with --withdraw" in too_late.errors


async def test_decline_from_ineligible_approver_is_ignored(temp_dir, north, south, deferred_response):
    """Of another class than is wanted; or whoever asks, under another key."""
    steward = await create_approver_options(south, temp_dir, "two", authority_class="data-steward")
    requester = await create_approver_options(north, temp_dir, "three", subject="node/n1")
    for node, options in ((south, steward), (north, requester)):
        arguments = ("approve", deferred_response.intent, *options, "--decline", "never", "--yes", "--json")
        result = (await run_cli(node, *arguments, status=1)).json
        assert (
            result["problem"]
            == "no intent on this node is waiting for an approval that this credential could provide"
        )
        await wait_for_record(north, result["declined"])
    why: Any = await north.call_api(
        partial(NodeClient.get_explanation, name=deferred_response.intent), "reader"
    )
    assert why["intents"][0]["intent"]["declined"] == []
    assert "declined" not in (await run_cli(north, "waiting")).output


async def test_rejects_invalid_decline_reason_and_existing_output_file(temp_dir, south, deferred_response):
    officer = await create_approver_options(south, temp_dir, "one")
    for reason in ("", " ", "\u3164\u200b", "a\nb", "a\u202eb", "\x1b[2J", "x" * 256):
        arguments = ("approve", deferred_response.intent, *officer, "--decline", reason, "--yes")
        result = await run_cli(south, *arguments, status=2)
        assert "The reason must be a single line of 1 to 255 characters" in result.errors, reason
    assert (await get_intent_details(south, deferred_response.intent))["declined"] == []

    key = temp_dir / "one.pem"
    before = key.read_bytes()
    refused = await run_cli(
        south, "approve", deferred_response.intent, *officer, "--yes", "--out", key, status=2
    )
    assert "already exists" in refused.errors
    assert key.read_bytes() == before


async def test_approval_under_one_credential_does_not_block_decline_under_another(
    temp_dir, south, deferred_response
):
    """Somebody who is an officer and a steward says no as the one, whatever they have said as the other."""
    officer = await create_approver_options(south, temp_dir, "one")
    issued = await run_cli(
        south,
        *(
            "credential",
            "issue",
            "--subject",
            "operator/one",
            "--kind",
            "person",
            "--class",
            "data-steward",
        ),
        *("--public", temp_dir / "one.pub.json", "--action", "approve", "--asset", "*/pooled", "--json"),
    )
    steward = (*officer[:3], issued.json["credential"])
    arguments = ("approve", deferred_response.intent)
    assert (
        "the approval must come from the authority class"
        in (await run_cli(south, *arguments, *steward, "--yes", status=1)).output
    )
    await run_cli(south, *arguments, *officer, "--decline", "no", "--yes")
    await run_cli(south, *arguments, *steward, "--yes", status=1)
    assert [
        row["reason"] for row in (await get_intent_details(south, deferred_response.intent))["declined"]
    ] == ["no"]


async def test_invalid_approval_leaves_intent_on_waiting_list(temp_dir, south, deferred_response):
    officer = await create_approver_options(south, temp_dir, "one")
    issued = await run_cli(
        south,
        *("credential", "issue", "--subject", "operator/one", "--kind", "person", "--class", OFFICER),
        *("--public", temp_dir / "one.pub.json", "--asset", "*/pooled", "--json"),
    )
    mistaken_options = (*officer[:3], issued.json["credential"])
    await run_cli(south, "approve", deferred_response.intent, *mistaken_options, "--yes", status=1)
    assert deferred_response.intent in [
        row["intent"] for row in (await run_cli(south, "waiting", "--json")).json
    ]


async def test_future_dated_decline_does_not_hide_later_decline(
    temp_dir, monkeypatch, south, deferred_response
):
    arguments = (
        "approve",
        deferred_response.intent,
        *await create_approver_options(south, temp_dir, "one"),
        "--yes",
        "--decline",
    )
    with monkeypatch.context() as patch:
        patch.setattr(approvals_and_tickets, "now", lambda: now() + 100_000)
        await run_cli(south, *arguments, "of tomorrow", status=1)
    await run_cli(south, *arguments, "of today")
    assert [
        row["reason"] for row in (await get_intent_details(south, deferred_response.intent))["declined"]
    ] == ["of today"]


@pytest.mark.quick
async def test_withdrawing_approval_does_not_revive_earlier_decline(
    temp_dir, monkeypatch, south, deferred_response
):
    officer = await create_approver_options(south, temp_dir, "one")
    arguments = ("approve", deferred_response.intent, *officer, "--yes")
    with monkeypatch.context() as earlier:
        earlier.setattr(approvals_and_tickets, "now", lambda: now() - 9_000)
        await run_cli(south, *arguments, "--decline", "no")
        # It has ended when it is given: so the intent stays open.
        earlier.setattr(approvals_and_tickets, "now", lambda: now() - 8_000)
        result = await run_cli(south, *arguments, "--hours", "1", "--json", status=1)
    assert (await get_intent_details(south, deferred_response.intent))["declined"] == []

    def create_withdrawal() -> SignedRecord:
        signing_context = SigningContext.from_directory(south.home.path, None)
        holder = signing_context.load_holder_identity(
            temp_dir / "one.pem", signing_context.load_credential(str(officer[3]))
        )
        return approvals_and_tickets.sign_withdrawal(holder, result.json["approval"])

    withdrawal = await trio.to_thread.run_sync(create_withdrawal)
    await south.call_api(lambda client: client.submit_record(withdrawal.to_bytes()), "operator")
    details = await get_intent_details(south, deferred_response.intent)
    assert [row["state"] for row in details["approvals"]] == ["withdrawn"]
    assert details["declined"] == []
