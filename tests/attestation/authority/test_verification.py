"""Tests record verification: which keys may sign each kind of record, and how a key traces back to a member."""

from __future__ import annotations

import ast
from pathlib import Path
from typing import Any

import msgspec
import pytest

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.signing import add_signature, sign_record
from comity.attestation.authority.verification import KeyDirectory, verify_epoch, verify_record
from comity.protocol.bodies.governance import Credential, Epoch, OwnerPolicy, PublicKey
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord, assemble_record, encode_header
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.kinds import KINDS
from sample_records import (
    NORTH,
    RULES,
    SALT,
    SOUTH,
    T0,
    YEAR,
    SampleSigner,
    build_node_certificate,
    build_sample_records,
    derive_sample_key,
)

ROOT = Path(__file__).parents[3]
RECORDS = build_sample_records()
GENESIS = RECORDS["epoch"]
OWNER = SampleSigner(NORTH, NORTH, None, GENESIS.id)
CERTIFICATE = RECORDS["node_certificate"]
NODE = SampleSigner(NORTH, f"{NORTH}/node/n1", CERTIFICATE.id, GENESIS.id)
PERSON = SampleSigner(NORTH, f"{NORTH}/operator/7f3a", RECORDS["credential"].id, GENESIS.id)
ROLES = {"organization": OWNER, "node": NODE, "subject": PERSON}


def build_member_directory(genesis: SignedRecord) -> KeyDirectory:
    """A directory that knows the organizations' own keys and no others."""
    directory = KeyDirectory()
    body = decode_body(genesis)
    assert isinstance(body, Epoch)
    directory.add_member_keys(body.members)
    return directory


def build_full_directory() -> KeyDirectory:
    directory = build_member_directory(GENESIS)
    for record in (CERTIFICATE, build_node_certificate(SOUTH, GENESIS.id), RECORDS["credential"]):
        directory.add_certified_key(verify_record(record, directory))
    return directory


def assert_rejected(record: SignedRecord, reason: str, directory: KeyDirectory | None = None) -> None:
    with pytest.raises(VerificationError) as caught:
        verify_record(record, directory or build_full_directory())
    assert caught.value.reason == reason
    assert caught.value.record == record.id


def sign_record_as(signer: SampleSigner, kind: str, **header: Any) -> SignedRecord:
    """A record of a kind with the specimen's body, by another author."""
    original = RECORDS[kind]
    assert original.body_bytes is not None
    fields: dict[str, Any] = {
        name: getattr(original.header, name)
        for name in ("outcome", "subject", "governance", "name", "number")
    }
    return signer.write(kind, decode_body(original), **{**fields, **header})


# Genuine


@pytest.mark.mostly_slow(8)
@pytest.mark.parametrize("kind", sorted(set(RECORDS) - {"epoch"}))
def test_sample_record_of_every_kind_verifies(kind: str) -> None:
    directory = build_full_directory()
    # The specimens of ballots are signed with the organizations' own keys.
    members = decode_body(GENESIS).members
    directory.add_member_keys(members, tuple(member.keys[0] for member in members))
    verified = verify_record(RECORDS[kind], directory)
    assert verified.id == RECORDS[kind].id
    assert verified.member == RECORDS[kind].header.member
    assert type(verified.body) is KINDS[kind].form
    assert verified.root_key == derive_sample_key(verified.member).key_id
    assert verified.is_adverse() == (kind in ("revocation", "suspension", "misbehaviour", "recognised_epoch"))


# Who signs what


@pytest.mark.mostly_slow(16)
@pytest.mark.parametrize("kind", sorted(set(RECORDS) - {"epoch"}))
@pytest.mark.parametrize("role", ROLES)
def test_rejects_record_signed_by_wrong_role(kind: str, role: str) -> None:
    signer = KINDS[kind].signer
    record = sign_record_as(ROLES[role], kind)
    if signer in ("any", role):
        assert verify_record(record, build_full_directory()).role == role
    elif (signer, role) == ("ballot", "organization"):
        assert_rejected(record, "key_unknown")
    else:
        assert_rejected(record, "author_wrong")


def test_epoch_cannot_be_verified_as_ordinary_record() -> None:
    singly_signed_record = assemble_record(GENESIS.header_bytes, GENESIS.body_bytes, GENESIS.signatures[:1])
    with pytest.raises(VerificationError):
        verify_record(singly_signed_record, build_full_directory())
    assert_rejected(GENESIS, "signatures_many")


def test_rejects_record_with_multiple_signatures() -> None:
    assert_rejected(add_signature(RECORDS["vote"], derive_sample_key(SOUTH)), "signatures_many")


def test_rejects_signature_not_made_by_author() -> None:
    vote = RECORDS["vote"]
    other = add_signature(vote, derive_sample_key(NORTH)).signatures
    foreign_signatures = tuple(s for s in other if s.key == derive_sample_key(NORTH).key_id)
    assert_rejected(assemble_record(vote.header_bytes, vote.body_bytes, foreign_signatures), "author_wrong")


@pytest.mark.parametrize("part", ["value", "suite", "header"])
def test_rejects_tampered_signature_or_header(part: str) -> None:
    vote = RECORDS["vote"]
    signature = vote.signatures[0]
    header_bytes = vote.header_bytes
    if part == "value":
        signature = type(signature)(
            signature.key, signature.suite, bytes([signature.value[0] ^ 1]) + signature.value[1:]
        )
    elif part == "suite":
        signature = type(signature)(signature.key, "ed25519ph", signature.value)
    else:
        header_bytes = encode_header(msgspec.structs.replace(vote.header, at=vote.header.at + 1))
    assert_rejected(assemble_record(header_bytes, vote.body_bytes, (signature,)), "signature_wrong")


def test_rejects_signature_over_header_without_payload_type() -> None:
    """What is signed names the payload type, so that nothing signed elsewhere can pass for a record."""
    vote = RECORDS["vote"]
    bare_signature = type(vote.signatures[0])(
        vote.header.key, "ed25519", derive_sample_key(f"{NORTH}/node/n1").sign(vote.header_bytes)
    )
    assert_rejected(assemble_record(vote.header_bytes, vote.body_bytes, (bare_signature,)), "signature_wrong")


# Who answers for whom


def test_uncertified_key_is_unknown() -> None:
    assert_rejected(RECORDS["vote"], "key_unknown", build_member_directory(GENESIS))
    stranger = SampleSigner(NORTH, "stranger", None, GENESIS.id)
    assert_rejected(sign_record_as(stranger, "policy"), "key_unknown")


def test_member_cannot_sign_for_another_member() -> None:
    """South's key under North's name, with and without South's own certificate as authority."""
    south_node = build_node_certificate(SOUTH, GENESIS.id)
    assert_rejected(sign_record_as(SampleSigner(NORTH, SOUTH, None, GENESIS.id), "policy"), "key_unknown")
    assert_rejected(
        sign_record_as(SampleSigner(NORTH, f"{SOUTH}/node/n1", south_node.id, GENESIS.id), "vote"),
        "key_unknown",
    )
    assert_rejected(
        sign_record_as(SampleSigner(SOUTH, f"{NORTH}/node/n1", CERTIFICATE.id, GENESIS.id), "vote"),
        "key_unknown",
    )


def test_authority_certifies_only_its_own_key() -> None:
    assert_rejected(
        sign_record_as(
            SampleSigner(NORTH, f"{NORTH}/operator/7f3a", CERTIFICATE.id, GENESIS.id), "launch_ticket"
        ),
        "key_unknown",
    )
    assert_rejected(
        sign_record_as(SampleSigner(NORTH, NORTH, CERTIFICATE.id, GENESIS.id), "policy"), "key_unknown"
    )
    assert_rejected(
        sign_record_as(SampleSigner(NORTH, f"{NORTH}/node/n1", None, GENESIS.id), "vote"), "key_unknown"
    )


def test_policy_record_cannot_serve_as_authority() -> None:
    directory = build_full_directory()
    policy = verify_record(RECORDS["policy"], directory)
    directory.add_certified_key(policy)
    assert_rejected(
        sign_record_as(SampleSigner(NORTH, NORTH, policy.id, GENESIS.id), "policy"), "key_unknown", directory
    )


def test_rejects_record_from_non_member() -> None:
    assert_rejected(
        sign_record_as(SampleSigner("stranger.example", "stranger", None, GENESIS.id), "policy"),
        "key_unknown",
    )


@pytest.mark.parametrize("kind", ["node_certificate", "credential"])
def test_member_cannot_certify_another_members_identity(kind: str) -> None:
    body: Any = decode_body(RECORDS[kind])
    field = "node" if kind == "node_certificate" else "subject"
    foreign_body = msgspec.structs.replace(body, **{field: f"spiffe://{SOUTH}/x/y"})
    assert_rejected(OWNER.write(kind, foreign_body), "author_wrong")


@pytest.mark.parametrize("kind", ["node_certificate", "credential"])
@pytest.mark.parametrize(
    "bad_key",
    [
        PublicKey("ed25519", (1).to_bytes(32, "little")),
        PublicKey("ed25519", b"k"),
        PublicKey("rsa", b"k" * 32),
    ],
    ids=["identity", "short", "suite"],
)
def test_rejects_certificate_or_credential_with_inadmissible_key(kind: str, bad_key: PublicKey) -> None:
    body: Any = decode_body(RECORDS[kind])
    assert_rejected(OWNER.write(kind, msgspec.structs.replace(body, key=bad_key)), "key_inadmissible")


def test_rejects_body_with_wrong_schema() -> None:
    data = encode(OwnerPolicy(SALT, ()))
    header = OWNER.build_header("policy", data)
    with pytest.raises(DecodeError, match="not a Policy"):
        verify_record(sign_record(header, data, derive_sample_key(NORTH)), build_full_directory())


def test_rejects_record_with_erased_body() -> None:
    erased_record = assemble_record(RECORDS["vote"].header_bytes, None, RECORDS["vote"].signatures)
    with pytest.raises(DecodeError, match="has no body"):
        verify_record(erased_record, build_full_directory())


# When


def build_delegation_chain(*windows: tuple[int, int]) -> tuple[KeyDirectory, SampleSigner]:
    """Credentials of which each delegates to the next, and the pen of the last."""
    directory = build_full_directory()
    signer = OWNER
    body = decode_body(RECORDS["credential"])
    assert isinstance(body, Credential)
    for index, (begins, ends) in enumerate(windows):
        name = f"{NORTH}/agent/a{index}"
        link = msgspec.structs.replace(
            body,
            subject=f"spiffe://{name}",
            key=derive_sample_key(name).public_key,
            not_before=begins,
            not_after=ends,
            delegations=8 - index,
        )
        record = signer.write("credential", link)
        directory.add_certified_key(verify_record(record, directory))
        signer = SampleSigner(NORTH, name, record.id, GENESIS.id)
    return directory, signer


@pytest.mark.parametrize(
    ("windows", "valid"),
    [
        ([(10, 90)], (10, 90)),
        ([(10, 90), (20, 80)], (20, 80)),
        ([(20, 80), (10, 90)], (20, 80)),
        ([(10, 50), (40, 90), (0, 99)], (40, 50)),
        ([(10, 20), (30, 40)], (30, 20)),
    ],
)
def test_key_validity_is_intersection_of_delegation_chain(
    windows: list[tuple[int, int]], valid: tuple[int, int]
) -> None:
    directory, signer = build_delegation_chain(*windows)
    verified = verify_record(sign_record_as(signer, "launch_ticket"), directory)
    assert (verified.valid_from, verified.valid_until) == valid
    assert verified.root_key == derive_sample_key(NORTH).key_id
    for t in range(0, 100, 10):
        assert verified.is_in_force(t) == all(begins <= t < ends for begins, ends in windows)


def test_organization_key_never_expires() -> None:
    verified = verify_record(RECORDS["policy"], build_full_directory())
    assert (verified.valid_from, verified.valid_until) == (0, INT_MAX)


def test_expired_key_verifies_and_reports_validity_window() -> None:
    """Times are judged with the rest: genuine yesterday is genuine today."""
    body: Any = decode_body(CERTIFICATE)
    record = OWNER.write("node_certificate", msgspec.structs.replace(body, not_before=0, not_after=T0 - YEAR))
    directory = build_full_directory()
    directory.add_certified_key(verify_record(record, directory))
    verified = verify_record(
        sign_record_as(SampleSigner(NORTH, f"{NORTH}/node/n1", record.id, GENESIS.id), "vote"), directory
    )
    assert verified.valid_until == T0 - YEAR
    assert not verified.is_in_force(T0)


def test_validity_is_independent_of_certificate_arrival_order() -> None:
    """Two certificates for one key: each record is as good as the authority that it names itself."""
    body: Any = decode_body(CERTIFICATE)
    short_certificate = OWNER.write("node_certificate", msgspec.structs.replace(body, not_after=T0))
    for order in ((CERTIFICATE, short_certificate), (short_certificate, CERTIFICATE)):
        directory = build_member_directory(GENESIS)
        for record in order:
            directory.add_certified_key(verify_record(record, directory))
        ends = [
            verify_record(
                sign_record_as(SampleSigner(NORTH, f"{NORTH}/node/n1", r.id, GENESIS.id), "vote"), directory
            ).valid_until
            for r in (CERTIFICATE, short_certificate)
        ]
        assert ends == [T0 + YEAR, T0]


def test_key_directory_reports_missing_authority() -> None:
    directory = build_member_directory(GENESIS)
    assert directory.find_missing_authority(RECORDS["policy"]) is None
    assert directory.find_missing_authority(RECORDS["vote"]) == RECORDS["vote"].header.authority
    assert build_full_directory().find_missing_authority(RECORDS["vote"]) is None
    assert (
        directory.find_missing_authority(RECORDS["misbehaviour"]) == RECORDS["misbehaviour"].header.authority
    )
    assert build_full_directory().find_missing_authority(RECORDS["misbehaviour"]) is None


# Epoch signatures


def test_epoch_requires_valid_signatures_by_listed_keys() -> None:
    keys = {derive_sample_key(name).key_id: derive_sample_key(name).public_key for name in (NORTH, SOUTH)}
    assert verify_epoch(GENESIS, keys).role == "members"
    with pytest.raises(VerificationError, match="key_unknown"):
        verify_epoch(add_signature(GENESIS, derive_sample_key("stranger")), keys)
    pairs = zip(GENESIS.signatures, GENESIS.signatures[::-1], strict=True)
    swapped_signatures = tuple(type(s)(s.key, s.suite, other.value) for s, other in pairs)
    with pytest.raises(VerificationError, match="signature_wrong"):
        verify_epoch(assemble_record(GENESIS.header_bytes, GENESIS.body_bytes, swapped_signatures), keys)


# Authors


def test_record_salt_is_deterministic_per_identity_and_content() -> None:
    author = SigningIdentity(NORTH, derive_sample_key(NORTH), b"s" * 32, None, GENESIS.id)
    body = OwnerPolicy(salt=NO_SALT, consents=())
    first, other = (author.create_record("owner_policy", body, T0, name="owner", number=n) for n in (1, 2))
    assert (
        author.create_record("owner_policy", body, T0, name="owner", number=1).to_bytes() == first.to_bytes()
    )
    salts = {decode_body(record).salt for record in (first, other)}
    stranger = SigningIdentity(NORTH, derive_sample_key(NORTH), b"t" * 32, None, GENESIS.id)
    salts.add(decode_body(stranger.create_record("owner_policy", body, T0, name="owner", number=1)).salt)
    assert len(salts) == 3
    assert NO_SALT not in salts
    assert verify_record(first, build_full_directory()).role == "organization"


def test_exact_write_preserves_body_salt() -> None:
    author = SigningIdentity(NORTH, derive_sample_key(NORTH), b"s" * 32, None, GENESIS.id)
    body = decode_body(RECORDS["policy"])
    record = author.create_presalted_record("policy", body, T0, name="policy")
    assert record.header.body.digest == sha256(encode(body))
    assert RULES in (record.body_bytes or b"").decode(errors="replace")


# Who constructs what


def find_construction_lines(source: str) -> list[int]:
    """The lines on which a `VerifiedRecord` is made, or imported under another name."""
    lines: list[int] = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call):
            callee = node.func.value if isinstance(node.func, ast.Subscript) else node.func
            if ast.unparse(callee).rpartition(".")[2] == "VerifiedRecord":
                lines.append(node.lineno)
        elif isinstance(node, ast.alias) and node.name == "VerifiedRecord" and node.asname:
            lines.append(node.lineno)
    return lines


@pytest.mark.slow
def test_only_verification_module_constructs_verified_records() -> None:
    constructing_files = {
        str(path.relative_to(ROOT))
        for package in ("protocol", "attestation", "gossip", "libraries", "node", "steps", "dagster_bridge")
        for path in (ROOT / package).rglob("*.py")
        if "VerifiedRecord" in (source := path.read_text(encoding="utf-8"))
        and find_construction_lines(source)
    }
    assert constructing_files == {"attestation/authority/verification.py"}


@pytest.mark.parametrize(
    "source",
    [
        "VerifiedRecord(1)",
        "VerifiedRecord[Vote](1)",
        "verified.VerifiedRecord(1)",
        "verified.VerifiedRecord[Any](1)",
        "from comity.protocol.serialization.verified import VerifiedRecord as Record",
    ],
)
def test_source_scan_detects_verified_record_construction(source: str) -> None:
    assert find_construction_lines(source) == [1]
    assert find_construction_lines("isinstance(x, VerifiedRecord)") == []
