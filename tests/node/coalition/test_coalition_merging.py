"""Tests merging copies of a draft that members signed in parallel, without mixing different coalitions."""

from __future__ import annotations

import time
from dataclasses import replace
from itertools import permutations
from pathlib import Path

import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.authority.signing import SigningKey, add_signature
from comity.node.coalition.coalition_file import (
    CoalitionFile,
    NodeEntry,
    format_coalition_file,
    read_coalition_file,
    write_coalition_file,
)
from comity.node.coalition.epoch_signing import sign_draft, sign_node_certificate
from comity.node.coalition.file_verification import require_joinable, verify_coalition_file
from comity.node.coalition.merging import CoalitionFileCopy, _merge_non_epoch_records
from comity.node.coalition.merging import merge_coalition_files as merge_copies
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.maintenance.joining import merge_coalition_files
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.governance import Commit
from comity.protocol.errors import ConfigError
from command_line import run_comity
from in_process_nodes import (
    create_coalition,
    create_member,
    create_signing_context,
    draft_test_coalition,
    join_coalition,
    read_node_card,
    sign_coalition_file,
)
from memory_coalition import BOARD, FOUR_MEMBERS, INSTITUTE, NORTH, SOUTH

NOW = int(time.time())


@pytest.fixture
def homes(place: Path) -> dict[str, NodeDirectory]:
    return {member: create_member(place, member) for member in FOUR_MEMBERS}


def copies(*files: CoalitionFile) -> list[CoalitionFileCopy]:
    return [CoalitionFileCopy(f"copy-{number}.toml", file) for number, file in enumerate(files)]


def signed_apart(homes: dict[str, NodeDirectory]) -> list[CoalitionFile]:
    """One draft, and a copy of it for each member, signed by that member alone (and its drafter)."""
    file = draft_test_coalition(list(homes.values()))
    return [sign_coalition_file(file, home, NOW) for home in homes.values()]


@pytest.mark.slow
def test_copies_signed_in_parallel_merge_into_one_coalition(homes: dict[str, NodeDirectory]) -> None:
    apart = signed_apart(homes)
    merged = merge_copies(copies(*apart))
    _, standing = verify_coalition_file(merged)
    assert standing.is_complete
    for home in homes.values():
        require_joinable(merged, read_node_card(home), NOW)
    # No order makes another file, and it is the one that goes from hand to hand.
    for order in permutations(apart):
        assert format_coalition_file(merge_copies(copies(*order))) == format_coalition_file(merged)
    handed = apart[0]
    for home in homes.values():
        handed = sign_coalition_file(handed, home, NOW)
    assert handed == merged
    # In steps, and again with what is merged already.
    half = merge_copies(copies(*apart[:2]))
    assert verify_coalition_file(half)[1].unsigned == tuple(sorted(FOUR_MEMBERS[2:]))
    assert format_coalition_file(merge_copies(copies(half, *apart[1:], merged))) == format_coalition_file(
        merged
    )


def test_merging_with_complete_copy_returns_complete_copy(homes: dict[str, NodeDirectory]) -> None:
    """A member that signed late hands in a draft of what the others have founded."""
    first, *others = signed_apart(homes)
    whole = merge_copies(copies(first, *others))
    assert whole.draft is None
    assert merge_copies(copies(first, whole)) == merge_copies(copies(whole, first)) == whole


@pytest.mark.slow
def test_member_that_signs_two_copies_keeps_one_certificate(homes: dict[str, NodeDirectory]) -> None:
    """Two of one number would be rivals, and its node would have none."""
    file = draft_test_coalition(list(homes.values()))
    north, *others = homes.values()
    twice = [sign_coalition_file(file, north, NOW), sign_coalition_file(file, north, NOW + 60)]
    assert twice[0].get_records_by_kind("node_certificate") != twice[1].get_records_by_kind(
        "node_certificate"
    )
    forth = merge_copies(copies(*twice))
    back = merge_copies(copies(*reversed(twice)))
    assert len(forth.get_records_by_kind("node_certificate")) == 1
    assert forth.records == back.records
    whole = merge_copies(copies(forth, *(sign_coalition_file(file, home, NOW) for home in others)))
    require_joinable(whole, read_node_card(north), NOW + 120)


def test_different_drafts_are_not_merged(homes: dict[str, NodeDirectory]) -> None:
    one = draft_test_coalition(list(homes.values()))
    other = draft_test_coalition(list(homes.values()), quorum=4)
    with pytest.raises(
        ConfigError, match=r"copy-1.toml and copy-0.toml contain different drafts, .* Agree on one"
    ):
        merge_copies(copies(sign_coalition_file(one, homes[SOUTH]), sign_coalition_file(other, homes[BOARD])))


def test_two_drafts_of_the_next_epoch_are_not_merged(homes: dict[str, NodeDirectory], place: Path) -> None:
    founded = merge_copies(copies(*signed_apart(homes)))

    def grown(by: str, newcomer: str) -> CoalitionFile:
        card = read_node_card(create_member(place, newcomer))
        return draft_next_epoch(
            founded,
            create_signing_context(homes[by]).load_organization_identity(None, founded.coalition),
            NOW,
            cards=[card],
        )

    one = grown(NORTH, "uni.example")
    other = grown(SOUTH, "lab.example")
    with pytest.raises(
        ConfigError, match=r"copy-1.toml and copy-0.toml contain different versions of epoch 1"
    ):
        merge_copies(copies(one, other))
    # Beside the founded file either is what comes next.
    assert merge_copies(copies(founded, one)) == merge_copies(copies(one, founded))


@pytest.mark.slow
def test_merges_signed_copies_of_next_epoch(homes: dict[str, NodeDirectory], place: Path) -> None:
    founded = merge_copies(copies(*signed_apart(homes)))
    newcomer = create_member(place, "uni.example")
    author = create_signing_context(homes[INSTITUTE]).load_organization_identity(None, founded.coalition)
    drafted = draft_next_epoch(founded, author, NOW, cards=[read_node_card(newcomer)])
    apart = [sign_coalition_file(drafted, home, NOW) for home in (*homes.values(), newcomer)]
    # The newcomer's certificate stands under a key that no epoch gives it yet.
    assert verify_coalition_file(apart[-1])[1].unsigned == tuple(sorted({*FOUR_MEMBERS} - {INSTITUTE}))
    # Whoever takes the founded part of such a file takes nothing that it could not verify.
    assert verify_coalition_file(merge_coalition_files(founded, apart[-1]))[1].is_complete
    merged = merge_copies(copies(*apart))
    assert verify_coalition_file(merged)[1].is_complete
    assert len(merged.epochs) == 2
    join_coalition(merged, newcomer)


@pytest.mark.slow
def test_detects_forged_invitee_certificate(homes: dict[str, NodeDirectory], place: Path) -> None:
    founded = merge_copies(copies(*signed_apart(homes)))
    newcomer = create_member(place, "uni.example")
    forger = create_member(place / "forger", "uni.example")
    author = create_signing_context(homes[INSTITUTE]).load_organization_identity(None, founded.coalition)
    drafted = draft_next_epoch(founded, author, NOW, cards=[read_node_card(newcomer)])
    stranger = create_signing_context(forger).load_organization_identity(None, founded.coalition)
    forged = sign_node_certificate(stranger, read_node_card(newcomer), NOW, days=30, number=1)
    with pytest.raises(ConfigError, match="failed verification"):
        verify_coalition_file(replace(drafted, records=(*drafted.records, forged)))


@pytest.mark.slow
def test_files_from_different_coalitions_are_not_merged(homes: dict[str, NodeDirectory], place: Path) -> None:
    foreign = read_coalition_file(create_coalition(place / "foreign", (NORTH,))[NORTH].coalition)
    with pytest.raises(ConfigError, match=r"copy-1.toml and copy-0.toml belong to different coalitions"):
        merge_copies(copies(signed_apart(homes)[0], foreign))


@pytest.mark.slow
def test_error_identifies_copy_that_fails_verification(homes: dict[str, NodeDirectory]) -> None:
    good, bad, *_ = signed_apart(homes)
    assert bad.draft is not None
    forged = replace(bad, draft=add_signature(bad.draft, SigningKey.from_seed(bytes(32))))
    with pytest.raises(ConfigError, match=r"^copy-1.toml: The coalition file failed verification"):
        merge_copies(copies(good, forged))


def test_error_identifies_file_without_epoch(homes: dict[str, NodeDirectory]) -> None:
    empty = CoalitionFile(name="study", made=NOW)
    with pytest.raises(ConfigError, match=r"copy-1.toml contains no epoch or draft"):
        merge_copies(copies(signed_apart(homes)[0], empty))
    with pytest.raises(ConfigError, match="No coalition files"):
        merge_copies([])


def test_rejects_node_name_with_conflicting_keys(homes: dict[str, NodeDirectory], place: Path) -> None:
    """A node whose keys were made anew between two signatures: its organization says which hold."""
    file = draft_test_coalition(list(homes.values()))
    again = create_member(place / "again", NORTH)
    author = create_signing_context(homes[NORTH]).load_organization_identity(None, file.coalition)
    other = sign_draft(file, author, read_node_card(again), NOW)
    with pytest.raises(ConfigError, match=f"spiffe://{NORTH}/node/n1"):
        merge_copies(copies(sign_coalition_file(file, homes[NORTH], NOW), other))


def test_merge_keeps_addresses_from_all_copies(homes: dict[str, NodeDirectory]) -> None:
    file = sign_coalition_file(draft_test_coalition(list(homes.values())), homes[NORTH], NOW)
    moved = []
    for entry in file.members:
        nodes = tuple(
            NodeEntry(n.node, n.key, n.transport_key, ("/ip4/127.0.0.1/tcp/4009",)) for n in entry.nodes
        )
        moved.append(replace(entry, nodes=nodes))
    merged = merge_copies(copies(file, replace(file, members=tuple(moved))))
    for entry, before in zip(merged.members, file.members, strict=True):
        assert entry.nodes[0].addresses == (*before.nodes[0].addresses, "/ip4/127.0.0.1/tcp/4009")


# The command


@pytest.mark.slow
def test_merge_command_combines_signed_copies(homes: dict[str, NodeDirectory], place: Path) -> None:
    file = draft_test_coalition(list(homes.values()))
    paths = []
    for member, home in homes.items():
        path = place / f"from-{member}.toml"
        write_coalition_file(path, file)
        run_comity("coalition", "sign", path, "--home", home.path)
        paths.append(path)
    out = place / "coalition.toml"
    said = run_comity("coalition", "merge", *paths[:3], "--out", out, "--json").json
    assert (said["complete"], said["unsigned"], said["file"]) == (False, [FOUR_MEMBERS[3]], str(out))
    text = run_comity("coalition", "merge", out, paths[3]).output
    assert "The file is complete" in text
    for home in homes.values():
        run_comity("coalition", "join", out, "--home", home.path)


@pytest.mark.slow
def test_unmergeable_input_exits_with_status_2(homes: dict[str, NodeDirectory], place: Path) -> None:
    one = place / "one.toml"
    other = place / "other.toml"
    write_coalition_file(one, draft_test_coalition(list(homes.values())))
    write_coalition_file(other, draft_test_coalition(list(homes.values()), quorum=4))
    before = one.read_bytes()
    for words, part in (
        ((one,), "specify the copies that the other members signed"),
        ((one, one), "specify the copies that the other members signed"),
        ((one, place / "absent.toml"), "absent.toml"),
        ((one, other), f"other.toml and {one} contain different drafts"),
    ):
        said = run_comity("coalition", "merge", *words, "--json", status=2)
        assert part in said.json["error"]["message"]
    assert run_comity("coalition", "merge", status=2).errors
    assert one.read_bytes() == before


def test_multiple_commits_from_one_member_do_not_conflict(place: Path) -> None:
    home = create_coalition(place, (NORTH,))[NORTH]
    file = read_coalition_file(home.coalition)
    author = create_signing_context(home).load_organization_identity(None, file.coalition)
    bodies = [Commit(salt=NO_SALT, previous=file.coalition, ballot=n, epoch=bytes(32)) for n in (1, 2)]
    commits = [author.create_record("commit", body, NOW) for body in bodies]
    kept = _merge_non_epoch_records(
        copies(*(replace(file, records=(*file.records, each)) for each in commits))
    )
    assert {each.id for each in commits} <= {each.id for each in kept}
