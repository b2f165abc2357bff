"""Founding and growing a coalition: drafts of epochs, the members' signatures, and joining.

Members pass a draft on in the coalition file. Each member checks it and signs it with its organization's key. Joining
verifies every record again, so nobody has to trust the author of the draft.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT, Author
from comity.attestation.authority.epochs import (
    EpochState,
    chain,
    commits_of,
    epoch_problem,
    quorum_of,
    signatures_missing,
    signers_missing,
)
from comity.attestation.authority.signing import ED25519, add_signature, key_id
from comity.attestation.authority.verification import KeyDirectory, verify, verify_epoch
from comity.attestation.bundles.engine import ENGINES, engine_id, vectors_digest
from comity.attestation.machines.holdings import Holdings
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile, MemberEntry
from comity.node.facts.bounds import in_words
from comity.protocol.editions import BOUNDS, engine_for, excess
from comity.protocol.encoding import encode
from comity.protocol.envelope import SignedRecord
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.governance import Epoch, Member, NodeCertificate, Policy, PublicKey, Taxonomy
from comity.protocol.identifiers import sha256
from comity.protocol.limits import ASK_AHEAD_S, MEMBERS_MAX, POLICIES_MAX
from comity.protocol.records import decode_body
from comity.protocol.toml_values import date_of

CERTIFICATE_DAYS: Final = 365
"""How long the certificate of a node is valid by default."""
DAY_S: Final = 24 * 3_600
CLOCKS_DIFFER_S: Final = 3_600
"""A certificate is valid from this long before it is signed, because the clocks of the members differ."""


@dataclass(frozen=True, slots=True)
class NamedPolicy:
    """A policy and the name under which its record is published."""

    name: str
    policy: Policy


@dataclass(frozen=True, slots=True)
class CoalitionStanding:
    """The state of a coalition file after its records were verified.

    Attributes:
        epoch: the newest epoch that all have signed; None before all have signed the genesis.
        unsigned: members that have not signed the draft.
        uncertified: nodes of members of the newest epoch, or of the draft, without a certificate.
        missing: bodies that the newest epoch names and the file does not hold.
    """

    epoch: EpochState | None
    unsigned: tuple[str, ...]
    uncertified: tuple[str, ...]
    missing: tuple[str, ...]

    @property
    def complete(self) -> bool:
        """Whether the file can be joined and nothing waits for a signature."""
        return self.epoch is not None and not (self.unsigned or self.uncertified or self.missing)


# Drafting


def draft_genesis(
    name: str,
    cards: Sequence[Card],
    taxonomy: Taxonomy,
    policies: Sequence[NamedPolicy],
    author: Author,
    now: int,
    *,
    publishers: Iterable[str] = (),
    quorum: int = 0,
    founded_from: bytes | None = None,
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
            f"a quorum of {quorum} of {len(entries)} members is not possible: it has to be at least {least}, which "
            f"is the default, and at most {len(entries)}"
        )
    if author.member not in {entry.id for entry in entries}:
        raise ConfigError(f"{author.member} drafts the coalition, so its own card has to be among the cards")
    body = Epoch(
        salt=NO_SALT,
        coalition_name=name,
        started=now,
        certificate="unanimous",
        members=tuple(entry.member() for entry in entries),
        suites=(ED25519,),
        engines=(engine_id(),),
        vectors=vectors_digest(),
        taxonomy=digest_of(taxonomy),
        policies=digests_of(policies),
        publishers=tuple(sorted(set(publishers))),
        quorum=quorum,
        founded_from=founded_from,
    )
    require_readable(policies, body.engines)
    draft = write_epoch(author, body, now, number=0)
    member = _within(author, draft.id)
    records = governing_records(member, taxonomy, policies, now, number=0)
    return CoalitionFile(name=name, made=now, members=entries, records=records, draft=draft)


def require_readable(policies: Sequence[NamedPolicy], engines: Iterable[bytes]) -> None:
    """Check that the nodes of an epoch can read its policies.

    Raises:
        ConfigError: saying what there is too much of, and what to do.
    """
    edition = engine_for(engines, ENGINES)[1]
    wider = ". When all nodes run this release, `comity coalition upgrade` drafts an epoch with wider limits"
    for entry in policies:
        found = excess(entry.policy, edition)
        if found is not None:
            said = f"the policy {entry.name} is too large: {in_words(found)}"
            raise ConfigError(said if excess(entry.policy, max(BOUNDS)) else said + wider)


def write_epoch(author: Author, body: Epoch, now: int, number: int) -> SignedRecord:
    problem = epoch_problem(body)
    if problem is not None:
        raise ConfigError(f"these parts do not make an epoch: {problem[1]}")
    if len(body.members) > MEMBERS_MAX:
        raise ConfigError(f"there are {len(body.members)} members, and a coalition has at most {MEMBERS_MAX}")
    require_begun(body, number, now)
    try:
        msgspec.convert(msgspec.to_builtins(body, builtin_types=(bytes,)), Epoch, strict=True)
        return author.write("epoch", body, now, name="epoch", number=number)
    except (DecodeError, msgspec.ValidationError) as exc:
        raise ConfigError(f"these parts do not make an epoch: {exc}") from exc


def governing_records(
    author: Author, taxonomy: Taxonomy | None, policies: Sequence[NamedPolicy], now: int, number: int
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
        raise ConfigError(f"there are {len(policies)} policies, and a coalition has 1 to {POLICIES_MAX}")
    names = [entry.name for entry in policies]
    if len(set(names)) != len(names):
        raise ConfigError("two policies have the same name: change `name` in one of them")
    return tuple(digest_of(entry.policy) for entry in policies)


def epoch_of(record: SignedRecord) -> Epoch:
    """The body of an epoch record.

    Raises:
        ConfigError: the record is not an epoch record.
    """
    try:
        body: Any = decode_body(record)
    except DecodeError as exc:
        raise ConfigError(f"this is not an epoch record: {exc}") from exc
    if not isinstance(body, Epoch):
        raise ConfigError("this is not an epoch record")
    return body


# Signing


def sign_draft(
    file: CoalitionFile, author: Author, card: Card, now: int, *, days: int = CERTIFICATE_DAYS
) -> CoalitionFile:
    """Add an organization's signature to the draft, and its node's certificate. Signing twice changes nothing.

    Once all have signed, the draft is an epoch of the file.

    Args:
        author: the organization's author; its coalition is that of the file.
        card: the card of the node to certify.

    Raises:
        ConfigError: the organization is not in the draft, or has other keys there; or the draft begins later than now.
    """
    coalition = file.coalition
    if coalition is None:
        raise ConfigError("the file has no epoch to sign; `comity coalition new` drafts one")
    own = _within(author, coalition)
    draft = file.draft
    if draft is not None:
        _require_key(file, own, draft)
        require_begun(epoch_of(draft), draft.header.number, now)
        draft = add_signature(draft, own.signer)
    elif not _is_key_of(own.signer.public, epoch_of(file.epochs[-1]).members, own.member):
        raise ConfigError(
            f"{own.member} is not a member of this coalition with this key; `comity coalition admit CARD` admits it"
        )
    members = with_node(file.members, card)
    records = file.records
    if not _is_leaving(file, own) and _certificate_of(file, card, now) is None:
        records = (*records, certify(own, card, now, days=days, number=_next_number(file, card)))
    signed = CoalitionFile(file.name, file.made, members, records, draft)
    return completed(signed)


def require_begun(body: Epoch, number: int, now: int) -> None:
    """Refuse an epoch that begins later than this machine's time: until then nothing could be decided under it.

    Raises:
        ConfigError: naming both times.
    """
    if body.started > now + ASK_AHEAD_S:
        raise ConfigError(
            f"epoch {number} begins at {date_of(body.started)}, but this machine's clock says {date_of(now)}. Set "
            "the clock that is wrong. If the clock of the drafting member was wrong, that member has to draft the "
            "epoch again; or wait until then"
        )


def certify(author: Author, card: Card, now: int, *, days: int, number: int) -> SignedRecord:
    """Sign the organization's certificate that the keys of a card belong to its node.

    Raises:
        ConfigError: the card has one key for both purposes, so the part that holds connections could sign records.
    """
    if card.transport_key == card.node_key.value:
        raise ConfigError(f"{card.node} has one key for transport and records; `comity node init` makes two")
    body = NodeCertificate(
        salt=NO_SALT,
        node=card.node,
        key=card.node_key,
        transport_key=card.transport_key,
        not_before=max(0, now - CLOCKS_DIFFER_S),
        not_after=now + days * DAY_S,
    )
    return author.write("node_certificate", body, now, name=card.node, number=number)


def certificate_for(records: Iterable[SignedRecord], node: str, key: PublicKey) -> SignedRecord | None:
    """The newest certificate of a node for a key, by its number."""
    found: SignedRecord | None = None
    for record in records:
        body: Any = decode_body(record) if record.header.kind == "node_certificate" else None
        if (
            isinstance(body, NodeCertificate)
            and (body.node, body.key) == (node, key)
            and (found is None or record.header.number > found.header.number)
        ):
            found = record
    return found


def _certificate_of(file: CoalitionFile, card: Card, now: int) -> SignedRecord | None:
    """The certificate in the file that fits the card and is valid for at least another month; None if there is none.

    A certificate by a key that the organization has dropped is not valid.
    """
    found = certificate_for(file.records, card.node, card.node_key)
    members = epoch_of(file.epochs[-1]).members if file.epochs else ()
    signers = {key_id(key) for member in members if member.id == card.member for key in member.keys}
    if found is None or (signers and found.header.key not in signers):
        return None
    body: Any = decode_body(found)
    lasting = body.not_before <= now and body.not_after > now + 30 * DAY_S
    return found if lasting and body.transport_key == card.transport_key else None


def _next_number(file: CoalitionFile, card: Card) -> int:
    numbers = [
        record.header.number
        for record in file.of_kind("node_certificate")
        if (record.header.member, record.header.name) == (card.member, card.node)
    ]
    return 1 + max(numbers, default=0)


def with_node(members: tuple[MemberEntry, ...], card: Card) -> tuple[MemberEntry, ...]:
    """The list of members with the card's node in it."""
    changed: list[MemberEntry] = []
    for entry in members:
        if entry.id != card.member:
            changed.append(entry)
            continue
        node = card.entry().nodes[0]
        held = next((n for n in entry.nodes if n.node == node.node), None)
        if held is not None and (held.key, held.transport_key) == (node.key, node.transport_key):
            changed.append(entry)
            continue
        others = tuple(n for n in entry.nodes if n.node != node.node)
        changed.append(MemberEntry(entry.id, entry.keys, entry.namespaces, (*others, node)))
    return tuple(changed)


def completed(file: CoalitionFile) -> CoalitionFile:
    """The file, with its draft among the epochs if nobody's signature is missing, and a ballot has chosen it.

    An epoch that is chosen in a ballot stays a draft until the file has the commits.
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


def _require_key(file: CoalitionFile, author: Author, draft: SignedRecord) -> None:
    members = epoch_of(draft).members
    if author.member not in {member.id for member in members}:
        if _is_leaving(file, author):
            return
        listed = ", ".join(member.id for member in members)
        raise ConfigError(f"{author.member} is not a member in this draft; the members are {listed}")
    if not _is_key_of(author.signer.public, members, author.member):
        raise ConfigError(
            f"the key that signs is no key of {author.member} in this draft, so its signature would not count. Name a "
            "key that the draft has, with --organization-key FILE; or have the draft made again, with the present card"
        )


def _is_leaving(file: CoalitionFile, author: Author) -> bool:
    """Whether an organization is a member of the newest epoch, with this key, and not of the draft."""
    if file.draft is None or not file.epochs:
        return False
    stays = author.member in {member.id for member in epoch_of(file.draft).members}
    return not stays and _is_key_of(author.signer.public, epoch_of(file.epochs[-1]).members, author.member)


def _is_key_of(key: PublicKey, members: tuple[Member, ...], member: str) -> bool:
    return any(key in entry.keys for entry in members if entry.id == member)


def _within(author: Author, coalition: bytes) -> Author:
    return Author(author.member, author.signer, author.salt_key, author.authority, coalition)


# Checking and joining


def verified(file: CoalitionFile) -> tuple[Holdings, CoalitionStanding]:
    """Verify every record of a file.

    Raises:
        ConfigError: a record does not verify; the message names it and says why.
    """
    holdings = Holdings(ENGINES)
    try:
        for record in file.epochs:
            holdings.adopt(record, commits=file.of_kind("commit"))
        _verify_draft(file)
        _verify_newcomers(file)
    except (VerificationError, DecodeError) as exc:
        raise ConfigError(f"the coalition file does not verify: {exc}") from exc
    missing: tuple[str, ...] = ()
    if file.epochs:
        newcomers = newcomers_of(file)
        known = [r for r in file.records if r.header.kind != "epoch" and r.header.member not in newcomers]
        admission = holdings.admit(known)
        if admission.rejected:
            raise ConfigError(f"the coalition file does not verify: {admission.rejected[0][1]}")
        missing = tuple(f"the epoch's body {digest.hex()[:16]}" for digest in holdings.missing_bodies())
    newest = epoch_of(file.draft) if file.draft is not None else None
    if newest is None and file.epochs:
        newest = holdings.epoch.body
    names = {member.id for member in newest.members} if newest is not None else set[str]()
    standing = CoalitionStanding(
        epoch=holdings.epoch if file.epochs else None,
        unsigned=draft_unsigned(file),
        uncertified=tuple(
            node.node
            for entry in file.members
            if entry.id in names
            for node in entry.nodes
            if certificate_for(file.records, node.node, node.key) is None
        ),
        missing=missing,
    )
    return holdings, standing


def newcomers_of(file: CoalitionFile) -> frozenset[str]:
    """The members that the draft adds: the newest epoch does not have them."""
    if file.draft is None or not file.epochs:
        return frozenset()
    present = {member.id for member in epoch_of(file.epochs[-1]).members}
    return frozenset({member.id for member in epoch_of(file.draft).members} - present)


def _verify_newcomers(file: CoalitionFile) -> None:
    """Verify the records that newcomers have signed so far, under the keys that the draft gives them.

    A newcomer may have been a member before. Its records of that time verify under the keys that it had then.
    """
    newcomers = newcomers_of(file)
    if file.draft is None or not newcomers:
        return
    directory = KeyDirectory()
    for epoch in map(epoch_of, (*file.epochs, file.draft)):
        directory.admit_members(epoch.members, epoch.ballot_keys)
    for record in file.records:
        if record.header.kind != "epoch" and record.header.member in newcomers:
            verify(record, directory)


def _verify_draft(file: CoalitionFile) -> None:
    if file.draft is None:
        return
    members = [*epoch_of(file.draft).members]
    if file.epochs:
        members += epoch_of(file.epochs[-1]).members
    verify_epoch(file.draft, {key_id(key): key for member in members for key in member.keys})


def require_author(file: CoalitionFile) -> None:
    """Check that a draft is signed by the member that it names as its author, so that it is that member's own.

    Raises:
        ConfigError: the author is not a member, or has not signed the draft.
    """
    if file.draft is None:
        return
    header = file.draft.header
    members = epoch_of(file.epochs[-1] if file.epochs else file.draft).members
    own = {key_id(key) for member in members if member.id == header.member for key in member.keys}
    if header.key not in own or header.key not in {signature.key for signature in file.draft.signatures}:
        raise ConfigError(
            f"epoch {header.number} names {header.member} as its author, but {header.member} has not signed it, so "
            "somebody else has made it. Do not sign it, and ask the sender where it comes from"
        )


def require_joinable(file: CoalitionFile, card: Card, now: int) -> Holdings:
    """Check that a node can take part: everything verifies, is signed by all, and names the node's own keys.

    Raises:
        ConfigError: it cannot; the message says why and who has to do what.
    """
    holdings, standing = verified(file)
    if standing.epoch is None:
        raise ConfigError(
            f"not all members have signed the genesis: {', '.join(standing.unsigned)} has to sign; `comity coalition "
            "sign FILE` adds a signature"
        )
    epoch = standing.epoch
    require_begun(epoch.body, epoch.number, now)
    member = epoch.members.get(card.member)
    if member is None:
        raise ConfigError(
            f"{card.member} is not a member of epoch {epoch.number}{_waiting_for(file, card.member)}"
        )
    if card.organization_key not in member.keys:
        raise ConfigError(f"epoch {epoch.number} gives {card.member} another organization key than this home")
    if standing.missing:
        raise ConfigError(f"the file lacks {', '.join(standing.missing)}: get a newer file from a member")
    certificate = certificate_for(file.records, card.node, card.node_key)
    if certificate is None:
        raise ConfigError(
            f"{card.node} has no certificate for this home's key; `comity coalition sign FILE` adds one"
        )
    body: Any = decode_body(certificate)
    if body.transport_key != card.transport_key:
        raise ConfigError(
            f"{card.node} is certified with another transport key: `comity coalition sign FILE`"
        )
    if not body.not_before <= now < body.not_after:
        raise ConfigError(
            f"by this machine's clock the certificate of {card.node} is not valid: set the clock, or sign the file "
            "again"
        )
    if not any(engine in ENGINES for engine in epoch.body.engines):
        raise ConfigError(
            "this version of Comity judges by an engine that the coalition does not accept;"
            f" accepted: {', '.join(engine.hex()[:16] for engine in epoch.body.engines)}"
        )
    if holdings.governance() is None:
        raise ConfigError("the file lacks taxonomy or policies of the epoch: get a newer file from a member")
    return holdings


def _waiting_for(file: CoalitionFile, member: str) -> str:
    """Say how an organization that is not in the newest epoch becomes a member."""
    todo = "a member can admit it with `comity coalition admit CARD`, and then all members sign"
    if file.draft is None:
        return f"; {todo}"
    drafted = f"; epoch {file.draft.header.number} is being signed"
    if member not in {each.id for each in epoch_of(file.draft).members}:
        return f"{drafted}, without {member}: {todo}"
    unsigned = ", ".join(draft_unsigned(file))
    return f"{drafted}, which makes it a member. Still to sign, with `comity coalition sign FILE`: {unsigned}"


def require_same_coalition(held: CoalitionFile, file: CoalitionFile) -> None:
    """Check that a file is of the coalition that a home belongs to, whatever their names are.

    Raises:
        ConfigError: it is not.
    """
    if held.coalition != file.coalition:
        raise ConfigError("this home belongs to another coalition already: use another home for this one")


def require_successor(held: CoalitionFile, file: CoalitionFile) -> None:
    """Check that a file continues the one that a home has already.

    Raises:
        ConfigError: the file is of another coalition, ends at an older epoch, or has another chain of epochs.
    """
    require_same_coalition(held, file)
    if len(file.epochs) < len(held.epochs):
        raise ConfigError(
            f"the file is older than this home: it ends at epoch {len(file.epochs) - 1}, and this home knows epoch "
            f"{len(held.epochs) - 1}. Get a newer file from a member"
        )
    for known, given in zip(held.epochs, file.epochs, strict=False):
        if known.id != given.id:
            raise ConfigError(f"the file has another epoch {known.header.number} than this home")
