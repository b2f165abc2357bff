"""Tests that a node keeps the coalition files in its directory up to date and identical to other members' files."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from audit_scenario import run_cli
from comity.attestation.authority.signing import SigningKey
from comity.attestation.bundles.roots import parse_roots
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file, write_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch, sign_node_certificate
from comity.node.coalition.file_verification import require_joinable, verify_coalition_file
from comity.node.coalition.next_epoch_drafts import draft_next_epoch, get_ballot_key
from comity.node.maintenance.coalition_file_sync import (
    GovernanceRecords,
    merge_governance_records,
    save_coalition,
    update_coalition_files,
)
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError
from command_line import run_comity
from in_process_nodes import (
    DEADLINE_S,
    create_coalition,
    create_member,
    create_signing_context,
    read_node_card,
    run_connected_nodes,
    sign_coalition_file,
)
from memory_coalition import NORTH, SOUTH
from waiting import PollTimer

UNI = "uni.example"
NOW = int(time.time())


def grown(homes: dict[str, NodeDirectory], newcomer: NodeDirectory) -> CoalitionFile:
    """The next epoch with one more member, signed by all."""
    held = read_coalition_file(homes[NORTH].coalition)
    author = create_signing_context(homes[NORTH]).load_organization_identity(None, held.coalition)
    file = draft_next_epoch(held, author, NOW, cards=[read_node_card(newcomer)])
    for home in (*homes.values(), newcomer):
        file = sign_coalition_file(file, home)
    return file


def learned_from(file: CoalitionFile) -> GovernanceRecords:
    return GovernanceRecords(
        file.epochs,
        (*file.get_records_by_kind("taxonomy"), *file.get_records_by_kind("policy")),
        file.get_records_by_kind("node_certificate"),
    )


@pytest.mark.slow
async def test_node_writes_received_epoch_to_node_directory(place: Path) -> None:
    """One member joins with the file; the other's node hears of it, and what its home hands out follows."""
    homes = create_coalition(place, (NORTH, SOUTH))
    newcomer = create_member(place, UNI, listen="127.0.0.1:4001")
    file = place / "next.toml"
    write_coalition_file(file, grown(homes, newcomer))
    async with run_connected_nodes(homes) as houses:
        await run_cli(houses[NORTH], "coalition", "join", file, "--json")
        await houses[SOUTH].wait_for_status(lambda status: status["epoch"] == 1)
        wait = PollTimer(DEADLINE_S)
        while parse_roots(homes[SOUTH].roots.read_text()).epoch_number != 1:
            await wait.pause_async()
    assert homes[SOUTH].roots.read_text() == homes[NORTH].roots.read_text()
    for number in (0, 1):
        pinned = parse_roots(homes[SOUTH].get_epoch_roots_path(number).read_text())
        assert pinned.epoch_number == number
        assert pinned == parse_roots(homes[NORTH].get_epoch_roots_path(number).read_text())
    said = run_comity("coalition", "show", "--home", homes[SOUTH].path, "--json").json
    assert (said["epoch"], [member["member"] for member in said["members"]]) == (1, [NORTH, SOUTH, UNI])


def test_coalition_file_is_extended_with_received_epochs(place: Path) -> None:
    homes = create_coalition(place, (NORTH, SOUTH))
    newcomer = create_member(place, UNI)
    held = read_coalition_file(homes[SOUTH].coalition)
    newer = grown(homes, newcomer)
    got = merge_governance_records(held, learned_from(newer))
    assert got.epochs == newer.epochs
    assert verify_coalition_file(got)[1].is_complete
    require_joinable(got, read_node_card(homes[SOUTH]), int(time.time()))
    require_joinable(got, read_node_card(newcomer), int(time.time()))
    # Again, with nothing new; and a node that knows less than the file takes nothing away.
    assert merge_governance_records(got, learned_from(newer)) == got
    assert merge_governance_records(newer, learned_from(held)) == newer


@pytest.mark.slow
def test_draft_is_cleared_when_others_finalize_it(place: Path) -> None:
    homes = create_coalition(place, (NORTH, SOUTH))
    newer = grown(homes, create_member(place, UNI))
    held = read_coalition_file(homes[SOUTH].coalition)
    open_draft = replace(held, members=newer.members, draft=newer.epochs[1])
    assert merge_governance_records(open_draft, learned_from(newer)).draft is None
    assert merge_governance_records(open_draft, learned_from(held)) == open_draft


@pytest.mark.slow
def test_certificates_in_coalition_file_are_capped_per_member(place: Path) -> None:
    """A newcomer's organization may sign any number; the newest of each of its nodes is written."""
    homes = create_coalition(place, (NORTH, SOUTH))
    newcomer = create_member(place, UNI)
    newer = grown(homes, newcomer)
    author = create_signing_context(newcomer).load_organization_identity(None, newer.coalition)
    card = read_node_card(newcomer)
    more = [
        sign_node_certificate(
            author, replace(card, node=f"spiffe://{UNI}/node/x{index}"), NOW, days=1, number=number
        )
        for index in range(80)
        for number in (1, 2)
    ]
    learned = learned_from(newer)
    got = merge_governance_records(
        read_coalition_file(homes[SOUTH].coalition),
        replace(learned, certificates=(*learned.certificates, *more)),
    )
    entry = next(entry for entry in got.members if entry.id == UNI)
    assert len(entry.nodes) == 64
    written = [r for r in got.get_records_by_kind("node_certificate") if r.header.member == UNI]
    assert len(written) == 64
    assert {r.header.number for r in written if r.header.name != card.node} == {2}


def test_enabling_ballots_uses_current_node_keys(place: Path) -> None:
    """A node has a new key after a restore. The files of the other members had its key of before."""
    homes = create_coalition(place)
    now = int(time.time())
    held = read_coalition_file(homes[NORTH].coalition)
    card = replace(read_node_card(homes[SOUTH]), node_key=SigningKey.from_seed(b"n" * 32).public_key)
    author = create_signing_context(homes[SOUTH]).load_organization_identity(None, held.coalition)
    renewed = sign_node_certificate(author, card, now + 600, days=9, number=2)
    # A key that the organization has dropped certifies nothing.
    stolen = replace(author, signer=SigningKey.from_seed(b"s" * 32))
    other = sign_node_certificate(stolen, read_node_card(homes[SOUTH]), now + 900, days=9, number=3)
    learned = learned_from(held)
    got = merge_governance_records(
        held, replace(learned, certificates=(*learned.certificates, renewed, other))
    )
    assert merge_governance_records(got, learned) == got
    author = create_signing_context(homes[NORTH]).load_organization_identity(None, got.coalition)
    drafted = draft_next_epoch(got, author, now, ballots=True)
    assert drafted.draft is not None
    assert get_ballot_key(decode_epoch(drafted.draft), SOUTH) == card.node_key


def test_epochs_of_other_coalition_leave_coalition_file_unchanged(place: Path) -> None:
    homes = create_coalition(place / "one", (NORTH, SOUTH))
    others = create_coalition(place / "two", (NORTH, SOUTH))
    home = homes[NORTH]
    before = home.coalition.read_bytes()
    with pytest.raises(ConfigError, match="Epoch 0 on the node differs"):
        update_coalition_files(home, learned_from(read_coalition_file(others[NORTH].coalition)))
    assert home.coalition.read_bytes() == before


@pytest.mark.slow
def test_sync_writes_new_epoch_only_once(place: Path) -> None:
    homes = create_coalition(place, (NORTH, SOUTH))
    home = homes[SOUTH]
    newer = grown(homes, create_member(place, UNI))
    save_coalition(home, read_coalition_file(home.coalition))
    before = home.get_epoch_roots_path(0).stat()
    assert update_coalition_files(home, learned_from(newer))
    assert not update_coalition_files(home, learned_from(newer))
    after = home.get_epoch_roots_path(0).stat()
    # Reading the file may change its time of access.
    assert (after.st_ino, after.st_mtime_ns) == (before.st_ino, before.st_mtime_ns)
    assert home.get_epoch_roots_path(1).read_text() == home.roots.read_text()


def test_unwritable_node_directory_raises_config_error(place: Path) -> None:
    homes = create_coalition(place, (NORTH,))
    home = homes[NORTH]
    home.get_epoch_roots_path(0).parent.write_text("in the way")
    with pytest.raises(ConfigError, match="roots could not be created"):
        save_coalition(home, read_coalition_file(home.coalition))
