"""Tests the error messages for mistakes in joining a coalition, including those quoted in `docs/join.md`."""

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

PAGE = Path(__file__).parents[3] / "docs/join.md"
NEWCOMER = Path(__file__).with_name("newcomer.md")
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
OF_A_RUNNING_NODE = {"has no automation credential", "has no materialization record for"}
"""Said by a node that runs, as `newcomer.md` shows."""


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    with create_short_temp_dir() as folder:
        monkeypatch.chdir(folder)
        yield folder


def quoted() -> set[str]:
    """What the page quotes: the first column of the table of what can go wrong."""
    return set(ROW.findall(PAGE.read_text().split("## Troubleshooting")[1]))


def test_documented_join_errors_match_actual_messages(place: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        said = list(mistakes(address))
    missing = {words for words in quoted() | EXPLAIN_THEMSELVES if not any(words in each for each in said)}
    assert quoted()
    assert missing == set()
    assert all(words in NEWCOMER.read_text() for words in OF_A_RUNNING_NODE)


def mistakes(address: str) -> Iterator[str]:
    """Make each, as somebody on that road would, and yield what the commands say."""

    def wrong(*words: str, status: int = 2) -> str:
        said = run_comity(*words, status=status)
        return said.output + said.errors

    init = ("node", "init", "--listen", address, "--member")
    run_comity(*init, "clinic-north.example", "north")
    yield wrong(*init, "clinic-north.example", "north")
    run_comity(*init, "clinic-east.example", "east")
    run_comity("policy", "template", "site")
    yield wrong("node", "start", "--home", "north")
    run_comity(
        "coalition", "new", "--home", "north", "--name", "study", "--card", "north/card.toml", *TEMPLATE
    )
    yield wrong("coalition", "join", "coalition.toml", "--home", "north", "--fingerprint", "abc")
    yield wrong("coalition", "join", "coalition.toml", "--home", "north", "--fingerprint", "0" * 64, status=1)
    run_comity("coalition", "join", "coalition.toml", "--home", "north")
    yield wrong("node", "start", "--home", "north")
    yield wrong("node", "status", "--home", "east", status=3)
    yield wrong("coalition", "admit", "north/card.toml", "--home", "north")
    yield wrong("coalition", "admit", "east/card.toml", "--home", "north", status=0)
    yield wrong("coalition", "merge", "next.toml")
    yield wrong("coalition", "join", "next.toml", "--home", "east", status=1)
    yield wrong("coalition", "sign", "next.toml", "--home", "nowhere")
    run_comity(*init, "clinic-east.example", "east-anew")
    yield wrong("coalition", "sign", "next.toml", "--home", "east-anew")


def test_sign_shows_all_rules_to_invitee_and_only_changes_to_member(place: Path) -> None:
    for name in ("north", "east"):
        run_comity("node", "init", "--member", f"clinic-{name}.example", "--listen", "127.0.0.1:4101", name)
    run_comity("policy", "template", "site")
    run_comity(
        "coalition", "new", "--home", "north", "--name", "study", "--card", "north/card.toml", *TEMPLATE
    )
    run_comity("coalition", "join", "coalition.toml", "--home", "north")
    run_comity("coalition", "admit", "east/card.toml", "--home", "north")
    shown = {
        name: run_comity("coalition", "sign", "next.toml", "--home", name, "--out", f"{name}.toml").output
        for name in ("north", "east")
    }
    assert all("+ member clinic-east.example" in said for said in shown.values())
    assert {name: "Policy main" in said for name, said in shown.items()} == {"north": False, "east": True}


class Starting:
    """A node that is asked before it answers."""

    def __init__(self) -> None:
        self.answers: list[dict[str, Any] | None] = [None, {"votes": False}, {"votes": True}]

    def get_status(self) -> Any:
        answer = self.answers.pop(0)
        if answer is None:
            raise NodeNotRunningError("nobody listens")
        counts = {"quorum": 2, "reachable": 2, "members": [{"self": True}, {"self": False}]}
        return {"governance_complete": True, "quorum_reachable": True, **counts, **answer}


def test_waiting_for_status_also_waits_for_node_startup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_status, "POLL_INTERVAL_S", 0.0)
    assert node_status.wait_for_status(cast(NodeClient, Starting()), "quorum", 60.0)["votes"] is True
    with pytest.raises(NodeNotRunningError):
        node_status.wait_for_status(cast(NodeClient, Starting()), "quorum", 0.0)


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
