"""Tests that every change to a share's recipients is signed before it takes effect, and survives failures."""

from __future__ import annotations

import json
import shlex

import msgspec
import pytest

from audit_scenario import read_decision_rows, resign_rows
from comity.node.cli.running import share as share_command
from comity.node.client import NodeClient, NodeError, share_client
from comity.node.client.share_schemas import ShareRequest
from comity.node.intents.execution import recipient_observations, shares
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.recipient_changes import RECIPIENT_SUBJECT, decode_recipient_change
from comity.protocol.errors import ConfigError, StoreError
from comity.protocol.serialization.encoding import encode
from command_line import run_comity
from sealed_study import UNSEALED_POLICY
from study_coalitions import (
    INSTITUTE,
    NORTH,
    SOUTH,
    back_up_node,
    prune_decisions,
    restore_node,
    run_study_harness,
)

pytestmark = [pytest.mark.slow_file, pytest.mark.xdist_group("recipient_changes")]


@pytest.fixture(scope="module")
def harness():
    with run_study_harness() as study_harness:
        members = [study_harness.member(name) for name in (NORTH, INSTITUTE, SOUTH)]
        policy = UNSEALED_POLICY + '\n[[assets]]\npattern = "*/lists/*"\ndata_class = "internal"\n'
        study_harness.create_coalition("study", members, policy)
        yield study_harness, members[0]


@pytest.fixture
def north(harness):
    return harness[1]


def connect(member):
    return NodeClient.from_directory(member.home, "operator")


def update(member, asset, *to, **options):
    return share_client.update_share(connect(member), ShareRequest(asset, list(to), **options))


def read_grants(member, asset):
    """Return each current recipient's changes, or `None` for a recipient that predates them."""
    states = [state for state in share_client.list_shares(connect(member)) if state.asset.endswith(asset)]
    return {
        recipient.member: recipient.granted and [entry.change for entry in recipient.granted]
        for state in states
        for recipient in state.recipients
    }


def restart(harness):
    study_harness, north = harness
    north.stop()
    study_harness.start(north)


def fail_with(error):
    def fail(*_arguments, **_options):
        raise error

    return fail


def test_each_change_is_signed_once_and_names_nobody(north):
    update(north, "lists/once", INSTITUTE)
    update(north, "lists/once", INSTITUTE)
    update(north, "lists/once", may_widen=True)
    update(north, "lists/once", SOUTH, stop=True)
    update(north, "lists/once", SOUTH)
    assert read_grants(north, "lists/once") == {INSTITUTE: ["added"], SOUTH: ["added", "removed", "added"]}
    records = [r for r in north.list_records("study", "observation") if RECIPIENT_SUBJECT in r.header.subject]
    assert len(records) >= 4
    for name in (INSTITUTE, SOUTH, "lists/once"):
        assert not any(name.encode() in record.to_bytes() for record in records)


@pytest.mark.parametrize("failure", ["no_certificate", "store"])
def test_failure_to_sign_blocks_an_addition_but_not_a_removal(harness, north, monkeypatch, failure):
    asset = f"lists/{failure}"
    update(north, asset, INSTITUTE)
    with monkeypatch.context() as patch:
        if failure == "store":
            patch.setattr(recipient_observations, "RecipientChangeRow", fail_with(StoreError("disk full")))
        else:
            patch.setattr(recipient_observations, "explain_signing_blocker", lambda _core: "no certificate")
        with pytest.raises(NodeError) as refused:
            update(north, asset, SOUTH)
        assert refused.value.code == "share_not_signed"
        assert read_grants(north, asset) == {INSTITUTE: ["added"]}
        update(north, asset, stop=True)
        assert read_grants(north, asset) == {}
    update(north, asset, INSTITUTE)
    assert read_grants(north, asset) == {INSTITUTE: ["added", "found_absent", "added"]}


def test_unsaved_removal_applies_after_a_restart_and_unsaved_addition_does_not(harness, north, monkeypatch):
    update(north, "lists/removal")
    with monkeypatch.context() as patch:
        patch.setattr(shares, "write_shares", fail_with(ConfigError("disk full")))
        with pytest.raises(NodeError):
            update(north, "lists/removal", SOUTH, stop=True)
        with pytest.raises(NodeError):
            update(north, "lists/addition", SOUTH)
    restart(harness)
    assert read_grants(north, "lists/removal") == {INSTITUTE: ["added"]}
    assert update(north, "lists/addition", INSTITUTE)[0].recipients[0].member == INSTITUTE
    update(north, "lists/addition", SOUTH)
    assert read_grants(north, "lists/addition")[SOUTH] == ["added", "found_absent", "added"]
    states = share_client.list_shares(connect(north))
    assert [state.is_restricted for state in states if state.asset.endswith("removal")] == [True]


def test_share_of_an_earlier_release_predates_the_records(harness, north):
    update(north, "lists/any", INSTITUTE)
    path = NodeDirectory(north.home).list_coalitions()[0].shares
    earlier = {"asset": f"{NORTH}/lists/old", "to": [INSTITUTE], "since": 1}
    path.write_text(json.dumps([*json.loads(path.read_text()), earlier]))
    restart(harness)
    update(north, "lists/old", SOUTH)
    assert read_grants(north, "lists/old") == {INSTITUTE: None, SOUTH: ["added"]}


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_script_widens_a_share_only_with_the_printed_command(north, options):
    asset = f"lists/script{len(options)}"
    north.comity("share", asset, "--to", INSTITUTE)
    result = run_comity("share", asset, *options, "--home", north.home, status=None)
    assert result.status
    assert read_grants(north, asset).keys() == {INSTITUTE}
    run_comity(*shlex.split(result.errors.split("`")[1])[1:], "--home", north.home)
    assert read_grants(north, asset).keys() == {INSTITUTE, SOUTH}


def test_widening_prompts_in_a_terminal(north, monkeypatch):
    update(north, "lists/new")
    update(north, "lists/new")
    questions = []

    def decline(question):
        questions.append(question)
        raise ConfigError("Declined.")

    monkeypatch.setattr(share_command, "require_confirmation", decline)
    update(north, "lists/terminal", INSTITUTE)
    monkeypatch.setattr(share_command, "_is_terminal", lambda: True)
    north.run_for_output("share", "lists/terminal", status=2)
    assert read_grants(north, "lists/terminal").keys() == {INSTITUTE}
    north.run_for_output("share", "lists/terminal", "--yes")
    assert read_grants(north, "lists/terminal").keys() == {INSTITUTE, SOUTH}
    assert len(questions) == 1
    assert SOUTH in questions[0]


def test_report_lists_changes_and_filters_them_by_partner(harness, north):
    update(north, "lists/reported")
    update(north, "lists/reported", SOUTH, stop=True)
    expected = [(INSTITUTE, "added"), (SOUTH, "added"), (SOUTH, "removed")]
    for name, options, changes in (("all", (), expected), ("one", ("--partner", INSTITUTE), expected[:1])):
        folder = harness[0].directory / name
        north.run_for_output("audit", "--out", folder, *options)
        rows = map(json.loads, (folder / "decisions.jsonl").read_text().splitlines())
        listed = [(row["recipient"], row["change"]) for row in rows if row["asset"].endswith("reported")]
        assert sorted(listed) == changes


def test_verify_rejects_a_recipient_that_the_node_did_not_sign(harness, north, tmp_path):
    update(north, "lists/forged", INSTITUTE)
    folder = harness[0].directory / "forged"
    north.run_for_output("audit", "--out", folder)
    rows = read_decision_rows(folder)
    row = next(row for row in rows if row["asset"].endswith("forged"))
    change = decode_recipient_change(bytes.fromhex(row["change_details"]))
    row["recipient"] = SOUTH
    row["change_details"] = encode(msgspec.structs.replace(change, to=SOUTH)).hex()
    result = run_comity("verify", resign_rows(north, folder, tmp_path, rows), status=1)
    assert "folder_wrong" in result.errors
    assert row["record"][:16] in result.errors


def test_changes_survive_pruning_and_a_restore(harness, north):
    study_harness = harness[0]
    update(north, "lists/kept", INSTITUTE)
    backup = back_up_node(north)
    update(north, "lists/kept", SOUTH)
    restore_node(study_harness, north, backup)
    assert read_grants(north, "lists/kept") == {INSTITUTE: ["added"]}
    north.step("lists/step")
    before = north.list_records("study", "observation")
    prune_decisions(study_harness, north)
    observation_ids = {record.id for record in north.list_records("study", "observation")}
    assert {record.id for record in before if RECIPIENT_SUBJECT in record.header.subject} <= observation_ids
