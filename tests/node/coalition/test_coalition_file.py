"""Tests `coalition.toml` in each state, from the first candidate member to a created coalition's next epoch."""

from __future__ import annotations

import dataclasses
import stat
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.attestation.authority.epochs import list_non_signers, verify_epoch_chain
from comity.attestation.authority.signing import SigningKey, add_signature, sign_record
from comity.attestation.bundles.roots import format_roots, parse_roots
from comity.node.coalition.coalition_file import (
    COALITION_BYTES_MAX,
    CoalitionFile,
    MemberEntry,
    NodeEntry,
    format_coalition_file,
    parse_coalition_file,
    read_coalition_file,
    write_coalition_file,
)
from comity.protocol.bodies.governance import Epoch, NodeCertificate
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import Header, SignedRecord, build_body_reference
from dummy_records import KEY, build_dummy_record, build_epoch_record

NORTH = "clinic-north.example"
SOUTH = "clinic-south.example"
BOARD = "board.example"
KEYS = {name: SigningKey.from_seed(name.encode().ljust(32)) for name in (NORTH, SOUTH, BOARD)}
NODE_KEY = SigningKey.from_seed(b"\x07" * 32)
TRANSPORT = SigningKey.from_seed(b"\x08" * 32).public_key.value


def build_node_entry(member: str) -> NodeEntry:
    return NodeEntry(
        f"spiffe://{member}/node/n1", NODE_KEY.public_key, TRANSPORT, (f"/dns/{member}/tcp/4001",)
    )


def build_member_entry(member: str, *nodes: NodeEntry) -> MemberEntry:
    return MemberEntry(member, (KEYS[member].public_key,), (member,), nodes)


def sign_by_all(record: SignedRecord, *members: str) -> SignedRecord:
    for member in members:
        record = add_signature(record, KEYS[member])
    return record


def build_certificate(member: str, coalition: bytes) -> SignedRecord:
    body = encode(
        NodeCertificate(
            salt=b"\x05" * 32,
            node=f"spiffe://{member}/node/n1",
            key=NODE_KEY.public_key,
            transport_key=TRANSPORT,
            not_before=0,
            not_after=9_999,
        )
    )
    key = KEYS[member]
    header = Header(
        v=1,
        kind="node_certificate",
        member=member,
        key=key.key_id,
        at=1_000,
        realm="production",
        body=build_body_reference(body),
        coalition=coalition,
    )
    return sign_record(header, body, key)


DRAFT = build_epoch_record({name: KEYS[name] for name in (NORTH, SOUTH)})
GENESIS = sign_by_all(DRAFT, NORTH, SOUTH)
SUCCESSOR = build_epoch_record(KEYS, number=1, previous=GENESIS.id, coalition=GENESIS.id)
GATHERING = CoalitionFile(
    "lung", 1_767_225_600, (build_member_entry(NORTH, build_node_entry(NORTH)), build_member_entry(SOUTH))
)
DRAFTED = dataclasses.replace(GATHERING, draft=DRAFT)
FOUNDED = CoalitionFile(
    "lung",
    1_767_225_600,
    (
        build_member_entry(SOUTH, build_node_entry(SOUTH)),
        build_member_entry(
            NORTH, dataclasses.replace(build_node_entry(NORTH), node=f"spiffe://{NORTH}/node/n1")
        ),
    ),
    (
        GENESIS,
        build_certificate(NORTH, GENESIS.id),
        build_certificate(SOUTH, GENESIS.id),
        build_dummy_record("policy", coalition=GENESIS.id),
    ),
)
SUCCEEDING = dataclasses.replace(
    FOUNDED, members=(*FOUNDED.members, build_member_entry(BOARD)), draft=SUCCESSOR
)
STATES = {"gathering": GATHERING, "drafted": DRAFTED, "founded": FOUNDED, "succeeding": SUCCEEDING}


@pytest.mark.parametrize("state", STATES)
def test_coalition_file_round_trips(tmp_path: Path, state: str) -> None:
    path = tmp_path / "coalition.toml"
    write_coalition_file(path, STATES["gathering"])
    write_coalition_file(path, STATES[state])
    file = read_coalition_file(path)
    assert file == STATES[state]
    assert format_coalition_file(file) == path.read_text()
    assert [r.to_bytes() for r in file.records] == [r.to_bytes() for r in STATES[state].records]
    assert stat.S_IMODE(path.stat().st_mode) == 0o644


def test_empty_file_round_trips_without_members_or_epochs() -> None:
    empty = CoalitionFile("lung", 0)
    assert parse_coalition_file(format_coalition_file(empty)) == empty
    assert (empty.coalition, empty.epochs, empty.members) == (None, (), ())


def test_properties_reflect_each_coalition_state() -> None:
    assert GATHERING.coalition is None
    assert (GATHERING.latest_epoch_or_draft, GATHERING.current_members) == (None, {})
    assert (DRAFTED.coalition, DRAFTED.current_members, DRAFTED.epochs) == (GENESIS.id, {}, ())
    assert (FOUNDED.coalition, FOUNDED.epochs) == (GENESIS.id, (GENESIS,))
    file_with_invitee = dataclasses.replace(FOUNDED, members=(*FOUNDED.members, build_member_entry(BOARD)))
    assert list(file_with_invitee.current_members) == [NORTH, SOUTH]
    assert file_with_invitee.get_member_keys(BOARD) == ()
    assert (FOUNDED.latest_epoch_or_draft, SUCCEEDING.latest_epoch_or_draft) == (GENESIS, SUCCEEDING.draft)
    assert [record.header.member for record in FOUNDED.get_records_by_kind("policy")] == [NORTH]


def test_draft_accumulates_signatures_across_round_trips() -> None:
    draft = parse_coalition_file(format_coalition_file(DRAFTED)).draft
    assert draft is not None
    body: Any = decode_body(draft)
    assert isinstance(body, Epoch)
    assert list_non_signers(draft, body.members) == (SOUTH,)
    signed = dataclasses.replace(DRAFTED, draft=add_signature(draft, KEYS[SOUTH]))
    parsed_draft = parse_coalition_file(format_coalition_file(signed)).draft
    assert parsed_draft is not None
    assert parsed_draft == GENESIS
    established_file = CoalitionFile(GATHERING.name, GATHERING.made, GATHERING.members, (parsed_draft,))
    assert verify_epoch_chain(established_file.epochs)[-1].id == GENESIS.id


def test_roots_pin_latest_signed_epoch() -> None:
    roots = SUCCEEDING.build_roots()
    assert (roots.coalition, roots.epoch_number, roots.epoch, roots.name) == (
        GENESIS.id,
        0,
        GENESIS.id,
        "lung",
    )
    assert parse_roots(format_roots(roots)) == roots
    for state in (GATHERING, DRAFTED):
        with pytest.raises(ConfigError, match="no roots yet"):
            state.build_roots()


def test_accepts_addresses_in_host_port_format() -> None:
    text = format_coalition_file(GATHERING).replace(f"/dns/{NORTH}/tcp/4001", "192.0.2.7:4001")
    assert parse_coalition_file(text).members[0].nodes[0].addresses == ("/ip4/192.0.2.7/tcp/4001",)


# Mistakes, with file, line and key


def find_line_number(text: str, prefix: str, nth: int = 0) -> int:
    return [n for n, line in enumerate(text.splitlines(), 1) if line.startswith(prefix)][nth]


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("old", "new", "key", "problem"),
    [
        ('name = "lung"', "name = 3", "name", "expected text"),
        ('name = "lung"', f'name = "{"x" * 256}"', "name", "invalid value"),
        ('name = "lung"', 'nam = "lung"', "nam", "unknown key; did you mean name?"),
        ("made = 2026-01-01T00:00:00Z", "made = 2026", "made", "expected a UTC timestamp"),
        (GENESIS.id.hex(), "00" * 32, "coalition", "doesn't match the epoch records in this file"),
        (GENESIS.id.hex(), "00" * 31, "coalition", "expected 64 lowercase hex digits"),
        ("epoch_number = 0", "epoch_number = 1", "epoch_number", "doesn't match the epoch records"),
        (
            f'epoch = "{GENESIS.id.hex()}"',
            f'epoch = "{"11" * 32}"',
            "epoch",
            "doesn't match the epoch records",
        ),
        (f'id = "{NORTH}"', 'id = "North"', "members[0].id", "expected a lowercase domain name"),
        (
            f'id = "{NORTH}"',
            'id = "zzz.org"',
            "members",
            f"{NORTH} is in the epoch record",
        ),
        (f'id = "{NORTH}"', 'id = "clinic-nort.example"', "members[0]", f"did you mean {NORTH}?"),
        (
            f'namespaces = ["{NORTH}"]',
            'namespaces = ["other.example"]',
            "members[0]",
            f"the keys or namespaces of {NORTH} don't match the epoch record",
        ),
        (
            KEYS[NORTH].public_key.value.hex(),
            KEY.public_key.value.hex(),
            "members[0]",
            f"the keys or namespaces of {NORTH} don't match",
        ),
        (KEYS[NORTH].public_key.value.hex(), "zz", "members[0].keys", "expected a list of keys"),
        (f'node = "spiffe://{NORTH}', f'node = "spiffe://{BOARD}', "members[0]", "not a valid node ID"),
        (
            f'node = "spiffe://{NORTH}',
            'nodes = "spiffe://',
            "members[0].nodes[0].nodes",
            "did you mean node?",
        ),
        (TRANSPORT.hex(), "00" * 32, "members[0]", "certificate was issued for different keys"),
        (TRANSPORT.hex(), "00", "members[0].nodes[0].transport_key", "expected 64 lowercase hex digits"),
        (f"/dns/{NORTH}/tcp/4001", "north", "members[0].nodes[0].addresses", "HOST:PORT"),
        ("[records]", "[recorded]", "recorded", "unknown key; did you mean records?"),
        ("policy = [", "policies = [", "records.policies", "unknown key; did you mean policy?"),
        ("policy = [", "taxonomy = [", "records.taxonomy", "a record of a different kind (policy)"),
        ("policy = [", "vote = [", "records.vote", "unknown key"),
    ],
)
def test_parse_error_includes_file_line_and_key(old: str, new: str, key: str, problem: str) -> None:
    text = format_coalition_file(FOUNDED)
    assert old in text
    text = text.replace(old, new, 1)
    name = key.rpartition(".")[2].removesuffix("[0]")
    line_prefix = {"members": "[[members]]", "recorded": "[recorded]"}.get(name, f"{name} =")
    with pytest.raises(ConfigError) as caught:
        parse_coalition_file(text, "c.toml")
    assert str(caught.value).startswith(f"c.toml:{find_line_number(text, line_prefix)}: {key}: ")
    assert problem in str(caught.value)


def test_error_location_is_correct_when_members_are_reordered() -> None:
    text = format_coalition_file(FOUNDED)
    head, north, rest = text.split("\n[[members]]\n", 2)
    south, records = rest.split("\n[records]\n")
    reordered_text = f"{head}\n[[members]]\n{south}\n[[members]]\n{north}\n[records]\n{records}"
    assert parse_coalition_file(reordered_text) == FOUNDED
    invalid_text = reordered_text.replace(f'namespaces = ["{NORTH}"]', f'namespaces = ["{BOARD}"]')
    with pytest.raises(
        ConfigError,
        match=rf"c.toml:{find_line_number(invalid_text, '[[members]]', 1)}: members\[1\]: the keys",
    ):
        parse_coalition_file(invalid_text, "c.toml")


def test_rejects_corrupted_record() -> None:
    text = format_coalition_file(FOUNDED)
    start = text.index("policy = [") + 40
    for end in ((text[start] == "A" and "B") or "A", "!"):
        with pytest.raises(
            ConfigError, match=r"records.policy: expected a list .* base64-encoded signed record"
        ):
            parse_coalition_file(text[:start] + end + text[start + 1 :])


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"name": "x" * 256}, "name"),
        ({"made": -1}, "made"),
        ({"members": (build_member_entry(NORTH), build_member_entry(NORTH))}, f"members.{NORTH}"),
        (
            {"members": tuple(MemberEntry(f"a{i}.example", (KEY.public_key,), ("a",)) for i in range(27))},
            "members",
        ),
        ({"members": (build_member_entry(NORTH), MemberEntry(SOUTH, (), (SOUTH,)))}, f"members.{SOUTH}"),
        (
            {"members": (build_member_entry(NORTH), build_member_entry(SOUTH, build_node_entry(NORTH)))},
            f"members.{SOUTH}",
        ),
        (
            {
                "members": (
                    build_member_entry(NORTH, build_node_entry(NORTH), build_node_entry(NORTH)),
                    build_member_entry(SOUTH),
                )
            },
            f"members.{NORTH}",
        ),
        ({"records": (build_dummy_record("vote"),)}, "records.vote"),
        ({"records": (build_dummy_record("policy"),)}, "records.policy"),
        ({"records": (GENESIS, GENESIS), "draft": None}, "records"),
        ({"records": (GENESIS, build_dummy_record("policy")), "draft": None}, "records.policy"),
        ({"records": (SUCCESSOR,), "draft": None}, "records.epoch"),
        ({"records": (GENESIS,)}, "draft"),
        ({"draft": SUCCESSOR}, "draft"),
        ({"draft": build_dummy_record("policy", coalition=GENESIS.id)}, "draft"),
        ({"draft": build_dummy_record("epoch", coalition=None)}, "records"),
    ],
)
def test_constructor_rejects_invalid_or_inconsistent_fields(change: dict[str, Any], key: str) -> None:
    with pytest.raises(ConfigError, match=f"^{key}: "):
        dataclasses.replace(DRAFTED, **change)


def test_rejects_invalid_node_entry() -> None:
    valid_node = build_node_entry(NORTH)
    cases: list[tuple[dict[str, Any], str]] = [
        ({"transport_key": b"short"}, "32 bytes"),
        ({"addresses": ("192.0.2.7:1",)}, "must be written as '?/ip4/192.0.2.7/tcp/1"),
        ({"addresses": ("/ip4/192.0.2.7/tcp/0",)}, "port 0"),
        ({"addresses": ("/ip4/192.0.2.7/tcp/1",) * 9}, "9 addresses"),
    ]
    for changes, problem in cases:
        with pytest.raises(ConfigError, match=problem):
            dataclasses.replace(
                GATHERING, members=(build_member_entry(NORTH, dataclasses.replace(valid_node, **changes)),)
            )


@pytest.mark.slow
def test_size_limit_applies_to_reading_and_writing(tmp_path: Path) -> None:
    path = tmp_path / "coalition.toml"
    path.write_bytes(b"#" * (COALITION_BYTES_MAX + 1))
    with pytest.raises(ConfigError, match="size limit of 8388608 bytes"):
        read_coalition_file(path)
    large_records = tuple(
        build_dummy_record("policy", chr(65 + i) * 600_000, coalition=GENESIS.id) for i in range(11)
    )
    with pytest.raises(ConfigError, match="maximum is 8388608"):
        write_coalition_file(path, dataclasses.replace(FOUNDED, records=(GENESIS, *large_records)))


@pytest.mark.slow
@given(st.text(max_size=200))
def test_arbitrary_text_raises_config_error(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_coalition_file(text)


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("key", ["name", "made", "members", "records", "draft", "coalition", "epoch"])
@pytest.mark.parametrize("value", ["3", "[3]", "{}", "[[]]", '"x"', "{ a = 1 }", "[{}]"])
def test_value_of_wrong_type_raises_config_error(key: str, value: str) -> None:
    rest = {"name": '"lung"', "made": "2026-01-01T00:00:00Z"} | {key: value}
    text = "\n".join(f"{name} = {literal}" for name, literal in rest.items())
    if (key, value) in {("name", '"x"'), ("records", "{}")}:
        parse_coalition_file(text)
        return
    with pytest.raises(ConfigError, match=f"coalition.toml:.* {key}"):
        parse_coalition_file(text)
