"""Tests bundles: canonical encoding, record order, and the dependency closure of their targets."""

from __future__ import annotations

from typing import Any

import pytest

from comity.attestation.authority.verification import KeyDirectory, verify_record
from comity.protocol.bodies.governance import Epoch
from comity.protocol.decision_inputs.governance_index import AnyRecord
from comity.protocol.decision_inputs.record_dependencies import (
    collect_with_dependencies,
    list_direct_dependencies,
)
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.bundle import Bundle, collect_taxonomy_and_policy_digests, decode_bundle
from comity.protocol.limits import BUNDLE_BYTES_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import decode_value, encode
from comity.protocol.serialization.envelope import SignedRecord
from sample_records import NORTH, SOUTH, build_node_certificate, build_sample_records, derive_sample_digest

RECORDS = build_sample_records()
GENESIS = RECORDS["epoch"]
OTHERS = tuple(sorted((r for kind, r in RECORDS.items() if kind != "epoch"), key=lambda r: r.id))


def build_bundle(**changes: Any) -> Bundle:
    parts: dict[str, Any] = {
        "coalition": GENESIS.id,
        "targets": (RECORDS["permit"].id,),
        "epochs": (GENESIS,),
        "records": OTHERS,
    }
    return Bundle(**{**parts, **changes})


def verify_records() -> dict[bytes, AnyRecord]:
    directory = KeyDirectory()
    epoch = decode_body(GENESIS)
    assert isinstance(epoch, Epoch)
    directory.add_member_keys(epoch.members, tuple(member.keys[0] for member in epoch.members))
    for record in (
        build_node_certificate(NORTH, GENESIS.id),
        build_node_certificate(SOUTH, GENESIS.id),
        RECORDS["credential"],
    ):
        directory.add_certified_key(verify_record(record, directory))
    return {record.id: verify_record(record, directory) for record in OTHERS}


def test_bundle_round_trips() -> None:
    data = build_bundle().to_bytes()
    decoded_bundle = decode_bundle(data)
    assert decoded_bundle == build_bundle()
    assert decoded_bundle.to_bytes() == data


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"records": OTHERS[::-1]}, "records must be sorted"),
        ({"records": (OTHERS[0], OTHERS[0])}, "records must be sorted"),
        (
            {"targets": tuple(sorted((derive_sample_digest("a"), derive_sample_digest("b")), reverse=True))},
            "targets must be sorted",
        ),
        ({"targets": (derive_sample_digest("a"), derive_sample_digest("a"))}, "targets must be sorted"),
        ({"epochs": (RECORDS["vote"],)}, "contains a record that is not an epoch"),
        ({"records": (GENESIS,)}, "list of records contains an epoch"),
        ({"targets": ()}, "not a SerializedBundle"),
        ({"epochs": ()}, "not a SerializedBundle"),
    ],
)
def test_bundle_in_non_canonical_order_is_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(DecodeError, match=message):
        decode_bundle(build_bundle(**changes).to_bytes())


def test_bundle_with_extra_unauthenticated_fields_is_rejected() -> None:
    value: Any = decode_value(build_bundle().to_bytes(), BUNDLE_BYTES_MAX)
    for extra in ({"note": "trust me"}, {"critical": ["v"]}, {"note": 1, "critical": ["note"]}):
        with pytest.raises(DecodeError):
            decode_bundle(encode({**value, **extra}))


def test_decode_error_gives_index_of_malformed_record() -> None:
    value: Any = decode_value(build_bundle().to_bytes(), BUNDLE_BYTES_MAX)
    value["records"][3] = value["records"][3][:-1]
    with pytest.raises(DecodeError, match="record 3: "):
        decode_bundle(encode(value))
    value["epochs"][0] = b""
    with pytest.raises(DecodeError, match="epoch 0: "):
        decode_bundle(encode(value))


def test_bundle_record_limit_exceeds_default_array_limit() -> None:
    """The bound of a bundle's array is its own; that of an intent's would cut it at ten thousand."""
    value: Any = decode_value(build_bundle().to_bytes(), BUNDLE_BYTES_MAX)
    value["records"] = [b""] * 10_001
    with pytest.raises(DecodeError, match="record 0: "):
        decode_bundle(encode(value))
    value["records"] = [b""] * 100_001
    with pytest.raises(DecodeError, match="an array has 100001"):
        decode_bundle(encode(value))


# What depends on what

EXPECTED_DEPENDENCIES: dict[str, set[str]] = {
    "intent": {"node_certificate"},
    "ask": {"node_certificate", "intent", "attestation", "credential", "launch_ticket", "observation"},
    "vote": {"node_certificate", "intent", "ask"},
    "permit": {"node_certificate", "intent", "ask", "vote"},
    "refusal": {"node_certificate", "intent", "ask"},
    "start": {"node_certificate", "intent", "permit"},
    "actuation": {"node_certificate", "intent", "permit", "start", "attestation"},
    "launch_ticket": {"credential"},
    "attestation": {"node_certificate"},
    "policy": set(),
}


@pytest.mark.parametrize("kind", EXPECTED_DEPENDENCIES)
def test_each_record_kind_has_expected_dependencies(kind: str) -> None:
    names = {record.id: name for name, record in RECORDS.items()}
    dependencies = list_direct_dependencies(verify_records()[RECORDS[kind].id])
    assert {names[i] for i in dependencies if i in names} == EXPECTED_DEPENDENCIES[kind]
    assert list(dependencies) == sorted(set(dependencies))


def test_dependency_closure_returns_found_and_missing_records() -> None:
    stored_records = verify_records()
    collected_records, missing = collect_with_dependencies([RECORDS["actuation"].id], stored_records.get)
    reached_kinds = {record.header.kind for record in collected_records.values()}
    assert reached_kinds == {
        *("actuation", "start", "permit", "intent", "ask", "vote", "attestation"),
        *("credential", "launch_ticket", "observation", "node_certificate"),
    }
    # The other organization's vote and the input are not among the specimens.
    assert derive_sample_digest("actuation of patients") in missing
    assert len(missing) == 2
    assert list(missing) == sorted(missing)


def test_closure_is_empty_for_absent_or_unknown_target() -> None:
    assert collect_with_dependencies([], verify_records().get) == ({}, ())
    assert collect_with_dependencies([derive_sample_digest("x")], verify_records().get) == (
        {},
        (derive_sample_digest("x"),),
    )


def test_governing_bodies_come_from_epochs_in_use() -> None:
    epoch = decode_body(GENESIS)
    assert isinstance(epoch, Epoch)

    def get_body_digest(record: SignedRecord) -> bytes:
        return record.header.body.digest

    assert collect_taxonomy_and_policy_digests(
        {GENESIS.id: epoch}, [GENESIS.id, derive_sample_digest("unknown")]
    ) == {
        ("taxonomy", get_body_digest(RECORDS["taxonomy"])),
        ("policy", get_body_digest(RECORDS["policy"])),
    }
    assert collect_taxonomy_and_policy_digests({GENESIS.id: epoch}, []) == frozenset()
