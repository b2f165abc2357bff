"""Tests creating and extending a coalition from real node directories: drafting, signing, joining, and errors."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.engine_ids import compute_engine_id
from comity.node.clock import DAY_S
from comity.node.coalition import epoch_signing
from comity.node.coalition.cards import format_card, read_card, require_distinct_members, write_card
from comity.node.coalition.coalition_file import CoalitionFile, format_coalition_file, parse_coalition_file
from comity.node.coalition.epoch_signing import (
    decode_epoch,
    draft_genesis,
    find_node_certificate,
    list_missing_signers,
    sign_draft,
)
from comity.node.coalition.fault_tolerance import describe_fault_tolerance
from comity.node.coalition.file_verification import require_joinable, require_successor, verify_coalition_file
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.node.maintenance.new_node_directory import NodeDirectoryOptions, create_node_directory
from comity.node.node_dir.keystore import create_key, get_public_key_path, load_signing_identity
from comity.node.node_dir.node_directory import NODE_KEY, ORGANIZATION_KEY, NodeDirectory
from comity.node.node_dir.tokens import read_token, read_tokens
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Taxonomy
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError
from comity.protocol.limits import VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.toml_values import format_utc_timestamp
from in_process_nodes import (
    create_coalition,
    create_member,
    create_signing_context,
    draft_test_coalition,
    fail_on_passphrase_prompt,
    join_coalition,
    read_node_card,
    sign_coalition_file,
)
from memory_coalition import (
    BOARD,
    FOUR_MEMBERS,
    INSTITUTE,
    NORTH,
    SOUTH,
    build_policy_body,
    build_taxonomy_body,
)

NOW = int(time.time())


@pytest.fixture
def node_dirs(temp_dir: Path) -> dict[str, NodeDirectory]:
    return {member: create_member(temp_dir, member) for member in FOUR_MEMBERS}


def sign_by_all(node_dirs: dict[str, NodeDirectory]) -> CoalitionFile:
    coalition_file = draft_test_coalition(list(node_dirs.values()))
    for home in node_dirs.values():
        coalition_file = sign_coalition_file(coalition_file, home, NOW)
    return coalition_file


@pytest.fixture
def coalition_file(node_dirs: dict[str, NodeDirectory]) -> CoalitionFile:
    return sign_by_all(node_dirs)


# Homes and cards


def test_new_node_directory_contains_distinct_keys_tokens_and_card(temp_dir: Path) -> None:
    home = create_member(temp_dir, NORTH)
    card = read_card(home.card)
    assert (card.member, card.node) == (NORTH, f"spiffe://{NORTH}/node/n1")
    assert len({card.organization_key, card.node_key}) == 2
    assert card.transport_key != card.node_key.value
    tokens = read_tokens(home)
    assert len({*tokens.values()}) == 3
    assert "PRIVATE" not in home.card.read_text()
    with pytest.raises(ConfigError, match="already"):
        create_member(temp_dir, NORTH)


def test_card_round_trips(temp_dir: Path) -> None:
    home = create_member(temp_dir, NORTH, addresses=("node.north.example:4001", "192.0.2.7:4001"))
    card = read_node_card(home)
    assert card.addresses == ("/dns/node.north.example/tcp/4001", "/ip4/192.0.2.7/tcp/4001")
    write_card(home.card, card)
    assert read_node_card(home) == card
    assert home.card.read_text() == format_card(card)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("member = ", "membre = ", "membre: unknown key; did you mean member?"),
        ('suite = "ed25519"', 'suite = "rsa"', "organization_key"),
        (
            "/node/n1",
            "/Node/n1",
            f"node: expected a SPIFFE ID in the member's domain, got 'spiffe://{NORTH}/Node/n1'",
        ),
        (
            f'node = "spiffe://{NORTH}',
            f'node = "spiffe://{SOUTH}',
            f"node: the node ID must be in the domain {NORTH}",
        ),
        ("transport_key = ", "# transport_key = ", "transport_key: required key is missing"),
        (
            "addresses = []",
            'addresses = ["nowhere"]',
            "addresses: 'nowhere' is not a valid address; expected HOST:PORT",
        ),
    ],
)
def test_invalid_card_error_includes_file_and_key(temp_dir: Path, old: str, new: str, message: str) -> None:
    home = create_member(temp_dir, NORTH)
    text = home.card.read_text()
    assert old in text
    home.card.write_text(text.replace(old, new, 1))
    with pytest.raises(ConfigError) as excinfo:
        read_card(home.card)
    assert str(home.card) in str(excinfo.value)
    assert message in str(excinfo.value)


def test_rejects_small_order_key_in_card(temp_dir: Path) -> None:
    home = create_member(temp_dir, NORTH)
    identity = "01" + "00" * 31
    node_key_hex = read_node_card(home).node_key.value.hex()
    home.card.write_text(home.card.read_text().replace(node_key_hex, identity))
    with pytest.raises(ConfigError, match="node_key"):
        read_card(home.card)


def test_organization_key_can_be_stored_outside_node_directory(temp_dir: Path) -> None:
    external_key_path = temp_dir / "stick" / "organization.pem"
    external_key_path.parent.mkdir()
    home = create_member(temp_dir, NORTH, organization_key=external_key_path)
    assert not home.get_key_path(ORGANIZATION_KEY).exists()
    assert external_key_path.exists()
    author = load_signing_identity(external_key_path, NORTH)
    assert author.signer.public_key == read_node_card(home).organization_key
    with pytest.raises(ConfigError, match="--organization-key"):
        create_signing_context(home).load_organization_identity(None, None)
    # A second node of the same organization, with only the public half at hand.
    external_key_path.unlink()
    second = NodeDirectory(temp_dir / "second")
    card, _ = create_node_directory(
        second,
        NodeDirectoryOptions(NORTH, "n2", "127.0.0.1:4001", organization_key=external_key_path),
        fail_on_passphrase_prompt,
    )
    assert card.organization_key == author.signer.public_key


def test_encrypted_organization_key_requires_passphrase(temp_dir: Path) -> None:
    home = NodeDirectory(temp_dir / "north")
    create_node_directory(
        home, NodeDirectoryOptions(NORTH, "n1", "127.0.0.1:4001", encrypt=True), lambda _: b"secret"
    )
    path = home.get_key_path(ORGANIZATION_KEY)
    assert b"ENCRYPTED" in path.read_bytes()
    assert load_signing_identity(path, NORTH, passphrase=lambda _: b"secret").member == NORTH
    with pytest.raises(ConfigError, match="passphrase is incorrect"):
        load_signing_identity(path, NORTH, passphrase=lambda _: b"guess")


def test_invalid_settings_create_no_node_directory(temp_dir: Path) -> None:
    home = NodeDirectory(temp_dir / "north")
    for invalid_options in (
        NodeDirectoryOptions("Clinic North", "n1", "127.0.0.1:4001"),
        NodeDirectoryOptions(NORTH, "n 1", "127.0.0.1:4001"),
        NodeDirectoryOptions(NORTH, "n1", "nowhere"),
        NodeDirectoryOptions(NORTH, "n1", "127.0.0.1:4001", addresses=("node.example:0",)),
        NodeDirectoryOptions(NORTH, f"spiffe://{SOUTH}/node/n1", "127.0.0.1:4001"),
    ):
        with pytest.raises(ConfigError):
            create_node_directory(home, invalid_options, fail_on_passphrase_prompt)
        assert not home.path.exists()


def test_rejects_tokens_readable_by_others(temp_dir: Path) -> None:
    home = create_member(temp_dir, NORTH)
    home.get_token_path("reader").chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        read_tokens(home)
    home.get_token_path("bridge").write_bytes(b"short\n")
    with pytest.raises(ConfigError, match="contain a valid token"):
        read_token(home.get_token_path("bridge"))


# Founding


@pytest.mark.parametrize(
    ("members", "message"),
    [
        (1, "create a second coalition"),
        (2, "has no fault tolerance"),
        (3, "has no fault tolerance"),
        (4, "3 votes for a decision and tolerates 1 member that is dishonest or offline"),
        (6, "5 votes for a decision and tolerates 1 member"),
        (7, "5 votes for a decision and tolerates 2 members"),
        (13, "9 votes for a decision and tolerates 4 members"),
    ],
)
def test_describes_fault_tolerance_for_member_count(members: int, message: str) -> None:
    assert message in describe_fault_tolerance(members)


def test_fault_tolerance_description_mentions_raised_quorum() -> None:
    description = describe_fault_tolerance(7, 6)
    assert "requires 6 votes instead of the default 5" in description
    assert (
        "tolerates 2 members that are dishonest and can make decisions with at most 1 member offline"
        in description
    )
    assert describe_fault_tolerance(7, 5) == describe_fault_tolerance(7)


@pytest.mark.slow
def test_coalition_is_created_once_all_members_sign(node_dirs: dict[str, NodeDirectory]) -> None:
    drafter, *others = node_dirs.values()
    coalition_file = sign_coalition_file(draft_test_coalition(list(node_dirs.values())), drafter)
    for index, home in enumerate(others):
        _, status = verify_coalition_file(coalition_file)
        assert status.epoch is None
        assert len(status.unsigned) == len(status.uncertified) == len(others) - index
        assert not status.is_complete
        with pytest.raises(ConfigError, match="still missing signatures"):
            require_joinable(coalition_file, read_node_card(home), NOW)
        coalition_file = sign_coalition_file(
            parse_coalition_file(format_coalition_file(coalition_file)), home
        )
    record_set, status = verify_coalition_file(coalition_file)
    assert status.is_complete
    assert status.epoch is not None
    assert status.epoch.members.keys() == set(FOUR_MEMBERS)
    assert record_set.get_governance() is not None
    for home in node_dirs.values():
        join_coalition(coalition_file, home)


@pytest.mark.slow
def test_signing_is_idempotent(node_dirs: dict[str, NodeDirectory]) -> None:
    first = node_dirs[NORTH]
    signed_once = sign_coalition_file(draft_test_coalition(list(node_dirs.values())), first, NOW)
    assert format_coalition_file(sign_coalition_file(signed_once, first, NOW + 60)) == format_coalition_file(
        signed_once
    )


@pytest.mark.slow
def test_signing_order_does_not_affect_file(node_dirs: dict[str, NodeDirectory]) -> None:
    coalition_file = draft_test_coalition(list(node_dirs.values()))
    signed_forward = coalition_file
    signed_backward = coalition_file
    for member in FOUR_MEMBERS:
        signed_forward = sign_coalition_file(signed_forward, node_dirs[member], NOW)
    for member in reversed(FOUR_MEMBERS):
        signed_backward = sign_coalition_file(signed_backward, node_dirs[member], NOW)
    assert format_coalition_file(signed_forward) == format_coalition_file(signed_backward)


def test_nonmember_and_impostor_cannot_sign_draft(
    node_dirs: dict[str, NodeDirectory], temp_dir: Path
) -> None:
    coalition_file = draft_test_coalition(list(node_dirs.values()))
    non_member = create_member(temp_dir, "stranger.example")
    with pytest.raises(ConfigError, match=r"is not a member in this draft\. The members are"):
        sign_coalition_file(coalition_file, non_member)
    # One who claims to be a member, under another key.
    impostor = create_member(temp_dir / "impostor", NORTH)
    with pytest.raises(ConfigError, match=f"doesn't list this signing key for {NORTH}.*--organization-key"):
        sign_coalition_file(coalition_file, impostor)


def test_changing_draft_changes_coalition_id(node_dirs: dict[str, NodeDirectory]) -> None:
    """Whoever changes what was signed begins anew: the id of a coalition is that of its genesis."""
    first_draft = draft_test_coalition(list(node_dirs.values()))
    other = draft_test_coalition(list(node_dirs.values()), quorum=4)
    assert first_draft.coalition != other.coalition
    with pytest.raises(ConfigError):
        replace(first_draft, draft=other.draft)


def test_drafter_must_be_member(node_dirs: dict[str, NodeDirectory], temp_dir: Path) -> None:
    outsider = create_member(temp_dir, "stranger.example")
    author = create_signing_context(outsider).load_organization_identity(None, None)
    cards = [read_node_card(home) for home in node_dirs.values()]
    with pytest.raises(ConfigError, match="own card"):
        draft_genesis(
            "x", cards, build_taxonomy_body(), [NamedPolicy("main", build_policy_body())], author, NOW
        )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"publishers": ("nobody.example",)}, "publisher"),
        ({"quorum": 2}, "quorum 2 for 4 members"),
        ({"quorum": 5}, "quorum 5 for 4 members"),
    ],
)
def test_draft_rejects_invalid_epoch_options(
    node_dirs: dict[str, NodeDirectory], options: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        draft_test_coalition(list(node_dirs.values()), **options)


def test_rejects_two_cards_from_same_organization(node_dirs: dict[str, NodeDirectory]) -> None:
    card = read_node_card(node_dirs[NORTH])
    with pytest.raises(ConfigError, match="More than one card"):
        require_distinct_members([card, card])


def test_rejects_namespace_assigned_to_two_members(temp_dir: Path) -> None:
    north = create_member(temp_dir, NORTH)
    south = create_member(temp_dir, SOUTH, namespaces=(NORTH,))
    with pytest.raises(ConfigError, match="assigned to two members"):
        draft_test_coalition([north, south])


def test_draft_requires_at_least_one_policy_and_unique_names(node_dirs: dict[str, NodeDirectory]) -> None:
    author = create_signing_context(node_dirs[NORTH]).load_organization_identity(None, None)
    cards = [read_node_card(home) for home in node_dirs.values()]
    duplicate_policies = [
        NamedPolicy("main", build_policy_body()),
        NamedPolicy("main", build_policy_body("// other\n")),
    ]
    with pytest.raises(ConfigError, match="the same name"):
        draft_genesis("x", cards, build_taxonomy_body(), duplicate_policies, author, NOW)
    with pytest.raises(ConfigError, match="policies, but this one would have 0"):
        draft_genesis("x", cards, build_taxonomy_body(), [], author, NOW)


# Joining


def test_join_rejects_card_that_does_not_match_coalition_file(
    coalition_file, node_dirs, temp_dir: Path
) -> None:
    outsider = create_member(temp_dir, "stranger.example")
    with pytest.raises(ConfigError, match="not a member in epoch 0"):
        require_joinable(coalition_file, read_node_card(outsider), NOW)
    recreated_home = create_member(temp_dir / "again", NORTH)
    with pytest.raises(ConfigError, match="organization key doesn't match"):
        require_joinable(coalition_file, read_node_card(recreated_home), NOW)
    own_card = read_node_card(node_dirs[NORTH])
    other_node = replace(own_card, node_key=read_node_card(recreated_home).node_key)
    with pytest.raises(ConfigError, match="no certificate"):
        require_joinable(coalition_file, other_node, NOW)
    other_transport_card = replace(own_card, transport_key=read_node_card(recreated_home).transport_key)
    with pytest.raises(ConfigError, match="transport key"):
        require_joinable(coalition_file, other_transport_card, NOW)


def test_join_requires_correct_system_clock(coalition_file, node_dirs) -> None:
    for invalid_time in (NOW - 400 * DAY_S, NOW + 400 * DAY_S):
        with pytest.raises(ConfigError, match=r"this machine's clock|the time on this machine"):
            require_joinable(coalition_file, read_node_card(node_dirs[NORTH]), invalid_time)


def test_join_rejects_file_missing_policy_or_taxonomy(coalition_file, node_dirs) -> None:
    for kind in ("policy", "taxonomy"):
        incomplete_file = replace(
            coalition_file, records=tuple(r for r in coalition_file.records if r.header.kind != kind)
        )
        with pytest.raises(ConfigError, match="file is missing"):
            require_joinable(incomplete_file, read_node_card(node_dirs[NORTH]), NOW)


@pytest.mark.slow
def test_policy_not_referenced_by_epoch_is_ignored(coalition_file, node_dirs) -> None:
    """A member that slips another policy into the file changes no rule: the epoch names bodies."""
    author = create_signing_context(node_dirs[SOUTH]).load_organization_identity(
        None, coalition_file.coalition
    )
    own_policy = author.create_presalted_record(
        "policy", build_policy_body("// mine\n"), NOW, name="main", number=0
    )
    record_set = require_joinable(
        replace(coalition_file, records=(*coalition_file.records, own_policy)),
        read_node_card(node_dirs[NORTH]),
        NOW,
    )
    governance = record_set.get_governance()
    assert governance is not None
    assert [bundle.policy.rules for bundle in governance.policies] == [build_policy_body().rules]


def test_join_rejects_evaluation_engine_that_coalition_does_not_accept(
    coalition_file, node_dirs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.coalition.file_verification.ENGINES", {bytes(32): Edition.SECOND})
    with pytest.raises(ConfigError, match="doesn't accept the evaluation engine"):
        require_joinable(coalition_file, read_node_card(node_dirs[NORTH]), NOW)


# Growing


@pytest.mark.slow
def test_next_epoch_is_signed_by_existing_and_new_members(coalition_file, node_dirs, temp_dir: Path) -> None:
    invitee = create_member(temp_dir, "uni.example")
    author = create_signing_context(node_dirs[INSTITUTE]).load_organization_identity(
        None, coalition_file.coalition
    )
    draft = draft_next_epoch(coalition_file, author, NOW, cards=[read_node_card(invitee)])
    assert list_missing_signers(draft) == tuple(sorted({*FOUR_MEMBERS, "uni.example"} - {INSTITUTE}))
    next_file = draft
    for home in (*node_dirs.values(), invitee):
        assert next_file.draft is not None
        next_file = sign_coalition_file(next_file, home)
    record_set, status = verify_coalition_file(next_file)
    assert status.is_complete
    assert record_set.epoch.number == 1
    assert set(record_set.epoch.members) == {*FOUR_MEMBERS, "uni.example"}
    assert next_file.coalition == coalition_file.coalition
    join_coalition(next_file, invitee)
    require_successor(coalition_file, next_file)
    with pytest.raises(ConfigError, match="this node already has epoch 1"):
        require_successor(next_file, coalition_file)


def test_epoch_missing_existing_member_signature_is_invalid(
    coalition_file, node_dirs, temp_dir: Path
) -> None:
    invitee = create_member(temp_dir, "uni.example")
    author = create_signing_context(node_dirs[NORTH]).load_organization_identity(
        None, coalition_file.coalition
    )
    next_file = draft_next_epoch(coalition_file, author, NOW, cards=[read_node_card(invitee)])
    for member in (NORTH, SOUTH, INSTITUTE):
        next_file = sign_coalition_file(next_file, node_dirs[member])
    next_file = sign_coalition_file(next_file, invitee)
    assert list_missing_signers(next_file) == (BOARD,)
    assert next_file.draft is not None
    forced_file = replace(next_file, records=(*next_file.records, next_file.draft), draft=None)
    with pytest.raises(ConfigError, match="missing signatures from ethics-board"):
        verify_coalition_file(forced_file)


def test_next_epoch_replaces_policy_and_keeps_taxonomy(coalition_file, node_dirs) -> None:
    author = create_signing_context(node_dirs[NORTH]).load_organization_identity(
        None, coalition_file.coalition
    )
    changed = build_policy_body(build_policy_body().rules + "// changed\n")
    next_file = draft_next_epoch(coalition_file, author, NOW, policies=[NamedPolicy("main", changed)])
    for home in node_dirs.values():
        next_file = sign_coalition_file(next_file, home)
    record_set, _ = verify_coalition_file(next_file)
    governance = record_set.get_governance()
    assert governance is not None
    assert governance.policies[0].policy.rules.endswith("// changed\n")
    assert decode_epoch(next_file.epochs[1]).taxonomy == decode_epoch(next_file.epochs[0]).taxonomy


def test_policy_unreadable_by_older_nodes_requires_upgrade(
    node_dirs: dict[str, NodeDirectory], monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(epoch_signing, "compute_engine_id", lambda _: compute_engine_id(Edition.FIRST))
        coalition_file = sign_by_all(node_dirs)
    author = create_signing_context(node_dirs[NORTH]).load_organization_identity(
        None, coalition_file.coalition
    )
    rule = AssetRule("*/answers", "health", columns=(ColumnClass("How old are you? " * 20, "age"),))
    policies = [NamedPolicy("main", msgspec.structs.replace(build_policy_body(), assets=(rule,)))]
    with pytest.raises(ConfigError, match=r"main is too large: a column name has 340 .* upgrade"):
        draft_next_epoch(coalition_file, author, NOW, policies=policies)
    assert draft_next_epoch(coalition_file, author, NOW, policies=policies, upgrade=True).draft is not None


def test_only_one_draft_can_be_pending(node_dirs: dict[str, NodeDirectory], temp_dir: Path) -> None:
    coalition_file = draft_test_coalition(list(node_dirs.values()))
    author = create_signing_context(node_dirs[NORTH]).load_organization_identity(
        None, coalition_file.coalition
    )
    card = read_node_card(create_member(temp_dir, "uni.example"))
    with pytest.raises(ConfigError, match="not been created yet"):
        draft_next_epoch(coalition_file, author, NOW, cards=[card])
    established_file = sign_by_all(node_dirs)
    author = create_signing_context(node_dirs[NORTH]).load_organization_identity(
        None, established_file.coalition
    )
    with pytest.raises(ConfigError, match="already a member"):
        draft_next_epoch(established_file, author, NOW, cards=[read_node_card(node_dirs[SOUTH])])
    draft = draft_next_epoch(established_file, author, NOW, cards=[card])
    with pytest.raises(ConfigError, match="already awaiting signatures"):
        draft_next_epoch(draft, author, NOW, cards=[card])


def test_signing_issues_new_certificate_near_expiry_or_for_new_key(coalition_file, node_dirs) -> None:
    home = node_dirs[NORTH]
    certificate = find_node_certificate(
        coalition_file.records, read_node_card(home).node, read_node_card(home).node_key
    )
    assert certificate is not None
    # Nothing is signed while the one held lasts, and another one when it is about to end.
    assert sign_coalition_file(coalition_file, home, NOW) == coalition_file
    later = sign_draft(
        coalition_file,
        create_signing_context(home).load_organization_identity(None, coalition_file.coalition),
        read_node_card(home),
        NOW + 350 * DAY_S,
    )
    renewed_certificate = find_node_certificate(
        later.records, read_node_card(home).node, read_node_card(home).node_key
    )
    assert renewed_certificate is not None
    assert (renewed_certificate.id, renewed_certificate.header.number) != (
        certificate.id,
        certificate.header.number,
    )
    assert renewed_certificate.header.number == certificate.header.number + 1
    # A new key for the node, e.g. after a restore.
    path = home.get_key_path(NODE_KEY)
    path.unlink()
    get_public_key_path(path).unlink()
    new_key = create_key(path)
    card = replace(read_node_card(home), node_key=new_key.public_key)
    rekeyed_file = sign_draft(
        coalition_file,
        create_signing_context(home).load_organization_identity(None, coalition_file.coalition),
        card,
        NOW,
    )
    assert find_node_certificate(rekeyed_file.records, card.node, card.node_key) is not None


def test_different_coalition_cannot_replace_current_coalition(temp_dir: Path) -> None:
    first_dirs = create_coalition(temp_dir / "one", (NORTH, SOUTH))
    second_dirs = create_coalition(temp_dir / "two", (NORTH, SOUTH))
    own_file, other = (
        create_signing_context(node_dirs[NORTH]).read_coalition_file()
        for node_dirs in (first_dirs, second_dirs)
    )
    with pytest.raises(ConfigError, match="already belongs to a different coalition"):
        require_successor(own_file, other)


def test_epoch_body_is_salted(node_dirs: dict[str, NodeDirectory]) -> None:
    coalition_file = draft_test_coalition(
        list(node_dirs.values()),
        taxonomy=Taxonomy(salt=bytes([7]) * 32, classes=build_taxonomy_body().classes),
    )
    assert coalition_file.draft is not None
    assert decode_epoch(coalition_file.draft).salt != NO_SALT


# Time


def test_sign_rejects_epoch_that_starts_in_future(node_dirs: dict[str, NodeDirectory]) -> None:
    """A drafter's fast clock would stop the coalition until then."""
    first, second, *_ = node_dirs.values()
    coalition_file = draft_test_coalition(list(node_dirs.values()))
    assert coalition_file.draft is not None
    started = decode_epoch(coalition_file.draft).started
    with pytest.raises(ConfigError) as caught:
        sign_coalition_file(coalition_file, second, now=started - VOTE_REQUEST_AHEAD_S - 1)
    assert format_utc_timestamp(started) in str(caught.value)
    assert format_utc_timestamp(started - VOTE_REQUEST_AHEAD_S - 1) in str(caught.value)
    assert "Epoch 0 starts at" in str(caught.value)
    signed = sign_coalition_file(coalition_file, second, now=started - VOTE_REQUEST_AHEAD_S)
    assert read_node_card(second).member not in list_missing_signers(signed)
    assert read_node_card(first).member not in list_missing_signers(signed)


def test_draft_and_join_reject_epoch_that_starts_in_future(coalition_file, node_dirs) -> None:
    """Its successor would have to begin later still."""
    home = node_dirs[NORTH]
    started = decode_epoch(coalition_file.epochs[0]).started
    author = create_signing_context(home).load_organization_identity(None, coalition_file.coalition)
    with pytest.raises(ConfigError, match="Epoch 1 starts at"):
        draft_next_epoch(coalition_file, author, started - VOTE_REQUEST_AHEAD_S - 1, publishers=[NORTH])
    with pytest.raises(ConfigError, match="Epoch 0 starts at"):
        require_joinable(coalition_file, read_node_card(home), started - VOTE_REQUEST_AHEAD_S - 1)
    assert (
        require_joinable(coalition_file, read_node_card(home), started - VOTE_REQUEST_AHEAD_S).epoch.number
        == 0
    )
