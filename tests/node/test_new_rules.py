"""A configuration version reaches a node that is starting, and a report says when it did."""

from __future__ import annotations

import fcntl
import re
import time
from pathlib import Path

import pytest
import trio

import houses
from api_calls import equip, solo, step, submit
from comity.node.coalition.coalition_file import read_coalition_file, write_coalition_file
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing import context
from comity.node.startup import read_node_directory
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import Said, comity
from houses import DEADLINE_S, DRAFTED, found, hand_of, sign, street
from waiting import Wait
from world import NORTH, RULES, policy_body

pytestmark = pytest.mark.slow


def drafted(home: NodeDirectory, path: Path) -> Path:
    """Write the next configuration version, drafted some time ago."""
    held = read_coalition_file(home.coalition)
    author, policy = (
        hand_of(home).load_organization_identity(None, held.coalition),
        policy_body(f"{RULES}\n// New.\n"),
    )
    file = draft_next_epoch(held, author, DRAFTED + 1, policies=[NamedPolicy("main", policy)])
    write_coalition_file(path, sign(file, home))
    return path


async def run(home: NodeDirectory, *words: object, status: int = 0) -> Said:
    return await trio.to_thread.run_sync(lambda: comity(*words, "--home", home.path, status=status))


async def test_join_waits_for_a_node_that_has_read_its_files(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = found(place, (NORTH,))[NORTH]
    words, read = ("coalition", "join", drafted(home, place / "next.toml")), read_node_directory(home)
    monkeypatch.setattr(houses, "read_node_directory", lambda _: read)
    said: list[Said] = []

    async def join() -> None:
        said.append(await run(home, *words))

    with home.process_lock.open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        async with street() as here:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(join)
                wait = Wait(DEADLINE_S)
                while len(read_coalition_file(home.coalition).epochs) == 1:
                    await wait.let_run()
                house = await here.start(home)
            assert (await house.ask(lambda client: client.get_coalition(), "reader"))["epoch"] == 1
            assert "The running node is now on epoch 1." in said[0].output
            await house.end()
        monkeypatch.setattr(context, "STARTUP_TIMEOUT_S", 0.0)
        assert "is still starting" in (await run(home, *words, status=3)).errors


async def test_a_report_says_that_new_rules_came_after_a_step_under_the_old_ones(place: Path) -> None:
    async with solo(place) as house:
        file = drafted(house.home, place / "next.toml")
        await equip(house)
        asked = format_utc_timestamp(int(time.time()))
        await submit(house, step("plain/a"))
        await run(house.home, "coalition", "join", file)
        await run(
            house.home, "audit", "--since", format_utc_timestamp(DRAFTED + 2), "--out", place / "report"
        )
    (event,) = (
        e for e in comity("verify", place / "report", "--json").json["timeline"] if e["what"] == "rules"
    )
    assert event["at"] == DRAFTED + 1
    words = r"Epoch 1 was drafted. It changes the rules. It reached this node between (\S+) and (\S+)\."
    times = re.fullmatch(words, event["text"])
    assert times is not None
    assert asked <= times[1] <= times[2]
