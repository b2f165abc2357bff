"""Verifies a coalition file, and checks that a home can join it. So nobody has to trust the author of a draft."""

from __future__ import annotations

from dataclasses import dataclass

from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.signing import key_id
from comity.attestation.authority.verification import KeyDirectory, verify, verify_epoch
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.machines.holdings import Holdings
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.founding import certificate_for, draft_unsigned, epoch_of, require_begun
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.writing.body_decoding import decode_body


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
    names = {member.id for member in epoch_of(file.newest).members} if file.newest else set[str]()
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
    return frozenset(member.id for member in epoch_of(file.draft).members).difference(file.in_force)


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
    members = [*epoch_of(file.draft).members, *file.in_force.values()]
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
    keys = {key_id(key) for member in members if member.id == header.member for key in member.keys}
    if header.key not in keys or header.key not in {signature.key for signature in file.draft.signatures}:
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
            f"{card.member} is not a member of epoch {epoch.number}{_admission_hint(file, card.member)}"
        )
    if card.organization_key not in member.keys:
        raise ConfigError(f"epoch {epoch.number} gives {card.member} another organization key than this node")
    if standing.missing:
        raise ConfigError(f"the file lacks {', '.join(standing.missing)}: get a newer file from a member")
    certificate = certificate_for(file.records, card.node, card.node_key)
    if certificate is None:
        raise ConfigError(
            f"{card.node} has no certificate for this node's key; `comity coalition sign FILE` adds one"
        )
    body = decode_body(certificate, NodeCertificate)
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
        raise ConfigError("the file lacks the taxonomy or the policies: get a newer file from a member")
    return holdings


def _admission_hint(file: CoalitionFile, member: str) -> str:
    """Say how an organization that is not in the newest epoch becomes a member."""
    todo = "a member can admit it with `comity coalition admit CARD`, and then all members sign"
    if file.draft is None:
        return f"; {todo}"
    drafted = f"; epoch {file.draft.header.number} is being signed"
    if member not in {entry.id for entry in epoch_of(file.draft).members}:
        return f"{drafted}, without {member}: {todo}"
    unsigned = ", ".join(draft_unsigned(file))
    return f"{drafted}, which makes it a member. Still to sign, with `comity coalition sign FILE`: {unsigned}"


def require_successor(held: CoalitionFile, file: CoalitionFile) -> None:
    """Check that a file continues the one that a home has already.

    Raises:
        ConfigError: the file is of another coalition, ends at an older epoch, or has another chain of epochs.
    """
    if held.coalition != file.coalition:
        raise ConfigError(
            "this node belongs to another coalition already: use another node directory for this one"
        )
    if len(file.epochs) < len(held.epochs):
        raise ConfigError(
            f"the file is older than this node: it ends at epoch {len(file.epochs) - 1}, and this node knows epoch"
            f" {len(held.epochs) - 1}. Get a newer file from a member"
        )
    for known, offered in zip(held.epochs, file.epochs, strict=False):
        if known.id != offered.id:
            raise ConfigError(f"the file has another epoch {known.header.number} than this node")
