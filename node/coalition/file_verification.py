"""Verifies a coalition file and checks that a node can join it, so that no one has to trust a draft's author."""

from __future__ import annotations

from dataclasses import dataclass

from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.signing import compute_key_id
from comity.attestation.authority.verification import KeyDirectory, verify_epoch, verify_record
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.state_machines.record_set import RecordSet
from comity.node.coalition.cards import Card
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.epoch_signing import (
    decode_epoch,
    find_node_certificate,
    list_missing_signers,
    require_epoch_started,
)
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.serialization.body_decoding import decode_body


@dataclass(frozen=True, slots=True)
class CoalitionFileStatus:
    """The status of a coalition file after its records have been verified.

    Attributes:
        epoch: the latest epoch that all members have signed, or `None` if the first epoch still lacks signatures.
        unsigned: the members that have not signed the file's draft epoch.
        uncertified: the nodes that have no certificate. This covers the members of both the latest epoch and the draft.
        missing: the policy and taxonomy records that are absent from the file although the latest epoch refers to them.
    """

    epoch: EpochState | None
    unsigned: tuple[str, ...]
    uncertified: tuple[str, ...]
    missing: tuple[str, ...]

    @property
    def is_complete(self) -> bool:
        """Whether the coalition file is ready to be joined, with no signatures outstanding."""
        return self.epoch is not None and not (self.unsigned or self.uncertified or self.missing)


def verify_coalition_file(file: CoalitionFile) -> tuple[RecordSet, CoalitionFileStatus]:
    """Verify every record in a coalition file, and return the verified records and the file's status.

    Raises:
        `ConfigError`: if a record fails verification. The message identifies the record and the reason.
    """
    record_set = RecordSet(ENGINES)
    commits = file.get_records_by_kind("commit")
    try:
        for record in file.epochs:
            record_set.adopt_epoch(record, commits=commits)
        _verify_draft(file)
        _verify_new_member_records(file)
    except (VerificationError, DecodeError) as exc:
        raise ConfigError(f"The coalition file failed verification: {exc}") from exc
    missing: tuple[str, ...] = ()
    if file.epochs:
        new_members = get_new_members(file)
        member_records = [
            r for r in file.records if r.header.kind != "epoch" and r.header.member not in new_members
        ]
        admission = record_set.admit(member_records)
        if admission.rejected:
            raise ConfigError(f"The coalition file failed verification: {admission.rejected[0][1]}")
        missing = tuple(
            f"policy or taxonomy {digest.hex()[:16]}"
            for digest in record_set.list_missing_governance_digests()
        )
    names = (
        {member.id for member in decode_epoch(file.latest_epoch_or_draft).members}
        if file.latest_epoch_or_draft
        else set[str]()
    )
    status = CoalitionFileStatus(
        epoch=record_set.epoch if file.epochs else None,
        unsigned=list_missing_signers(file),
        uncertified=tuple(
            node.node
            for entry in file.members
            if entry.id in names
            for node in entry.nodes
            if find_node_certificate(file.records, node.node, node.key) is None
        ),
        missing=missing,
    )
    return record_set, status


def get_new_members(file: CoalitionFile) -> frozenset[str]:
    """Return the members that the file's draft epoch adds to the latest epoch."""
    if file.draft is None or not file.epochs:
        return frozenset()
    return frozenset(member.id for member in decode_epoch(file.draft).members).difference(
        file.current_members
    )


def _verify_new_member_records(file: CoalitionFile) -> None:
    """Verify the records that new members have signed, using the keys that the draft epoch lists for them.

    A new member may have belonged to the coalition before. Records from its earlier membership are verified with the
    keys that it had at the time.
    """
    new_members = get_new_members(file)
    if file.draft is None or not new_members:
        return
    directory = KeyDirectory()
    for epoch in map(decode_epoch, (*file.epochs, file.draft)):
        directory.add_member_keys(epoch.members, epoch.ballot_keys)
    for record in file.records:
        if record.header.kind != "epoch" and record.header.member in new_members:
            verify_record(record, directory)


def _verify_draft(file: CoalitionFile) -> None:
    if file.draft is None:
        return
    members = [*decode_epoch(file.draft).members, *file.current_members.values()]
    verify_epoch(file.draft, {compute_key_id(key): key for member in members for key in member.keys})


def require_author_signature(file: CoalitionFile) -> None:
    """Check that a draft epoch is signed by the member that it lists as its author, which proves who created it.

    Raises:
        `ConfigError`: if the author is not a member, or has not signed the draft.
    """
    if file.draft is None:
        return
    header = file.draft.header
    members = decode_epoch(file.epochs[-1] if file.epochs else file.draft).members
    keys = {compute_key_id(key) for member in members if member.id == header.member for key in member.keys}
    if header.key not in keys or header.key not in {signature.key for signature in file.draft.signatures}:
        raise ConfigError(
            f"Epoch {header.number} lists {header.member} as its author, but {header.member} has not signed"
            " it, so someone else must have created it. Don't sign it. Ask the sender where it came from."
        )


def require_joinable(file: CoalitionFile, card: Card, now: int) -> RecordSet:
    """Check that a node can join the coalition in `file`, and return the file's verified records.

    All records must pass verification, all members must have signed, and the file must list the node's own keys.

    Raises:
        `ConfigError`: if the node can't join. The message explains why, and who has to do what.
    """
    record_set, status = verify_coalition_file(file)
    if status.epoch is None:
        raise ConfigError(
            f"The first epoch is still missing signatures from {', '.join(status.unsigned)}. Each of these"
            " members must run `comity coalition sign FILE`."
        )
    epoch = status.epoch
    require_epoch_started(epoch.body, epoch.number, now)
    member = epoch.members.get(card.member)
    if member is None:
        raise ConfigError(
            f"{card.member} is not a member in epoch {epoch.number}. {_format_admission_hint(file, card.member)}"
        )
    if card.organization_key not in member.keys:
        raise ConfigError(
            f"This node's organization key doesn't match any key that epoch {epoch.number} lists for"
            f" {card.member}."
        )
    if status.missing:
        raise ConfigError(
            f"The coalition file is missing {', '.join(status.missing)}. Get a newer file from a member."
        )
    certificate = find_node_certificate(file.records, card.node, card.node_key)
    if certificate is None:
        raise ConfigError(
            f"The coalition file has no certificate for the current key of {card.node}. To add one, run:",
            command="comity coalition sign FILE",
        )
    body = decode_body(certificate, NodeCertificate)
    if body.transport_key != card.transport_key:
        raise ConfigError(
            f"The certificate for {card.node} was issued for a different transport key. To add a new"
            " certificate, run:",
            command="comity coalition sign FILE",
        )
    if not body.not_before <= now < body.not_after:
        raise ConfigError(
            f"According to this machine's clock, the certificate for {card.node} has expired or is not yet"
            " valid. Correct the clock, or sign the coalition file again."
        )
    if not any(engine in ENGINES for engine in epoch.body.engines):
        raise ConfigError(
            "The coalition doesn't accept the evaluation engine in this version of Comity. Accepted"
            f" engines: {', '.join(engine.hex()[:16] for engine in epoch.body.engines)}"
        )
    if record_set.get_governance() is None:
        raise ConfigError(
            "The coalition file is missing its taxonomy or policies. Get a newer file from a member."
        )
    return record_set


def _format_admission_hint(file: CoalitionFile, member: str) -> str:
    """Return instructions for how an organization that is not in the latest epoch can become a member."""
    instructions = (
        "An existing member can admit it by running `comity coalition admit CARD`, after which all members"
        " must sign."
    )
    if file.draft is None:
        return instructions
    draft_status = f"A draft of epoch {file.draft.header.number} is awaiting signatures"
    if member not in {entry.id for entry in decode_epoch(file.draft).members}:
        return f"{draft_status}, but doesn't include {member} either. {instructions}"
    unsigned = ", ".join(list_missing_signers(file))
    return (
        f"{draft_status} and will make it a member. These members still need to run `comity coalition sign FILE`:"
        f" {unsigned}"
    )


def require_successor(current_file: CoalitionFile, file: CoalitionFile) -> None:
    """Check that a coalition file extends the epoch chain of the file that the node already has.

    Raises:
        `ConfigError`: if the file belongs to a different coalition, ends at an older epoch, or has a different chain of
            epochs.
    """
    if current_file.coalition != file.coalition:
        raise ConfigError(
            "This node already belongs to a different coalition. Use a separate node directory for this one."
        )
    if len(file.epochs) < len(current_file.epochs):
        raise ConfigError(
            f"The coalition file is out of date. Its latest epoch is {len(file.epochs) - 1}, but this node"
            f" already has epoch {len(current_file.epochs) - 1}. Get a newer file from a member."
        )
    for known, offered in zip(current_file.epochs, file.epochs, strict=False):
        if known.id != offered.id:
            raise ConfigError(
                f"Epoch {known.header.number} in the coalition file differs from epoch {known.header.number}"
                " on this node."
            )
