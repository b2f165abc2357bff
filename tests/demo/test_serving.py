"""Tests that the demo runs commands as the right organization or person, and restarts nodes that were killed."""

from __future__ import annotations

import io
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pandas as pd
import pytest
import trio

from api_calls import build_step_request, publish_automation_credential, submit_step
from comity.node.client import StepMeasurement
from demo_main.accounts import Account
from demo_main.commands import CommandRunner
from demo_main.founding import PURPOSE, issue_person_credential
from demo_main.nodes import NodeProcess
from demo_main.organizations import ACCOUNTS, Organization, Participants
from demo_main.phases_work import approve_as_officer
from demo_main.processes import DemoError, Supervisor
from demo_main.serving import restart_stopped_nodes, write_wrapper_script
from demo_main.stage import DemoState
from demo_main.story import DemoReporter
from in_process_nodes import create_coalition, create_short_temp_dir, run_connected_nodes
from memory_coalition import NORTH, SOUTH
from node_barrier import UNTIL_SETTLED_S

DIGEST = "00" * 32
MEASURED = StepMeasurement("cpython-3.11.7", "linux-x86_64", DIGEST, 3, DIGEST, 1)


@dataclass
class FakeNode:
    """A node that starts, or does not come up."""

    organization: Organization
    is_running: bool = True
    comes_up: bool = True
    starts: list[str] = field(default_factory=list[str])
    pid: int = 4711

    def start(self) -> None:
        self.starts.append(self.organization.name)

    def wait_until_ready(self) -> dict[str, Any]:
        if not self.comes_up:
            raise DemoError(f"the node of {self.organization.title} is not ready")
        self.is_running = True
        return {"ready": True}


def build_demo_state(directory: Path, out: io.StringIO, **nodes: FakeNode) -> DemoState:
    supervisor = Supervisor()
    participants = Participants.from_folder(directory, dict.fromkeys(ACCOUNTS, Account()))
    return DemoState(
        participants,
        DemoReporter(out),
        supervisor,
        CommandRunner(supervisor),
        cast(dict[str, NodeProcess], nodes),
        {},
        pd.DataFrame(),
        directory / "results",
    )


@pytest.fixture
def temp_dir() -> Iterator[Path]:
    with create_short_temp_dir() as folder:
        yield folder


@pytest.mark.slow
async def test_officer_approves_from_cli_without_browser(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The key is made by the command as well, and lies in the officer's own folder."""
    # The coalition of this test has another name than the demo's.
    monkeypatch.setattr("demo_main.commands.STUDY", "")
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH, SOUTH))) as nodes:
        north = nodes[NORTH]
        south = nodes[SOUTH]
        await publish_automation_credential(north)
        response = await submit_step(
            north, build_step_request("pooled", context=MEASURED, purpose=PURPOSE, wait_s=UNTIL_SETTLED_S)
        )
        assert response.outcome == "defer"
        state = build_demo_state(temp_dir, io.StringIO())
        officer = state.cast.officer
        officer.place.mkdir()
        officer.organization.place.mkdir()
        officer.organization.home.symlink_to(south.home.path)

        def approve() -> str:
            state.commands.run_comity(officer.account, officer.place, "key", "new", officer.key)
            asset = ("--asset", f"{NORTH}/pooled", "--purpose", PURPOSE)
            issue_person_credential(
                state, officer, "--class", "data-protection-officer", "--action", "approve", *asset
            )
            return approve_as_officer(state, response.intent)

        output = await trio.to_thread.run_sync(approve)
        assert "approves with `comity approve`" in output
        decided = await north.call_api(lambda client: client.get_step(response.intent, 10.0))
        assert (decided.outcome, decided.intent) == ("execute", response.intent)


def test_only_stopped_nodes_are_restarted(tmp_path: Path) -> None:
    out = io.StringIO()
    members = Participants.from_folder(tmp_path, dict.fromkeys(ACCOUNTS, Account()))
    north = FakeNode(members.north, is_running=False)
    board = FakeNode(members.board)
    state = build_demo_state(tmp_path, out, north=north, board=board)
    restart_stopped_nodes(state)
    assert (north.starts, board.starts) == (["north"], [])
    assert "Clinic North is back: process 4711" in out.getvalue()
    restart_stopped_nodes(state)
    assert north.starts == ["north"]
    assert "All nodes are already running." in out.getvalue()


def test_failed_node_restart_does_not_block_other_restarts(tmp_path: Path) -> None:
    out = io.StringIO()
    members = Participants.from_folder(tmp_path, dict.fromkeys(ACCOUNTS, Account()))
    north = FakeNode(members.north, is_running=False, comes_up=False)
    south = FakeNode(members.south, is_running=False)
    restart_stopped_nodes(build_demo_state(tmp_path, out, north=north, south=south))
    assert "the node of Clinic North is not ready" in out.getvalue()
    assert "Clinic South is back" in out.getvalue()


def test_command_runs_in_organization_directory_and_environment(tmp_path: Path) -> None:
    directory = tmp_path / "a place"
    state = build_demo_state(directory, io.StringIO())
    institute = state.cast.institute
    institute.place.mkdir(parents=True)
    program = write_wrapper_script(state, institute, own_view=False)
    result = subprocess.run(
        [program, "sh", "-c", 'pwd; printf "%s\\n" "$COMITY_HOME" "$1"', "sh", "a word; and more"],
        capture_output=True,
        text=True,
        check=True,
        timeout=30,
    )
    assert result.stdout.splitlines() == [str(institute.place), str(institute.home), "a word; and more"]
