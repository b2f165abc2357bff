"""Tests the `p256` signature suite: Wycheproof vectors, canonical encodings, and use for organization keys only."""

import json
import os
import time
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from comity.attestation.authority.epochs import find_epoch_problem
from comity.attestation.authority.signing import (
    P256,
    compute_key_id,
    find_key_problem,
    normalize_to_low_s,
    verify_signature,
)
from comity.attestation.bundles.engine_ids import ENGINES
from comity.node.coalition.cards import read_card, write_card
from comity.node.coalition.epoch_signing import (
    decode_epoch,
    draft_genesis,
    sign_draft,
    sign_epoch,
    sign_node_certificate,
)
from comity.node.coalition.file_verification import verify_coalition_file
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.coalition.next_epoch_drafts import draft_next_epoch
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ComityError, ConfigError
from in_process_nodes import (
    create_member,
    create_signing_context,
    draft_test_coalition,
    read_node_card,
    sign_coalition_file,
)
from memory_coalition import FOUR_MEMBERS, NORTH, SOUTH, build_policy_body, build_taxonomy_body
from system_tools import ROOT, skip_or_fail_in_ci

ORDER = ec.SECP256R1().group_order


def get_public_key(key):
    return PublicKey(suite=P256, value=key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint))


def negate_signature(signature):
    return signature[:32] + (ORDER - int.from_bytes(signature[32:])).to_bytes(32)


class P256Signer:
    """A signer with a P-256 key."""

    def __init__(self):
        self.private = ec.generate_private_key(ec.SECP256R1())
        self.public_key = get_public_key(self.private.public_key())
        self.key_id = compute_key_id(self.public_key)

    def sign(self, message):
        r, s = utils.decode_dss_signature(self.private.sign(message, ec.ECDSA(SHA256())))
        return normalize_to_low_s(r.to_bytes(32) + s.to_bytes(32))


@pytest.mark.slow
def test_matches_wycheproof_and_accepts_only_low_s():
    fetched = ROOT / ".venv-wycheproof/ecdsa_secp256r1_sha256_p1363_test.json"
    file = Path(os.environ.get("COMITY_P256_VECTORS", fetched))
    if not file.exists():
        skip_or_fail_in_ci(f"{file} is missing: scripts/test --all fetches it")
    suite = json.loads(file.read_text())
    counts = {"low": 0, "high": 0, "invalid": 0}
    for group in suite["testGroups"]:
        point = bytes.fromhex((group.get("publicKey") or group["key"])["uncompressed"])
        key = get_public_key(ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point))
        for case in group["tests"]:
            message = bytes.fromhex(case["msg"])
            signature = bytes.fromhex(case["sig"])
            is_high = 2 * int.from_bytes(signature[32:]) > ORDER
            kind = "invalid" if case["result"] != "valid" else "high" if is_high else "low"
            counts[kind] += 1
            assert verify_signature(key, message, signature) == (kind == "low"), case
            if kind != "invalid":
                assert verify_signature(key, message, negate_signature(signature)) == is_high, case
                assert verify_signature(key, message, normalize_to_low_s(signature)), case
    assert sum(counts.values()) == suite["numberOfTests"]
    assert min(counts.values()) > 20


def test_rejects_non_canonical_signature():
    device = P256Signer()
    signature = device.sign(b"admit this")
    assert verify_signature(device.public_key, b"admit this", signature)
    assert not verify_signature(device.public_key, b"admit that", signature)
    for other in (
        negate_signature(signature),
        signature + b"\0",
        b"\0" + signature,
        bytes(64),
        b"\xff" * 64,
        b"",
    ):
        assert not verify_signature(device.public_key, b"admit this", other)


def test_rejects_non_canonical_key():
    device = P256Signer()
    field = 2**256 - 2**224 + 2**192 + 2**96 - 1
    assert find_key_problem(device.public_key) is None
    assert find_key_problem(PublicKey(suite=P256, value=b"\2" + (5).to_bytes(32))) is None
    for value in (
        device.private.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint),
        b"\2" + (5 + field).to_bytes(32),
        b"\2" + (1).to_bytes(32),
        b"\4" + device.public_key.value[1:],
        bytes(33),
        b"\0",
    ):
        assert find_key_problem(PublicKey(suite=P256, value=value)) is not None


@pytest.fixture
def mixed_coalition(tmp_path):
    """The draft of a coalition whose first member has a P-256 key, with that member's author and card."""
    north = create_member(tmp_path, NORTH)
    south = create_member(tmp_path, SOUTH)
    device = P256Signer()
    author = replace(create_signing_context(north).load_organization_identity(None, None), signer=device)
    card = replace(read_node_card(north), organization_key=device.public_key)
    now = int(time.time())
    policies = [NamedPolicy("study", build_policy_body())]
    file = draft_genesis("study", [card, read_node_card(south)], build_taxonomy_body(), policies, author, now)
    return sign_draft(file, author, card, now), author, card, south


def test_coalition_can_mix_suites_and_signing_is_idempotent(mixed_coalition):
    file, author, card, south = mixed_coalition
    assert sign_draft(file, author, card, int(time.time())) == file
    signed_file = sign_coalition_file(file, south)
    verify_coalition_file(signed_file)
    (genesis,) = signed_file.epochs
    assert sorted(signature.suite for signature in genesis.signatures) == ["ed25519", "p256"]
    assert decode_epoch(genesis).suites == ("ed25519", "p256")
    assert (
        find_epoch_problem(msgspec.structs.replace(decode_epoch(genesis), suites=("ed25519",)))[0]
        == "key_inadmissible"
    )


def test_rejects_p256_node_key(mixed_coalition):
    file, author, card, south = mixed_coalition
    signed_file = sign_coalition_file(file, south)
    wrong_card = replace(card, node_key=P256Signer().public_key)
    certificate = sign_node_certificate(
        replace(author, coalition=signed_file.coalition), wrong_card, int(time.time()), days=1, number=1
    )
    with pytest.raises(ComityError, match="only for organization keys"):
        verify_coalition_file(replace(signed_file, records=(*signed_file.records, certificate)))
    write_card(south.card, wrong_card)
    with pytest.raises(ConfigError, match="only for organization keys"):
        read_card(south.card)
    body = msgspec.structs.replace(
        decode_epoch(signed_file.epochs[0]),
        ballot_keys=(wrong_card.node_key, card.node_key),
        critical=("ballot_keys",),
    )
    assert "only for organization keys" in find_epoch_problem(body)[1]


@pytest.mark.parametrize(("members", "is_refused"), [(FOUR_MEMBERS[:1], False), (FOUR_MEMBERS[:2], True)])
def test_enabling_p256_requires_partners_to_upgrade_first(tmp_path, members, is_refused):
    node_dirs = [create_member(tmp_path, member) for member in members]
    now = int(time.time())
    author = create_signing_context(node_dirs[0]).load_organization_identity(None, None)
    file = draft_test_coalition(node_dirs)
    third = next(engine for engine, edition in ENGINES.items() if edition == Edition.THIRD)
    body = msgspec.structs.replace(decode_epoch(file.latest_epoch_or_draft), engines=(third,))
    old = replace(file, records=(sign_epoch(author, body, now, 0),), draft=None)
    author, keys = (
        replace(author, coalition=old.coalition),
        (author.signer.public_key, P256Signer().public_key),
    )
    if is_refused:
        with pytest.raises(ConfigError, match="comity coalition upgrade"):
            draft_next_epoch(old, author, now, keys=keys)
    else:
        assert decode_epoch(draft_next_epoch(old, author, now, keys=keys).draft).suites == ("ed25519", "p256")
