"""Verifies a record's signature, and that the signing key is allowed to sign that kind of record.

Only this module creates a `VerifiedRecord`. A record must be signed with a key that its author is responsible for: an
organization key (listed in an epoch), a node key (in a certificate that the organization signed), or a person's or
agent's key (in a credential). This module doesn't check validity periods. Evaluation checks whether a certificate was
in force at the vote request's time `t`.

Spec: docs/spec/signatures.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from comity.attestation.authority.signing import compute_key_id, find_holder_key_problem, verify_signature
from comity.protocol.bodies.accountability import MisbehaviorProof
from comity.protocol.bodies.contradictions import CONTRADICTION_RULES, are_contradictory, decode_proof_records
from comity.protocol.bodies.governance import (
    OWNER_POLICY_NAME,
    Commit,
    Credential,
    Epoch,
    Member,
    NodeCertificate,
    OwnerPolicy,
    Prepare,
    PublicKey,
)
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.envelope import (
    PAYLOAD_TYPE,
    Header,
    Signature,
    SignedRecord,
    decode_record,
    encode_dsse_pae,
)
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.kinds import KINDS
from comity.protocol.serialization.name_escaping import add_indefinite_article
from comity.protocol.serialization.verified import AnyRecord, Role, VerifiedRecord


@dataclass(frozen=True, slots=True)
class KnownKey:
    """A key that a member is responsible for, with its validity period and the organization key that authorizes it."""

    member: str
    key: PublicKey
    role: Role
    root_key: bytes
    valid_from: int = 0
    valid_until: int = INT_MAX


_ALLOWED_ROLES: Final[dict[str, frozenset[Role]]] = {
    "members": frozenset({"members"}),
    "organization": frozenset({"organization"}),
    "ballot": frozenset({"ballot"}),
    "node": frozenset({"node"}),
    "subject": frozenset({"subject"}),
    "any": frozenset({"organization", "node", "subject"}),
}


class KeyDirectory:
    """An index of members' public keys, used to verify records.

    Organization keys come from epochs, and other keys come from certificates or credentials. A lookup for one of the
    other keys specifies its certificate or credential, so the order in which keys were added never matters.

    Keys are never removed, so an old key can still verify the records that it signed. Whether a key is valid at a given
    time and under a given epoch is decided later, when a vote request is evaluated.
    """

    def __init__(self) -> None:
        self._organization_keys: dict[tuple[str, bytes], KnownKey] = {}
        self._certified_keys: dict[bytes, KnownKey] = {}
        self._ballot_keys: dict[tuple[str, bytes], KnownKey] = {}

    def add_member_keys(self, members: tuple[Member, ...], ballot_keys: tuple[PublicKey, ...] = ()) -> None:
        """Add the organization keys and ballot keys of the members of a verified epoch."""
        for member in members:
            for key in member.keys:
                organization_key_id = compute_key_id(key)
                self._organization_keys[member.id, organization_key_id] = KnownKey(
                    member.id, key, "organization", organization_key_id
                )
        for member, key in zip(members, ballot_keys, strict=False):
            ballot_key_id = compute_key_id(key)
            self._ballot_keys[member.id, ballot_key_id] = KnownKey(member.id, key, "ballot", ballot_key_id)

    def add_certified_key(self, verified: AnyRecord) -> None:
        """Add the key from a verified node certificate or credential. Other kinds of records are ignored."""
        body = verified.body
        if isinstance(body, NodeCertificate | Credential):
            self._certified_keys[verified.id] = KnownKey(
                member=verified.member,
                key=body.key,
                role="node" if isinstance(body, NodeCertificate) else "subject",
                root_key=verified.root_key,
                valid_from=max(verified.valid_from, body.not_before),
                valid_until=min(verified.valid_until, body.not_after),
            )

    def find_author_key(self, header: Header) -> KnownKey | None:
        """Look up the key that signed a record, given the record's header, or return `None` if it is unknown.

        If the header refers to a certificate or credential, the key is taken from there. Otherwise, it comes from an
        epoch.
        """
        if header.authority is None:
            # A ballot key signs only ballot records, even if the same key is also a node key.
            keys = self._ballot_keys if KINDS[header.kind].signer == "ballot" else self._organization_keys
            return keys.get((header.member, header.key))
        author_key = self._certified_keys.get(header.authority)
        if (
            author_key is None
            or author_key.member != header.member
            or compute_key_id(author_key.key) != header.key
        ):
            return None
        return author_key

    def find_missing_authority(self, record: SignedRecord) -> bytes | None:
        """Return the ID of an unknown certificate or credential that is needed to verify `record`, or `None`.

        A proof of misbehavior also needs the certificates or credentials of the two records that it contains.
        """
        authority = record.header.authority
        if authority is not None and authority not in self._certified_keys:
            return authority
        return next(
            (needed for needed in _list_proof_authorities(record) if needed not in self._certified_keys), None
        )


def verify_record(
    record: SignedRecord, directory: KeyDirectory, *, verified_before: bool = False
) -> AnyRecord:
    """Verify a record of any kind other than an epoch, and return it with its decoded body.

    The record must have exactly one signature, made with its author's key. The key's type, such as a node key, must be
    allowed to sign this kind of record. The key is looked up in `directory`, the index of known keys. A vote on the
    next epoch may instead include a certificate for its key. Expired and revoked keys still pass, because expiry and
    revocation are checked when a vote request is evaluated.

    Args:
        verified_before: whether an earlier process of this node already verified exactly these bytes. If so, these
            aren't checked again: the signature, the name in the record's header, the holder and key in a certificate or
            credential, and the content of a proof of misbehavior.

    Raises:
        `VerificationError`: with the reason `key_unknown`, `signature_wrong`, `signatures_many`, `author_wrong`,
            `proof_wrong`, `key_inadmissible` (for the key in a certificate or credential), or `name_wrong` (for a
            record that contains a data owner's own policy).
        `DecodeError`: if the body doesn't match the schema for its kind.
    """
    header = record.header
    allowed_roles = _ALLOWED_ROLES[record.kind.signer]
    if len(record.signatures) != 1:
        raise VerificationError(
            "signatures_many", f"expected exactly one signature, got {len(record.signatures)}", record.id
        )
    signature = record.signatures[0]
    if signature.key != header.key:
        raise VerificationError("author_wrong", "the record was not signed with its author's key", record.id)
    author_key = directory.find_author_key(header) or _find_certified_ballot_key(record, directory)
    if author_key is None:
        raise VerificationError(
            "key_unknown", f"the signing key is not a known key of {header.member}", record.id
        )
    if author_key.role not in allowed_roles:
        detail = f"{add_indefinite_article(author_key.role)} key is not allowed to sign {header.kind} records"
        raise VerificationError("author_wrong", detail, record.id)
    if not verified_before:
        _require_valid_signature(record, signature, author_key.key)
    body = decode_body(record)
    if not verified_before:
        _require_valid_name_and_key(record, body)
        if isinstance(body, MisbehaviorProof):
            _require_valid_proof(record, body, directory)
    return VerifiedRecord(
        record=record,
        body=body,
        role=author_key.role,
        root_key=author_key.root_key,
        valid_from=author_key.valid_from,
        valid_until=author_key.valid_until,
    )


def verify_epoch(record: SignedRecord, keys: dict[bytes, PublicKey]) -> VerifiedRecord[Epoch]:
    """Verify every signature on an epoch record against `keys`.

    `attestation/authority/epochs.py` checks that all required members have signed.

    Raises:
        `VerificationError`, `DecodeError`: as for `verify_record`.
    """
    for signature in record.signatures:
        key = keys.get(signature.key)
        if key is None:
            raise VerificationError(
                "key_unknown", "the epoch was signed with a key that does not belong to any member", record.id
            )
        _require_valid_signature(record, signature, key)
    body = decode_body(record)
    if not isinstance(body, Epoch):
        raise VerificationError("author_wrong", "not an epoch record", record.id)
    return VerifiedRecord(record=record, body=body, role="members", root_key=record.header.key)


def _find_certified_ballot_key(record: SignedRecord, directory: KeyDirectory) -> KnownKey | None:
    """Return the key that signed a ballot vote (`prepare` or `commit`), from the certificate in the vote.

    Return `None` unless that node certificate is valid, certifies the signing key, and has the same member and
    coalition as the vote. `attestation/authority/epochs.py` checks whether the key may vote in a given epoch's ballots.
    """
    if record.kind.signer != "ballot" or record.header.authority is not None:
        return None
    header = record.header
    try:
        body = decode_body(record)
        if not isinstance(body, Prepare | Commit) or not body.certificate:
            return None
        certificate_record = verify_record(decode_record(body.certificate), directory)
    except (VerificationError, DecodeError):
        return None
    certificate = certificate_record.body
    if not isinstance(certificate, NodeCertificate) or compute_key_id(certificate.key) != header.key:
        return None
    if (certificate_record.member, certificate_record.header.coalition) != (header.member, header.coalition):
        return None
    return KnownKey(header.member, certificate.key, "ballot", certificate_record.root_key)


def _require_valid_signature(record: SignedRecord, signature: Signature, key: PublicKey) -> None:
    if signature.suite != key.suite:
        raise VerificationError(
            "signature_wrong", "the signature and its key use different signature suites", record.id
        )
    message = encode_dsse_pae(PAYLOAD_TYPE, record.header_bytes)
    if not verify_signature(key, message, signature.value):
        raise VerificationError(
            "signature_wrong", f"invalid signature from {record.header.member}", record.id
        )


def _require_valid_name_and_key(record: SignedRecord, body: CanonicalStruct) -> None:
    """Reject an owner policy that has the wrong name, and an invalid certificate or credential.

    A certificate or credential is invalid if its holder belongs to another member or if its key is not acceptable.
    """
    if isinstance(body, OwnerPolicy) and record.header.name != OWNER_POLICY_NAME:
        detail = f"an owner policy must be named {OWNER_POLICY_NAME}, got {record.header.name!r}"
        raise VerificationError("name_wrong", detail, record.id)
    if isinstance(body, NodeCertificate):
        holder = body.node
        key = body.key
    elif isinstance(body, Credential):
        holder = body.subject
        key = body.key
    else:
        return
    if get_member_id(holder) != record.header.member:
        raise VerificationError(
            "author_wrong",
            f"{record.header.member} cannot certify {holder}, which belongs to another member",
            record.id,
        )
    problem = find_holder_key_problem(key)
    if problem is not None:
        raise VerificationError("key_inadmissible", problem, record.id)


def _require_valid_proof(record: SignedRecord, proof: MisbehaviorProof, directory: KeyDirectory) -> None:
    """Raise `proof_wrong` unless the two records in a proof of misbehavior are valid and contradict each other.

    A proof specifies the rule that was broken. Both records must be of the kind that this rule applies to, and must
    belong to the proof's coalition. The proof's header must list exactly these two records.

    If the rule comes from a later Comity version, the proof is not checked. This node stores such a proof, but doesn't
    treat it as proving anything.

    Spec: docs/spec/accountability.md section 1.
    """
    kind = CONTRADICTION_RULES.get(proof.rule)
    if kind is None:
        return
    try:
        pair = decode_proof_records(proof)
        for proof_record in pair:
            if proof_record.header.kind != kind or proof_record.header.coalition != record.header.coalition:
                raise VerificationError(
                    "proof_wrong",
                    f"a proof of {proof.rule} requires two {kind} records from the same coalition as"
                    " evidence of the violation",
                )
        first, second = (verify_record(proof_record, directory) for proof_record in pair)
    except (VerificationError, DecodeError) as exc:
        raise VerificationError("proof_wrong", str(exc), record.id) from exc
    if not are_contradictory(first, second):
        raise VerificationError(
            "proof_wrong",
            f"the two records do not prove {proof.rule}, because they do not contradict each other",
            record.id,
        )
    if record.header.subject != tuple(sorted((first.id, second.id))):
        raise VerificationError(
            "proof_wrong",
            "the proof's subjects must be exactly its two records (its header must list their IDs and no"
            " others)",
            record.id,
        )


def _list_proof_authorities(record: SignedRecord) -> tuple[bytes, ...]:
    """Return the IDs of the certificates or credentials behind the two records in a proof of misbehavior.

    Return an empty tuple if `record` is not a proof or can't be decoded. `verify_record` reports decoding errors.
    """
    if record.header.kind != "misbehaviour":
        return ()
    try:
        pair = decode_proof_records(decode_body(record, MisbehaviorProof))
    except DecodeError:
        return ()
    return tuple(
        proof_record.header.authority for proof_record in pair if proof_record.header.authority is not None
    )
