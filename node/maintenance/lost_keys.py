"""Implements `comity key lost` and `comity key stolen` for the key of a person, agent, or code location.

All of the old key's credentials are revoked, and a new key can be given the same authority.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from comity.node.maintenance.key_renewal import list_active_credentials, reissue_record
from comity.node.node_dir.keystore import load_holder_key
from comity.node.node_dir.signing_devices import KeyReference
from comity.node.signing.context import SigningContext, decode_credential_body, qualify_subject
from comity.node.signing.counterparts import list_coalition_contexts
from comity.node.signing.credentials import sign_record_revocation
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.envelope import SignedRecord


@dataclass(frozen=True, slots=True)
class KeyReplacement:
    """The records that were signed to replace a lost or stolen key.

    Attributes:
        revoked: Each revoked credential, paired with its revocation.
        issued: The replacement credentials that were issued to the new key.
        to_delegate: The credential holders who had delegated their authority to the lost key. Only they can delegate it
            to the new key, because that requires their own signatures.
    """

    revoked: tuple[tuple[SignedRecord, SignedRecord], ...]
    issued: tuple[SignedRecord, ...]
    to_delegate: tuple[str, ...]


def replace_key(
    signing: SigningContext,
    holder: str,
    new_key_path: Path | None,
    organization_key: KeyReference | None,
    *,
    reason: str,
    since: int = 0,
) -> KeyReplacement:
    """Sign the records that replace a lost key in all of the node's coalitions, without publishing them.

    Args:
        holder: The credential subject, or the path of the lost key's public key file.
        new_key_path: The public key that receives the same authority.
        reason: Either `key_lost` or `key_stolen`.
        since: The Unix timestamp from which the key's signatures are suspect, or 0 if unknown.

    Raises:
        `ConfigError`: if none of the organization's active credentials has this holder, the new key is the lost key, or
            the organization key is unavailable.
    """
    identity = signing.load_organization_identity(organization_key, None)
    credentials = [
        record
        for coalition_signing in list_coalition_contexts(signing)
        for record in list_active_credentials(coalition_signing, identity.member)
    ]
    lost = _find_holder_credentials(credentials, identity.member, holder)
    if not lost:
        subjects = sorted({decode_credential_body(r).subject for r in credentials})
        raise ConfigError(
            f"No active credential of {identity.member} matches {holder}. Current credential holders:"
            f" {', '.join(subjects) or 'none'}"
        )
    key = load_holder_key(new_key_path) if new_key_path is not None else None
    old_keys = [decode_credential_body(record).key for record in lost]
    if key in old_keys:
        raise ConfigError(
            f"{new_key_path} is the key that you are replacing. To create a new key, run:",
            command="comity key new FILE",
        )
    subject_by_id = {record.id: decode_credential_body(record).subject for record in credentials}
    directly_issued = [record for record in lost if record.header.authority is None]
    delegators = {
        subject_by_id.get(r.header.authority or b"", "its delegator")
        for r in lost
        if r not in directly_issued
    }
    identities = {record.id: replace(identity, coalition=record.header.coalition) for record in lost}
    return KeyReplacement(
        revoked=tuple((r, sign_record_revocation(identities[r.id], r, reason, since)) for r in lost),
        issued=tuple(reissue_record(identities[r.id], r, old_keys, key) for r in directly_issued)
        if key
        else (),
        to_delegate=tuple(sorted(delegators)),
    )


def _find_holder_credentials(
    credentials: Sequence[SignedRecord], member: str, holder: str
) -> list[SignedRecord]:
    path = Path(holder)
    if path.suffix == ".json" or path.is_file():
        key = load_holder_key(path)
        return [record for record in credentials if decode_credential_body(record).key == key]
    subject = qualify_subject(member, holder)
    # Anyone who finds or steals a key can use all of its credentials, including those issued for another subject.
    keys = [
        decode_credential_body(record).key
        for record in credentials
        if decode_credential_body(record).subject == subject
    ]
    return [record for record in credentials if decode_credential_body(record).key in keys]
