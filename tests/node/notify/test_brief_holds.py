"""Tests that an intent is reported as held only if members are unreachable, or keep failing to vote."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from comity.attestation.state_machines.voter import SendDecline, Voter
from comity.node.notify.notifications import BRIEF_HOLD_S, Notifier
from core_steps import build_step_request, submit_and_wait
from memory_coalition import NORTH, MemoryCoalition
from virtual_time_nodes import run_virtual_nodes


@pytest.mark.slow
async def test_hold_with_reachable_members_is_reported_only_if_it_lasts(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def decline(_: Voter, vote_request: Any) -> SendDecline:
        return SendDecline(vote_request.id, "epoch_changing")

    coalition = MemoryCoalition()
    sent = list[Any]()
    webhook: Any = SimpleNamespace(enqueue=lambda message, _: sent.append(message["event"]))
    unused: Any = SimpleNamespace(member=NORTH, node="n1")
    async with run_virtual_nodes(coalition) as nodes:
        notifier = Notifier(nodes[NORTH].service, unused, unused, str)
        monkeypatch.setattr(notifier._health, "is_poll_due", lambda _: False)
        monkeypatch.setattr(Voter, "_build_context_or_decline", decline)
        held_response = await submit_and_wait(nodes[NORTH], coalition, build_step_request("plain/a"))
        assert held_response.outcome == "held"
        await notifier._queue_notifications(webhook)
        assert sent == []
        for _ in range(int(BRIEF_HOLD_S) + 5):
            with trio.move_on_after(1):
                await trio.sleep_forever()
            await notifier._queue_notifications(webhook)
        assert sent == ["held"]
