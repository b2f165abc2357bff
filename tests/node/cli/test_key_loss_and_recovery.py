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
    with founded() as members:
        yield members


@pytest.fixture(scope="module")
def shared() -> Iterator[dict[str, OrganizationProcess]]:
    """For tests that leave every node running, and to the others the keys that they need."""
    with founded() as members:
        yield members


@contextmanager
def founded(**options: Any) -> Generator[dict[str, OrganizationProcess]]:
    with run_organizations(**options) as members:
        for member in (NORTH, SOUTH):
            members[member].run_command(
                *("credential", "issue", "--subject", "node/n1", "--kind", "automation", "--node-key"),
                *("--class", "data-steward"),
            )
        yield members


def kept_apart(organization: OrganizationProcess) -> Path:
    """Take the organization's key out of the home, as its owner should."""
    place = organization.home.parent / f"{organization.home.name}-organization.pem"
    shutil.move(organization.home / "keys/organization.pem", place)
    return place


def in_reach(organization: OrganizationProcess) -> Any:
    return organization.run_command("node", "status", "--until", "all", "--within", str(int(WITHIN_S)))


def start(organization: OrganizationProcess) -> None:
    organization.start()
    organization.wait_until_ready()


def restart(organization: OrganizationProcess) -> None:
    organization.kill()
    start(organization)


def made(organization: OrganizationProcess, name: str) -> tuple[StepResponse, int]:
    """Make an asset, and say of which generation it is."""
    answer = organization.submit_step(name, wait_s=20.0)
    assert answer.outcome == "execute", answer
    organization.materialize_output(answer)
    (actuation,) = organization.run_command("lineage", "show", name)["actuations"]
    return answer, actuation["generation"]


def until(ask: Any, wanted: Any) -> Any:
    """Ask until the answer is as wanted."""
    wait = PollTimer(WITHIN_S)
    while not wanted(found := ask()):
        wait.pause(found)
    return found


def test_lost_node_resumes_from_backup_without_conflicting_records(
    coalition: dict[str, OrganizationProcess],
) -> None:
    north = coalition[NORTH]
    south = coalition[SOUTH]
    in_reach(north)
    key = kept_apart(north)
    made(north, "released")
    # Permitted before the backup, and made after it: nothing in the backup says so.
    begun = north.submit_step("plain/b", wait_s=20.0)
    backup = north.home.parent / "north.backup"
    said = north.run_command("node", "backup", backup)
    assert "store.sqlite3" in said["files"]
    assert not {"keys/node.pem", "keys/organization.pem"} & set(said["files"])
    # What the backup lacks, and a partner has read.
    _, lost = made(north, "released")
    assert lost == 2
    north.materialize_output(begun)
    read = south.submit_step("plain/c", f"{NORTH}/released", f"{NORTH}/plain/b", wait_s=20.0)
    assert read.outcome == "execute", read
    north.kill()
    shutil.rmtree(north.home)

    keyless = run_comity("node", "restore", backup, north.home, "--json", status=2)
    assert "--organization-key" in keyless.errors
    assert str(north.home.parent) not in keyless.errors
    assert not north.home.exists()
    restored = run_comity(
        *("node", "restore", backup, north.home, "--organization-key", key, "--json"), status=0
    ).json
    assert [each["kind"] for each in restored["again"]] == ["credential"]
    north.run_command("config", "check")
    start(north)
    in_reach(north)
    _, generation = made(north, "released")
    # Above whatever was made of it since the backup.
    assert generation > lost
    # Whoever still has that permit fills the slot no second time.
    with pytest.raises(NodeError):
        north.materialize_output(begun)
    again, generation = made(north, "plain/b")
    assert again.intent != begun.intent
    assert generation > 1
    for organization in (north, south):
        status = in_reach(organization)
        assert not any(member["misbehaviour"]["count"] for member in status["members"])
    # It votes, and its vote counts.
    coalition[BOARD].kill()
    answer, _ = made(south, "released")
    assert answer.votes[NORTH] == "execute"


def test_stolen_node_key_is_revoked_and_node_continues_with_new_key(
    coalition: dict[str, OrganizationProcess],
) -> None:
    north = coalition[NORTH]
    south = coalition[SOUTH]
    in_reach(north)
    key = kept_apart(north)
    stolen = (north.home / "keys/node.pem").read_bytes()
    # Without its node running the others could not learn of a new key of its connections.
    north.kill()
    said = north.run_command("key", "stolen", "node", "--organization-key", key, status=3)
    assert said["error"]["code"] == "node_not_running"
    assert (north.home / "keys/node.pem").read_bytes() == stolen
    start(north)
    in_reach(north)
    # A key that was replaced a moment ago was in use until then: it is taken back, too.
    north.run_command("key", "renew", "--organization-key", key)
    done = north.run_command("key", "stolen", "node", "--since", "2026-01-31", "--organization-key", key)
    assert len(done["revocations"]) == 4
    assert (north.home / "keys/node.pem").read_bytes() != stolen
    assert not list(north.home.glob("keys/ballot*")), "the thief may have the earlier keys, too"
    restart(north)
    in_reach(north)
    rows = until(
        lambda: south.run_command("credential", "revocations"),
        lambda rows: len(rows) == 4 and all(row["effective"] for row in rows),
    )
    assert {row["reason"] for row in rows} == {"key_stolen"}
    made(north, "released")
    coalition[INSTITUTE].kill()
    answer, _ = made(south, "released")
    assert answer.votes[NORTH] == "execute"


def test_backup_from_before_theft_is_restored_without_stolen_key(
    coalition: dict[str, OrganizationProcess],
) -> None:
    """As docs/recovery.md has it: the members answer to the connections of the backup no more."""
    north = coalition[NORTH]
    south = coalition[SOUTH]
    in_reach(north)
    key = kept_apart(north)
    backup = north.home.parent / "north.backup"
    north.run_command("node", "backup", backup)
    stolen = (north.home / "keys/transport.pem").read_bytes()
    north.run_command("key", "stolen", "node", "--organization-key", key)
    restart(north)
    in_reach(north)
    north.kill()
    shutil.rmtree(north.home)
    run_comity("node", "restore", backup, north.home, "--organization-key", key)
    assert (north.home / "keys/transport.pem").read_bytes() == stolen
    (north.home / "keys/transport.pem").unlink()
    assert north.run_command("key", "lost", "node", "--organization-key", key)["unknown_to_others"]
    start(north)
    south.run_command("coalition", "join", north.home / "coalition.toml")
    in_reach(north)
    made(north, "released")


def test_stolen_organization_key_is_replaced_in_new_epoch(shared: dict[str, OrganizationProcess]) -> None:
    north = shared[NORTH]
    in_reach(north)
    place = north.home.parent
    old = kept_apart(north)
    north.run_command("owner-policy", "publish", "--consent", "*=standing:30", "--organization-key", old)
    run_comity("key", "new", place / "second.pem")
    draft = place / "next.toml"
    dropped = north.home / "keys/organization.pub.json"
    words = ("coalition", "rekey", "--drop", dropped, "--out", draft, "--organization-key", old)
    # The key that signs is given up: what is to come has to sign, too.
    north.run_command(*words, "--add", place / "second.pub.json", status=2)
    drafted = north.run_command(*words, "--add", place / "second.pem")
    assert "your node's votes will be ignored" in " ".join(drafted["consequences"])
    for member in (SOUTH, INSTITUTE, BOARD):
        shared[member].run_command("coalition", "sign", draft)
    for organization in shared.values():
        organization.run_command("coalition", "join", draft)
    # What the old key vouched for counts no more.
    board = shared[BOARD]
    board.kill()
    for organization in (north, shared[SOUTH]):
        said = until(
            lambda member=organization: member.run_command("node", "status"),
            lambda status: status["reachable"] == 3,
        )
        assert not said["quorum_reachable"]
        (problem,) = [row["problem"] for row in said["members"] if row["member"] == NORTH]
        assert "removed the key that signed" in problem
    text = run_comity("node", "status", "--home", north.home).output
    assert f"(3 required for a quorum): votes from {NORTH} are not being counted" in text
    start(board)
    assert {row["state"] for row in north.run_command("credential", "list", "--member", NORTH)} == {"void"}
    north.run_command("key", "renew", "--organization-key", old, status=2)
    done = north.run_command("key", "renew", "--organization-key", place / "second.pem", "--again", "all")
    assert sorted(each["kind"] for each in done["again"]) == ["credential", "owner_policy"]
    restart(north)
    in_reach(north)
    rows = north.run_command("credential", "list", "--member", NORTH)
    assert sorted((row["state"], row["replaced_at"] > 0) for row in rows) == [
        ("in force", False),
        ("void", True),
    ]
    made(north, "released")
    north.run_command("node", "doctor")


def test_stolen_approver_key_has_credential_revoked_and_reissued(
    shared: dict[str, OrganizationProcess],
) -> None:
    south = shared[SOUTH]
    in_reach(south)
    place = south.home.parent
    for name in ("officer", "successor"):
        run_comity("key", "new", place / f"{name}.pem")
    south.run_command(
        *("credential", "issue", "--subject", "officer/7f3a", "--kind", "person"),
        *("--public", place / "officer.pub.json", "--class", "data-protection-officer"),
        *("--action", "approve", "--asset", "*/pooled"),
    )
    unknown = south.run_command("key", "stolen", "officer/9999", status=2)
    assert "officer/7f3a" in unknown["error"]["message"]
    assert "rekey" in south.run_command("key", "stolen", "organization", status=2)["error"]["message"]
    done = south.run_command("key", "stolen", "officer/7f3a", "--new", place / "successor.pub.json")
    rows = {
        row["credential"]: row for row in NodeClient.from_directory(south.home, "reader").list_credentials()
    }
    assert [rows[each["credential"]]["state"] for each in done["revoked"]] == ["revoked"]
    (issued,) = done["issued"]
    assert (rows[issued]["state"], rows[issued]["assets"]) == ("in force", ["*/pooled"])
    # Nothing is left to be taken back of the old one; by its file it is not found either.
    south.run_command("key", "lost", place / "officer.pub.json", status=2)


def test_reverted_node_directory_blocks_signing_until_key_is_renewed() -> None:
    with founded(names=(NORTH, SOUTH)) as members:
        north, south = members.values()
        made(north, "released")
        # A copy of a running node. A power cut afterwards is no loss.
        copy = north.home.with_name("copy")
        subprocess.run(["cp", "-a", north.home, copy], check=True)
        restart(north)
        _, lost = made(north, "released")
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
        regained = partial(north.run_command, "lineage", "show", "released")
        until(regained, lambda lineage: lineage["actuations"][0]["generation"] == lost)
        assert made(north, "released")[1] > lost
        for organization in (north, south):
            assert not any(member["misbehaviour"]["count"] for member in in_reach(organization)["members"])
