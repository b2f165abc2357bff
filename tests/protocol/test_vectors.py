"""Tests that the code reproduces the golden vectors, and that an independent decoder agrees with them."""

from __future__ import annotations

import base64
import hashlib
import json
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

import golden
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import decode_record
from comity.protocol.serialization.kinds import KINDS
from reference_encoding import encode_with_reference

VECTORS = {path.stem: path for path in sorted((golden.FOLDER / golden.RECORDS).glob("*.json"))}
PAYLOAD_TYPE = "application/vnd.comity.record.v1+msgpack"

every_vector = pytest.mark.parametrize("kind", VECTORS)


def load_vector(kind: str) -> dict[str, Any]:
    vector: dict[str, Any] = json.loads(VECTORS[kind].read_text(encoding="utf-8"))
    return vector


def parse_value(readable: Any) -> Any:
    if isinstance(readable, dict):
        if set(readable) == {"$hex"}:
            return bytes.fromhex(readable["$hex"])
        return {name: parse_value(item) for name, item in readable.items()}
    return [parse_value(item) for item in readable] if isinstance(readable, list) else readable


def test_generated_vectors_match_golden_files() -> None:
    """If this is meant: `scripts/vectors --write`, and a change of the protocol's version."""
    assert golden.find_differences() == []


def test_every_record_kind_has_vector() -> None:
    assert set(VECTORS) == set(KINDS)


@pytest.mark.mostly_slow(16)
@every_vector
def test_independent_implementation_of_specification_reproduces_vector(kind: str) -> None:
    """docs/spec/encoding.md, record.md and signatures.md, with hashlib and another Ed25519."""
    case = load_vector(kind)
    header, body = (encode_with_reference(parse_value(case[part])) for part in ("header", "body"))
    assert header.hex() == case["header_bytes"]
    assert body.hex() == case["body_bytes"]
    committed = parse_value(case["header"])["body"]
    assert committed == {"form": "clear", "digest": hashlib.sha256(body).digest(), "size": len(body)}
    signed = f"DSSEv1 {len(PAYLOAD_TYPE)} {PAYLOAD_TYPE} {len(header)} ".encode() + header
    assert signed.hex() == case["signed_bytes"]
    assert hashlib.sha256(signed).hexdigest() == case["id"]
    signatures: list[list[Any]] = []
    for signature in case["signatures"]:
        public = bytes.fromhex(signature["public_key"])
        value = bytes.fromhex(signature["value"])
        identity = hashlib.sha256(
            b"comity key v1\x00" + signature["suite"].encode() + b"\x00" + public
        ).digest()
        assert identity.hex() == signature["key_id"]
        Ed25519PublicKey.from_public_bytes(public).verify(value, signed)
        signatures.append([identity, signature["suite"], value])
    assert signatures == sorted(signatures)
    assert encode_with_reference([PAYLOAD_TYPE, header, signatures, body]).hex() == case["record"]


@pytest.mark.mostly_slow(8)
@every_vector
def test_seeds_reproduce_vector_signatures(kind: str) -> None:
    case = load_vector(kind)
    for signature in case["signatures"]:
        private = Ed25519PrivateKey.from_private_bytes(bytes.fromhex(signature["test_only_seed"]))
        public = private.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        assert public.hex() == signature["public_key"]
        assert private.sign(bytes.fromhex(case["signed_bytes"])).hex() == signature["value"]


@pytest.mark.mostly_slow(8)
@every_vector
def test_comity_decodes_vector(kind: str) -> None:
    case = load_vector(kind)
    record = decode_record(bytes.fromhex(case["record"]))
    assert record.id.hex() == case["id"]
    assert type(decode_body(record)) is KINDS[kind].form


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    golden.write_files(tmp_path)
    return tmp_path


@pytest.mark.slow
def test_missing_extra_and_changed_vector_files_are_reported(copy: Path) -> None:
    assert golden.find_differences(copy) == []
    records = copy / golden.RECORDS
    vote = json.loads((records / "vote.json").read_text(encoding="utf-8"))
    (records / "vote.json").write_text(json.dumps({**vote, "id": "00"}), encoding="utf-8")
    (records / "ask.json").unlink()
    (records / "decree.json").write_text("{}", encoding="utf-8")
    assert golden.find_differences(copy) == [
        "records/ask.json: the file is missing",
        "records/decree.json: the code does not generate this file",
        "records/vote.json: these fields differ: id",
    ]
    golden.write_files(copy)
    assert golden.find_differences(copy) == []


def test_checkpoint_and_cosignature_verify_in_c2sp_format() -> None:
    """Text of a checkpoint (tlog-checkpoint) and message of a cosignature (cosignature/v1), without our record."""
    checkpoint = load_vector("checkpoint")
    cosignature = load_vector("cosignature")
    body = parse_value(checkpoint["body"])
    cosignature_body = parse_value(cosignature["body"])
    assert cosignature_body["checkpoint"].hex() == checkpoint["id"]
    assert cosignature["header"]["subject"] == [{"$hex": checkpoint["id"]}]
    root = base64.b64encode(body["root"]).decode()
    text = f"{body['origin']}\n{body['size']}\n{root}\n".encode()
    (signer,) = checkpoint["signatures"]
    public = Ed25519PublicKey.from_public_bytes(bytes.fromhex(signer["public_key"]))
    public.verify(body["signature"], text)
    time = cosignature["header"]["at"]
    public.verify(cosignature_body["signature"], f"cosignature/v1\ntime {time}\n".encode() + text)
