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
SHOWN = r'"no birth dates, \"please\" ' + "\u05d0" + r'\u3164"'


@pytest.fixture
async def houses(place):
    async with run_members_with_web_ui(place) as running:
        yield running


@pytest.fixture
def north(houses):
    return houses[NORTH]


@pytest.fixture
def south(houses):
    return houses[SOUTH]


@pytest.fixture
async def asked(north):
    return await submit_deferred_step(north)


async def approver(
    house: InProcessNode, place: Path, name: str, *, authority_class: str = OFFICER, subject: str = ""
) -> tuple[object, ...]:
    """Somebody who may approve: the options that name the key and the credential."""
    key = place / f"{name}.pem"
    run_comity("key", "new", key)
    issued = await run_cli(
        house,
        *("credential", "issue", "--subject", subject or f"operator/{name}", "--kind", "person"),
        *("--class", authority_class, "--public", place / f"{name}.pub.json"),
        *("--action", "approve", "--asset", "*/pooled", "--json"),
    )
    return "--key", key, "--credential", issued.json["credential"]


async def intent(house: InProcessNode, wanted: str) -> Any:
    return await house.call_api(lambda client: client.get_intent(wanted), "reader")


async def heard(house: InProcessNode, record: str) -> None:
    """Wait until a record is held."""
    with trio.fail_after(DEADLINE_S):
        await house.call_api(lambda client: client.get_record(record), "reader")


async def test_requester_sees_who_declined_and_why(place, north, south, asked):
    officer = await approver(south, place, "one")
    wait = PollTimer(DEADLINE_S)
    while (before := await intent(north, asked.intent))["votes"].get(SOUTH) != "defer":
        await wait.pause_async(before)
    said = (
        await run_cli(south, "approve", asked.intent, *officer, "--decline", REASON, "--yes", "--json")
    ).json
    assert (said["told"], said["problem"]) == ([NORTH], "")
    await heard(north, said["declined"])
    sentence = f"declined by spiffe://{SOUTH}/operator/one ({OFFICER} at {SOUTH}): {SHOWN}"
    take_back = f"comity intent withdraw {asked.intent}"
    for house in (north, south):
        for words in (("waiting",), ("why", asked.intent), ("intent", "show", asked.intent)):
            shown = (await run_cli(house, *words)).output
            assert f"because {sentence}" in shown, words
    for words in (("waiting",), ("why", asked.intent)):
        assert take_back in (await run_cli(north, *words)).output
    after = await intent(north, asked.intent)
    assert [(row["reason"], row["by"]) for row in after["declined"]] == [
        (REASON, f"spiffe://{SOUTH}/operator/one")
    ]
    # Nobody was asked again for it, and nothing was judged otherwise.
    assert {name: after[name] for name in ("asks", "ask", "needs", "votes")} == {
        name: before[name] for name in ("asks", "ask", "needs", "votes")
    }


async def test_held_run_reports_who_declined(place, north, south):
    step = LaunchStepSpec("pooled", [OutputSpec("pooled", media_type="text/csv")])
    form = LaunchRequest(
        *("dagster", "run-1", "study", "ab" * 32, [step]),
        context=CONTEXT,
        purpose="survival_study",
        holds=True,
        wait_s=UNTIL_SETTLED_S,
    )
    held = await north.call_api(lambda client: client.submit_launch(form))
    officer = await approver(south, place, "one")
    words = ("approve", held.steps[0].intent, *officer, "--decline", "too early", "--yes", "--json")
    await heard(north, (await run_cli(south, *words)).json["declined"])
    (standing,) = await north.call_api(lambda client: client.get_run_statuses(RunStatusRequest(["run-1"])))
    (cause,) = standing.steps["pooled"].declined
    assert standing.standing == "waits"
    assert cause.message.endswith(f'({OFFICER} at {SOUTH}): "too early"')
    assert standing.steps["pooled"].waits_for[0] == cause


async def test_approver_can_withdraw_decline_or_approve_later(place, north, south, asked):
    officer = await approver(south, place, "one")
    words = ("approve", asked.intent, *officer)
    await run_cli(south, *words, "--decline", "first", "--yes")
    await run_cli(south, *words, "--decline", "second", "--yes")
    assert len((await intent(south, asked.intent))["declined"]) == 1
    back = (await run_cli(south, *words, "--withdraw", "--json")).json
    assert [each["told"] for each in back["withdrawn"]] == [[NORTH]]
    await heard(north, back["withdrawn"][0]["record"])
    for house in (north, south):
        assert "declined" not in (await run_cli(house, "waiting")).output
    assert "has not declined it" in (await run_cli(south, *words, "--withdraw", status=2)).errors
    await run_cli(south, *words, "--decline", "third", "--yes")
    await run_cli(south, *words, "--yes")
    decided = await north.call_api(lambda client: client.get_step(asked.intent, 10.0))
    assert decided.outcome == "execute"
    assert decided.declined == []
    too_late = await run_cli(south, *words, "--decline", "fourth", "--yes", status=2)
    assert "Withdraw the approval with --withdraw" in too_late.errors


async def test_decline_from_ineligible_approver_is_ignored(place, north, south, asked):
    """Of another class than is wanted; or whoever asks, under another key."""
    steward = await approver(south, place, "two", authority_class="data-steward")
    requester = await approver(north, place, "three", subject="node/n1")
    for house, options in ((south, steward), (north, requester)):
        words = ("approve", asked.intent, *options, "--decline", "never", "--yes", "--json")
        said = (await run_cli(house, *words, status=1)).json
        assert (
            said["problem"]
            == "no intent on this node is waiting for an approval that this credential could provide"
        )
        await heard(north, said["declined"])
    why: Any = await north.call_api(partial(NodeClient.get_explanation, name=asked.intent), "reader")
    assert why["intents"][0]["intent"]["declined"] == []
    assert "declined" not in (await run_cli(north, "waiting")).output


async def test_rejects_invalid_decline_reason_and_existing_output_file(place, south, asked):
    officer = await approver(south, place, "one")
    for reason in ("", " ", "\u3164\u200b", "a\nb", "a\u202eb", "\x1b[2J", "x" * 256):
        words = ("approve", asked.intent, *officer, "--decline", reason, "--yes")
        said = await run_cli(south, *words, status=2)
        assert "The reason must be a single line of 1 to 255 characters" in said.errors, reason
    assert (await intent(south, asked.intent))["declined"] == []

    key = place / "one.pem"
    before = key.read_bytes()
    refused = await run_cli(south, "approve", asked.intent, *officer, "--yes", "--out", key, status=2)
    assert "already exists" in refused.errors
    assert key.read_bytes() == before


async def test_approval_under_one_credential_does_not_block_decline_under_another(place, south, asked):
    """Somebody who is an officer and a steward says no as the one, whatever they have said as the other."""
    officer = await approver(south, place, "one")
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
        *("--public", place / "one.pub.json", "--action", "approve", "--asset", "*/pooled", "--json"),
    )
    steward = (*officer[:3], issued.json["credential"])
    words = ("approve", asked.intent)
    assert (
        "the approval must come from the authority class"
        in (await run_cli(south, *words, *steward, "--yes", status=1)).output
    )
    await run_cli(south, *words, *officer, "--decline", "no", "--yes")
    await run_cli(south, *words, *steward, "--yes", status=1)
    assert [row["reason"] for row in (await intent(south, asked.intent))["declined"]] == ["no"]


async def test_invalid_approval_leaves_intent_on_waiting_list(place, south, asked):
    officer = await approver(south, place, "one")
    issued = await run_cli(
        south,
        *("credential", "issue", "--subject", "operator/one", "--kind", "person", "--class", OFFICER),
        *("--public", place / "one.pub.json", "--asset", "*/pooled", "--json"),
    )
    mistaken = (*officer[:3], issued.json["credential"])
    await run_cli(south, "approve", asked.intent, *mistaken, "--yes", status=1)
    assert asked.intent in [row["intent"] for row in (await run_cli(south, "waiting", "--json")).json]


async def test_future_dated_decline_does_not_hide_later_decline(place, monkeypatch, south, asked):
    words = ("approve", asked.intent, *await approver(south, place, "one"), "--yes", "--decline")
    with monkeypatch.context() as ahead:
        ahead.setattr(approvals_and_tickets, "now", lambda: now() + 100_000)
        await run_cli(south, *words, "of tomorrow", status=1)
    await run_cli(south, *words, "of today")
    assert [row["reason"] for row in (await intent(south, asked.intent))["declined"]] == ["of today"]


@pytest.mark.quick
async def test_withdrawing_approval_does_not_revive_earlier_decline(place, monkeypatch, south, asked):
    officer = await approver(south, place, "one")
    words = ("approve", asked.intent, *officer, "--yes")
    with monkeypatch.context() as earlier:
        earlier.setattr(approvals_and_tickets, "now", lambda: now() - 9_000)
        await run_cli(south, *words, "--decline", "no")
        # It has ended when it is given: so the intent stays open.
        earlier.setattr(approvals_and_tickets, "now", lambda: now() - 8_000)
        said = await run_cli(south, *words, "--hours", "1", "--json", status=1)
    assert (await intent(south, asked.intent))["declined"] == []

    def taken_back() -> SignedRecord:
        hand = SigningContext.from_directory(south.home.path, None)
        holder = hand.load_holder_identity(place / "one.pem", hand.load_credential(str(officer[3])))
        return approvals_and_tickets.sign_withdrawal(holder, said.json["approval"])

    back = await trio.to_thread.run_sync(taken_back)
    await south.call_api(lambda client: client.submit_record(back.to_bytes()), "operator")
    shown = await intent(south, asked.intent)
    assert [row["state"] for row in shown["approvals"]] == ["withdrawn"]
    assert shown["declined"] == []
