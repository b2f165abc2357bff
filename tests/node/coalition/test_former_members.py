"""A coalition takes a former member back. Its records of before verify under the keys that it had then."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

from comity.attestation.authority.authoring import NO_SALT
from comity.node.coalition.cards import write_card
from comity.node.coalition.coalition_file import CoalitionFile, format_coalition, parse_coalition
from comity.node.coalition.epoch_signing import completed, epoch_of
from comity.node.coalition.file_verification import verified
from comity.node.coalition.next_epoch_drafts import draft_successor
from comity.node.maintenance.joining import merged_records
from comity.node.node_dir.keystore import author_from_key, companion, create_key
from comity.node.node_dir.node_directory import NODE_KEY, NodeDirectory
from comity.protocol.bodies.governance import Commit
from houses import card_of, found, hand_of, sign
from world import BOARD, INSTITUTE, NORTH, SOUTH

NOW = int(time.time())


def chosen(file: CoalitionFile, homes: list[NodeDirectory]) -> CoalitionFile:
    """The file when these members have signed its draft, and their nodes have committed it."""
    for home in homes:
        file = sign(file, home, NOW)
    if file.draft is None:
        return file
    body = Commit(salt=NO_SALT, previous=epoch_of(file.draft).previous, ballot=0, epoch=file.draft.id)
    commits = [
        author_from_key(home.key(NODE_KEY), card_of(home).member, coalition=file.coalition).write(
            "commit", body, NOW, subject=(file.draft.id,)
        )
        for home in homes
    ]
    return completed(replace(file, records=(*file.records, *commits)))


def test_a_member_that_took_part_in_ballots_leaves_and_comes_back(place: Path) -> None:
    homes = found(place)
    north, board = homes[NORTH], homes[BOARD]
    founded = hand_of(north).coalition()
    author = hand_of(north).organization(None, founded.coalition)
    file = chosen(draft_successor(founded, author, NOW, ballots=True), list(homes.values()))
    file = chosen(draft_successor(file, author, NOW, without=BOARD), [north, homes[SOUTH], board])
    assert len(file.epochs) == 3
    assert BOARD in {record.header.member for record in file.of_kind("commit")}

    back = draft_successor(file, author, NOW, cards=[card_of(board)])
    back = sign(sign(back, north, NOW), board, NOW)
    assert set(verified(back)[1].unsigned) == {SOUTH, INSTITUTE}
    # A home that lacks these epochs takes them from this file, with the commits that chose them.
    assert verified(merged_records(founded, back))[0].epoch.number == 2


def test_a_former_member_comes_back_with_a_node_that_was_made_anew(place: Path) -> None:
    homes = found(place)
    north, board = homes[NORTH], homes[BOARD]
    file = hand_of(north).coalition()
    author = hand_of(north).organization(None, file.coalition)
    file = draft_successor(file, author, NOW, without=BOARD)
    for home in homes.values():
        file = sign(file, home, NOW)

    key = board.key(NODE_KEY)
    key.unlink()
    companion(key).unlink()
    write_card(board.card, replace(card_of(board), node_key=create_key(key).public))
    # The file still has the certificate of the earlier key.
    back = draft_successor(file, author, NOW, cards=[card_of(board)])
    read = parse_coalition(format_coalition(back))
    assert verified(read)[1].uncertified == (card_of(board).node,)
    signed = sign(read, board, NOW)
    assert not verified(signed)[1].uncertified
