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
def node_dirs(temp_dir: Path) -> dict[str, NodeDirectory]:
    return {member: create_member(temp_dir, member) for member in FOUR_MEMBERS}


def build_copies(*files: CoalitionFile) -> list[CoalitionFileCopy]:
    return [CoalitionFileCopy(f"copy-{number}.toml", file) for number, file in enumerate(files)]


def sign_separately(node_dirs: dict[str, NodeDirectory]) -> list[CoalitionFile]:
    """One draft, and a copy of it for each member, signed by that member alone (and its drafter)."""
    file = draft_test_coalition(list(node_dirs.values()))
    return [sign_coalition_file(file, home, NOW) for home in node_dirs.values()]


@pytest.mark.slow
def test_copies_signed_in_parallel_merge_into_one_coalition(node_dirs: dict[str, NodeDirectory]) -> None:
    signed_copies = sign_separately(node_dirs)
    merged = merge_copies(build_copies(*signed_copies))
    _, status = verify_coalition_file(merged)
    assert status.is_complete
    for home in node_dirs.values():
        require_joinable(merged, read_node_card(home), NOW)
    # No order makes another file, and it is the one that goes from hand to hand.
    for order in permutations(signed_copies):
        assert format_coalition_file(merge_copies(build_copies(*order))) == format_coalition_file(merged)
    circulated_file = signed_copies[0]
    for home in node_dirs.values():
        circulated_file = sign_coalition_file(circulated_file, home, NOW)
    assert circulated_file == merged
    # In steps, and again with what is merged already.
    half_signed_file = merge_copies(build_copies(*signed_copies[:2]))
    assert verify_coalition_file(half_signed_file)[1].unsigned == tuple(sorted(FOUR_MEMBERS[2:]))
    assert format_coalition_file(
        merge_copies(build_copies(half_signed_file, *signed_copies[1:], merged))
    ) == format_coalition_file(merged)


def test_merging_with_complete_copy_returns_complete_copy(node_dirs: dict[str, NodeDirectory]) -> None:
    """A member that signed late hands in a draft of what the others have founded."""
    first, *others = sign_separately(node_dirs)
    complete_file = merge_copies(build_copies(first, *others))
    assert complete_file.draft is None
    assert (
        merge_copies(build_copies(first, complete_file))
        == merge_copies(build_copies(complete_file, first))
        == complete_file
    )


@pytest.mark.slow
def test_member_that_signs_two_copies_keeps_one_certificate(node_dirs: dict[str, NodeDirectory]) -> None:
    """Two of one number would be rivals, and its node would have none."""
    file = draft_test_coalition(list(node_dirs.values()))
    north, *others = node_dirs.values()
    duplicate_copies = [sign_coalition_file(file, north, NOW), sign_coalition_file(file, north, NOW + 60)]
    assert duplicate_copies[0].get_records_by_kind("node_certificate") != duplicate_copies[
        1
    ].get_records_by_kind("node_certificate")
    merged_forward = merge_copies(build_copies(*duplicate_copies))
    merged_backward = merge_copies(build_copies(*reversed(duplicate_copies)))
    assert len(merged_forward.get_records_by_kind("node_certificate")) == 1
    assert merged_forward.records == merged_backward.records
    complete_file = merge_copies(
        build_copies(merged_forward, *(sign_coalition_file(file, home, NOW) for home in others))
    )
    require_joinable(complete_file, read_node_card(north), NOW + 120)


def test_different_drafts_are_not_merged(node_dirs: dict[str, NodeDirectory]) -> None:
    first_draft = draft_test_coalition(list(node_dirs.values()))
    other = draft_test_coalition(list(node_dirs.values()), quorum=4)
    with pytest.raises(
        ConfigError, match=r"copy-1.toml and copy-0.toml contain different drafts, .* Agree on one"
    ):
        merge_copies(
            build_copies(
                sign_coalition_file(first_draft, node_dirs[SOUTH]),
                sign_coalition_file(other, node_dirs[BOARD]),
            )
        )


def test_two_drafts_of_the_next_epoch_are_not_merged(
    node_dirs: dict[str, NodeDirectory], temp_dir: Path
) -> None:
    established_file = merge_copies(build_copies(*sign_separately(node_dirs)))

    def draft_with_invitee(drafter: str, invitee: str) -> CoalitionFile:
        card = read_node_card(create_member(temp_dir, invitee))
        return draft_next_epoch(
            established_file,
            create_signing_context(node_dirs[drafter]).load_organization_identity(
                None, established_file.coalition
            ),
            NOW,
            cards=[card],
        )

    first_draft = draft_with_invitee(NORTH, "uni.example")
    other = draft_with_invitee(SOUTH, "lab.example")
    with pytest.raises(
        ConfigError, match=r"copy-1.toml and copy-0.toml contain different versions of epoch 1"
    ):
        merge_copies(build_copies(first_draft, other))
    # Beside the founded file either is what comes next.
    assert merge_copies(build_copies(established_file, first_draft)) == merge_copies(
        build_copies(first_draft, established_file)
    )


@pytest.mark.slow
def test_merges_signed_copies_of_next_epoch(node_dirs: dict[str, NodeDirectory], temp_dir: Path) -> None:
    established_file = merge_copies(build_copies(*sign_separately(node_dirs)))
    invitee = create_member(temp_dir, "uni.example")
    author = create_signing_context(node_dirs[INSTITUTE]).load_organization_identity(
        None, established_file.coalition
    )
    draft = draft_next_epoch(established_file, author, NOW, cards=[read_node_card(invitee)])
    signed_copies = [sign_coalition_file(draft, home, NOW) for home in (*node_dirs.values(), invitee)]
    # The newcomer's certificate stands under a key that no epoch gives it yet.
    assert verify_coalition_file(signed_copies[-1])[1].unsigned == tuple(
        sorted({*FOUR_MEMBERS} - {INSTITUTE})
    )
    # Whoever takes the founded part of such a file takes nothing that it could not verify.
    assert verify_coalition_file(merge_coalition_files(established_file, signed_copies[-1]))[1].is_complete
    merged = merge_copies(build_copies(*signed_copies))
    assert verify_coalition_file(merged)[1].is_complete
    assert len(merged.epochs) == 2
    join_coalition(merged, invitee)


@pytest.mark.slow
def test_detects_forged_invitee_certificate(node_dirs: dict[str, NodeDirectory], temp_dir: Path) -> None:
    established_file = merge_copies(build_copies(*sign_separately(node_dirs)))
    invitee = create_member(temp_dir, "uni.example")
    forger = create_member(temp_dir / "forger", "uni.example")
    author = create_signing_context(node_dirs[INSTITUTE]).load_organization_identity(
        None, established_file.coalition
    )
    draft = draft_next_epoch(established_file, author, NOW, cards=[read_node_card(invitee)])
    forged_identity = create_signing_context(forger).load_organization_identity(
        None, established_file.coalition
    )
    forged_certificate = sign_node_certificate(
        forged_identity, read_node_card(invitee), NOW, days=30, number=1
    )
    with pytest.raises(ConfigError, match="failed verification"):
        verify_coalition_file(replace(draft, records=(*draft.records, forged_certificate)))


@pytest.mark.slow
def test_files_from_different_coalitions_are_not_merged(
    node_dirs: dict[str, NodeDirectory], temp_dir: Path
) -> None:
    foreign_file = read_coalition_file(create_coalition(temp_dir / "foreign", (NORTH,))[NORTH].coalition)
    with pytest.raises(ConfigError, match=r"copy-1.toml and copy-0.toml belong to different coalitions"):
        merge_copies(build_copies(sign_separately(node_dirs)[0], foreign_file))


@pytest.mark.slow
def test_error_identifies_copy_that_fails_verification(node_dirs: dict[str, NodeDirectory]) -> None:
    valid_file, invalid_file, *_ = sign_separately(node_dirs)
    assert invalid_file.draft is not None
    forged_file = replace(
        invalid_file, draft=add_signature(invalid_file.draft, SigningKey.from_seed(bytes(32)))
    )
    with pytest.raises(ConfigError, match=r"^copy-1.toml: The coalition file failed verification"):
        merge_copies(build_copies(valid_file, forged_file))


def test_error_identifies_file_without_epoch(node_dirs: dict[str, NodeDirectory]) -> None:
    empty = CoalitionFile(name="study", made=NOW)
    with pytest.raises(ConfigError, match=r"copy-1.toml contains no epoch or draft"):
        merge_copies(build_copies(sign_separately(node_dirs)[0], empty))
    with pytest.raises(ConfigError, match="No coalition files"):
        merge_copies([])


def test_rejects_node_name_with_conflicting_keys(node_dirs: dict[str, NodeDirectory], temp_dir: Path) -> None:
    """A node whose keys were made anew between two signatures: its organization says which hold."""
    file = draft_test_coalition(list(node_dirs.values()))
    recreated_home = create_member(temp_dir / "again", NORTH)
    author = create_signing_context(node_dirs[NORTH]).load_organization_identity(None, file.coalition)
    other = sign_draft(file, author, read_node_card(recreated_home), NOW)
    with pytest.raises(ConfigError, match=f"spiffe://{NORTH}/node/n1"):
        merge_copies(build_copies(sign_coalition_file(file, node_dirs[NORTH], NOW), other))


def test_merge_keeps_addresses_from_all_copies(node_dirs: dict[str, NodeDirectory]) -> None:
    file = sign_coalition_file(draft_test_coalition(list(node_dirs.values())), node_dirs[NORTH], NOW)
    moved = []
    for entry in file.members:
        nodes = tuple(
            NodeEntry(n.node, n.key, n.transport_key, ("/ip4/127.0.0.1/tcp/4009",)) for n in entry.nodes
        )
        moved.append(replace(entry, nodes=nodes))
    merged = merge_copies(build_copies(file, replace(file, members=tuple(moved))))
    for entry, before in zip(merged.members, file.members, strict=True):
        assert entry.nodes[0].addresses == (*before.nodes[0].addresses, "/ip4/127.0.0.1/tcp/4009")


# The command


@pytest.mark.slow
def test_merge_command_combines_signed_copies(node_dirs: dict[str, NodeDirectory], temp_dir: Path) -> None:
    file = draft_test_coalition(list(node_dirs.values()))
    paths = []
    for member, home in node_dirs.items():
        path = temp_dir / f"from-{member}.toml"
        write_coalition_file(path, file)
        run_comity("coalition", "sign", path, "--home", home.path)
        paths.append(path)
    out = temp_dir / "coalition.toml"
    result = run_comity("coalition", "merge", *paths[:3], "--out", out, "--json").json
    assert (result["complete"], result["unsigned"], result["file"]) == (False, [FOUR_MEMBERS[3]], str(out))
    text = run_comity("coalition", "merge", out, paths[3]).output
    assert "The file is complete" in text
    for home in node_dirs.values():
        run_comity("coalition", "join", out, "--home", home.path)


@pytest.mark.slow
def test_unmergeable_input_exits_with_status_2(node_dirs: dict[str, NodeDirectory], temp_dir: Path) -> None:
    first_path = temp_dir / "one.toml"
    other = temp_dir / "other.toml"
    write_coalition_file(first_path, draft_test_coalition(list(node_dirs.values())))
    write_coalition_file(other, draft_test_coalition(list(node_dirs.values()), quorum=4))
    before = first_path.read_bytes()
    for arguments, part in (
        ((first_path,), "specify the copies that the other members signed"),
        ((first_path, first_path), "specify the copies that the other members signed"),
        ((first_path, temp_dir / "absent.toml"), "absent.toml"),
        ((first_path, other), f"other.toml and {first_path} contain different drafts"),
    ):
        result = run_comity("coalition", "merge", *arguments, "--json", status=2)
        assert part in result.json["error"]["message"]
    assert run_comity("coalition", "merge", status=2).errors
    assert first_path.read_bytes() == before


def test_multiple_commits_from_one_member_do_not_conflict(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    file = read_coalition_file(home.coalition)
    author = create_signing_context(home).load_organization_identity(None, file.coalition)
    bodies = [Commit(salt=NO_SALT, previous=file.coalition, ballot=n, epoch=bytes(32)) for n in (1, 2)]
    commits = [author.create_record("commit", body, NOW) for body in bodies]
    merged_records = _merge_non_epoch_records(
        build_copies(*(replace(file, records=(*file.records, record)) for record in commits))
    )
    assert {record.id for record in commits} <= {record.id for record in merged_records}
