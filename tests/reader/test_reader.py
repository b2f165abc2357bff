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
from next_epochs import build_coalition_after_ballot
from synthetic_evidence import build_nitro_evidence

HERE = Path(__file__).parent
with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(str(HERE))
    forms: Any = import_module("reader_forms")
    reader: Any = import_module("reader")
    reader_records: Any = import_module("reader_records")
    writer: Any = import_module("writer")
    cases: Any = import_module("written_cases")

SCENARIO = PooledScenario.build()
ROOTS = SCENARIO.roots()
VALID_BUNDLES = {
    "permitted": SCENARIO.export_lineage_bundle().to_bytes(),
    "refused": SCENARIO.export_refusal_bundle().to_bytes(),
}
EITHER = pytest.mark.parametrize("name", VALID_BUNDLES)
FLIPS = 150


@pytest.fixture(autouse=True, scope="module")
def _cached_record_reads() -> Iterator[None]:
    """The bundles share most of their records, and the reader decodes slowly. A failure is not remembered."""
    read_body = reader_records.read_body
    with_bodies = {}

    def read_cached_body(record: Any) -> Any:
        parts = (record.signed, record.body_bytes, *record.signatures)
        if parts not in with_bodies:
            with_bodies[parts] = read_body(record)
        return with_bodies[parts]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reader, "read_record", cache(reader.read_record))
        for module in (reader, reader_records):
            patch.setattr(module, "read_body", read_cached_body)
        yield


def get_reader_verdict(data: bytes, roots: Any) -> str:
    try:
        reader.verify(data, roots.coalition, roots.epoch_number, roots.epoch)
    except reader.Bad as error:
        return str(error.reason)
    return "verified"


def get_product_verdict(data: bytes, roots: Any) -> str:
    try:
        verify_bundle(data, roots, ENGINES)
    except DecodeError:
        return "malformed"
    except VerificationError as error:
        return error.reason
    return "verified"


def get_agreed_verdict(data: bytes, roots: Any, case: object) -> str:
    """What both say; a code has to be the same too, for programs read codes."""
    reader_verdict = get_reader_verdict(data, roots)
    product_verdict = get_product_verdict(data, roots)
    assert reader_verdict == product_verdict, (
        f"{case}: the reader says {reader_verdict}, the product {product_verdict}"
    )
    return reader_verdict


def build_roots(**changes: Any) -> Any:
    values = {name: getattr(ROOTS, name) for name in ("name", "coalition", "epoch_number", "epoch", "made")}
    return type(ROOTS)(**(values | changes))


def decode_sample_bundle(name: str) -> Any:
    return forms.decode(VALID_BUNDLES[name], forms.BUNDLE_RECORDS_MAX)


def encode_bundle_fields(bundle: Any) -> bytes:
    data: bytes = forms.encode(bundle, forms.BUNDLE_RECORDS_MAX)
    return data


def record_id(record: bytes) -> bytes:
    identifier: bytes = reader.read_record(record).id
    return identifier


def with_records(bundle: Any, records: list[bytes]) -> bytes:
    return encode_bundle_fields({**bundle, "records": records})


def flip_bit(data: bytes, bit: int) -> bytes:
    return data[: bit // 8] + bytes([data[bit // 8] ^ 1 << bit % 8]) + data[bit // 8 + 1 :]


@EITHER
def test_both_readers_verify_exported_bundles(name: str) -> None:
    assert get_agreed_verdict(VALID_BUNDLES[name], ROOTS, name) == "verified"


@pytest.mark.parametrize(
    ("signing_key", "expected"), [(CONTEXT_KEY, "verified"), (derive_test_key("operator"), "output_unsigned")]
)
def test_both_readers_require_signature_of_attested_context(signing_key: Any, expected: str) -> None:
    coalition = MemoryCoalition(publishers=(NORTH,), edition=Edition.THIRD)
    north = coalition[NORTH]
    content = Content(digest=bytes(32), size=1, media_type="text/csv")
    intent = north.intent("plain/a")
    evidence = build_attestation(north, intent.id, lambda nonce: build_nitro_evidence(nonce, START))
    coalition.distribute_records(
        sign_reference_values(north), sign_reference_values(north, **evidence.machines)
    )
    permit = coalition.decide(intent, (evidence.attestation,)).permit.record
    data = export_bundle(
        [
            north.record_materialization(
                permit, **build_signed_content_fields(f"{NORTH}/plain/a", content, signing_key)
            ).id
        ],
        north.record_set,
    ).to_bytes()
    assert get_reader_verdict(data, build_genesis_roots(coalition)) == expected
    engines = dict.fromkeys(ENGINES, Edition.THIRD)
    with nullcontext() if expected == "verified" else pytest.raises(VerificationError, match=expected):
        verify_bundle(data, build_genesis_roots(coalition), engines)


def test_both_readers_verify_bundle_after_ballot() -> None:
    coalition = build_coalition_after_ballot()
    north = coalition[NORTH]
    materialization = north.record_materialization(obtain_permit(coalition, north.intent("patients")))
    data = export_bundle((materialization.id,), north.record_set).to_bytes()
    assert get_agreed_verdict(data, build_genesis_roots(coalition), "a ballot") == "verified"


def test_both_readers_verify_golden_bundle_with_two_ballots() -> None:
    vector = json.loads((HERE.parent / "vectors/bundles/ballots.json").read_text(encoding="utf-8"))
    data = bytes.fromhex(vector["bundle"])
    roots = parse_roots(vector["roots"])
    assert reader.read_roots(vector["roots"].encode())["epoch"] == roots.epoch
    assert roots.epoch_number == 2
    assert get_agreed_verdict(data, roots, "two ballots") == "verified"


@EITHER
def test_both_implementations_encode_bundle_identically(name: str) -> None:
    assert encode_bundle_fields(decode_sample_bundle(name)) == VALID_BUNDLES[name]


@pytest.mark.slow
@EITHER
def test_bundle_with_flipped_bit_is_rejected(name: str) -> None:
    bits = range(8 * len(VALID_BUNDLES[name]))
    for bit in (bits[0], bits[-1], *random.Random(name).sample(bits, FLIPS // 2)):
        damaged_bundle = flip_bit(VALID_BUNDLES[name], bit)
        assert is_rejected_by_both(damaged_bundle), f"bit {bit}"


def is_rejected_by_both(data: bytes) -> bool:
    """Damage breaks several rules at once, so only the verdict is compared, and not the code."""
    reader_verdict = get_reader_verdict(data, ROOTS)
    product_verdict = get_product_verdict(data, ROOTS)
    assert (reader_verdict == "verified") == (product_verdict == "verified"), (
        f"the reader says {reader_verdict}, the product {product_verdict}"
    )
    return reader_verdict != "verified"


@pytest.mark.slow
@given(
    offset=st.integers(0, len(VALID_BUNDLES["refused"]) - 1),
    count=st.integers(0, 40),
    replacement=st.binary(max_size=40),
)
@settings(max_examples=40, deadline=None)
def test_bundle_with_replaced_byte_range_is_rejected(offset: int, count: int, replacement: bytes) -> None:
    data = VALID_BUNDLES["refused"]
    damaged_bundle = data[:offset] + replacement + data[offset + count :]
    assert damaged_bundle == data or is_rejected_by_both(damaged_bundle)


@pytest.mark.slow
@EITHER
def test_bundle_missing_any_record_is_rejected(name: str) -> None:
    bundle = decode_sample_bundle(name)
    for index, record in enumerate(bundle["records"]):
        rest = bundle["records"][:index] + bundle["records"][index + 1 :]
        verdict = get_agreed_verdict(
            with_records(bundle, rest), ROOTS, f"without {reader.read_record(record).kind}"
        )
        assert verdict in {"record_missing", "authority_missing"}


@EITHER
def test_unsorted_or_duplicate_records_are_malformed(name: str) -> None:
    bundle = decode_sample_bundle(name)
    records = bundle["records"]
    orders = [
        records[::-1],
        [records[1], records[0], *records[2:]],
        [*records[:-2], records[-1], records[-2]],
        [records[0], *records],
        [*records, records[-1]],
    ]
    for order in orders:
        assert get_agreed_verdict(with_records(bundle, order), ROOTS, "order") == "malformed"


@pytest.mark.slow
def test_record_not_needed_by_any_target_is_rejected() -> None:
    bundle = decode_sample_bundle("permitted")
    other = decode_sample_bundle("refused")
    added = 0
    for record in other["records"]:
        if record not in bundle["records"]:
            kind = reader.read_record(record).kind
            more = sorted([*bundle["records"], record], key=record_id)
            assert get_agreed_verdict(with_records(bundle, more), ROOTS, f"with {kind}") == "record_foreign"
            added += 1
    assert added > 3


@pytest.mark.slow
def test_both_readers_agree_on_modified_target_lists() -> None:
    bundle = decode_sample_bundle("permitted")
    ids = [record_id(record) for record in bundle["records"]]
    for target in ids[::7]:
        get_agreed_verdict(
            encode_bundle_fields({**bundle, "targets": [target]}), ROOTS, f"target {target.hex()}"
        )
    for targets in (ids, ids[::-1], [*bundle["targets"] * 2], [], [bytes(32)], [b"short"]):
        get_agreed_verdict(
            encode_bundle_fields({**bundle, "targets": targets}), ROOTS, f"{len(targets)} targets"
        )


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"coalition": bytes(32), "epoch": bytes(32)}, "roots_other"),
        ({"epoch_number": 1, "epoch": bytes(32)}, "pin_not_reached"),
    ],
)
def test_mismatched_roots_are_rejected(changes: dict[str, Any], code: str) -> None:
    for data in VALID_BUNDLES.values():
        assert get_agreed_verdict(data, build_roots(**changes), changes) == code


def test_fork_of_pinned_epoch_is_rejected() -> None:
    data, genesis, second = writer.write({})
    fork, _, other = writer.write({"second.body.started": writer.T - 1})
    assert other != second
    pinned_roots = build_roots(coalition=genesis, epoch_number=1, epoch=second)
    assert get_agreed_verdict(data, pinned_roots, "the chain of the pin") == "verified"
    assert get_agreed_verdict(fork, pinned_roots, "a fork") == "pin_missed"


@pytest.mark.mostly_slow(521)
@pytest.mark.parametrize("case", cases.CASES, ids=lambda case: case.name)
def test_bundle_built_from_specification_gets_expected_verdict(case: Any) -> None:
    data, genesis, second = writer.write(case.changes, case.after)
    roots = build_roots(coalition=genesis, epoch_number=1, epoch=second)
    assert get_agreed_verdict(data, roots, case.name) in case.code.split(" or ")


def build_owner_policy_bundle(rules: str = "", name: str = "owner") -> bytes:
    """A bundle of one owner policy alone."""
    coalition = SCENARIO.memory_coalition
    body = OwnerPolicy(salt=NO_SALT, consents=(), rules=rules)
    policy = coalition[SOUTH].owner.create_record("owner_policy", body, START, name=name, number=9)
    return Bundle(coalition.genesis.id, (policy.id,), (coalition.genesis,), (policy,)).to_bytes()


@pytest.mark.parametrize("name", ["", "Owner", "owners", "old"])
def test_owner_policy_must_be_named_owner(name: str) -> None:
    assert get_agreed_verdict(build_owner_policy_bundle(), ROOTS, "owner") == "verified"
    assert get_agreed_verdict(build_owner_policy_bundle(name=name), ROOTS, name) == "name_wrong"


@pytest.mark.parametrize("character", ["x", "\u00e9", "\U0001f600"])
@pytest.mark.parametrize("excess", [0, 1])
def test_owner_policy_rules_are_limited_in_bytes(
    character: str, excess: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    head = '@id("x") permit(principal, action, resource);' + " " * 15 + "// "
    rules = head + character * ((8_192 - len(head)) // len(character.encode()) + excess)
    # A liar's own software knows no bound.
    monkeypatch.setattr(governance, "OWNER_RULES_BYTES_MAX", 1 << 20)
    data = build_owner_policy_bundle(rules)
    monkeypatch.undo()
    assert get_agreed_verdict(data, ROOTS, character) == ("record_unreadable" if excess else "verified")


def test_both_implementations_match_salted_digest_vector() -> None:
    vector = json.loads((HERE.parent / "vectors/salted.json").read_text(encoding="utf-8"))
    data, salt, digest = (bytes.fromhex(vector[name]) for name in ("plaintext", "test_only_salt", "digest"))
    assert compute_salted_digest(vector["sha256"], salt) == vector["digest"]
    content = {"digest": digest, "size": len(data), "salted": True}
    assert [
        reader.is_content(content, data, candidate_salt) for candidate_salt in (salt, b"", bytes(32))
    ] == [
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
    valid_line = "made = 2027-01-15T08:00:00Z\n"
    for invalid_text in (
        text,
        text + valid_line + "more = 1\n",
        text + "made = 2027-01-15T08:00:00\n",
        text + "made = 2027-01-15T08:00:00+01:00\n",
        text + "made = 2027-01-15T08:00:00.5Z\n",
        text + "made = 1969-12-31T23:59:59Z\n",
        text + "made = 1800000000\n",
        text.replace("epoch_number = 0", "epoch_number = -1") + valid_line,
        text.replace("epoch_number = 0", "epoch_number = true") + valid_line,
        text.replace('epoch = "c', 'epoch = "d') + valid_line,
        text.replace(coalition, coalition.upper()) + valid_line,
        text.replace("test", "t" * 256) + valid_line,
    ):
        with pytest.raises(reader.Bad):
            reader.read_roots(invalid_text.encode())


@pytest.mark.slow
def test_reader_exit_code_reflects_verification_result(tmp_path: Path) -> None:
    coalition = ROOTS.coalition.hex()
    roots = tmp_path / "roots.toml"
    bundle = tmp_path / "good.bundle"
    damaged_path = tmp_path / "bad.bundle"
    roots.write_text(
        f'name = "test"\ncoalition = "{coalition}"\nepoch_number = 0\nepoch = "{coalition}"\n'
        "made = 2027-01-15T08:00:00Z\n"
    )
    bundle.write_bytes(VALID_BUNDLES["permitted"])
    damaged_path.write_bytes(flip_bit(VALID_BUNDLES["permitted"], 80_000))
    assert reader.main([str(bundle), str(roots)]) == 0
    assert reader.main([str(bundle)]) == 2
    for path, status in ((bundle, 0), (damaged_path, 1), (tmp_path / "none", 1)):
        program = [sys.executable, str(HERE / "reader.py"), str(path), str(roots)]
        result = subprocess.run(program, capture_output=True, text=True, check=False, timeout=60)
        assert result.returncode == status, result.stderr
        assert ("level: signed" in result.stdout) == (status == 0)


@pytest.mark.mostly_slow(10)
@pytest.mark.parametrize(
    "name", [path.name for path in HERE.glob("*.py") if not path.name.startswith("test_")]
)
def test_reader_imports_no_comity_code(name: str) -> None:
    tree = ast.parse((HERE / name).read_text(encoding="utf-8"))
    imported_modules = {
        module.split(".")[0]
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for module in ([a.name for a in node.names] if isinstance(node, ast.Import) else [node.module or ""])
    }
    reader_modules = {
        "reader",
        "reader_forms",
        "reader_records",
        "writer",
        "written_ballots",
        "written_spellings",
    }
    transport_modules = {"libp2p", "multiaddr", "trio"} if name == "peer.py" else set[str]()
    assert (
        imported_modules - reader_modules - set(sys.stdlib_module_names)
        <= {"cryptography", "msgpack", "nacl"} | transport_modules
    )
