"""Tests that the CLI's advice is accurate, and that the commands it suggests work verbatim."""

from __future__ import annotations

import os
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from comity.gossip.transport import Peer
from comity.node.cli.terminal.invocation import add_command_options
from comity.node.client.local_node import LocalNode, find_latest_local_node
from comity.node.coalition.cards import read_card, write_card
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.local_node.project_rules import apply_project_policy
from comity.node.messages.commands import (
    COMMANDS_NEEDING_COALITION,
    COMMANDS_NEEDING_HOME,
    READ_ONLY_COMMANDS,
    add_coalition_option,
)
from comity.node.views import connectivity
from command_line import get_root_command, run_comity
from in_process_nodes import create_short_temp_dir
from study_coalitions import (
    HOME_POLICY,
    INSTITUTE,
    NORTH,
    SOUTH,
    STUDY_POLICY,
    StudyHarness,
    StudyMember,
    build_policy_toml,
    wait_until_truthy,
)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("  comity audit --class x", "  comity audit --coalition 'a b' --class x"),
        ("see `comity coalition show`.", "see `comity coalition show --coalition 'a b'`."),
        (
            "comity lineage show x; comity usage",
            "comity lineage show --coalition 'a b' x; comity usage --coalition 'a b'",
        ),
        ("comity credential issue --kind person --coalition c", ""),
        # It would revoke in one coalition only.
        ("comity credential revoke ID", ""),
        ("/srv/comity audit, comity audit_log", ""),
    ],
)
def test_coalition_option_is_inserted_into_suggested_commands(text: str, expected: str) -> None:
    assert add_coalition_option(text, "a b") == (expected or text)


def test_listed_commands_accept_home_and_coalition_options() -> None:
    for name in COMMANDS_NEEDING_COALITION | READ_ONLY_COMMANDS | COMMANDS_NEEDING_HOME:
        command = get_root_command()
        for word in name.split():
            command = command.commands[word]
        assert {"home", "coalition"} <= {parameter.name for parameter in command.params}, name


@pytest.mark.slow
def test_suggested_commands_work_on_node_with_multiple_coalitions(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    study_harness.create_coalition("home", [north], HOME_POLICY)
    study_harness.create_coalition("study", [north], STUDY_POLICY)
    (credential,) = north.comity("credential", "list", "--coalition", "study")
    north.comity("credential", "revoke", credential["credential"], "--coalition", "study")
    (line,) = (
        line for line in north.run_for_output("node", "doctor").splitlines() if "credential issue" in line
    )
    north.run_for_output(
        *shlex.split(line.replace("SUBJECT", "automation/x").replace("CLASS", "officer"))[1:]
    )
    assert "== study ==" in north.run_for_output("coalition", "show")
    file = north.comity("coalition", "list")[1]["file"]
    assert "comity policy publish --coalition study POLICY" in north.run_for_output("coalition", "join", file)


def create_three_members(harness: StudyHarness, **addresses: str) -> list[StudyMember]:
    """Found a coalition of three, with the given addresses in the cards. No node runs yet."""
    members = [harness.member(name) for name in (NORTH, SOUTH, INSTITUTE)]
    for member, name in zip(members, ("north", "south", "institute"), strict=True):
        card = member.home / "card.toml"
        write_card(card, replace(read_card(card), addresses=tuple(addresses.get(name, "").split())))
    site = harness.write_policy_files("study", STUDY_POLICY)
    cards = [word for member in members for word in ("--card", member.home / "card.toml")]
    rules = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml")
    members[0].comity("coalition", "new", "--name", "study", *cards, *rules, "--out", site / "c.toml")
    for verb, acting_members in (("sign", members[1:]), ("join", members)):
        for member in acting_members:
            member.comity("coalition", verb, site / "c.toml")
    return members


def assert_reported_everywhere(member: StudyMember, message: str) -> None:
    for command, status in ((("node", "status"), 0), (("node", "doctor"), 1), (("why", "released"), 0)):
        output = member.run_for_output(*command, status=status)
        assert "No decisions can be made" in output
        assert message in output


@pytest.mark.slow
def test_reports_members_that_cannot_reach_each_other(study_harness: StudyHarness) -> None:
    north, south, institute = create_three_members(study_harness)
    study_harness.start(north)
    assert_reported_everywhere(north, f"{INSTITUTE}, {NORTH}, and {SOUTH} can't reach each other")
    # In memory they do meet, as with addresses that only they know.
    study_harness.start(south)
    study_harness.start(institute)
    wait_until_truthy(lambda: north.reader().get_status()["quorum_reachable"])
    assert north.reader().get_status()["meeting"] == []


@pytest.mark.slow
def test_connected_members_that_cannot_vote_do_not_form_quorum(
    study_harness: StudyHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both partners have an address, so only their answers show that they do not meet."""
    monkeypatch.setattr(connectivity, "CATCHING_UP_S", -1)
    north, south, institute = members = create_three_members(
        study_harness, south="/dns/s.example/tcp/1", institute="/dns/i.example/tcp/1"
    )
    cards = [read_card(member.home / "card.toml") for member in (south, institute)]
    network = study_harness.network(read_coalition_file(north.home / "coalition.toml").coalition)
    network.disconnect_pair(*(Peer(card.node, card.transport_key) for card in cards))
    for member in members:
        study_harness.start(member)
    wait_until_truthy(lambda: north.reader().get_status()["reachable"] == 3)
    north.comity(
        "credential", "issue", "--kind", "automation", "--node-key", "--subject", "a/b", "--class", "officer"
    )
    north.step("released", wait_s=0)
    wait_until_truthy(lambda: not north.reader().get_status()["quorum_reachable"])
    assert_reported_everywhere(north, f"{INSTITUTE} and {SOUTH} did not vote")
    assert "no action needed" not in north.run_for_output("why", "released")


@pytest.mark.slow
def test_signature_can_be_undone_until_it_is_sent(study_harness: StudyHarness) -> None:
    north, south, institute = members = [study_harness.member(name) for name in (NORTH, SOUTH, INSTITUTE)]
    study_harness.create_coalition("study", members, STUDY_POLICY)
    first = study_harness.directory / "first.toml"
    second = study_harness.directory / "second.toml"
    north.comity(
        "policy",
        "publish",
        study_harness.write_policy_files("x", HOME_POLICY) / "policy.toml",
        "--out",
        first,
        "--accept-loss",
    )
    north.comity("coalition", "sign", read_coalition_file(first).draft.id.hex()[:16], "--undo", "--yes")
    assert not first.exists()
    for drafter, file in ((north, first), (institute, second)):
        drafter.comity(
            "policy",
            "publish",
            study_harness.write_policy_files("x", HOME_POLICY) / "policy.toml",
            "--out",
            file,
            "--accept-loss",
        )
    south.comity("coalition", "sign", first, "--accept-loss")
    arguments = shlex.split(
        south.run_for_output("coalition", "sign", second, "--accept-loss", status=2).rpartition(
            "withdraw it with: comity "
        )[2]
    )
    assert "only if no signed copy" in run_comity(*arguments, status=2).errors
    run_comity(*arguments, "--yes")
    assert not first.exists()
    south.comity("coalition", "sign", second, "--accept-loss")
    south.comity("coalition", "propose", second)
    assert "Can't withdraw your signature" in south.run_for_output(
        "coalition", "sign", second, "--undo", "--yes", status=2
    )
    assert second.exists()


@pytest.mark.slow
def test_init_picks_distinct_addresses_and_admit_refuses_own_coalition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with create_short_temp_dir() as directory:
        monkeypatch.chdir(directory)
        for name in (NORTH, SOUTH):
            run_comity("init", name, "--home", name)
        assert (
            read_card(directory / NORTH / "card.toml").addresses
            != read_card(directory / SOUTH / "card.toml").addresses
        )
        admit = ("coalition", "admit", directory / SOUTH / "card.toml", "--home", NORTH, "--json")
        message = run_comity(*admit, status=2).json["error"]["message"]
        assert not (directory / "next.toml").exists()
        run_comity(*admit, message.split()[-1].removesuffix("."))
        assert (directory / "next.toml").exists()


def test_read_only_commands_find_only_current_project_local_node(monkeypatch: pytest.MonkeyPatch) -> None:
    with create_short_temp_dir() as directory:
        monkeypatch.setenv("HOME", str(directory))
        monkeypatch.setenv("XDG_STATE_HOME", str(directory / "state"))
        project = directory / "project"
        other = directory / "other"
        (project / "below").mkdir(parents=True)
        other.mkdir()
        node = LocalNode(project.resolve(), ruled=False)
        node.state_dir.mkdir(parents=True)
        (node.state_dir / ".comity-local").write_bytes(os.fsencode(node.project))
        apply_project_policy(node)
        assert [
            find_latest_local_node(Path(directory)) for directory in (project / "below", other, directory)
        ] == [
            node,
            None,
            None,
        ]
        monkeypatch.chdir(project)
        assert "local.test" in run_comity("coalition", "show").output
        assert add_command_options("comity approve ID") == f"comity approve --home {node.home} ID"
        assert "is not a node directory" in run_comity("coalition", "leave", status=2).errors


def test_signing_a_proposal_does_not_advise_joining(study_harness: StudyHarness) -> None:
    north = study_harness.member(NORTH)
    institute = study_harness.member(INSTITUTE)
    study_harness.create_coalition("study", [north, institute], build_policy_toml({"*/first": "open"}))
    site = study_harness.write_policy_files("study", build_policy_toml({"*/**": "open"}))
    file = study_harness.directory / "next.toml"
    north.comity("policy", "publish", site / "policy.toml", "--out", file)
    draft = north.comity("coalition", "propose", file)["draft"]
    wait_until_truthy(institute.reader().list_proposals)
    assert "coalition join" not in institute.run_for_output("coalition", "sign", draft[:16], "--yes")
    wait_until_truthy(
        lambda: all(member.reader().get_coalition()["epoch"] == 1 for member in (north, institute))
    )
