"""Tests the error messages for mistakes in joining a coalition, including those that the manual quotes."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from comity.node.cli.operating import node_status
from comity.node.client import NodeClient, NodeNotRunningError
from comity.node.client.node_errors import NodeStartingError
from command_line import run_comity
from in_process_nodes import create_short_temp_dir
from manual_sections import read_section

SECTION = read_section("coalition-reference.md", "Join a coalition with files")
JOIN_GUIDE = Path(__file__).with_name("newcomer.md")
ROW = re.compile(r"^\| `([^`]+)` \| [^|]+ \|$", re.MULTILINE)
TEMPLATE = ("--taxonomy", "site/taxonomy.toml", "--policy", "site/policy.toml")
EXPLAIN_THEMSELVES = {
    "this directory already contains a node",
    "is not a node directory",
    "is also the address of",
    "is already a member",
    "two different files are required to merge",
    "Invalid fingerprint",
    "doesn't list this signing key for",
    "is not in a coalition yet",
    "Cannot listen on",
    "No Comity node is listening on",
}
RUNNING_NODE_MESSAGES = {"has no automation credential", "has no materialization record for"}
"""Said by a node that runs, as `newcomer.md` shows."""


@pytest.fixture
def temp_dir(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    with create_short_temp_dir() as folder:
        monkeypatch.chdir(folder)
        yield folder


def read_quoted_messages() -> set[str]:
    """What the page quotes: the first column of the table of what can go wrong."""
    return set(ROW.findall(SECTION.split("### Troubleshoot joining")[1]))


def test_documented_join_errors_match_actual_messages(temp_dir: Path) -> None:
    with socket.socket() as occupied_socket:
        occupied_socket.bind(("127.0.0.1", 0))
        occupied_socket.listen()
        address = f"127.0.0.1:{occupied_socket.getsockname()[1]}"
        outputs = list(iter_mistake_outputs(address))
    missing = {
        message
        for message in read_quoted_messages() | EXPLAIN_THEMSELVES
        if not any(message in output for output in outputs)
    }
    assert read_quoted_messages()
    assert missing == set()
    assert all(message in JOIN_GUIDE.read_text() for message in RUNNING_NODE_MESSAGES)


def iter_mistake_outputs(address: str) -> Iterator[str]:
    """Make each, as somebody on that road would, and yield what the commands say."""

    def run_failing_command(*arguments: str, status: int = 2) -> str:
        result = run_comity(*arguments, status=status)
        return result.output + result.errors

    init_arguments = ("node", "init", "--listen", address, "--member")
    run_comity(*init_arguments, "clinic-north.example", "north")
    yield run_failing_command(*init_arguments, "clinic-north.example", "north")
    run_comity(*init_arguments, "clinic-east.example", "east")
    run_comity("policy", "template", "site")
    yield run_failing_command("node", "start", "--home", "north")
    run_comity(
        "coalition", "new", "--home", "north", "--name", "study", "--card", "north/card.toml", *TEMPLATE
    )
    yield run_failing_command(
        "coalition", "join", "coalition.toml", "--home", "north", "--fingerprint", "abc"
    )
    yield run_failing_command(
        "coalition", "join", "coalition.toml", "--home", "north", "--fingerprint", "0" * 64, status=1
    )
    run_comity("coalition", "join", "coalition.toml", "--home", "north")
    yield run_failing_command("node", "start", "--home", "north")
    yield run_failing_command("node", "status", "--home", "east", status=3)
    yield run_failing_command("coalition", "admit", "north/card.toml", "--home", "north")
    yield run_failing_command("coalition", "admit", "east/card.toml", "--home", "north", status=0)
    yield run_failing_command("coalition", "merge", "next.toml")
    yield run_failing_command("coalition", "join", "next.toml", "--home", "east", status=1)
    yield run_failing_command("coalition", "sign", "next.toml", "--home", "nowhere")
    run_comity(*init_arguments, "clinic-east.example", "east-anew")
    yield run_failing_command("coalition", "sign", "next.toml", "--home", "east-anew")


def test_sign_shows_all_rules_to_invitee_and_only_changes_to_member(temp_dir: Path) -> None:
    for name in ("north", "east"):
        run_comity("node", "init", "--member", f"clinic-{name}.example", "--listen", "127.0.0.1:4101", name)
    run_comity("policy", "template", "site")
    run_comity(
        "coalition", "new", "--home", "north", "--name", "study", "--card", "north/card.toml", *TEMPLATE
    )
    run_comity("coalition", "join", "coalition.toml", "--home", "north")
    run_comity("coalition", "admit", "east/card.toml", "--home", "north")
    outputs = {
        name: run_comity("coalition", "sign", "next.toml", "--home", name, "--out", f"{name}.toml").output
        for name in ("north", "east")
    }
    assert all("+ member clinic-east.example" in output for output in outputs.values())
    assert {name: "Policy main" in output for name, output in outputs.items()} == {
        "north": False,
        "east": True,
    }


class StartingNodeClient:
    """A node that is asked before it answers."""

    def __init__(self) -> None:
        self.responses: list[dict[str, Any] | None] = [None, {"votes": False}, {"votes": True}]

    def get_status(self) -> Any:
        response = self.responses.pop(0)
        if response is None:
            raise NodeNotRunningError("nobody listens")
        counts = {"quorum": 2, "reachable": 2, "members": [{"self": True}, {"self": False}]}
        return {"governance_complete": True, "quorum_reachable": True, "log": None, **counts, **response}


def test_waiting_for_status_also_waits_for_node_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_status, "POLL_INTERVAL_S", 0.0)
    assert (
        node_status.wait_for_status(cast(NodeClient, StartingNodeClient()), "quorum", 60.0)["votes"] is True
    )
    with pytest.raises(NodeNotRunningError):
        node_status.wait_for_status(cast(NodeClient, StartingNodeClient()), "quorum", 0.0)


class NeverStarted:
    """A node whose process runs and does not answer."""

    def get_status(self) -> Any:
        raise NodeStartingError(
            "the node is starting", hint="to wait for it: comity node status --until quorum"
        )


def test_startup_timeout_hint_does_not_suggest_same_command() -> None:
    with pytest.raises(NodeStartingError, match="Timed out after 0 seconds: the node is starting") as raised:
        node_status.wait_for_status(cast(NodeClient, NeverStarted()), "quorum", 0.0)
    assert "--until" not in raised.value.hint
