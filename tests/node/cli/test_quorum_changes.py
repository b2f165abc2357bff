"""Tests changing a coalition by quorum with the CLI, with each organization's node in its own process."""

from __future__ import annotations

from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any

import pytest

from comity.node.client import NodeError
from comity.node.coalition.cards import read_card
from command_line import run_comity
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH
from organizations import OrganizationProcess, run_organizations
from ports import find_free_ports
from waiting import PollTimer

pytestmark = pytest.mark.slow
CHOSEN_S = 120.0
HOSPITAL = "hospital.example"


@pytest.fixture(scope="module")
def members() -> Generator[dict[str, OrganizationProcess]]:
    with run_organizations() as organizations:
        yield organizations


def wait_until(condition: Callable[[], bool], within_s: float = CHOSEN_S) -> None:
    wait = PollTimer(within_s)
    while not condition():
        wait.pause()


def build_epoch_check(
    members: dict[str, OrganizationProcess], number: int, *names: str
) -> Callable[[], bool]:
    return lambda: all(members[name].run_command("node", "status")["epoch"] == number for name in names)


def list_open_proposals(member: OrganizationProcess) -> list[Any]:
    return [
        proposal
        for proposal in member.run_command("coalition", "proposals")
        if proposal["state"] == "signing"
    ]


def get_open_proposal(member: OrganizationProcess) -> Any:
    wait_until(lambda: bool(list_open_proposals(member)))
    (proposal,) = list_open_proposals(member)
    return proposal


def sign_proposal(member: OrganizationProcess, copy: Path | None = None) -> None:
    """Sign the one open proposal, in the file that the node has written or in a copy of it."""
    open_proposal = get_open_proposal(member)
    file = member.home / "proposals" / f"{open_proposal['draft'][:16]}.toml"
    wait_until(file.exists)
    assert member.run_command("coalition", "sign", copy or file, "--yes")["node_told"]


def test_quorum_changes_coalition_without_unresponsive_member(
    members: dict[str, OrganizationProcess], tmp_path: Path
) -> None:
    north, south, institute, board = (members[name] for name in (NORTH, SOUTH, INSTITUTE, BOARD))
    for member in (south, board):
        member.run_command(
            *("credential", "issue", "--subject", "node/n1", "--kind", "automation", "--node-key"),
            *("--class", "data-steward"),
        )
    file = tmp_path / "ballots.toml"
    north.run_command("coalition", "upgrade", "--ballots", "--out", file)
    north.run_command("coalition", "propose", file)
    for member in (south, institute, board):
        sign_proposal(member, copy=file if member is board else None)
    wait_until(build_epoch_check(members, 1, *members))
    # The next draft builds on the coalition file, which the node writes a moment later.
    wait_until(lambda: north.run_command("coalition", "show")["epoch"] == 1)

    # A newcomer signs the draft in its file. Then a quorum of the members does, through their nodes.
    hospital = create_invitee(north, HOSPITAL)
    file = tmp_path / "more.toml"
    north.run_command("coalition", "admit", hospital.home / "card.toml", "--out", file)
    hospital.run_command("coalition", "sign", file, "--yes")
    north.run_command("coalition", "propose", file)
    for member in (south, institute):
        sign_proposal(member)
    wait_until(build_epoch_check(members, 2, *members))
    wait_until(lambda: HOSPITAL in (north.home / "coalition.toml").read_text())
    hospital.run_command("coalition", "join", north.home / "coalition.toml")
    hospital.start()
    try:
        assert hospital.wait_until_ready()["ready"] is True
        wait_until(lambda: hospital.run_command("node", "status")["reachable"] == 5)
        # Members that join later need the address of the newcomer. The proposal had none.
        (address,) = read_card(hospital.home / "card.toml").addresses
        wait_until(lambda: address in (south.home / "coalition.toml").read_text())
        # A running node takes a file with epochs that a ballot chose.
        assert south.run_command("coalition", "join", north.home / "coalition.toml")["node_told"]
        dismiss(members, hospital, tmp_path)
        readmit(members, hospital, tmp_path)
    finally:
        hospital.kill()


def create_invitee(neighbor: OrganizationProcess, member: str, *options: object) -> OrganizationProcess:
    organization = OrganizationProcess(member, neighbor.home.parent / f"new-{member.partition('.')[0]}")
    (port,) = find_free_ports(1)
    run_comity(
        "node", "init", "--member", member, "--listen", f"127.0.0.1:{port}", *options, organization.home
    )
    return organization


def dismiss(members: dict[str, OrganizationProcess], hospital: OrganizationProcess, tmp_path: Path) -> None:
    """The others dismiss a member that is down, and go on."""
    north, south, institute, board = (members[name] for name in (NORTH, SOUTH, INSTITUTE, BOARD))
    waiting_intent = board.submit_step("pooled").intent
    wait_until(lambda: waiting_intent in {row["intent"] for row in south.run_command("waiting")})
    board.kill()
    draft_result = north.run_command("coalition", "dismiss", BOARD, "--out", tmp_path / "next.toml")
    assert "a coalition of 4 members needs 3 votes" in draft_result["consequences"][0]
    proposal = north.run_command("coalition", "propose", tmp_path / "next.toml", "--reason", "partner_silent")
    assert (proposal["state"], proposal["signed"], proposal["needed"]) == ("signing", [NORTH], 4)
    timeout_result = run_comity(
        "node", "status", "--until", "all", "--within", "1", "--home", north.home, status=1
    ).output
    assert "Timed out: 4 members reachable, 5 required." in timeout_result
    assert f"Ask {BOARD} to check that their nodes are running" in timeout_result
    for member in (south, institute, hospital):
        assert get_open_proposal(member)["yours"]
        sign_proposal(member)
    wait_until(build_epoch_check(members, 3, NORTH, SOUTH, INSTITUTE))
    assert north.run_command("node", "status")["quorum"] == 3
    assert not north.run_command("coalition", "proposals")
    south.materialize_output(south.submit_step("plain/after"))
    bundle = tmp_path / "after.bundle"
    south.run_command("lineage", "export", "plain/after", "--out", bundle)
    result = run_comity("verify", bundle, "--roots", institute.home / "roots.toml", "--json").json
    assert (result["level"], result["epoch"]) == ("re-judged", 3)

    # The dismissed member learns of it from the others, and its node goes on showing what it has.
    board.start()
    assert board.wait_until_ready()["ready"] is True
    wait_until(build_epoch_check(members, 3, BOARD))
    assert BOARD not in {member["member"] for member in board.run_command("node", "status")["members"]}
    result = run_comity("node", "status", "--until", "all", "--home", board.home, status=1).output
    assert f"{BOARD} is not a member of study in epoch 3" in result
    assert "quorum available" not in result
    with pytest.raises(NodeError) as refused:
        board.submit_step("plain/late")
    assert refused.value.code == "member_left"
    # Nobody is asked to approve its open intent any more.
    assert waiting_intent not in {row["intent"] for row in south.run_command("waiting")}
    (row,) = board.run_command("waiting")
    result = [cause["code"] for cause in (*row["causes"], *row["needs"])]
    assert (row["intent"], result) == (waiting_intent, ["not_a_member", "membership"])
    assert (row["standing"], row["goes_on_by_itself"]) == ("deferred", False)

    # With ballots, nobody has to finish a draft that was withdrawn.
    file = tmp_path / "withdrawn.toml"
    north.run_command("coalition", "leave", "--out", file)
    north.run_command("coalition", "withdraw", north.run_command("coalition", "propose", file)["draft"])
    result = run_comity("coalition", "sign", file, "--yes", "--home", north.home, status=2).errors
    assert "nothing to sign, because the proposal was withdrawn" in result


def readmit(members: dict[str, OrganizationProcess], hospital: OrganizationProcess, tmp_path: Path) -> None:
    """The dismissed member comes back with a new home. Its node took part in ballots of before, under the same name."""
    north, south, institute, board = (members[name] for name in (NORTH, SOUTH, INSTITUTE, BOARD))
    output = board.run_command("key", "renew", status=2)["error"]["message"]
    assert f"{BOARD} is not a member in epoch 3" in output
    board.kill()
    key = ("--organization-key", board.home / "keys/organization.pem")
    rejoined_board = create_invitee(north, BOARD, *key)
    file = tmp_path / "back.toml"
    north.run_command("coalition", "admit", rejoined_board.home / "card.toml", "--out", file)
    rejoined_board.run_command("coalition", "sign", file, "--yes", *key)
    north.run_command("coalition", "propose", file)
    # With the signature of the drafter, these are the quorum of four members.
    for member in (south, institute):
        sign_proposal(member)
    wait_until(lambda: north.run_command("coalition", "show")["epoch"] == 4)
    rejoined_board.run_command("coalition", "join", north.home / "coalition.toml")
    rejoined_board.start()
    try:
        assert rejoined_board.wait_until_ready()["ready"] is True
        wait_until(lambda: rejoined_board.run_command("node", "status")["reachable"] == 5)
    finally:
        rejoined_board.kill()
