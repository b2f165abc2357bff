"""Implements `comity key renew`, which gives a node new keys and reissues its certificate and credentials.

A node gets new keys when it is restored from a backup, when its key is lost or stolen, and whenever its organization
chooses to rotate them (see docs/recovery.md).

The command has a second use. When an epoch removes an organization key, the records signed with that key become
invalid, and `renew_node_keys` can sign them again with a current key. The user must select the records, because a thief
may have signed some of them. Signing records again doesn't replace the node's own key, as long as the node's
certificate is still valid.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.signing import SigningKey, compute_key_id
from comity.attestation.authority.verification import KeyDirectory, verify_record
from comity.node.client import NodeError, NodeNotRunningError
from comity.node.client.workload_schemas import parse_workload_name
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
from comity.node.node_dir.expiry_dismissals import read_expiry_dismissals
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
from comity.node.node_dir.worker_tokens import list_trusted_workloads
from comity.node.signing.context import PREFIX_MIN, SigningContext, now
from comity.node.signing.counterparts import (
    find_revoked_ids,
    list_coalition_contexts,
    load_member_records,
    load_workload_credentials,
)
from comity.node.signing.credentials import generate_sequence_number, sign_record_revocation
from comity.protocol.bodies.governance import Credential, NodeCertificate, PublicKey
from comity.protocol.errors import ConfigError, DecodeError, VerificationError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.kinds import list_kinds_with_trait

ALL_RECORDS: Final = "all"
"""A keyword, accepted in place of a record ID, that selects all records signed by a removed key."""


@dataclass(frozen=True, slots=True)
class KeyTheft:
    """A report that the node's keys were stolen.

    Their signatures are suspect from `since` onward, which is a Unix timestamp, or 0 if the time is unknown.
    """

    since: int = 0


@dataclass(frozen=True, slots=True)
class KeyRenewal:
    """The records that a key renewal signed, and what remains to be done.

    Attributes:
        new_key: Whether the node got a new key. This is false if the renewal only replaced records that were signed
            with a removed organization key.
        reissued: The newly signed replacements for older records, not including the node's certificate.
        void: The records that are no longer valid, because they were signed with a removed organization key and weren't
            reissued.
        revocations: The revocations of the old certificates and of the old keys' credentials.
        running: Whether the node is still running with its old keys.
        needs_redelegation: The holders whose credentials were delegated from a credential that has now been replaced.
            Each of them needs a new delegation.
        automation: The hex ID of the replacement for the node's default credential, or an empty string.
        is_transport_key_unknown: Whether the other members have no way to learn the node's new key for network
            connections. If so, one member must run `comity coalition join` with this node's `coalition.toml`.
        is_disk_reverted: Whether the node's disk was reverted to an earlier state. If so, the renewal counts as a
            restore from backup.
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
    """An organization's records that have neither expired nor been revoked.

    Attributes:
        valid: The records that are valid in the latest epoch.
        void: The records that are invalid because the organization key that signed them was removed from the coalition.
            Records that already have a replacement are omitted.
    """

    valid: list[SignedRecord]
    void: list[SignedRecord]


def renew_node_keys(
    signing: SigningContext,
    organization_key: KeyReference | None,
    *,
    days: int,
    reissue_ids: Sequence[str] = (),
    theft: KeyTheft | None = None,
) -> KeyRenewal:
    """Give a node new keys in all of its coalitions. The old keys keep working until the node restarts.

    If an earlier call was interrupted, the keys that the earlier call generated are reused.

    Args:
        organization_key: The organization key. Needed only if the node directory has neither the key nor the address of
            a device that stores it.
        days: How long the new certificate is valid.
        reissue_ids: Records to sign again because the organization key that signed them was removed. Each entry is an
            ID prefix or `ALL_RECORDS`. If this is given and the node's certificate is still valid, the node keeps its
            keys.
        theft: Pass this if the old keys were stolen. The key for network connections is then replaced too, and the
            records that certify the old keys are revoked as soon as the node starts. The node must be running, so that
            it can send the new keys to the members.

    Raises:
        `ConfigError`: if the node belongs to no coalition, the organization key is unavailable, or an entry in
            `reissue_ids` doesn't identify exactly one record.
        `NodeError`: if `theft` is given and the node isn't running.
        `StoreError`: if the store can't be read.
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
    selected = _select_by_id_prefix(void, reissue_ids)
    running = _is_node_running(signing_contexts[0], required=theft is not None)
    keeps_transport_key = theft is None and signing.home.get_key_path(TRANSPORT_KEY).exists()
    valid = {
        h: _find_valid_certificate(h, h.read_coalition_file(), card)
        for h in signing_contexts
        if reissue_ids and keeps_transport_key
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
    # Write nothing until everything is signed, because the organization key may be on a device that fails.
    renewals = zip(identities, signed, strict=True)
    _save_renewal(signing.home, renewals, new_card, seeds, theft, running=running)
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


def _save_renewal(
    home: NodeDirectory,
    renewals: Iterable[tuple[SigningContext, _RenewalRecords]],
    new_card: Card,
    seeds: Mapping[str, bytes],
    theft: KeyTheft | None,
    *,
    running: bool,
) -> None:
    """Stage the new keys, save and publish each coalition's records, and then install the new card and keys."""
    _stage_new_keys(home, seeds, theft)
    for coalition_signing, renewal in renewals:
        issued = (renewal.certificate, *renewal.reissued.values())
        add_records_to_coalition_file(
            coalition_signing.home,
            coalition_signing.read_coalition_file(),
            new_card,
            (*issued, *renewal.revocations),
        )
        if running:
            _publish_through_node(coalition_signing, issued)
    write_card(home.card, new_card)
    _install_staged_keys(home, tuple(seeds), theft)


@dataclass(frozen=True, slots=True)
class _RenewalRecords:
    """The records signed for a node's new keys in one coalition.

    `reissued` is keyed by the ID of the record that each new record replaces.
    """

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
    """Sign the records that one coalition needs when a node switches to new keys.

    Args:
        cards: The node's old and new cards, which list its public keys.
        active: The organization's unexpired records. `active.void` lists those that were signed with an organization
            key that has since been removed. All records in that list are signed again.
    """
    card, new_card = cards
    # Whoever stole the newest key may also have the earlier keys, which weren't revoked when they were replaced. An
    # interrupted call may already have written the card or certified the new key.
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
    unused = _find_unused_workload_credentials(signing, card.member, {card.node_key, *old_keys})
    reissued = {r.id: reissue_record(identity, r, old_keys, new_node_key) for r in old if r.id not in unused}
    revocations: tuple[SignedRecord, ...] = ()
    if theft is not None:
        under_old_keys = [r for r in active.valid if _get_credential_key(r) in old_keys]
        revocations = tuple(
            sign_record_revocation(identity, r, "key_stolen", theft.since)
            for r in (*certificates, *under_old_keys)
        )
    return _RenewalRecords(certificate, reissued, revocations)


def _find_unused_workload_credentials(
    signing: SigningContext, member: str, node_keys: Container[PublicKey]
) -> set[bytes]:
    """Return the IDs of the workloads' earlier credentials, and of those that `comity worker revoke` retired.

    A reissued credential would become its workload's newest, and so the one that the node uses.
    """
    trusted = {worker.name for worker in list_trusted_workloads(signing.home)}
    dismissed = read_expiry_dismissals(signing.home)
    unused = set[bytes]()
    for name, records in load_workload_credentials(signing, member, node_keys).items():
        is_retired = name not in trusted and records[-1].id.hex() in dismissed
        unused.update(record.id for record in (records if is_retired else records[:-1]))
    return unused


def _build_renewed_card(
    card: Card,
    staged: Mapping[str, SigningKey],
    identity: SigningIdentity,
    current_keys: Collection[PublicKey],
) -> Card:
    return replace(
        card,
        # An epoch chosen by ballot may have replaced the key on the card.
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
    """Return the organization's signing identity for one coalition.

    Raises:
        `ConfigError`: if the organization's key isn't valid in that coalition.
    """
    file = signing.read_coalition_file()
    identity = replace(signer, coalition=file.coalition)
    keys = file.get_member_keys(identity.member)
    if keys and organization_key is None and identity.signer.public_key not in keys:
        # While an organization key is being replaced, the node's coalitions may list different keys.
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
    """Return the key seed that an interrupted renewal left at `path`, or generate a new one."""
    return load_seed(path) if path.exists() else secrets.token_bytes(SEED_BYTES)


def _stage_new_keys(home: NodeDirectory, seeds: Mapping[str, bytes], theft: KeyTheft | None) -> None:
    """Write the new keys next to the old ones, without replacing them yet."""
    for name, seed in seeds.items():
        path = _get_staged_key_path(home, name, theft)
        if path.exists() and load_seed(path) == seed:
            write_public_key_file(path, SigningKey.from_seed(seed).public_key)
        else:
            create_key(path, seed=seed)


def _get_staged_key_path(home: NodeDirectory, name: str, theft: KeyTheft | None) -> Path:
    """Return the temporary path at which a new key is stored until it replaces the old key.

    A renewal after a key theft uses a separate path. This keeps it from reusing a key left by an earlier renewal, which
    the thief may also have.
    """
    return home.get_key_path(f"{name}.next" if theft is None else f"{name}.after-theft")


def _update_retained_ballot_keys(home: NodeDirectory, theft: KeyTheft | None) -> None:
    """Keep a copy of the node's old key, so that the node can still vote on configuration changes (ballots).

    The latest epoch, or a draft of the next one, may still list the old key as the one that casts those votes. If the
    node's keys were stolen, the function instead deletes every old key that was kept for voting.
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
    """Replace the old keys with the staged keys, and remove any leftover key files."""
    if names:
        _update_retained_ballot_keys(home, theft)
    for name in names:
        new = _get_staged_key_path(home, name, theft)
        old = home.get_key_path(name)
        # Remove the old public key file first. A key can be loaded without its public key file, but not with another
        # key's.
        get_public_key_path(old).unlink(missing_ok=True)
        new.replace(old)
        get_public_key_path(new).replace(get_public_key_path(old))
        leftover = _get_staged_key_path(home, name, None)
        leftover.unlink(missing_ok=True)
        get_public_key_path(leftover).unlink(missing_ok=True)


def _classify_active_records(signing: SigningContext, member: str) -> ActiveRecords:
    """Split an organization's unexpired, unrevoked records by whether their signing key is still accepted.

    The result has two groups:

    - `valid`: Records signed with one of the organization's current keys, or with a key that a credential or
      certificate authorizes.
    - `void`: Records signed with an organization key that has since been removed.
    """
    file = signing.read_coalition_file()
    directory = KeyDirectory()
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
    # A revoked or expired record still supersedes its predecessor. Revoking it wasn't meant to reinstate the earlier
    # record.
    successors = (*valid, *(record for record in records if parse_workload_name(record.header.name)))
    replaced = {getattr(decode_body(record), "previous", None) for record in successors}
    valid_names = {(r.header.kind, r.header.name) for r in valid if r.header.kind != "credential"}
    void = [
        r
        for r in records
        if r not in valid and r.id not in replaced and (r.header.kind, r.header.name) not in valid_names
    ]
    return ActiveRecords(_filter_active_records(valid, revoked), _filter_active_records(void, revoked))


def has_valid_signature(record: SignedRecord, directory: KeyDirectory) -> bool:
    """Check that a record has a valid signature from one of the organization keys in a lookup table (`directory`).

    Even records from the node's own store need this check, because the store may have been restored from a backup that
    someone else created.
    """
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
        # All of a subject's credentials are valid. For other kinds, only the newest record with each name is valid.
        and (
            record.header.kind == "credential"
            or record.header.number >= newest.get((record.header.kind, record.header.name), 0)
        )
    ]


def _select_by_id_prefix(void: Sequence[SignedRecord], reissue_ids: Sequence[str]) -> list[SignedRecord]:
    """Return the records that the user selected by ID prefix, out of those signed by a removed organization key."""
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
    """Check whether the organization key in the node directory was once valid, but no coalition lists it anymore."""
    path = home.get_key_path(ORGANIZATION_KEY)
    with suppress(ConfigError):
        key = load_public_key(get_public_key_path(path))
        member = read_card(home.card).member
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
    """Return an organization's valid credentials from the node's store, excluding expired and revoked ones.

    Raises:
        `ConfigError`: if the node belongs to no coalition.
        `StoreError`: if the store can't be read.
    """
    return [r for r in _classify_active_records(signing, member).valid if r.header.kind == "credential"]


def _get_credential_key(record: SignedRecord) -> PublicKey | None:
    body = decode_body(record)
    return body.key if isinstance(body, Credential) else None


def reissue_record(
    identity: SigningIdentity, record: SignedRecord, old_keys: Container[PublicKey], new_key: PublicKey
) -> SignedRecord:
    """Sign a copy of a record with the organization's current key.

    The record may be a credential whose holder is this node. If that credential names one of the node's replaced keys
    (`old_keys`), the copy names the node's new key (`new_key`) instead.
    """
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
    """Return the unexpired, unrevoked certificates for all current and former keys of the card's node.

    Both the coalition file and the store are searched.
    """
    revoked = find_revoked_ids(signing, card.member)
    in_force: list[SignedRecord] = []
    for record in load_member_records(signing, "node_certificate", card.member):
        body = decode_body(record, NodeCertificate)
        if body.node == card.node and now() < body.not_after and record.id not in revoked:
            in_force.append(record)
    return sorted(in_force, key=lambda record: record.id)


def _find_valid_certificate(signing: SigningContext, file: CoalitionFile, card: Card) -> SignedRecord | None:
    """Return the certificate for the node's current key, if a current organization key signed it."""
    path = signing.home.get_key_path(NODE_KEY)
    # After an interrupted renewal, the card may list a key that hasn't been installed yet.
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
    """Add records to the coalition file, from which the node loads them at startup."""
    members = add_node_to_members(file.members, card)
    known = {record.id: record for record in (*file.records, *records)}
    save_coalition(home, CoalitionFile(file.name, file.made, members, tuple(known.values()), file.draft))


def _publish_through_node(signing: SigningContext, records: Sequence[SignedRecord]) -> None:
    """Submit records to the running node for publication.

    Errors are ignored, because the node loads any rejected records from the coalition file when it next starts.
    """
    client = signing.create_operator_client()
    for record in records:
        with suppress(NodeError):
            client.submit_record(record.to_bytes())


def _find_delegated_subjects(
    active: Sequence[SignedRecord], replaced_ids: Container[bytes | None]
) -> tuple[str, ...]:
    """Return the holders of the credentials that were delegated from a replaced credential."""
    delegated = [record for record in active if record.header.authority in replaced_ids]
    return tuple(sorted({body.subject for r in delegated if isinstance(body := decode_body(r), Credential)}))
