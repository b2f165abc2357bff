"""Drafts a coalition's first epoch, adds members' signatures to any draft, and signs the certificates of nodes.

Members pass a draft on in the coalition file. Each member checks it (`verifying`), and signs it with its organization's
key.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.epochs import (
    chain,
    commits_of,
    epoch_problem,
    quorum_of,
    signatures_missing,
    signers_missing,
)
from comity.attestation.authority.signing import ED25519, add_signature, key_id
from comity.attestation.bundles.engine_ids import NEWEST, engine_id, vectors_digest
from comity.node.clock import DAY_S
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile, MemberEntry
from comity.node.coalition.governance_files import NamedPolicy
from comity.node.coalition.policy_editions import require_readable
from comity.protocol.bodies.governance import Epoch, Member, NodeCertificate, Policy, PublicKey, Taxonomy
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.limits import ASK_AHEAD_S, INT_MAX, MEMBERS_MAX, POLICIES_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.toml_values import date_of

CERTIFICATE_DAYS: Final = 365
"""How long the certificate of a node is valid by default."""
CLOCKS_DIFFER_S: Final = 3_600
"""A certificate is valid from this long before it is signed, because the clocks of the members differ."""


# Drafting


def draft_genesis(
    name: str,
    cards: Sequence[Card],
    taxonomy: Taxonomy,
    policies: Sequence[NamedPolicy],
    author: SigningIdentity,
    now: int,
    *,
    publishers: Iterable[str] = (),
    quorum: int = 0,
    founded_from: bytes | None = None,
    edition: Edition = NEWEST,
) -> CoalitionFile:
    """Draft a coalition: its genesis, signed by the author alone, with taxonomy and policies.

    Args:
        founded_from: the newest epoch of another coalition that this one succeeds.
        author: signs for the organization of one of the cards, without a coalition.
        quorum: votes that a certificate needs, if more than floor(2n/3)+1 are wanted.

    Raises:
        ConfigError: the parts do not make an epoch; the message says why.
    """
    entries = tuple(sorted((card.entry() for card in cards), key=lambda entry: entry.id))
    least = quorum_of(len(entries)) if entries else 0
    if quorum and not least <= quorum <= len(entries):
        raise ConfigError(
            f"Invalid quorum {quorum} for {len(entries)} members. The quorum must be between {least} (the"
            f" default) and {len(entries)}."
        )
    if author.member not in {entry.id for entry in entries}:
        raise ConfigError(
            f"The card for {author.member} is missing. The organization that drafts a coalition must include"
            " its own card."
        )
    body = Epoch(
        salt=NO_SALT,
        coalition_name=name,
        started=now,
        certificate="unanimous",
        members=tuple(entry.member() for entry in entries),
        suites=suites_of(entry.member() for entry in entries),
        engines=(engine_id(edition),),
        vectors=vectors_digest(edition),
        taxonomy=digest_of(taxonomy),
        policies=digests_of(policies),
        publishers=tuple(sorted(set(publishers))),
        quorum=quorum,
        founded_from=founded_from,
    )
    require_readable(policies, body.engines)
    draft = write_epoch(author, body, now, number=0)
    member = replace(author, coalition=draft.id)
    records = governing_records(member, taxonomy, policies, now, number=0)
    return CoalitionFile(name=name, made=now, members=entries, records=records, draft=draft)


def suites_of(members: Iterable[Member]) -> tuple[str, ...]:
    """The suites of an epoch: that of the nodes, and those of the members' keys."""
    return tuple(sorted({ED25519, *(key.suite for member in members for key in member.keys)}))


def write_epoch(author: SigningIdentity, body: Epoch, now: int, number: int) -> SignedRecord:
    problem = epoch_problem(body)
    if problem is not None:
        raise ConfigError(f"Can't create a valid epoch: {problem[1]}")
    if len(body.members) > MEMBERS_MAX:
        raise ConfigError(
            f"A coalition can have at most {MEMBERS_MAX} members, but this one would have"
            f" {len(body.members)}."
        )
    require_begun(body, number, now)
    try:
        msgspec.convert(msgspec.to_builtins(body, builtin_types=(bytes,)), Epoch, strict=True)
        return author.write("epoch", body, now, name="epoch", number=number)
    except (DecodeError, msgspec.ValidationError) as exc:
        raise ConfigError(f"Can't create a valid epoch: {exc}") from exc


def governing_records(
    author: SigningIdentity, taxonomy: Taxonomy | None, policies: Sequence[NamedPolicy], now: int, number: int
) -> tuple[SignedRecord, ...]:
    """The records of the taxonomy and the policies that an epoch names, signed by the author of its draft."""
    records = [
        author.write_exact("policy", entry.policy, now, name=entry.name, number=number) for entry in policies
    ]
    if taxonomy is not None:
        records.append(author.write_exact("taxonomy", taxonomy, now, name="taxonomy", number=number))
    return tuple(records)


def digest_of(body: Taxonomy | Policy) -> bytes:
    return sha256(encode(body))


def digests_of(policies: Sequence[NamedPolicy]) -> tuple[bytes, ...]:
    if not 1 <= len(policies) <= POLICIES_MAX:
        raise ConfigError(
            f"A coalition must have 1 to {POLICIES_MAX} policies, but this one would have {len(policies)}."
        )
    names = [entry.name for entry in policies]
    if len(set(names)) != len(names):
        raise ConfigError("Two policies have the same name. Change `name` in one of them.")
    tables = [terms.name for entry in policies for terms in entry.policy.tables]
    if twice := [name for name in tables if tables.count(name) > 1]:
        raise ConfigError(
            f"Table {twice[0]} is defined in two policies. Remove its [[tables]] entry from one of them."
        )
    return tuple(digest_of(entry.policy) for entry in policies)


def epoch_of(record: SignedRecord) -> Epoch:
    """Raises: ConfigError: the record is not an epoch record."""
    try:
        return decode_body(record, Epoch)
    except DecodeError as exc:
        raise ConfigError(f"Not a valid epoch record: {exc}") from exc


# Signing


def sign_draft(
    file: CoalitionFile, author: SigningIdentity, card: Card, now: int, *, days: int = CERTIFICATE_DAYS
) -> CoalitionFile:
    """Add an organization's signature to the draft, and its node's certificate. Signing twice changes nothing.

    Once all have signed, the draft is an epoch of the file.

    Args:
        author: the organization's author; its coalition is that of the file.

    Raises:
        ConfigError: the organization is not in the draft, or has other keys there; or the draft begins later than now.
    """
    coalition = file.coalition
    if coalition is None:
        raise ConfigError(
            "The file contains no draft to sign. To draft a coalition, run `comity coalition new`."
        )
    own = replace(author, coalition=coalition)
    draft = file.draft
    if draft is not None:
        _require_key(file, own, draft)
        require_begun(epoch_of(draft), draft.header.number, now)
        draft = add_signature(draft, own.signer)
    elif own.signer.public not in file.keys_of(own.member):
        raise ConfigError(
            f"{own.member} is not a member of this coalition, or is registered with a different key. To"
            " admit it, an existing member must run `comity coalition admit CARD`."
        )
    members = with_node(file.members, card)
    records = file.records
    if not _is_leaving(file, own) and _lasting_certificate(file, card, now) is None:
        records = (*records, certify(own, card, now, days=days, number=_next_certificate_number(file, card)))
    return completed(CoalitionFile(file.name, file.made, members, records, draft))


def require_begun(body: Epoch, number: int, now: int) -> None:
    """Refuse an epoch that begins later than this machine's time: until then nothing could be decided under it.

    Raises:
        ConfigError: naming both times.
    """
    if body.started > now + ASK_AHEAD_S:
        raise ConfigError(
            f"Epoch {number} starts at {date_of(body.started)}, but the time on this machine is"
            f" {date_of(now)}. Correct whichever clock is wrong. If the drafting member's clock was wrong,"
            " have that member create the draft again, or wait until the start time."
        )


def certify(author: SigningIdentity, card: Card, now: int, *, days: int, number: int) -> SignedRecord:
    """Sign the organization's certificate that the keys of a card belong to its node.

    Raises:
        ConfigError: the card has one key for both purposes, so the part that holds connections could sign records.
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
        not_before=max(0, now - CLOCKS_DIFFER_S),
        not_after=now + days * DAY_S,
    )
    return author.write("node_certificate", body, now, name=card.node, number=number)


def certificate_for(
    records: Iterable[SignedRecord], node: str, key: PublicKey, now: int = INT_MAX
) -> SignedRecord | None:
    """The newest certificate of a node for a key, by its number. One that begins after `now` comes last."""
    decoded = ((r, decode_body(r, NodeCertificate)) for r in records if r.header.kind == "node_certificate")
    ranks = {
        r: (body.not_before <= now, r.header.number)
        for r, body in decoded
        if (body.node, body.key) == (node, key)
    }
    return max(ranks, key=ranks.__getitem__, default=None)


def _lasting_certificate(file: CoalitionFile, card: Card, now: int) -> SignedRecord | None:
    """The certificate in the file that fits the card and is valid for at least another month; None if there is none.

    A certificate by a key that the organization has dropped is not valid.
    """
    certificate = certificate_for(file.records, card.node, card.node_key)
    signers = set(map(key_id, file.keys_of(card.member)))
    if certificate is None or (signers and certificate.header.key not in signers):
        return None
    body = decode_body(certificate, NodeCertificate)
    lasting = body.not_before <= now and body.not_after > now + 30 * DAY_S
    return certificate if lasting and body.transport_key == card.transport_key else None


def _next_certificate_number(file: CoalitionFile, card: Card) -> int:
    numbers = [
        record.header.number
        for record in file.of_kind("node_certificate")
        if (record.header.member, record.header.name) == (card.member, card.node)
    ]
    return 1 + max(numbers, default=0)


def with_node(members: tuple[MemberEntry, ...], card: Card) -> tuple[MemberEntry, ...]:
    (node,) = card.entry().nodes

    def having_it(entry: MemberEntry) -> MemberEntry:
        if any(replace(other, addresses=node.addresses) == node for other in entry.nodes):
            return entry
        return replace(entry, nodes=(*(other for other in entry.nodes if other.node != node.node), node))

    return tuple(having_it(entry) if entry.id == card.member else entry for entry in members)


def completed(file: CoalitionFile) -> CoalitionFile:
    """The file, with its draft among the epochs if the draft has all required signatures.

    A draft that needs a ballot also stays a draft until the file has the commits that chose it.
    """
    draft = file.draft
    if draft is None or draft_unsigned(file) or (is_by_ballot(draft) and not _is_chosen(file, draft)):
        return file
    return CoalitionFile(file.name, file.made, file.members, (*file.records, draft), None)


def is_by_ballot(draft: SignedRecord) -> bool:
    """Whether the members' nodes choose an epoch in a ballot, after a quorum has signed it."""
    return epoch_of(draft).certificate == "ballot"


def _is_chosen(file: CoalitionFile, draft: SignedRecord) -> bool:
    """Whether the file has the commits of a ballot for its draft."""
    commits = file.of_kind("commit")
    if not any(draft.id in commit.header.subject for commit in commits):
        return False
    try:
        newest = chain(file.epochs, commits)[-1]
    except (VerificationError, DecodeError):
        # The command that uses the file verifies it, and says the reason.
        return False
    return bool(commits_of(newest, draft.id, commits))


def signers_of(record: SignedRecord, *epochs: Epoch) -> list[str]:
    """The members of some epochs that have signed a record, in the order of their ids."""
    keys = {signature.key for signature in record.signatures}
    members = (member for epoch in epochs for member in epoch.members)
    return sorted({member.id for member in members if not keys.isdisjoint(map(key_id, member.keys))})


def draft_unsigned(file: CoalitionFile) -> tuple[str, ...]:
    """The members that have not signed the draft, as long as it lacks signatures.

    If a quorum is enough, some of these members need not sign.
    """
    if file.draft is None:
        return ()
    body = epoch_of(file.draft)
    if not file.epochs:
        return signatures_missing(file.draft, body.members)
    return signers_missing(epoch_of(file.epochs[-1]), body, file.draft)


def _require_key(file: CoalitionFile, author: SigningIdentity, draft: SignedRecord) -> None:
    members = epoch_of(draft).members
    if author.member not in {member.id for member in members}:
        if _is_leaving(file, author):
            return
        listed = ", ".join(member.id for member in members)
        raise ConfigError(f"{author.member} is not a member in this draft. The members are: {listed}")
    if not any(author.signer.public in member.keys for member in members if member.id == author.member):
        raise ConfigError(
            f"The draft doesn't list this signing key for {author.member}, so the signature would be"
            " invalid. Use --organization-key FILE to sign with a key that the draft lists, or ask for a"
            " new draft based on your current card."
        )


def _is_leaving(file: CoalitionFile, author: SigningIdentity) -> bool:
    """Whether an organization is a member of the newest epoch, with this key, and not of the draft."""
    if file.draft is None or not file.epochs:
        return False
    stays = author.member in {member.id for member in epoch_of(file.draft).members}
    return not stays and author.signer.public in file.keys_of(author.member)
