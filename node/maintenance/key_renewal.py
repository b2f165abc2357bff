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

ALL: Final = "all"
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
    again: tuple[SignedRecord, ...]
    void: tuple[SignedRecord, ...]
    revocations: tuple[SignedRecord, ...]
    running: bool
    delegated_anew: tuple[str, ...]
    automation: str = ""
    unknown: bool = False
    set_back: bool = False


@dataclass(frozen=True, slots=True)
class ActiveRecords:
    """The records of an organization that have neither ended nor been revoked.

    Attributes:
        counting: records that count in the newest epoch.
        void: records of a key that the organization has dropped, if no other record has replaced them.
    """

    counting: list[SignedRecord]
    void: list[SignedRecord]


def renew_node_keys(
    hand: SigningContext,
    organization_key: KeyReference | None,
    *,
    days: int,
    again: Sequence[str] = (),
    taken: KeyTheft | None = None,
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
    hands = list_coalition_contexts(hand)
    signer = hands[0].load_organization_identity(organization_key, hands[0].read_coalition_id())
    card = read_card(hand.home.card)
    authors = {within: get_coalition_identity(signer, within, organization_key) for within in hands}
    held = {within: _classify_active_records(within, signer.member) for within in hands}
    void = [record for records in held.values() for record in records.void]
    wanted = _select_by_id_prefix(void, again)
    running = _is_node_running(hands[0], needed=taken is not None)
    connected = taken is None and hand.home.get_key_path(TRANSPORT_KEY).exists()
    valid = {
        h: _find_valid_certificate(h, h.read_coalition_file(), card) for h in hands if again and connected
    }
    keeps = bool(valid) and all(valid.values())
    names = () if keeps else (NODE_KEY,) if connected else (NODE_KEY, TRANSPORT_KEY)
    seeds = {name: _load_or_generate_seed(_get_staged_key_path(hand.home, name, taken)) for name in names}
    staged = {name: SigningKey.from_seed(seed) for name, seed in seeds.items()}
    newer = _build_renewed_card(
        card, staged, signer, hands[0].read_coalition_file().get_member_keys(signer.member)
    )
    signed: list[_RenewalRecords] = []
    for within, author in authors.items():
        kept = valid[within] if keeps else None
        certificate = kept or sign_node_certificate(
            author, newer, now(), days=days, number=generate_sequence_number()
        )
        own = [record for record in wanted if record.header.coalition == author.coalition]
        records = ActiveRecords(held[within].counting, own)
        signed.append(_sign_renewal_records(within, author, (card, newer), certificate, records, taken))
    # Nothing is written before the last signature: the organization's key may be in a device that fails.
    _stage_new_keys(hand.home, seeds, taken)
    for within, renewal in zip(authors, signed, strict=True):
        issued = (renewal.certificate, *renewal.anew.values())
        add_records_to_coalition_file(
            within.home, within.read_coalition_file(), newer, (*issued, *renewal.back)
        )
        if running:
            _publish_through_node(within, issued)
    write_card(hand.home.card, newer)
    _install_staged_keys(hand.home, names, taken)
    anew = {was: new for renewal in signed for was, new in renewal.anew.items()}
    automation = anew.get(hand.read_config().automation or b"")
    return KeyRenewal(
        bool(staged),
        signed[0].certificate,
        again=tuple(anew.values()),
        void=tuple(record for record in void if record not in wanted),
        revocations=tuple(record for renewal in signed for record in renewal.back),
        running=running,
        delegated_anew=_find_delegated_subjects([r for own in held.values() for r in own.counting], anew),
        automation=automation.id.hex() if automation is not None else "",
        unknown=TRANSPORT_KEY in staged and not running,
        set_back=record_revert_as_restore(hand.home, hand.read_config(), compute_key_id(newer.node_key)),
    )


@dataclass(frozen=True, slots=True)
class _RenewalRecords:
    """The records for new keys in one coalition. `anew` are by the ids of the records that they replace."""

    certificate: SignedRecord
    anew: dict[bytes, SignedRecord]
    back: tuple[SignedRecord, ...]


def _sign_renewal_records(
    hand: SigningContext,
    author: SigningIdentity,
    cards: tuple[Card, Card],
    certificate: SignedRecord,
    held: ActiveRecords,
    taken: KeyTheft | None,
) -> _RenewalRecords:
    """Sign one coalition's records for the newer of two cards. All records in `held.void` are signed again."""
    card, newer = cards
    # A thief of the newest key may have the earlier ones, too: none of them was revoked when it was replaced. An
    # interrupted call may already have written the card, or certified the new key.
    fresh = newer.node_key
    certificates = [
        record for record in _list_active_certificates(hand, card) if _get_certificate_key(record) != fresh
    ]
    had = {key for key in (card.node_key, *map(_get_certificate_key, certificates)) if key != fresh}
    rooted = [record for record in held.counting if record.header.authority is None]
    old = [*(r for r in rooted if _get_credential_key(r) == card.node_key != fresh), *held.void]
    anew = {record.id: reissue_record(author, record, had, fresh) for record in old}
    back: tuple[SignedRecord, ...] = ()
    if taken is not None:
        under_old_keys = [r for r in held.counting if _get_credential_key(r) in had]
        back = tuple(
            sign_record_revocation(author, r, "key_stolen", taken.since)
            for r in (*certificates, *under_old_keys)
        )
    return _RenewalRecords(certificate, anew, back)


def _build_renewed_card(
    card: Card, staged: Mapping[str, SigningKey], author: SigningIdentity, present: Collection[PublicKey]
) -> Card:
    return replace(
        card,
        # An epoch that a ballot chose may have replaced the key on the card.
        organization_key=card.organization_key
        if card.organization_key in present
        else author.signer.public_key,
        node_key=staged[NODE_KEY].public_key if NODE_KEY in staged else card.node_key,
        transport_key=staged[TRANSPORT_KEY].public_key.value
        if TRANSPORT_KEY in staged
        else card.transport_key,
    )


def get_coalition_identity(
    signer: SigningIdentity, hand: SigningContext, named: KeyReference | None
) -> SigningIdentity:
    """The organization's author for one coalition. Raises: ConfigError: its key does not count there."""
    file = hand.read_coalition_file()
    author = replace(signer, coalition=file.coalition)
    keys = file.get_member_keys(author.member)
    if keys and named is None and author.signer.public_key not in keys:
        # While a key is being replaced, the coalitions of a home have different keys.
        author = hand.load_organization_identity(None, file.coalition)
    if not keys:
        raise ConfigError(
            f"{author.member} is not a member in epoch {len(file.epochs) - 1}, so its signatures are not"
            " valid. To rejoin, send this node's card to an existing member and ask them to run:",
            command="comity coalition admit CARD",
        )
    if author.signer.public_key not in keys:
        raise ConfigError(
            f"The latest epoch of {file.name} doesn't list this key for {author.member}. Specify the correct"
            " key with --organization-key. If you are replacing the key, first add the new key in every"
            " coalition."
        )
    return author


def _is_node_running(hand: SigningContext, *, needed: bool) -> bool:
    hand.wait_for_node_startup()
    try:
        hand.create_reader_client().get_status()
    except NodeNotRunningError:
        if needed:
            raise
        return False
    return True


def _load_or_generate_seed(path: Path) -> bytes:
    """The seed of a new key, or of the one that an interrupted call had made."""
    return load_seed(path) if path.exists() else secrets.token_bytes(SEED_BYTES)


def _stage_new_keys(home: NodeDirectory, seeds: Mapping[str, bytes], taken: KeyTheft | None) -> None:
    """Write new keys beside the old ones."""
    for name, seed in seeds.items():
        path = _get_staged_key_path(home, name, taken)
        if path.exists() and load_seed(path) == seed:
            write_public_key_file(path, SigningKey.from_seed(seed).public_key)
        else:
            create_key(path, seed=seed)


def _get_staged_key_path(home: NodeDirectory, name: str, taken: KeyTheft | None) -> Path:
    """Return the file of a new key before it replaces the old one.

    After a theft it is another file: the thief may also have a key that an earlier renewal had left beside the old one.
    """
    return home.get_key_path(f"{name}.next" if taken is None else f"{name}.after-theft")


def _update_retained_ballot_keys(home: NodeDirectory, taken: KeyTheft | None) -> None:
    """Keep the old key of the node: the newest epoch may name it for ballots, or a draft of the next one.

    After a theft, remove all earlier keys.
    """
    if taken is not None:
        for kept in home.list_ballot_key_paths():
            kept.unlink()
            get_public_key_path(kept).unlink(missing_ok=True)
        return
    old = home.get_key_path(NODE_KEY)
    if old.exists():
        key = load_key(old)
        kept = home.get_key_path(f"{BALLOT_KEY}-{key.key_id.hex()[:16]}")
        write_file(kept, old.read_bytes())
        write_public_key_file(kept, key.public_key)


def _install_staged_keys(home: NodeDirectory, names: Sequence[str], taken: KeyTheft | None) -> None:
    """Replace old keys by the new ones, and remove everything that is left of the old keys."""
    if names:
        _update_retained_ballot_keys(home, taken)
    for name in names:
        new, old = _get_staged_key_path(home, name, taken), home.get_key_path(name)
        # Remove the old companion first: a key can be read without a companion, but not with that of another key.
        get_public_key_path(old).unlink(missing_ok=True)
        new.replace(old)
        get_public_key_path(new).replace(get_public_key_path(old))
        left = _get_staged_key_path(home, name, None)
        left.unlink(missing_ok=True)
        get_public_key_path(left).unlink(missing_ok=True)


def _classify_active_records(hand: SigningContext, member: str) -> ActiveRecords:
    """A record counts if it names an authority, or if a present key of the organization has signed it."""
    file, directory = hand.read_coalition_file(), KeyDirectory()
    for epoch in file.epochs:
        directory.add_member_keys(decode_epoch(epoch).members)
    records = [
        record
        for kind in list_kinds_with_trait("signed_again")
        for record in load_member_records(hand, kind, member)
        if record.header.authority is not None or has_valid_signature(record, directory)
    ]
    revoked = find_revoked_ids(hand, member)
    keys = {compute_key_id(key) for key in file.get_member_keys(member)}
    counting = [r for r in records if r.header.authority is not None or r.header.key in keys]
    # A revoked or ended record still replaces the one before it: ending it was not meant to bring the earlier one back.
    replaced = {getattr(decode_body(record), "previous", None) for record in counting}
    named = {(r.header.kind, r.header.name) for r in counting if r.header.kind != "credential"}
    void = [
        r
        for r in records
        if r not in counting and r.id not in replaced and (r.header.kind, r.header.name) not in named
    ]
    return ActiveRecords(_filter_active_records(counting, revoked), _filter_active_records(void, revoked))


def has_valid_signature(record: SignedRecord, directory: KeyDirectory) -> bool:
    """Whether an organization's key signed a record. The store may come from a backup that somebody else wrote."""
    try:
        verify_record(record, directory)
    except (VerificationError, DecodeError):
        return False
    return True


def _filter_active_records(records: Sequence[SignedRecord], back: Container[bytes]) -> list[SignedRecord]:
    newest: dict[tuple[str, str], int] = {}
    for record in records:
        header = record.header
        if header.name:
            newest[header.kind, header.name] = max(newest.get((header.kind, header.name), 0), header.number)
    at = now()
    return [
        record
        for record in records
        if record.id not in back
        and getattr(decode_body(record), "not_after", 0) not in range(1, at)
        # All credentials of one subject count. If other records share a name, only the newest counts.
        and (
            record.header.kind == "credential"
            or record.header.number >= newest.get((record.header.kind, record.header.name), 0)
        )
    ]


def _select_by_id_prefix(void: Sequence[SignedRecord], again: Sequence[str]) -> list[SignedRecord]:
    """Return the records that the user names, each by the beginning of its id."""
    if ALL in again:
        return list(void)
    wanted: list[SignedRecord] = []
    for word in again:
        matches = [record for record in void if record.id.hex().startswith(word.lower())]
        if len(matches) != 1 or len(word) < PREFIX_MIN:
            raise ConfigError(
                f"The ID prefix {word!r:.80} matches {len(matches)} records signed by a removed key. Specify"
                f" at least {PREFIX_MIN} hex digits that match exactly one record, or use `{ALL}`."
            )
        wanted += matches
    return wanted


def has_dropped_key(home: NodeDirectory) -> bool:
    """Whether the organization's key in the home was in force once, and is so in no coalition any more."""
    path = home.get_key_path(ORGANIZATION_KEY)
    with suppress(ConfigError):
        key, member = load_public_key(get_public_key_path(path)), read_card(home.card).member
        files = [read_coalition_file(place.coalition) for place in home.list_coalitions_including_damaged()]
        had = any(key in m.keys for f in files for epoch in f.epochs for m in decode_epoch(epoch).members)
        return path.exists() and had and all(key not in file.get_member_keys(member) for file in files)
    return False


def list_active_credentials(hand: SigningContext, member: str) -> list[SignedRecord]:
    """Return an organization's credentials in the home's store that count, and are neither ended nor revoked.

    Raises:
        ConfigError: the home belongs to no coalition.
        StoreError: the store cannot be read.
    """
    return [r for r in _classify_active_records(hand, member).counting if r.header.kind == "credential"]


def _get_credential_key(record: SignedRecord) -> PublicKey | None:
    body = decode_body(record)
    return body.key if isinstance(body, Credential) else None


def reissue_record(
    author: SigningIdentity, record: SignedRecord, old_keys: Container[PublicKey], new_key: PublicKey
) -> SignedRecord:
    """Sign a record again with the organization's current key. Credentials of the old keys go to `new_key`."""
    body = decode_body(record)
    changes: dict[str, Any] = {"salt": NO_SALT}
    if isinstance(body, Credential):
        changes |= {"previous": record.id, "key": new_key if body.key in old_keys else body.key}
    header = record.header
    return author.create_record(
        header.kind,
        msgspec.structs.replace(body, **changes),
        now(),
        subject=header.subject,
        name=header.name,
        number=generate_sequence_number() if header.name else 0,
        realm=header.realm,
    )


def _list_active_certificates(hand: SigningContext, card: Card) -> list[SignedRecord]:
    """Return the certificates in force for any key that the card's node has or had, from the file and the store."""
    revoked = find_revoked_ids(hand, card.member)
    in_force: list[SignedRecord] = []
    for record in load_member_records(hand, "node_certificate", card.member):
        body = decode_body(record, NodeCertificate)
        if body.node == card.node and now() < body.not_after and record.id not in revoked:
            in_force.append(record)
    return sorted(in_force, key=lambda record: record.id)


def _find_valid_certificate(hand: SigningContext, file: CoalitionFile, card: Card) -> SignedRecord | None:
    """Return the certificate of the home's present keys, if a present key of the organization has signed it."""
    path = hand.home.get_key_path(NODE_KEY)
    # After an interrupted renewal, the card may name a key that is not in place yet.
    if not path.exists() or load_key(path).public_key != card.node_key:
        return None
    signers = {compute_key_id(key) for key in file.get_member_keys(card.member)}
    counting = [record for record in _list_active_certificates(hand, card) if record.header.key in signers]
    return find_node_certificate(counting, card.node, card.node_key)


def _get_certificate_key(certificate: SignedRecord) -> PublicKey:
    return decode_body(certificate, NodeCertificate).key


def add_records_to_coalition_file(
    home: NodeDirectory, file: CoalitionFile, card: Card, records: Sequence[SignedRecord]
) -> None:
    """Add records to the coalition file. A node reads them from it when it starts."""
    members = add_node_to_members(file.members, card)
    known = {record.id: record for record in (*file.records, *records)}
    save_coalition(home, CoalitionFile(file.name, file.made, members, tuple(known.values()), file.draft))


def _publish_through_node(hand: SigningContext, records: Sequence[SignedRecord]) -> None:
    """Let the running node publish records. It reads those that it does not take now when it starts."""
    client = hand.create_operator_client()
    for record in records:
        with suppress(NodeError):
            client.submit_record(record.to_bytes())


def _find_delegated_subjects(held: Sequence[SignedRecord], above: Container[bytes | None]) -> tuple[str, ...]:
    """Return the subjects of credentials that were delegated from a replaced one."""
    below = [record for record in held if record.header.authority in above]
    return tuple(sorted({body.subject for r in below if isinstance(body := decode_body(r), Credential)}))
