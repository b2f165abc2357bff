"""Tests recovery from lost nodes and stolen keys, with real processes and the commands from the runbooks."""

from __future__ import annotations

import shlex
import shutil
import signal
import subprocess
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from comity.node.client import NodeClient, NodeError, StepResponse
from command_line import run_comity
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH
from organizations import OrganizationProcess, run_organizations
from waiting import PollTimer

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("custody")]

WITHIN_S = 60.0


@pytest.fixture
def coalition() -> Iterator[dict[str, OrganizationProcess]]:
    with run_coalition() as members:
        yield members


@pytest.fixture(scope="module")
def shared_coalition() -> Iterator[dict[str, OrganizationProcess]]:
    """For tests that leave every node running, and to the others the keys that they need."""
    with run_coalition() as members:
        yield members


@contextmanager
def run_coalition(**options: Any) -> Generator[dict[str, OrganizationProcess]]:
    with run_organizations(**options) as members:
        for member in (NORTH, SOUTH):
            members[member].run_command(
                *("credential", "issue", "--subject", "node/n1", "--kind", "automation", "--node-key"),
                *("--class", "data-steward"),
            )
        yield members


def move_organization_key(organization: OrganizationProcess) -> Path:
    """Take the organization's key out of the home, as its owner should."""
    key_path = organization.home.parent / f"{organization.home.name}-organization.pem"
    shutil.move(organization.home / "keys/organization.pem", key_path)
    return key_path


def wait_for_peers(organization: OrganizationProcess) -> Any:
    return organization.run_command("node", "status", "--until", "all", "--within", str(int(WITHIN_S)))


def start(organization: OrganizationProcess) -> None:
    organization.start()
    organization.wait_until_ready()


def restart(organization: OrganizationProcess) -> None:
    organization.kill()
    start(organization)


def materialize(organization: OrganizationProcess, name: str) -> tuple[StepResponse, int]:
    """Make an asset, and say of which generation it is."""
    response = organization.submit_step(name, wait_s=20.0)
    assert response.outcome == "execute", response
    organization.materialize_output(response)
    (actuation,) = organization.run_command("lineage", "show", name)["actuations"]
    return response, actuation["generation"]


def poll_until(query: Any, predicate: Any) -> Any:
    """Ask until the answer is as wanted."""
    wait = PollTimer(WITHIN_S)
    while not predicate(result := query()):
        wait.pause(result)
    return result


def test_lost_node_resumes_from_backup_without_conflicting_records(
    coalition: dict[str, OrganizationProcess],
) -> None:
    north = coalition[NORTH]
    south = coalition[SOUTH]
    wait_for_peers(north)
    key = move_organization_key(north)
    materialize(north, "released")
    # Permitted before the backup, and made after it: nothing in the backup says so.
    pending_step = north.submit_step("plain/b", wait_s=20.0)
    backup = north.home.parent / "north.backup"
    result = north.run_command("node", "backup", backup)
    assert "store.sqlite3" in result["files"]
    assert not {"keys/node.pem", "keys/organization.pem"} & set(result["files"])
    # What the backup lacks, and a partner has read.
    _, lost = materialize(north, "released")
    assert lost == 2
    north.materialize_output(pending_step)
    read = south.submit_step("plain/c", f"{NORTH}/released", f"{NORTH}/plain/b", wait_s=20.0)
    assert read.outcome == "execute", read
    north.kill()
    shutil.rmtree(north.home)

    keyless_result = run_comity("node", "restore", backup, north.home, "--json", status=2)
    assert "--organization-key" in keyless_result.errors
    assert str(north.home.parent) not in keyless_result.errors
    assert not north.home.exists()
    restored = run_comity(
        *("node", "restore", backup, north.home, "--organization-key", key, "--json"), status=0
    ).json
    assert [entry["kind"] for entry in restored["again"]] == ["credential"]
    north.run_command("config", "check")
    start(north)
    wait_for_peers(north)
    _, generation = materialize(north, "released")
    # Above whatever was made of it since the backup.
    assert generation > lost
    # Whoever still has that permit fills the slot no second time.
    with pytest.raises(NodeError):
        north.materialize_output(pending_step)
    second_response, generation = materialize(north, "plain/b")
    assert second_response.intent != pending_step.intent
    assert generation > 1
    for organization in (north, south):
        status = wait_for_peers(organization)
        assert not any(member["misbehaviour"]["count"] for member in status["members"])
    # It votes, and its vote counts.
    coalition[BOARD].kill()
    response, _ = materialize(south, "released")
    assert response.votes[NORTH] == "execute"


def test_stolen_node_key_is_revoked_and_node_continues_with_new_key(
    coalition: dict[str, OrganizationProcess],
) -> None:
    north = coalition[NORTH]
    south = coalition[SOUTH]
    wait_for_peers(north)
    key = move_organization_key(north)
    stolen_key = (north.home / "keys/node.pem").read_bytes()
    # Without its node running the others could not learn of a new key of its connections.
    north.kill()
    result = north.run_command("key", "stolen", "node", "--organization-key", key, status=3)
    assert result["error"]["code"] == "node_not_running"
    assert (north.home / "keys/node.pem").read_bytes() == stolen_key
    start(north)
    wait_for_peers(north)
    # A key that was replaced a moment ago was in use until then: it is taken back, too.
    north.run_command("key", "renew", "--organization-key", key)
    key_result = north.run_command(
        "key", "stolen", "node", "--since", "2026-01-31", "--organization-key", key
    )
    assert len(key_result["revocations"]) == 4
    assert (north.home / "keys/node.pem").read_bytes() != stolen_key
    assert not list(north.home.glob("keys/ballot*")), "the thief may have the earlier keys, too"
    restart(north)
    wait_for_peers(north)
    rows = poll_until(
        lambda: south.run_command("credential", "revocations"),
        lambda rows: len(rows) == 4 and all(row["effective"] for row in rows),
    )
    assert {row["reason"] for row in rows} == {"key_stolen"}
    materialize(north, "released")
    coalition[INSTITUTE].kill()
    response, _ = materialize(south, "released")
    assert response.votes[NORTH] == "execute"


def test_backup_from_before_theft_is_restored_without_stolen_key(
    coalition: dict[str, OrganizationProcess],
) -> None:
    """As docs/recovery.md has it: the members answer to the connections of the backup no more."""
    north = coalition[NORTH]
    south = coalition[SOUTH]
    wait_for_peers(north)
    key = move_organization_key(north)
    backup = north.home.parent / "north.backup"
    north.run_command("node", "backup", backup)
    stolen_key = (north.home / "keys/transport.pem").read_bytes()
    north.run_command("key", "stolen", "node", "--organization-key", key)
    restart(north)
    wait_for_peers(north)
    north.kill()
    shutil.rmtree(north.home)
    run_comity("node", "restore", backup, north.home, "--organization-key", key)
    assert (north.home / "keys/transport.pem").read_bytes() == stolen_key
    (north.home / "keys/transport.pem").unlink()
    assert north.run_command("key", "lost", "node", "--organization-key", key)["unknown_to_others"]
    start(north)
    south.run_command("coalition", "join", north.home / "coalition.toml")
    wait_for_peers(north)
    materialize(north, "released")


def test_stolen_organization_key_is_replaced_in_new_epoch(
    shared_coalition: dict[str, OrganizationProcess],
) -> None:
    north = shared_coalition[NORTH]
    wait_for_peers(north)
    directory = north.home.parent
    old = move_organization_key(north)
    north.run_command("owner-policy", "publish", "--consent", "*=standing:30", "--organization-key", old)
    run_comity("key", "new", directory / "second.pem")
    draft = directory / "next.toml"
    dropped = north.home / "keys/organization.pub.json"
    arguments = ("coalition", "rekey", "--drop", dropped, "--out", draft, "--organization-key", old)
    # The key that signs is given up: what is to come has to sign, too.
    north.run_command(*arguments, "--add", directory / "second.pub.json", status=2)
    draft_result = north.run_command(*arguments, "--add", directory / "second.pem")
    assert "your node's votes will be ignored" in " ".join(draft_result["consequences"])
    for member in (SOUTH, INSTITUTE, BOARD):
        shared_coalition[member].run_command("coalition", "sign", draft)
    for organization in shared_coalition.values():
        organization.run_command("coalition", "join", draft)
    # What the old key vouched for counts no more.
    board = shared_coalition[BOARD]
    board.kill()
    for organization in (north, shared_coalition[SOUTH]):
        status = poll_until(
            lambda member=organization: member.run_command("node", "status"),
            lambda status: status["reachable"] == 3,
        )
        assert not status["quorum_reachable"]
        (problem,) = [row["problem"] for row in status["members"] if row["member"] == NORTH]
        assert "removed the key that signed" in problem
    text = run_comity("node", "status", "--home", north.home).output
    assert f"(3 required for a quorum): votes from {NORTH} are not being counted" in text
    start(board)
    assert {row["state"] for row in north.run_command("credential", "list", "--member", NORTH)} == {"void"}
    north.run_command("key", "renew", "--organization-key", old, status=2)
    result = north.run_command(
        "key", "renew", "--organization-key", directory / "second.pem", "--re-sign", "all"
    )
    assert sorted(entry["kind"] for entry in result["again"]) == ["credential", "owner_policy"]
    restart(north)
    wait_for_peers(north)
    rows = north.run_command("credential", "list", "--member", NORTH)
    assert sorted((row["state"], row["replaced_at"] > 0) for row in rows) == [
        ("in force", False),
        ("void", True),
    ]
    materialize(north, "released")
    north.run_command("node", "doctor")


def test_stolen_approver_key_has_credential_revoked_and_reissued(
    shared_coalition: dict[str, OrganizationProcess],
) -> None:
    south = shared_coalition[SOUTH]
    wait_for_peers(south)
    directory = south.home.parent
    for name in ("officer", "successor"):
        run_comity("key", "new", directory / f"{name}.pem")
    south.run_command(
        *("credential", "issue", "--subject", "officer/7f3a", "--kind", "person"),
        *("--public", directory / "officer.pub.json", "--class", "data-protection-officer"),
        *("--action", "approve", "--asset", "*/pooled"),
    )
    unknown = south.run_command("key", "stolen", "officer/9999", status=2)
    assert "officer/7f3a" in unknown["error"]["message"]
    assert "rekey" in south.run_command("key", "stolen", "organization", status=2)["error"]["message"]
    result = south.run_command("key", "stolen", "officer/7f3a", "--new", directory / "successor.pub.json")
    rows = {
        row["credential"]: row for row in NodeClient.from_directory(south.home, "reader").list_credentials()
    }
    assert [rows[entry["credential"]]["state"] for entry in result["revoked"]] == ["revoked"]
    (issued,) = result["issued"]
    assert (rows[issued]["state"], rows[issued]["assets"]) == ("in force", ["*/pooled"])
    # Nothing is left to be taken back of the old one; by its file it is not found either.
    south.run_command("key", "lost", directory / "officer.pub.json", status=2)


def test_reverted_node_directory_blocks_signing_until_key_is_renewed() -> None:
    with run_coalition(names=(NORTH, SOUTH)) as members:
        north, south = members.values()
        materialize(north, "released")
        # A copy of a running node. A power cut afterwards is no loss.
        copy = north.home.with_name("copy")
        subprocess.run(["cp", "-a", north.home, copy], check=True)
        restart(north)
        _, lost = materialize(north, "released")
        north.kill(signal.SIGTERM)
        shutil.rmtree(north.home)
        subprocess.run(["cp", "-a", copy, north.home], check=True)
        start(north)
        with pytest.raises(NodeError, match="its disk was reverted") as raised:
            north.submit_step("released")
        north.kill()
        assert run_comity(*shlex.split(raised.value.hint.split("`")[1])[1:], "--json", status=0).json[
            "set_back"
        ]
        start(north)
        show_lineage = partial(north.run_command, "lineage", "show", "released")
        poll_until(show_lineage, lambda lineage: lineage["actuations"][0]["generation"] == lost)
        assert materialize(north, "released")[1] > lost
        for organization in (north, south):
            assert not any(
                member["misbehaviour"]["count"] for member in wait_for_peers(organization)["members"]
            )
