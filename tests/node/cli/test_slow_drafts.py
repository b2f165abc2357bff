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


def drafted(home: NodeDirectory, at: int, *newcomers: Card) -> CoalitionFile:
    """The next epoch, signed by its drafter."""
    held = read_coalition_file(home.coalition)
    author = create_signing_context(home).load_organization_identity(None, held.coalition)
    return sign_coalition_file(draft_next_epoch(held, author, at, cards=newcomers), home)


@pytest.mark.parametrize("age", [60, LEASE_S + 60, SIGNING_S_MAX + 60])
@pytest.mark.mostly_slow(3)
def test_commands_warn_about_data_written_since_old_draft(
    place: Path, monkeypatch: pytest.MonkeyPatch, age: int
) -> None:
    now = int(time.time())
    monkeypatch.setattr(in_process_nodes, "DRAFTED", now - age - 7_200)
    homes = create_coalition(place, (NORTH, SOUTH))
    lab = create_member(place, "lab.example")
    file = place / "next.toml"
    write_coalition_file(file, drafted(homes[NORTH], now - age, read_node_card(lab)))

    said = [
        run_comity("coalition", "show", file).output,
        run_comity("coalition", "sign", file, "--home", homes[SOUTH].path).output,
        run_comity("coalition", "sign", file, "--home", lab.path).output,
        run_comity("coalition", "join", file, "--home", homes[SOUTH].path).output,
    ]
    named = f"outputs created under epoch 0 between {format_utc_timestamp(now - age + SIGNING_S_MAX)} and now"
    assert [named in text for text in said] == [age > SIGNING_S_MAX] * 4
    # The epoch is in force here, and nothing is left to do.
    assert named not in run_comity("coalition", "show", "--home", homes[SOUTH].path).output


@pytest.mark.slow
async def test_data_written_since_old_draft_remains_readable_and_usable_as_input(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = int(time.time())
    monkeypatch.setattr(in_process_nodes, "DRAFTED", now - 7_200)
    async with run_connected_nodes(create_coalition(place, (NORTH,))) as running:
        house = running[NORTH]
        await publish_automation_credential(house)
        await materialize_output(house, await submit_step(house, build_step_request("plain/a")), b"a")
        (epoch,) = drafted(house.home, now - LEASE_S - 60).epochs[1:]
        await submit_record(house, epoch)
        await house.wait_for_status(lambda status: status["epoch"] == 1)

        form = ReadRequest("", "plain/a", sha256(b"a").hex(), 1)
        assert (await house.call_api(lambda client: client.verify_input(form))).admitted
        assert (
            await submit_step(house, build_step_request("plain/b", "plain/a", run="run-2"))
        ).outcome == "execute"
