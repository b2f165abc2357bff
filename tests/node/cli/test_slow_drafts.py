"""Whoever signs, shows or joins an epoch long after its draft is told what becomes of data made meanwhile."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

import houses
from api_calls import equip, make, step, submit, submit_record
from comity.node.client import ReadRequest
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file, write_coalition_file
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.limits import LEASE_S, SIGNING_S_MAX
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.toml_values import format_utc_timestamp
from command_line import comity
from houses import card_of, found, hand_of, inhabited, make_member, sign
from world import NORTH, SOUTH


def drafted(home: NodeDirectory, at: int, *newcomers: Card) -> CoalitionFile:
    """The next epoch, signed by its drafter."""
    held = read_coalition_file(home.coalition)
    author = hand_of(home).load_organization_identity(None, held.coalition)
    return sign(draft_next_epoch(held, author, at, cards=newcomers), home)


@pytest.mark.parametrize("age", [60, LEASE_S + 60, SIGNING_S_MAX + 60])
@pytest.mark.mostly_slow(3)
def test_data_made_since_a_slow_draft_is_named(
    place: Path, monkeypatch: pytest.MonkeyPatch, age: int
) -> None:
    now = int(time.time())
    monkeypatch.setattr(houses, "DRAFTED", now - age - 7_200)
    homes = found(place, (NORTH, SOUTH))
    lab = make_member(place, "lab.example")
    file = place / "next.toml"
    write_coalition_file(file, drafted(homes[NORTH], now - age, card_of(lab)))

    said = [
        comity("coalition", "show", file).output,
        comity("coalition", "sign", file, "--home", homes[SOUTH].path).output,
        comity("coalition", "sign", file, "--home", lab.path).output,
        comity("coalition", "join", file, "--home", homes[SOUTH].path).output,
    ]
    named = f"outputs created under epoch 0 between {format_utc_timestamp(now - age + SIGNING_S_MAX)} and now"
    assert [named in text for text in said] == [age > SIGNING_S_MAX] * 4
    # The epoch is in force here, and nothing is left to do.
    assert named not in comity("coalition", "show", "--home", homes[SOUTH].path).output


@pytest.mark.slow
async def test_data_made_since_a_slow_draft_is_read_and_is_an_input(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = int(time.time())
    monkeypatch.setattr(houses, "DRAFTED", now - 7_200)
    async with inhabited(found(place, (NORTH,))) as running:
        house = running[NORTH]
        await equip(house)
        await make(house, await submit(house, step("plain/a")), b"a")
        (epoch,) = drafted(house.home, now - LEASE_S - 60).epochs[1:]
        await submit_record(house, epoch)
        await house.until(lambda status: status["epoch"] == 1)

        form = ReadRequest("", "plain/a", sha256(b"a").hex(), 1)
        assert (await house.ask(lambda client: client.verify_input(form))).admitted
        assert (await submit(house, step("plain/b", "plain/a", run="run-2"))).outcome == "execute"
