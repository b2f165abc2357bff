"""Drafts a coalition's first epoch, adds members' signatures to any draft, and signs node certificates.

Members pass the draft to each other in the coalition file. Each member checks it (see
`node/coalition/file_verification.py`) and signs it with its organization key.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.epochs import (
    compute_quorum_size,
    find_epoch_problem,
    list_non_signers,
    list_pending_signers,
    select_quorum_commits,
    verify_epoch_chain,
)
from comity.attestation.authority.signing import ED25519, add_signature, compute_key_id
from comity.attestation.bundles.engine_ids import NEWEST_EDITION, compute_engine_id, compute_vectors_digest
from comity.node.clock import DAY_S
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile, MemberEntry
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.coalition.policy_editions import require_supported_policies
from comity.node.coalition.rule_parameters import require_known_policy_parameters
from comity.protocol.bodies.governance import Epoch, Member, NodeCertificate, Policy, PublicKey, Taxonomy
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.limits import INT_MAX, MEMBERS_MAX, POLICIES_MAX, VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.toml_values import format_utc_timestamp

CERTIFICATE_DAYS: Final = 365
"""The default validity period of a node certificate."""
CLOCK_SKEW_S: Final = 3_600
"""A certificate is backdated by this much to allow for clock skew between members."""


# Drafting


def draft_genesis(
    name: str,
    cards: Sequence[Card],
    taxonomy: Taxonomy,
    policies: Sequence[NamedPolicy],
    identity: SigningIdentity,
    now: int,
    *,
    publishers: Iterable[str] = (),
    quorum: int = 0,
    founded_from: bytes | None = None,
    edition: Edition = NEWEST_EDITION,
) -> CoalitionFile:
    """Draft the first epoch of a new coalition, and return a coalition file with the draft and its policies.

    The file also contains the taxonomy. Only the drafting organization has signed the draft so far.

    Args:
        founded_from: the ID of another coalition's latest epoch, if the new coalition replaces that coalition.
        identity: the signing identity of the drafting organization, not yet bound to a coalition. That organization's
            card must be among `cards`.
        quorum: the number of votes that a decision needs, if it should exceed the default of floor(2n/3)+1 for n
            members.

    Raises:
        `ConfigError`: if the arguments don't form a valid epoch. The message explains why.
    """
    entries = tuple(sorted((card.to_member_entry() for card in cards), key=lambda entry: entry.id))
    min_quorum = compute_quorum_size(len(entries)) if entries else 0
    if quorum and not min_quorum <= quorum <= len(entries):
        raise ConfigError(
            f"Invalid quorum {quorum} for {len(entries)} members. The quorum must be between {min_quorum} (the"
            f" default) and {len(entries)}."
        )
    if identity.member not in {entry.id for entry in entries}:
        raise ConfigError(
            f"The card for {identity.member} is missing. The organization that drafts a coalition must include"
            " its own card."
        )
    body = Epoch(
        salt=NO_SALT,
        coalition_name=name,
        started=now,
        certificate="unanimous",
        members=tuple(entry.to_member() for entry in entries),
        suites=list_signature_suites(entry.to_member() for entry in entries),
        engines=(compute_engine_id(edition),),
        vectors=compute_vectors_digest(edition),
        taxonomy=compute_body_digest(taxonomy),
        policies=compute_policy_digests(policies),
        publishers=tuple(sorted(set(publishers))),
        quorum=quorum,
        founded_from=founded_from,
    )
    require_supported_policies(policies, body.engines, is_shared=len(body.members) > 1)
    # A successor takes over rules that are already published.
    if founded_from is None:
        require_known_policy_parameters(policies, {})
    draft = sign_epoch(identity, body, now, number=0)
    coalition_identity = replace(identity, coalition=draft.id)
    records = sign_policy_records(coalition_identity, taxonomy, policies, now, number=0)
    return CoalitionFile(name=name, made=now, members=entries, records=records, draft=draft)


def list_signature_suites(members: Iterable[Member]) -> tuple[str, ...]:
    """Return the signature algorithms (suites) that an epoch must list.

    These are Ed25519, which nodes use, and the algorithm of each member's key.
    """
    return tuple(sorted({ED25519, *(key.suite for member in members for key in member.keys)}))


def sign_epoch(identity: SigningIdentity, body: Epoch, now: int, number: int) -> SignedRecord:
    problem = find_epoch_problem(body)
    if problem is not None:
        raise ConfigError(f"Can't create a valid epoch: {problem[1]}")
    if len(body.members) > MEMBERS_MAX:
        raise ConfigError(
            f"A coalition can have at most {MEMBERS_MAX} members, but this one would have"
            f" {len(body.members)}."
        )
    require_epoch_started(body, number, now)
    try:
        msgspec.convert(msgspec.to_builtins(body, builtin_types=(bytes,)), Epoch, strict=True)
        return identity.create_record("epoch", body, now, name="epoch", number=number)
    except (DecodeError, msgspec.ValidationError) as exc:
        raise ConfigError(f"Can't create a valid epoch: {exc}") from exc


def sign_policy_records(
    identity: SigningIdentity,
    taxonomy: Taxonomy | None,
    policies: Sequence[NamedPolicy],
    now: int,
    number: int,
) -> tuple[SignedRecord, ...]:
    """Sign the taxonomy and policy records that a draft epoch references, as the organization that drafts it."""
    records = [
        identity.create_presalted_record("policy", entry.policy, now, name=entry.name, number=number)
        for entry in policies
    ]
    if taxonomy is not None:
        records.append(
            identity.create_presalted_record("taxonomy", taxonomy, now, name="taxonomy", number=number)
        )
    return tuple(records)


def compute_body_digest(body: Taxonomy | Policy) -> bytes:
    return sha256(encode(body))


def compute_policy_digests(policies: Sequence[NamedPolicy]) -> tuple[bytes, ...]:
    if not 1 <= len(policies) <= POLICIES_MAX:
        raise ConfigError(
            f"A coalition must have 1 to {POLICIES_MAX} policies, but this one would have {len(policies)}."
        )
    names = [entry.name for entry in policies]
    if len(set(names)) != len(names):
        raise ConfigError("Two policies have the same name. Change `name` in one of them.")
    tables = [terms.name for entry in policies for terms in entry.policy.tables]
    if duplicates := [name for name in tables if tables.count(name) > 1]:
        raise ConfigError(
            f"Table {duplicates[0]} is defined in two policies. Remove its [[tables]] entry from one of them."
        )
    return tuple(compute_body_digest(entry.policy) for entry in policies)


def decode_epoch(record: SignedRecord) -> Epoch:
    """Decode the body of an epoch record.

    Raises:
        `ConfigError`: if the record is not an epoch record.
    """
    try:
        return decode_body(record, Epoch)
    except DecodeError as exc:
        raise ConfigError(f"Not a valid epoch record: {exc}") from exc


# Signing


def sign_draft(
    file: CoalitionFile, identity: SigningIdentity, card: Card, now: int, *, days: int = CERTIFICATE_DAYS
) -> CoalitionFile:
    """Add an organization's signature and its node's certificate to a coalition file's draft.

    Signing a second time changes nothing. Once all members have signed, the draft becomes one of the file's epochs.

    Args:
        identity: the organization's signing identity. Its coalition is taken from the file.

    Raises:
        `ConfigError`: if the draft omits the organization, lists different keys for it, or starts in the future.
    """
    coalition = file.coalition
    if coalition is None:
        raise ConfigError(
            "The file contains no draft to sign. To draft a coalition, run `comity coalition new`."
        )
    coalition_identity = replace(identity, coalition=coalition)
    draft = file.draft
    if draft is not None:
        _require_listed_key(file, coalition_identity, draft)
        require_epoch_started(decode_epoch(draft), draft.header.number, now)
        draft = add_signature(draft, coalition_identity.signer)
    elif coalition_identity.signer.public_key not in file.get_member_keys(coalition_identity.member):
        raise ConfigError(
            f"{coalition_identity.member} is not a member of this coalition, or is registered with a different key. To"
            " admit it, an existing member must run `comity coalition admit CARD`."
        )
    members = add_node_to_members(file.members, card)
    records = file.records
    if (
        not _is_member_leaving(file, coalition_identity)
        and _find_reusable_certificate(file, card, now) is None
    ):
        records = (
            *records,
            sign_node_certificate(
                coalition_identity, card, now, days=days, number=_compute_next_certificate_number(file, card)
            ),
        )
    return finalize_draft_if_signed(CoalitionFile(file.name, file.made, members, records, draft))


def require_epoch_started(body: Epoch, number: int, now: int) -> None:
    """Reject an epoch that starts in the future by this machine's clock, since it could decide nothing until then.

    Raises:
        `ConfigError`: if the epoch starts more than `VOTE_REQUEST_AHEAD_S` seconds after `now`. The message states both
            times.
    """
    if body.started > now + VOTE_REQUEST_AHEAD_S:
        raise ConfigError(
            f"Epoch {number} starts at {format_utc_timestamp(body.started)}, but the time on this machine is"
            f" {format_utc_timestamp(now)}. Correct whichever clock is wrong. If the drafting member's clock was wrong,"
            " have that member create the draft again, or wait until the start time."
        )


def sign_node_certificate(
    identity: SigningIdentity, card: Card, now: int, *, days: int, number: int
) -> SignedRecord:
    """Sign a certificate in which the organization states that the keys on `card` belong to its node.

    Raises:
        `ConfigError`: if the card uses one key for both transport and signing, which would let the networking code sign
            records.
    """
    if card.transport_key == card.node_key.value:
        raise ConfigError(
            f"{card.node} uses the same key for network transport and for signing records. It needs two"
            " separate keys, which `comity node init` creates."
        )
    body = NodeCertificate(
        salt=NO_SALT,
        node=card.node,
        key=card.node_key,
        transport_key=card.transport_key,
        not_before=max(0, now - CLOCK_SKEW_S),
        not_after=now + days * DAY_S,
    )
    return identity.create_record("node_certificate", body, now, name=card.node, number=number)


def find_node_certificate(
    records: Iterable[SignedRecord], node: str, key: PublicKey, now: int = INT_MAX
) -> SignedRecord | None:
    """Return the certificate with the highest sequence number for a node and key, or `None` if there is none.

    A certificate that is not valid yet at the time `now` is chosen only as a last resort.
    """
    decoded = ((r, decode_body(r, NodeCertificate)) for r in records if r.header.kind == "node_certificate")
    ranks = {
        r: (body.not_before <= now, r.header.number)
        for r, body in decoded
        if (body.node, body.key) == (node, key)
    }
    return max(ranks, key=ranks.__getitem__, default=None)


def _find_reusable_certificate(file: CoalitionFile, card: Card, now: int) -> SignedRecord | None:
    """Find a node certificate in a coalition file that can be reused for the node that `card` describes.

    Returns `None` unless the certificate is valid for at least another 30 days. A certificate can't be reused if its
    organization has since removed the key that signed it.
    """
    certificate = find_node_certificate(file.records, card.node, card.node_key)
    signers = set(map(compute_key_id, file.get_member_keys(card.member)))
    if certificate is None or (signers and certificate.header.key not in signers):
        return None
    body = decode_body(certificate, NodeCertificate)
    is_long_lived = body.not_before <= now and body.not_after > now + 30 * DAY_S
    return certificate if is_long_lived and body.transport_key == card.transport_key else None


def _compute_next_certificate_number(file: CoalitionFile, card: Card) -> int:
    numbers = [
        record.header.number
        for record in file.get_records_by_kind("node_certificate")
        if (record.header.member, record.header.name) == (card.member, card.node)
    ]
    return 1 + max(numbers, default=0)


def add_node_to_members(members: tuple[MemberEntry, ...], card: Card) -> tuple[MemberEntry, ...]:
    (node,) = card.to_member_entry().nodes

    def upsert_node(entry: MemberEntry) -> MemberEntry:
        if any(replace(other, addresses=node.addresses) == node for other in entry.nodes):
            return entry
        return replace(entry, nodes=(*(other for other in entry.nodes if other.node != node.node), node))

    return tuple(upsert_node(entry) if entry.id == card.member else entry for entry in members)


def finalize_draft_if_signed(file: CoalitionFile) -> CoalitionFile:
    """Turn a coalition file's draft into its latest epoch if the draft has all required signatures.

    Returns the updated file, or the unchanged file if the draft is not ready. Some drafts must also be chosen in a
    ballot, a vote among the members' nodes. Such a draft is not ready until the file contains that ballot's final votes
    (`commit` records).
    """
    draft = file.draft
    if (
        draft is None
        or list_missing_signers(file)
        or (requires_ballot(draft) and not _has_ballot_commits(file, draft))
    ):
        return file
    return CoalitionFile(file.name, file.made, file.members, (*file.records, draft), None)


def requires_ballot(draft: SignedRecord) -> bool:
    """Check whether a draft epoch needs a ballot, that is, a vote among the nodes after a quorum has signed it."""
    return decode_epoch(draft).certificate == "ballot"


def _has_ballot_commits(file: CoalitionFile, draft: SignedRecord) -> bool:
    """Check whether a coalition file proves that the members' nodes chose a draft epoch in a ballot.

    The proof is a quorum of final votes (`commit` records) for that draft.
    """
    commits = file.get_records_by_kind("commit")
    if not any(draft.id in commit.header.subject for commit in commits):
        return False
    try:
        newest = verify_epoch_chain(file.epochs, commits)[-1]
    except (VerificationError, DecodeError):
        # The command that uses the file verifies it and reports the error.
        return False
    return bool(select_quorum_commits(newest, draft.id, commits))


def list_signing_members(record: SignedRecord, *epochs: Epoch) -> list[str]:
    """Return the sorted IDs of the members of `epochs` that have signed `record`."""
    keys = {signature.key for signature in record.signatures}
    members = (member for epoch in epochs for member in epoch.members)
    return sorted({member.id for member in members if not keys.isdisjoint(map(compute_key_id, member.keys))})


def list_missing_signers(file: CoalitionFile) -> tuple[str, ...]:
    """Return the members that have not signed the draft epoch, or an empty tuple if it has enough signatures.

    Some drafts need only a quorum of signatures. For such a draft, not all of the returned members need to sign.
    """
    if file.draft is None:
        return ()
    body = decode_epoch(file.draft)
    if not file.epochs:
        return list_non_signers(file.draft, body.members)
    return list_pending_signers(decode_epoch(file.epochs[-1]), body, file.draft)


def _require_listed_key(file: CoalitionFile, identity: SigningIdentity, draft: SignedRecord) -> None:
    members = decode_epoch(draft).members
    if identity.member not in {member.id for member in members}:
        if _is_member_leaving(file, identity):
            return
        member_list = ", ".join(member.id for member in members)
        raise ConfigError(f"{identity.member} is not a member in this draft. The members are: {member_list}")
    if not any(
        identity.signer.public_key in member.keys for member in members if member.id == identity.member
    ):
        raise ConfigError(
            f"The draft doesn't list this signing key for {identity.member}, so the signature would be"
            " invalid. Use --organization-key FILE to sign with a key that the draft lists, or ask for a"
            " new draft based on your current card."
        )


def _is_member_leaving(file: CoalitionFile, identity: SigningIdentity) -> bool:
    """Check whether a coalition file's draft epoch removes an organization from the coalition.

    `identity` is the organization's signing identity. The result is false if the latest epoch doesn't list that
    identity's key for the organization.
    """
    if file.draft is None or not file.epochs:
        return False
    is_in_draft = identity.member in {member.id for member in decode_epoch(file.draft).members}
    return not is_in_draft and identity.signer.public_key in file.get_member_keys(identity.member)
