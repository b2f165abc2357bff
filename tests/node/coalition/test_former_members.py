"""Tests readmitting a former member, whose earlier records must verify under the keys that it had at the time."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

from comity.attestation.authority.authoring import NO_SALT
from comity.node.coalition.cards import write_card
from comity.node.coalition.coalition_file import CoalitionFile, format_coalition_file, parse_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch, finalize_draft_if_signed
from comity.node.coalition.file_verification import verify_coalition_file
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.maintenance.joining import merge_coalition_files
from comity.node.node_dir.keystore import create_key, get_public_key_path, load_signing_identity
from comity.node.node_dir.node_directory import NODE_KEY, NodeDirectory
from comity.protocol.bodies.governance import Commit
from in_process_nodes import create_coalition, create_signing_context, read_node_card, sign_coalition_file
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH

NOW = int(time.time())


def sign_and_commit(file: CoalitionFile, node_dirs: list[NodeDirectory]) -> CoalitionFile:
    """The file when these members have signed its draft, and their nodes have committed it."""
    for home in node_dirs:
        file = sign_coalition_file(file, home, NOW)
    if file.draft is None:
        return file
    body = Commit(salt=NO_SALT, previous=decode_epoch(file.draft).previous, ballot=0, epoch=file.draft.id)
    commits = [
        load_signing_identity(
            home.get_key_path(NODE_KEY), read_node_card(home).member, coalition=file.coalition
        ).create_record("commit", body, NOW, subject=(file.draft.id,))
        for home in node_dirs
    ]
    return finalize_draft_if_signed(replace(file, records=(*file.records, *commits)))


def test_member_that_voted_in_ballots_can_leave_and_rejoin(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir)
    north = node_dirs[NORTH]
    board = node_dirs[BOARD]
    established_file = create_signing_context(north).read_coalition_file()
    author = create_signing_context(north).load_organization_identity(None, established_file.coalition)
    file = sign_and_commit(
        draft_next_epoch(established_file, author, NOW, ballots=True), list(node_dirs.values())
    )
    file = sign_and_commit(
        draft_next_epoch(file, author, NOW, without=BOARD), [north, node_dirs[SOUTH], board]
    )
    assert len(file.epochs) == 3
    assert BOARD in {record.header.member for record in file.get_records_by_kind("commit")}

    readmission = draft_next_epoch(file, author, NOW, cards=[read_node_card(board)])
    readmission = sign_coalition_file(sign_coalition_file(readmission, north, NOW), board, NOW)
    assert set(verify_coalition_file(readmission)[1].unsigned) == {SOUTH, INSTITUTE}
    # A home that lacks these epochs takes them from this file, with the commits that chose them.
    assert verify_coalition_file(merge_coalition_files(established_file, readmission))[0].epoch.number == 2


def test_former_member_can_rejoin_with_new_node_key(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir)
    north = node_dirs[NORTH]
    board = node_dirs[BOARD]
    file = create_signing_context(north).read_coalition_file()
    author = create_signing_context(north).load_organization_identity(None, file.coalition)
    file = draft_next_epoch(file, author, NOW, without=BOARD)
    for home in node_dirs.values():
        file = sign_coalition_file(file, home, NOW)

    key = board.get_key_path(NODE_KEY)
    key.unlink()
    get_public_key_path(key).unlink()
    write_card(board.card, replace(read_node_card(board), node_key=create_key(key).public_key))
    # The file still has the certificate of the earlier key.
    readmission = draft_next_epoch(file, author, NOW, cards=[read_node_card(board)])
    read = parse_coalition_file(format_coalition_file(readmission))
    assert verify_coalition_file(read)[1].uncertified == (read_node_card(board).node,)
    signed = sign_coalition_file(read, board, NOW)
    assert not verify_coalition_file(signed)[1].uncertified
