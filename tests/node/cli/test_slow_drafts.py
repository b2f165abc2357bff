"""Tests how data is treated that was written between the drafting of an epoch and its much later activation.

The `sign`, `show`, and `join` commands must tell the user what happens to that data.
"""

from __future__ import annotations

import time
from pathlib import Path

import pytest

import in_process_nodes
from api_calls import (
    build_step_request,
    materialize_output,
    publish_automation_credential,
    submit_record,
    submit_step,
)
from comity.node.client import ReadRequest
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file, write_coalition_file
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.limits import LEASE_S, SIGNING_S_MAX
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import run_comity
from in_process_nodes import (
    create_coalition,
    create_member,
    create_signing_context,
    read_node_card,
    run_connected_nodes,
    sign_coalition_file,
)
from memory_coalition import NORTH, SOUTH


def create_draft(home: NodeDirectory, at: int, *invitees: Card) -> CoalitionFile:
    """The next epoch, signed by its drafter."""
    coalition_file = read_coalition_file(home.coalition)
    author = create_signing_context(home).load_organization_identity(None, coalition_file.coalition)
    return sign_coalition_file(draft_next_epoch(coalition_file, author, at, cards=invitees), home)


@pytest.mark.parametrize("age", [60, LEASE_S + 60, SIGNING_S_MAX + 60])
@pytest.mark.mostly_slow(3)
def test_commands_warn_about_data_written_since_old_draft(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch, age: int
) -> None:
    now = int(time.time())
    monkeypatch.setattr(in_process_nodes, "DRAFTED", now - age - 7_200)
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    lab = create_member(temp_dir, "lab.example")
    file = temp_dir / "next.toml"
    write_coalition_file(file, create_draft(node_dirs[NORTH], now - age, read_node_card(lab)))

    outputs = [
        run_comity("coalition", "show", file).output,
        run_comity("coalition", "sign", file, "--home", node_dirs[SOUTH].path).output,
        run_comity("coalition", "sign", file, "--home", lab.path).output,
        run_comity("coalition", "join", file, "--home", node_dirs[SOUTH].path).output,
    ]
    expected_warning = (
        f"outputs created under epoch 0 between {format_utc_timestamp(now - age + SIGNING_S_MAX)} and now"
    )
    assert [expected_warning in text for text in outputs] == [age > SIGNING_S_MAX] * 4
    # The epoch is in force here, and nothing is left to do.
    assert expected_warning not in run_comity("coalition", "show", "--home", node_dirs[SOUTH].path).output


@pytest.mark.slow
async def test_data_written_since_old_draft_remains_readable_and_usable_as_input(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = int(time.time())
    monkeypatch.setattr(in_process_nodes, "DRAFTED", now - 7_200)
    async with run_connected_nodes(create_coalition(temp_dir, (NORTH,))) as nodes:
        node = nodes[NORTH]
        await publish_automation_credential(node)
        await materialize_output(node, await submit_step(node, build_step_request("plain/a")), b"a")
        (epoch,) = create_draft(node.home, now - LEASE_S - 60).epochs[1:]
        await submit_record(node, epoch)
        await node.wait_for_status(lambda status: status["epoch"] == 1)

        request = ReadRequest("", "plain/a", sha256(b"a").hex(), 1)
        assert (await node.call_api(lambda client: client.verify_input(request))).admitted
        assert (
            await submit_step(node, build_step_request("plain/b", "plain/a", run="run-2"))
        ).outcome == "execute"
