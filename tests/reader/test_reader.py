"""Tests that Comity and a reader written from `docs/spec` alone accept and reject the same bundles.

Any disagreement is a defect in the specification or in the code. The first half of the tests corrupt bundles that
Comity exported. The second half build complete, correctly signed bundles from the specification, each of which breaks
one rule.
"""

from __future__ import annotations

import ast
import json
import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from attestation_builders import (
    CONTEXT_KEY,
    build_attestation,
    build_signed_content_fields,
    sign_reference_values,
)
from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.bundles.offline import verify_bundle
from comity.attestation.bundles.roots import parse_roots
from comity.protocol.bodies import governance
from comity.protocol.bodies.execution import Content
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.exchange.sealing import compute_salted_digest
from lineage_scenarios import PooledScenario, build_genesis_roots, obtain_permit
from memory_coalition import ENGINES, NORTH, SOUTH, START, MemoryCoalition, derive_test_key
from next_epochs import build_world_after_ballot
from synthetic_evidence import nitro

HERE = Path(__file__).parent
with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(str(HERE))
    forms: Any = import_module("reader_forms")
    reader: Any = import_module("reader")
    reader_records: Any = import_module("reader_records")
    writer: Any = import_module("writer")
    cases: Any = import_module("written_cases")

STORY = PooledScenario.build()
ROOTS = STORY.roots()
GOOD = {
    "permitted": STORY.export_lineage_bundle().to_bytes(),
    "refused": STORY.export_refusal_bundle().to_bytes(),
}
EITHER = pytest.mark.parametrize("name", GOOD)
FLIPS = 150


@pytest.fixture(autouse=True, scope="module")
def _read_once() -> Iterator[None]:
    """The bundles share most of their records, and the reader decodes slowly. A failure is not remembered."""
    read_body = reader_records.read_body
    with_bodies = {}

    def remembered(record: Any) -> Any:
        parts = (record.signed, record.body_bytes, *record.signatures)
        if parts not in with_bodies:
            with_bodies[parts] = read_body(record)
        return with_bodies[parts]

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(reader, "read_record", cache(reader.read_record))
        for module in (reader, reader_records):
            patched.setattr(module, "read_body", remembered)
        yield


def said_by_the_reader(data: bytes, roots: Any) -> str:
    try:
        reader.verify(data, roots.coalition, roots.epoch_number, roots.epoch)
    except reader.Bad as bad:
        return str(bad.reason)
    return "verified"


def said_by_the_product(data: bytes, roots: Any) -> str:
    try:
        verify_bundle(data, roots, ENGINES)
    except DecodeError:
        return "malformed"
    except VerificationError as error:
        return error.reason
    return "verified"


def both_say(data: bytes, roots: Any, case: object) -> str:
    """What both say; a code has to be the same too, for programs read codes."""
    ours = said_by_the_reader(data, roots)
    theirs = said_by_the_product(data, roots)
    assert ours == theirs, f"{case}: the reader says {ours}, the product {theirs}"
    return ours


def other_roots(**changes: Any) -> Any:
    values = {name: getattr(ROOTS, name) for name in ("name", "coalition", "epoch_number", "epoch", "made")}
    return type(ROOTS)(**(values | changes))


def opened(name: str) -> Any:
    return forms.decode(GOOD[name], forms.BUNDLE_RECORDS_MAX)


def closed(bundle: Any) -> bytes:
    data: bytes = forms.encode(bundle, forms.BUNDLE_RECORDS_MAX)
    return data


def record_id(record: bytes) -> bytes:
    found: bytes = reader.read_record(record).id
    return found


def with_records(bundle: Any, records: list[bytes]) -> bytes:
    return closed({**bundle, "records": records})


def flipped(data: bytes, bit: int) -> bytes:
    return data[: bit // 8] + bytes([data[bit // 8] ^ 1 << bit % 8]) + data[bit // 8 + 1 :]


@EITHER
def test_both_readers_verify_exported_bundles(name: str) -> None:
    assert both_say(GOOD[name], ROOTS, name) == "verified"


@pytest.mark.parametrize(
    ("by", "said"), [(CONTEXT_KEY, "verified"), (derive_test_key("operator"), "output_unsigned")]
)
def test_both_readers_require_signature_of_attested_context(by: Any, said: str) -> None:
    world = MemoryCoalition(publishers=(NORTH,), edition=Edition.THIRD)
    north = world[NORTH]
    content = Content(digest=bytes(32), size=1, media_type="text/csv")
    intent = north.intent("plain/a")
    evidence = build_attestation(north, intent.id, lambda nonce: nitro(nonce, START))
    world.distribute_records(sign_reference_values(north), sign_reference_values(north, **evidence.machines))
    permit = world.decide(intent, (evidence.attestation,)).permit.record
    data = export_bundle(
        [
            north.record_materialization(
                permit, **build_signed_content_fields(f"{NORTH}/plain/a", content, by)
            ).id
        ],
        north.holdings,
    ).to_bytes()
    assert said_by_the_reader(data, build_genesis_roots(world)) == said
    engines = dict.fromkeys(ENGINES, Edition.THIRD)
    with nullcontext() if said == "verified" else pytest.raises(VerificationError, match=said):
        verify_bundle(data, build_genesis_roots(world), engines)


def test_both_readers_verify_bundle_after_ballot() -> None:
    world = build_world_after_ballot()
    north = world[NORTH]
    made = north.record_materialization(obtain_permit(world, north.intent("patients")))
    data = export_bundle((made.id,), north.holdings).to_bytes()
    assert both_say(data, build_genesis_roots(world), "a ballot") == "verified"


def test_both_readers_verify_golden_bundle_with_two_ballots() -> None:
    vector = json.loads((HERE.parent / "vectors/bundles/ballots.json").read_text(encoding="utf-8"))
    data = bytes.fromhex(vector["bundle"])
    roots = parse_roots(vector["roots"])
    assert reader.read_roots(vector["roots"].encode())["epoch"] == roots.epoch
    assert roots.epoch_number == 2
    assert both_say(data, roots, "two ballots") == "verified"


@EITHER
def test_both_implementations_encode_bundle_identically(name: str) -> None:
    assert closed(opened(name)) == GOOD[name]


@pytest.mark.slow
@EITHER
def test_bundle_with_flipped_bit_is_rejected(name: str) -> None:
    bits = range(8 * len(GOOD[name]))
    for bit in (bits[0], bits[-1], *random.Random(name).sample(bits, FLIPS // 2)):
        damaged = flipped(GOOD[name], bit)
        assert refused_by_both(damaged), f"bit {bit}"


def refused_by_both(data: bytes) -> bool:
    """Damage breaks several rules at once, so only the verdict is compared, and not the code."""
    ours = said_by_the_reader(data, ROOTS)
    theirs = said_by_the_product(data, ROOTS)
    assert (ours == "verified") == (theirs == "verified"), f"the reader says {ours}, the product {theirs}"
    return ours != "verified"


@pytest.mark.slow
@given(at=st.integers(0, len(GOOD["refused"]) - 1), count=st.integers(0, 40), put=st.binary(max_size=40))
@settings(max_examples=40, deadline=None)
def test_bundle_with_replaced_byte_range_is_rejected(at: int, count: int, put: bytes) -> None:
    data = GOOD["refused"]
    damaged = data[:at] + put + data[at + count :]
    assert damaged == data or refused_by_both(damaged)


@pytest.mark.slow
@EITHER
def test_bundle_missing_any_record_is_rejected(name: str) -> None:
    bundle = opened(name)
    for at, record in enumerate(bundle["records"]):
        rest = bundle["records"][:at] + bundle["records"][at + 1 :]
        said = both_say(with_records(bundle, rest), ROOTS, f"without {reader.read_record(record).kind}")
        assert said in {"record_missing", "authority_missing"}


@EITHER
def test_unsorted_or_duplicate_records_are_malformed(name: str) -> None:
    bundle = opened(name)
    records = bundle["records"]
    orders = [
        records[::-1],
        [records[1], records[0], *records[2:]],
        [*records[:-2], records[-1], records[-2]],
        [records[0], *records],
        [*records, records[-1]],
    ]
    for order in orders:
        assert both_say(with_records(bundle, order), ROOTS, "order") == "malformed"


@pytest.mark.slow
def test_record_not_needed_by_any_target_is_rejected() -> None:
    bundle = opened("permitted")
    other = opened("refused")
    added = 0
    for record in other["records"]:
        if record not in bundle["records"]:
            kind = reader.read_record(record).kind
            more = sorted([*bundle["records"], record], key=record_id)
            assert both_say(with_records(bundle, more), ROOTS, f"with {kind}") == "record_foreign"
            added += 1
    assert added > 3


@pytest.mark.slow
def test_both_readers_agree_on_modified_target_lists() -> None:
    bundle = opened("permitted")
    ids = [record_id(record) for record in bundle["records"]]
    for target in ids[::7]:
        both_say(closed({**bundle, "targets": [target]}), ROOTS, f"target {target.hex()}")
    for targets in (ids, ids[::-1], [*bundle["targets"] * 2], [], [bytes(32)], [b"short"]):
        both_say(closed({**bundle, "targets": targets}), ROOTS, f"{len(targets)} targets")


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"coalition": bytes(32), "epoch": bytes(32)}, "roots_other"),
        ({"epoch_number": 1, "epoch": bytes(32)}, "pin_not_reached"),
    ],
)
def test_mismatched_roots_are_rejected(changes: dict[str, Any], code: str) -> None:
    for data in GOOD.values():
        assert both_say(data, other_roots(**changes), changes) == code


def test_fork_of_pinned_epoch_is_rejected() -> None:
    data, genesis, second = writer.write({})
    fork, _, other = writer.write({"second.body.started": writer.T - 1})
    assert other != second
    pinned = other_roots(coalition=genesis, epoch_number=1, epoch=second)
    assert both_say(data, pinned, "the chain of the pin") == "verified"
    assert both_say(fork, pinned, "a fork") == "pin_missed"


@pytest.mark.mostly_slow(521)
@pytest.mark.parametrize("case", cases.CASES, ids=lambda case: case.name)
def test_bundle_built_from_specification_gets_expected_verdict(case: Any) -> None:
    data, genesis, second = writer.write(case.changes, case.after)
    roots = other_roots(coalition=genesis, epoch_number=1, epoch=second)
    assert both_say(data, roots, case.name) in case.code.split(" or ")


def of_owner_policy(rules: str = "", name: str = "owner") -> bytes:
    """A bundle of one owner policy alone."""
    world = STORY.world
    body = OwnerPolicy(salt=NO_SALT, consents=(), rules=rules)
    policy = world[SOUTH].owner.create_record("owner_policy", body, START, name=name, number=9)
    return Bundle(world.genesis.id, (policy.id,), (world.genesis,), (policy,)).to_bytes()


@pytest.mark.parametrize("name", ["", "Owner", "owners", "old"])
def test_owner_policy_must_be_named_owner(name: str) -> None:
    assert both_say(of_owner_policy(), ROOTS, "owner") == "verified"
    assert both_say(of_owner_policy(name=name), ROOTS, name) == "name_wrong"


@pytest.mark.parametrize("letter", ["x", "\u00e9", "\U0001f600"])
@pytest.mark.parametrize("beyond", [0, 1])
def test_owner_policy_rules_are_limited_in_bytes(
    letter: str, beyond: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    head = '@id("x") permit(principal, action, resource);' + " " * 15 + "// "
    rules = head + letter * ((8_192 - len(head)) // len(letter.encode()) + beyond)
    # A liar's own software knows no bound.
    monkeypatch.setattr(governance, "OWNER_RULES_BYTES_MAX", 1 << 20)
    data = of_owner_policy(rules)
    monkeypatch.undo()
    assert both_say(data, ROOTS, letter) == ("record_unreadable" if beyond else "verified")


def test_both_implementations_match_salted_digest_vector() -> None:
    vector = json.loads((HERE.parent / "vectors/salted.json").read_text(encoding="utf-8"))
    data, salt, digest = (bytes.fromhex(vector[name]) for name in ("plaintext", "test_only_salt", "digest"))
    assert compute_salted_digest(vector["sha256"], salt) == vector["digest"]
    content = {"digest": digest, "size": len(data), "salted": True}
    assert [reader.is_content(content, data, given) for given in (salt, b"", bytes(32))] == [
        True,
        False,
        False,
    ]


TEXTS = json.loads((HERE.parent / "vectors" / "texts.json").read_text(encoding="utf-8"))


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("case", TEXTS["accepted"] + TEXTS["rejected"], ids=lambda case: case["name"])
def test_reader_string_validation_matches_test_vectors(case: dict[str, str]) -> None:
    assert forms.fits("short", case["text"]) == (case in TEXTS["accepted"])


def test_roots_fingerprint_matches_specification_and_invalid_roots_are_rejected(tmp_path: Path) -> None:
    coalition = "c5f780265b206f8e8b1050660900778c54d36796cdc5a4e18e7ea12e2b254bf5"
    text = f'name = "test"\ncoalition = "{coalition}"\nepoch_number = 0\nepoch = "{coalition}"\n'
    roots = reader.read_roots(f"{text}made = 2027-01-15T08:00:00Z\n".encode())
    assert reader.fingerprint(roots) == "20236f86e238d97fe171d1d5c075e37182b8587c8a26b769686fc0dd1ee239a7"
    good = "made = 2027-01-15T08:00:00Z\n"
    for wrong in (
        text,
        text + good + "more = 1\n",
        text + "made = 2027-01-15T08:00:00\n",
        text + "made = 2027-01-15T08:00:00+01:00\n",
        text + "made = 2027-01-15T08:00:00.5Z\n",
        text + "made = 1969-12-31T23:59:59Z\n",
        text + "made = 1800000000\n",
        text.replace("epoch_number = 0", "epoch_number = -1") + good,
        text.replace("epoch_number = 0", "epoch_number = true") + good,
        text.replace('epoch = "c', 'epoch = "d') + good,
        text.replace(coalition, coalition.upper()) + good,
        text.replace("test", "t" * 256) + good,
    ):
        with pytest.raises(reader.Bad):
            reader.read_roots(wrong.encode())


@pytest.mark.slow
def test_reader_exit_code_reflects_verification_result(tmp_path: Path) -> None:
    coalition = ROOTS.coalition.hex()
    roots = tmp_path / "roots.toml"
    bundle = tmp_path / "good.bundle"
    damaged = tmp_path / "bad.bundle"
    roots.write_text(
        f'name = "test"\ncoalition = "{coalition}"\nepoch_number = 0\nepoch = "{coalition}"\n'
        "made = 2027-01-15T08:00:00Z\n"
    )
    bundle.write_bytes(GOOD["permitted"])
    damaged.write_bytes(flipped(GOOD["permitted"], 80_000))
    assert reader.main([str(bundle), str(roots)]) == 0
    assert reader.main([str(bundle)]) == 2
    for path, status in ((bundle, 0), (damaged, 1), (tmp_path / "none", 1)):
        program = [sys.executable, str(HERE / "reader.py"), str(path), str(roots)]
        ended = subprocess.run(program, capture_output=True, text=True, check=False, timeout=60)
        assert ended.returncode == status, ended.stderr
        assert ("level: signed" in ended.stdout) == (status == 0)


@pytest.mark.mostly_slow(10)
@pytest.mark.parametrize(
    "name", [path.name for path in HERE.glob("*.py") if not path.name.startswith("test_")]
)
def test_reader_imports_no_comity_code(name: str) -> None:
    tree = ast.parse((HERE / name).read_text(encoding="utf-8"))
    imported = {
        module.split(".")[0]
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for module in ([a.name for a in node.names] if isinstance(node, ast.Import) else [node.module or ""])
    }
    ours = {"reader", "reader_forms", "reader_records", "writer", "written_ballots", "written_spellings"}
    roads = {"libp2p", "multiaddr", "trio"} if name == "peer.py" else set[str]()
    assert imported - ours - set(sys.stdlib_module_names) <= {"cryptography", "msgpack", "nacl"} | roads
