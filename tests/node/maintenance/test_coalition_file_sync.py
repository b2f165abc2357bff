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


def build_epoch_with_invitee(node_dirs: dict[str, NodeDirectory], invitee: NodeDirectory) -> CoalitionFile:
    """The next epoch with one more member, signed by all."""
    current_file = read_coalition_file(node_dirs[NORTH].coalition)
    author = create_signing_context(node_dirs[NORTH]).load_organization_identity(None, current_file.coalition)
    file = draft_next_epoch(current_file, author, NOW, cards=[read_node_card(invitee)])
    for home in (*node_dirs.values(), invitee):
        file = sign_coalition_file(file, home)
    return file


def get_governance_records(file: CoalitionFile) -> GovernanceRecords:
    return GovernanceRecords(
        file.epochs,
        (*file.get_records_by_kind("taxonomy"), *file.get_records_by_kind("policy")),
        file.get_records_by_kind("node_certificate"),
    )


@pytest.mark.slow
async def test_node_writes_received_epoch_to_node_directory(temp_dir: Path) -> None:
    """One member joins with the file; the other's node hears of it, and what its home hands out follows."""
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    invitee = create_member(temp_dir, UNI, listen="127.0.0.1:4001")
    file = temp_dir / "next.toml"
    write_coalition_file(file, build_epoch_with_invitee(node_dirs, invitee))
    async with run_connected_nodes(node_dirs) as nodes:
        await run_cli(nodes[NORTH], "coalition", "join", file, "--json")
        await nodes[SOUTH].wait_for_status(lambda status: status["epoch"] == 1)
        wait = PollTimer(DEADLINE_S)
        while parse_roots(node_dirs[SOUTH].roots.read_text()).epoch_number != 1:
            await wait.pause_async()
    assert node_dirs[SOUTH].roots.read_text() == node_dirs[NORTH].roots.read_text()
    for number in (0, 1):
        roots = parse_roots(node_dirs[SOUTH].get_epoch_roots_path(number).read_text())
        assert roots.epoch_number == number
        assert roots == parse_roots(node_dirs[NORTH].get_epoch_roots_path(number).read_text())
    summary = run_comity("coalition", "show", "--home", node_dirs[SOUTH].path, "--json").json
    assert (summary["epoch"], [member["member"] for member in summary["members"]]) == (1, [NORTH, SOUTH, UNI])


def test_coalition_file_is_extended_with_received_epochs(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    invitee = create_member(temp_dir, UNI)
    current_file = read_coalition_file(node_dirs[SOUTH].coalition)
    newer = build_epoch_with_invitee(node_dirs, invitee)
    merged_file = merge_governance_records(current_file, get_governance_records(newer))
    assert merged_file.epochs == newer.epochs
    assert verify_coalition_file(merged_file)[1].is_complete
    require_joinable(merged_file, read_node_card(node_dirs[SOUTH]), int(time.time()))
    require_joinable(merged_file, read_node_card(invitee), int(time.time()))
    # Again, with nothing new; and a node that knows less than the file takes nothing away.
    assert merge_governance_records(merged_file, get_governance_records(newer)) == merged_file
    assert merge_governance_records(newer, get_governance_records(current_file)) == newer


@pytest.mark.slow
def test_draft_is_cleared_when_others_finalize_it(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    newer = build_epoch_with_invitee(node_dirs, create_member(temp_dir, UNI))
    current_file = read_coalition_file(node_dirs[SOUTH].coalition)
    open_draft = replace(current_file, members=newer.members, draft=newer.epochs[1])
    assert merge_governance_records(open_draft, get_governance_records(newer)).draft is None
    assert merge_governance_records(open_draft, get_governance_records(current_file)) == open_draft


@pytest.mark.slow
def test_certificates_in_coalition_file_are_capped_per_member(temp_dir: Path) -> None:
    """A newcomer's organization may sign any number; the newest of each of its nodes is written."""
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    invitee = create_member(temp_dir, UNI)
    newer = build_epoch_with_invitee(node_dirs, invitee)
    author = create_signing_context(invitee).load_organization_identity(None, newer.coalition)
    card = read_node_card(invitee)
    more = [
        sign_node_certificate(
            author, replace(card, node=f"spiffe://{UNI}/node/x{index}"), NOW, days=1, number=number
        )
        for index in range(80)
        for number in (1, 2)
    ]
    governance_records = get_governance_records(newer)
    merged_file = merge_governance_records(
        read_coalition_file(node_dirs[SOUTH].coalition),
        replace(governance_records, certificates=(*governance_records.certificates, *more)),
    )
    entry = next(entry for entry in merged_file.members if entry.id == UNI)
    assert len(entry.nodes) == 64
    written = [r for r in merged_file.get_records_by_kind("node_certificate") if r.header.member == UNI]
    assert len(written) == 64
    assert {r.header.number for r in written if r.header.name != card.node} == {2}


def test_enabling_ballots_uses_current_node_keys(temp_dir: Path) -> None:
    """A node has a new key after a restore. The files of the other members had its key of before."""
    node_dirs = create_coalition(temp_dir)
    now = int(time.time())
    current_file = read_coalition_file(node_dirs[NORTH].coalition)
    card = replace(read_node_card(node_dirs[SOUTH]), node_key=SigningKey.from_seed(b"n" * 32).public_key)
    author = create_signing_context(node_dirs[SOUTH]).load_organization_identity(None, current_file.coalition)
    renewed_certificate = sign_node_certificate(author, card, now + 600, days=9, number=2)
    # A key that the organization has dropped certifies nothing.
    stolen_identity = replace(author, signer=SigningKey.from_seed(b"s" * 32))
    other = sign_node_certificate(
        stolen_identity, read_node_card(node_dirs[SOUTH]), now + 900, days=9, number=3
    )
    governance_records = get_governance_records(current_file)
    merged_file = merge_governance_records(
        current_file,
        replace(
            governance_records, certificates=(*governance_records.certificates, renewed_certificate, other)
        ),
    )
    assert merge_governance_records(merged_file, governance_records) == merged_file
    author = create_signing_context(node_dirs[NORTH]).load_organization_identity(None, merged_file.coalition)
    draft = draft_next_epoch(merged_file, author, now, ballots=True)
    assert draft.draft is not None
    assert get_ballot_key(decode_epoch(draft.draft), SOUTH) == card.node_key


def test_epochs_of_other_coalition_leave_coalition_file_unchanged(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir / "one", (NORTH, SOUTH))
    others = create_coalition(temp_dir / "two", (NORTH, SOUTH))
    home = node_dirs[NORTH]
    before = home.coalition.read_bytes()
    with pytest.raises(ConfigError, match="Epoch 0 on the node differs"):
        update_coalition_files(home, get_governance_records(read_coalition_file(others[NORTH].coalition)))
    assert home.coalition.read_bytes() == before


@pytest.mark.slow
def test_sync_writes_new_epoch_only_once(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    home = node_dirs[SOUTH]
    newer = build_epoch_with_invitee(node_dirs, create_member(temp_dir, UNI))
    save_coalition(home, read_coalition_file(home.coalition))
    before = home.get_epoch_roots_path(0).stat()
    assert update_coalition_files(home, get_governance_records(newer))
    assert not update_coalition_files(home, get_governance_records(newer))
    after = home.get_epoch_roots_path(0).stat()
    # Reading the file may change its time of access.
    assert (after.st_ino, after.st_mtime_ns) == (before.st_ino, before.st_mtime_ns)
    assert home.get_epoch_roots_path(1).read_text() == home.roots.read_text()


def test_unwritable_node_directory_raises_config_error(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH,))
    home = node_dirs[NORTH]
    home.get_epoch_roots_path(0).parent.write_text("in the way")
    with pytest.raises(ConfigError, match="roots could not be created"):
        save_coalition(home, read_coalition_file(home.coalition))
