"""Tests that a new epoch reaches a node during startup, and that audit reports show when an epoch arrived."""

from __future__ import annotations

import fcntl
import re
import time
from pathlib import Path

import pytest
import trio

import in_process_nodes
from api_calls import build_step_request, publish_automation_credential, run_solo_node, submit_step
from comity.node.coalition.coalition_file import read_coalition_file, write_coalition_file
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing import context
from comity.node.startup import read_node_directory
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import CommandResult, run_comity
from in_process_nodes import (
    DEADLINE_S,
    DRAFTED,
    create_coalition,
    create_signing_context,
    open_node_group,
    sign_coalition_file,
)
from memory_coalition import NORTH, RULES, build_policy_body
from waiting import PollTimer

pytestmark = pytest.mark.slow


def write_draft(home: NodeDirectory, path: Path) -> Path:
    """Write the next configuration version, drafted some time ago."""
    coalition_file = read_coalition_file(home.coalition)
    author = create_signing_context(home).load_organization_identity(None, coalition_file.coalition)
    policy = build_policy_body(f"{RULES}\n// New.\n")
    file = draft_next_epoch(coalition_file, author, DRAFTED + 1, policies=[NamedPolicy("main", policy)])
    write_coalition_file(path, sign_coalition_file(file, home))
    return path


async def run_cli(home: NodeDirectory, *arguments: object, status: int = 0) -> CommandResult:
    return await trio.to_thread.run_sync(lambda: run_comity(*arguments, "--home", home.path, status=status))


async def test_join_waits_for_starting_node_and_delivers_new_epoch(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    arguments = ("coalition", "join", write_draft(home, temp_dir / "next.toml"))
    read = read_node_directory(home)
    monkeypatch.setattr(in_process_nodes, "read_node_directory", lambda _: read)
    results: list[CommandResult] = []

    async def join() -> None:
        results.append(await run_cli(home, *arguments))

    with home.process_lock.open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        async with open_node_group() as node_group:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(join)
                wait = PollTimer(DEADLINE_S)
                while len(read_coalition_file(home.coalition).epochs) == 1:
                    await wait.pause_async()
                node = await node_group.start(home)
            assert (await node.call_api(lambda client: client.get_coalition(), "reader"))["epoch"] == 1
            assert "The running node is now on epoch 1." in results[0].output
            await node.shut_down()
        monkeypatch.setattr(context, "STARTUP_TIMEOUT_S", 0.0)
        assert "is still starting" in (await run_cli(home, *arguments, status=3)).errors


async def test_audit_report_shows_new_epoch_arrived_after_earlier_step(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir) as node:
        file = write_draft(node.home, temp_dir / "next.toml")
        await publish_automation_credential(node)
        request_time = format_utc_timestamp(int(time.time()))
        await submit_step(node, build_step_request("plain/a"))
        await run_cli(node.home, "coalition", "join", file)
        await run_cli(
            node.home, "audit", "--since", format_utc_timestamp(DRAFTED + 2), "--out", temp_dir / "report"
        )
    (event,) = (
        e
        for e in run_comity("verify", temp_dir / "report", "--json").json["timeline"]
        if e["what"] == "rules"
    )
    assert event["at"] == DRAFTED + 1
    pattern = r"Epoch 1 was drafted. It changes the rules. It reached this node between (\S+) and (\S+)\."
    times = re.fullmatch(pattern, event["text"])
    assert times is not None
    assert request_time <= times[1] <= times[2]
