"""`comity key renew`: gives a node new keys, also after loss or theft, and signs certificate and credentials again.

A node gets new keys when it is restored from a backup, when its key was lost or stolen, and whenever its organization
wants so (docs/recovery.md).

The same function signs records again whose key an epoch has taken from the organization. It signs only those that the
user names: if that key was stolen, the thief may have signed some of them. The node then keeps its key if its
certificate still counts.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Container, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.signing import SigningKey, compute_key_id
from comity.attestation.authority.verification import KeyDirectory, verify_record
from comity.node.client import NodeError, NodeNotRunningError
from comity.node.coalition.cards import Card, read_card, write_card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file
from comity.node.coalition.epoch_signing import (
    add_node_to_members,
    decode_epoch,
    find_node_certificate,
    sign_node_certificate,
)
from comity.node.maintenance.coalition_file_sync import save_coalition
from comity.node.maintenance.disk_revert import record_revert_as_restore
from comity.node.node_dir.keystore import (
    SEED_BYTES,
    create_key,
    get_public_key_path,
    load_key,
    load_public_key,
    load_seed,
    write_public_key_file,
)
from comity.node.node_dir.node_directory import (
    BALLOT_KEY,
    NODE_KEY,
    ORGANIZATION_KEY,
    TRANSPORT_KEY,
    NodeDirectory,
)
from comity.node.node_dir.private_files import write_file
from comity.node.node_dir.signing_devices import KeyReference
from comity.node.signing.context import PREFIX_MIN, SigningContext, now
from comity.node.signing.counterparts import find_revoked_ids, list_coalition_contexts, load_member_records
from comity.node.signing.credentials import generate_sequence_number, sign_record_revocation
from comity.protocol.bodies.governance import Credential, NodeCertificate, PublicKey
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.kinds import list_kinds_with_trait

ALL_RECORDS: Final = "all"
"""A word instead of an id: all records that a dropped key had signed."""


@dataclass(frozen=True, slots=True)
class KeyTheft:
    """Signatures of the node's stolen keys are in doubt from `since` on, in seconds since 1970; 0 if nobody knows."""

    since: int = 0


@dataclass(frozen=True, slots=True)
class KeyRenewal:
    """The records that were signed for new keys, and what is left to do.

    Attributes:
        new_key: whether the node has a new key. It keeps its key if only records of dropped keys were signed again.
        again: records that replace others, beside the certificate.
        void: records that no longer count, because their signer's key was dropped, and that were not signed again.
        revocations: the revocations of the old certificates, and of the credentials that the old keys held.
        running: whether the node runs, with its old keys.
        delegated_anew: subjects whose credentials depend on a replaced one. Their delegators have to sign again.
        automation: id in hex of the credential that replaces the one in the settings; empty if none does.
        unknown: whether the other members cannot know the new transport key. One of them has to join with the home's
            file.
        set_back: whether the node's disk was set back, so that the renewal counts as a restore.
    """

    new_key: bool
    certificate: SignedRecord
    reissued: tuple[SignedRecord, ...]
    void: tuple[SignedRecord, ...]
    revocations: tuple[SignedRecord, ...]
    running: bool
    needs_redelegation: tuple[str, ...]
    automation: str = ""
    is_transport_key_unknown: bool = False
    is_disk_reverted: bool = False


@dataclass(frozen=True, slots=True)
class ActiveRecords:
    """The records of an organization that have neither ended nor been revoked.

    Attributes:
        counting: records that count in the newest epoch.
        void: records of a key that the organization has dropped, if no other record has replaced them.
    """

    valid: list[SignedRecord]
    void: list[SignedRecord]


def renew_node_keys(
    signing: SigningContext,
    organization_key: KeyReference | None,
    *,
    days: int,
    again: Sequence[str] = (),
    theft: KeyTheft | None = None,
) -> KeyRenewal:
    """Give a home's node new keys, in all of its coalitions. The old ones work until its next start.

    With `again`, a node whose certificate counts keeps its keys.
    If a call was interrupted, the next call goes on with the keys that it had made.

    Args:
        organization_key: the organization's key, if the home neither holds nor remembers it.
        days: how long the new certificate holds.
        again: which records of dropped keys to sign again: the beginnings of their ids, or `ALL`.
        taken: given if the old keys were stolen. The transport key is then new, too, and the records that vouch for the
            old keys are revoked as soon as the node starts. The members learn of the new keys from the running node.

    Raises:
        ConfigError: the home belongs to no coalition, the organization's key is not here, or `again` names nothing.
        NodeError: `taken` is given, and the node does not run.
        StoreError: the store cannot be read.
    """
    signing_contexts = list_coalition_contexts(signing)
    signer = signing_contexts[0].load_organization_identity(
        organization_key, signing_contexts[0].read_coalition_id()
    )
    card = read_card(signing.home.card)
    identities = {
        coalition_signing: get_coalition_identity(signer, coalition_signing, organization_key)
        for coalition_signing in signing_contexts
    }
    active = {
        coalition_signing: _classify_active_records(coalition_signing, signer.member)
        for coalition_signing in signing_contexts
    }
    void = [record for records in active.values() for record in records.void]
    selected = _select_by_id_prefix(void, again)
    running = _is_node_running(signing_contexts[0], required=theft is not None)
    keeps_transport_key = theft is None and signing.home.get_key_path(TRANSPORT_KEY).exists()
    valid = {
        h: _find_valid_certificate(h, h.read_coalition_file(), card)
        for h in signing_contexts
        if again and keeps_transport_key
    }
    keeps_keys = bool(valid) and all(valid.values())
    names = () if keeps_keys else (NODE_KEY,) if keeps_transport_key else (NODE_KEY, TRANSPORT_KEY)
    seeds = {name: _load_or_generate_seed(_get_staged_key_path(signing.home, name, theft)) for name in names}
    staged = {name: SigningKey.from_seed(seed) for name, seed in seeds.items()}
    new_card = _build_renewed_card(
        card, staged, signer, signing_contexts[0].read_coalition_file().get_member_keys(signer.member)
    )
    signed: list[_RenewalRecords] = []
    for coalition_signing, identity in identities.items():
        existing_certificate = valid[coalition_signing] if keeps_keys else None
        certificate = existing_certificate or sign_node_certificate(
            identity, new_card, now(), days=days, number=generate_sequence_number()
        )
        own = [record for record in selected if record.header.coalition == identity.coalition]
        records = ActiveRecords(active[coalition_signing].valid, own)
        signed.append(
            _sign_renewal_records(coalition_signing, identity, (card, new_card), certificate, records, theft)
        )
    # Nothing is written before the last signature: the organization's key may be in a device that fails.
    _stage_new_keys(signing.home, seeds, theft)
    for coalition_signing, renewal in zip(identities, signed, strict=True):
        issued = (renewal.certificate, *renewal.reissued.values())
        add_records_to_coalition_file(
            coalition_signing.home,
            coalition_signing.read_coalition_file(),
            new_card,
            (*issued, *renewal.revocations),
        )
        if running:
            _publish_through_node(coalition_signing, issued)
    write_card(signing.home.card, new_card)
    _install_staged_keys(signing.home, names, theft)
    reissued = {old_id: new for renewal in signed for old_id, new in renewal.reissued.items()}
    automation = reissued.get(signing.read_config().automation or b"")
    return KeyRenewal(
        bool(staged),
        signed[0].certificate,
        reissued=tuple(reissued.values()),
        void=tuple(record for record in void if record not in selected),
        revocations=tuple(record for renewal in signed for record in renewal.revocations),
        running=running,
        needs_redelegation=_find_delegated_subjects(
            [r for own in active.values() for r in own.valid], reissued
        ),
        automation=automation.id.hex() if automation is not None else "",
        is_transport_key_unknown=TRANSPORT_KEY in staged and not running,
        is_disk_reverted=record_revert_as_restore(
            signing.home, signing.read_config(), compute_key_id(new_card.node_key)
        ),
    )


@dataclass(frozen=True, slots=True)
class _RenewalRecords:
    """The records for new keys in one coalition. `anew` are by the ids of the records that they replace."""

    certificate: SignedRecord
    reissued: dict[bytes, SignedRecord]
    revocations: tuple[SignedRecord, ...]


def _sign_renewal_records(
    signing: SigningContext,
    identity: SigningIdentity,
    cards: tuple[Card, Card],
    certificate: SignedRecord,
    active: ActiveRecords,
    theft: KeyTheft | None,
) -> _RenewalRecords:
    """Sign one coalition's records for the newer of two cards. All records in `held.void` are signed again."""
    card, new_card = cards
    # A thief of the newest key may have the earlier ones, too: none of them was revoked when it was replaced. An
    # interrupted call may already have written the card, or certified the new key.
    new_node_key = new_card.node_key
    certificates = [
        record
        for record in _list_active_certificates(signing, card)
        if _get_certificate_key(record) != new_node_key
    ]
    old_keys = {
        key for key in (card.node_key, *map(_get_certificate_key, certificates)) if key != new_node_key
    }
    directly_issued = [record for record in active.valid if record.header.authority is None]
    old = [
        *(r for r in directly_issued if _get_credential_key(r) == card.node_key != new_node_key),
        *active.void,
    ]
    reissued = {record.id: reissue_record(identity, record, old_keys, new_node_key) for record in old}
    revocations: tuple[SignedRecord, ...] = ()
    if theft is not None:
        under_old_keys = [r for r in active.valid if _get_credential_key(r) in old_keys]
        revocations = tuple(
            sign_record_revocation(identity, r, "key_stolen", theft.since)
            for r in (*certificates, *under_old_keys)
        )
    return _RenewalRecords(certificate, reissued, revocations)


def _build_renewed_card(
    card: Card,
    staged: Mapping[str, SigningKey],
    identity: SigningIdentity,
    current_keys: Collection[PublicKey],
) -> Card:
    return replace(
        card,
        # An epoch that a ballot chose may have replaced the key on the card.
        organization_key=card.organization_key
        if card.organization_key in current_keys
        else identity.signer.public_key,
        node_key=staged[NODE_KEY].public_key if NODE_KEY in staged else card.node_key,
        transport_key=staged[TRANSPORT_KEY].public_key.value
        if TRANSPORT_KEY in staged
        else card.transport_key,
    )


def get_coalition_identity(
    signer: SigningIdentity, signing: SigningContext, organization_key: KeyReference | None
) -> SigningIdentity:
    """The organization's author for one coalition. Raises: ConfigError: its key does not count there."""
    file = signing.read_coalition_file()
    identity = replace(signer, coalition=file.coalition)
    keys = file.get_member_keys(identity.member)
    if keys and organization_key is None and identity.signer.public_key not in keys:
        # While a key is being replaced, the coalitions of a home have different keys.
        identity = signing.load_organization_identity(None, file.coalition)
    if not keys:
        raise ConfigError(
            f"{identity.member} is not a member in epoch {len(file.epochs) - 1}, so its signatures are not"
            " valid. To rejoin, send this node's card to an existing member and ask them to run:",
            command="comity coalition admit CARD",
        )
    if identity.signer.public_key not in keys:
        raise ConfigError(
            f"The latest epoch of {file.name} doesn't list this key for {identity.member}. Specify the correct"
            " key with --organization-key. If you are replacing the key, first add the new key in every"
            " coalition."
        )
    return identity


def _is_node_running(signing: SigningContext, *, required: bool) -> bool:
    signing.wait_for_node_startup()
    try:
        signing.create_reader_client().get_status()
    except NodeNotRunningError:
        if required:
            raise
        return False
    return True


def _load_or_generate_seed(path: Path) -> bytes:
    """The seed of a new key, or of the one that an interrupted call had made."""
    return load_seed(path) if path.exists() else secrets.token_bytes(SEED_BYTES)


def _stage_new_keys(home: NodeDirectory, seeds: Mapping[str, bytes], theft: KeyTheft | None) -> None:
    """Write new keys beside the old ones."""
    for name, seed in seeds.items():
        path = _get_staged_key_path(home, name, theft)
        if path.exists() and load_seed(path) == seed:
            write_public_key_file(path, SigningKey.from_seed(seed).public_key)
        else:
            create_key(path, seed=seed)


def _get_staged_key_path(home: NodeDirectory, name: str, theft: KeyTheft | None) -> Path:
    """Return the file of a new key before it replaces the old one.

    After a theft it is another file: the thief may also have a key that an earlier renewal had left beside the old one.
    """
    return home.get_key_path(f"{name}.next" if theft is None else f"{name}.after-theft")


def _update_retained_ballot_keys(home: NodeDirectory, theft: KeyTheft | None) -> None:
    """Keep the old key of the node: the newest epoch may name it for ballots, or a draft of the next one.

    After a theft, remove all earlier keys.
    """
    if theft is not None:
        for ballot_key_path in home.list_ballot_key_paths():
            ballot_key_path.unlink()
            get_public_key_path(ballot_key_path).unlink(missing_ok=True)
        return
    old = home.get_key_path(NODE_KEY)
    if old.exists():
        key = load_key(old)
        ballot_key_path = home.get_key_path(f"{BALLOT_KEY}-{key.key_id.hex()[:16]}")
        write_file(ballot_key_path, old.read_bytes())
        write_public_key_file(ballot_key_path, key.public_key)


def _install_staged_keys(home: NodeDirectory, names: Sequence[str], theft: KeyTheft | None) -> None:
    """Replace old keys by the new ones, and remove everything that is left of the old keys."""
    if names:
        _update_retained_ballot_keys(home, theft)
    for name in names:
        new, old = _get_staged_key_path(home, name, theft), home.get_key_path(name)
        # Remove the old companion first: a key can be read without a companion, but not with that of another key.
        get_public_key_path(old).unlink(missing_ok=True)
        new.replace(old)
        get_public_key_path(new).replace(get_public_key_path(old))
        leftover = _get_staged_key_path(home, name, None)
        leftover.unlink(missing_ok=True)
        get_public_key_path(leftover).unlink(missing_ok=True)


def _classify_active_records(signing: SigningContext, member: str) -> ActiveRecords:
    """A record counts if it names an authority, or if a present key of the organization has signed it."""
    file, directory = signing.read_coalition_file(), KeyDirectory()
    for epoch in file.epochs:
        directory.add_member_keys(decode_epoch(epoch).members)
    records = [
        record
        for kind in list_kinds_with_trait("signed_again")
        for record in load_member_records(signing, kind, member)
        if record.header.authority is not None or has_valid_signature(record, directory)
    ]
    revoked = find_revoked_ids(signing, member)
    keys = {compute_key_id(key) for key in file.get_member_keys(member)}
    valid = [r for r in records if r.header.authority is not None or r.header.key in keys]
    # A revoked or ended record still replaces the one before it: ending it was not meant to bring the earlier one back.
    replaced = {getattr(decode_body(record), "previous", None) for record in valid}
    valid_names = {(r.header.kind, r.header.name) for r in valid if r.header.kind != "credential"}
    void = [
        r
        for r in records
        if r not in valid and r.id not in replaced and (r.header.kind, r.header.name) not in valid_names
    ]
    return ActiveRecords(_filter_active_records(valid, revoked), _filter_active_records(void, revoked))


def has_valid_signature(record: SignedRecord, directory: KeyDirectory) -> bool:
    """Whether an organization's key signed a record. The store may come from a backup that somebody else wrote."""
    try:
        verify_record(record, directory)
    except (VerificationError, DecodeError):
        return False
    return True


def _filter_active_records(records: Sequence[SignedRecord], revoked: Container[bytes]) -> list[SignedRecord]:
    newest: dict[tuple[str, str], int] = {}
    for record in records:
        header = record.header
        if header.name:
            newest[header.kind, header.name] = max(newest.get((header.kind, header.name), 0), header.number)
    at = now()
    return [
        record
        for record in records
        if record.id not in revoked
        and getattr(decode_body(record), "not_after", 0) not in range(1, at)
        # All credentials of one subject count. If other records share a name, only the newest counts.
        and (
            record.header.kind == "credential"
            or record.header.number >= newest.get((record.header.kind, record.header.name), 0)
        )
    ]


def _select_by_id_prefix(void: Sequence[SignedRecord], reissue_ids: Sequence[str]) -> list[SignedRecord]:
    """Return the records that the user names, each by the beginning of its id."""
    if ALL_RECORDS in reissue_ids:
        return list(void)
    selected: list[SignedRecord] = []
    for prefix in reissue_ids:
        matches = [record for record in void if record.id.hex().startswith(prefix.lower())]
        if len(matches) != 1 or len(prefix) < PREFIX_MIN:
            raise ConfigError(
                f"The ID prefix {prefix!r:.80} matches {len(matches)} records signed by a removed key. Specify"
                f" at least {PREFIX_MIN} hex digits that match exactly one record, or use `{ALL_RECORDS}`."
            )
        selected += matches
    return selected


def has_dropped_key(home: NodeDirectory) -> bool:
    """Whether the organization's key in the home was in force once, and is so in no coalition any more."""
    path = home.get_key_path(ORGANIZATION_KEY)
    with suppress(ConfigError):
        key, member = load_public_key(get_public_key_path(path)), read_card(home.card).member
        files = [
            read_coalition_file(coalition_home.coalition)
            for coalition_home in home.list_coalitions_including_damaged()
        ]
        was_listed = any(
            key in m.keys for f in files for epoch in f.epochs for m in decode_epoch(epoch).members
        )
        return path.exists() and was_listed and all(key not in file.get_member_keys(member) for file in files)
    return False


def list_active_credentials(signing: SigningContext, member: str) -> list[SignedRecord]:
    """Return an organization's credentials in the home's store that count, and are neither ended nor revoked.

    Raises:
        ConfigError: the home belongs to no coalition.
        StoreError: the store cannot be read.
    """
    return [r for r in _classify_active_records(signing, member).valid if r.header.kind == "credential"]


def _get_credential_key(record: SignedRecord) -> PublicKey | None:
    body = decode_body(record)
    return body.key if isinstance(body, Credential) else None


def reissue_record(
    identity: SigningIdentity, record: SignedRecord, old_keys: Container[PublicKey], new_key: PublicKey
) -> SignedRecord:
    """Sign a record again with the organization's current key. Credentials of the old keys go to `new_key`."""
    body = decode_body(record)
    changes: dict[str, Any] = {"salt": NO_SALT}
    if isinstance(body, Credential):
        changes |= {"previous": record.id, "key": new_key if body.key in old_keys else body.key}
    header = record.header
    return identity.create_record(
        header.kind,
        msgspec.structs.replace(body, **changes),
        now(),
        subject=header.subject,
        name=header.name,
        number=generate_sequence_number() if header.name else 0,
        realm=header.realm,
    )


def _list_active_certificates(signing: SigningContext, card: Card) -> list[SignedRecord]:
    """Return the certificates in force for any key that the card's node has or had, from the file and the store."""
    revoked = find_revoked_ids(signing, card.member)
    in_force: list[SignedRecord] = []
    for record in load_member_records(signing, "node_certificate", card.member):
        body = decode_body(record, NodeCertificate)
        if body.node == card.node and now() < body.not_after and record.id not in revoked:
            in_force.append(record)
    return sorted(in_force, key=lambda record: record.id)


def _find_valid_certificate(signing: SigningContext, file: CoalitionFile, card: Card) -> SignedRecord | None:
    """Return the certificate of the home's present keys, if a present key of the organization has signed it."""
    path = signing.home.get_key_path(NODE_KEY)
    # After an interrupted renewal, the card may name a key that is not in place yet.
    if not path.exists() or load_key(path).public_key != card.node_key:
        return None
    signers = {compute_key_id(key) for key in file.get_member_keys(card.member)}
    valid = [record for record in _list_active_certificates(signing, card) if record.header.key in signers]
    return find_node_certificate(valid, card.node, card.node_key)


def _get_certificate_key(certificate: SignedRecord) -> PublicKey:
    return decode_body(certificate, NodeCertificate).key


def add_records_to_coalition_file(
    home: NodeDirectory, file: CoalitionFile, card: Card, records: Sequence[SignedRecord]
) -> None:
    """Add records to the coalition file. A node reads them from it when it starts."""
    members = add_node_to_members(file.members, card)
    known = {record.id: record for record in (*file.records, *records)}
    save_coalition(home, CoalitionFile(file.name, file.made, members, tuple(known.values()), file.draft))


def _publish_through_node(signing: SigningContext, records: Sequence[SignedRecord]) -> None:
    """Let the running node publish records. It reads those that it does not take now when it starts."""
    client = signing.create_operator_client()
    for record in records:
        with suppress(NodeError):
            client.submit_record(record.to_bytes())


def _find_delegated_subjects(
    active: Sequence[SignedRecord], replaced_ids: Container[bytes | None]
) -> tuple[str, ...]:
    """Return the subjects of credentials that were delegated from a replaced one."""
    delegated = [record for record in active if record.header.authority in replaced_ids]
    return tuple(sorted({body.subject for r in delegated if isinstance(body := decode_body(r), Credential)}))
