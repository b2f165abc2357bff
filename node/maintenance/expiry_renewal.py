"""Implements `comity renew`, which reissues expiring records on the same terms and sends them to the node.

The running node only reports what is expiring, and the command does the signing. A record that a person signed can be
renewed only with the same personal key. A record that the organization signed can be renewed only if its signing key is
still one of the organization's keys.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.attestation.authority.credentials import find_widened_field
from comity.attestation.authority.signing import compute_key_id
from comity.attestation.authority.verification import KeyDirectory, verify_record
from comity.node.client import pool_client
from comity.node.client.expiry_schemas import ExpiringItem
from comity.node.client.workload_schemas import parse_workload_name
from comity.node.clock import DAY_S, HOUR_S
from comity.node.coalition.cards import read_card
from comity.node.coalition.epoch_signing import decode_epoch, sign_node_certificate
from comity.node.maintenance.key_renewal import add_records_to_coalition_file, has_valid_signature
from comity.node.node_dir import worker_tokens
from comity.node.signing.context import (
    CLOCK_SKEW_S,
    SigningContext,
    decode_credential_body,
    decode_expected_body,
    now,
    parse_signed_record,
)
from comity.node.signing.counterparts import find_revoked_ids, load_member_records, load_workload_credentials
from comity.node.signing.credentials import generate_sequence_number
from comity.protocol.bodies.governance import Credential, NodeCertificate, OwnerPolicy
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord


def compute_next_expiry(item: ExpiringItem) -> int:
    """Return the expiry time for a renewal that starts now and lasts as many days as the original."""
    lifetime = item.ends - item.began
    return now() + (round(lifetime / DAY_S) * DAY_S or lifetime)


def sign_renewals(
    signing: SigningContext, identity: SigningIdentity, items: Sequence[ExpiringItem]
) -> list[tuple[ExpiringItem, SignedRecord, int]]:
    """Sign renewals of the organization's expiring records in one coalition.

    Return each expiring item with its replacement record and its new expiry time.

    Raises:
        `ConfigError`: if the organization didn't sign one of the records, or has revoked it.
    """
    signed: list[tuple[ExpiringItem, SignedRecord, int]] = []
    certificates = load_member_records(signing, "node_certificate", identity.member)
    node_key = read_card(signing.home.card).node_key
    consents = [e for e in items if e.kind == "consent"]
    for item in sorted(items, key=lambda item: item.kind != "certificate"):
        if item.kind == "consent":
            continue
        record, expires_at = _decode_own_record(signing, item), compute_next_expiry(item)
        body: Any = decode_body(record)
        if item.is_default and getattr(body, "key", None) != node_key:
            raise ConfigError(
                f"Can't renew {item.what}, because it was not issued for this node's current key. Restart"
                " the node and try again."
            )
        if workload := parse_workload_name(record.header.name):
            credentials = load_workload_credentials(signing, identity.member, {node_key})
            if credentials.get(workload, [record])[-1].id != record.id:
                raise ConfigError(f"The workload {workload} has been updated in the meantime. Try again.")
        if item.is_default and item.kind == "certificate":
            number = 1 + max(other.header.number for other in (record, *certificates))
            days = round((expires_at - now()) / DAY_S)
            certificates.append(
                sign_node_certificate(identity, read_card(signing.home.card), now(), days=days, number=number)
            )
            signed.append((item, certificates[-1], decode_body(certificates[-1], NodeCertificate).not_after))
            continue
        if item.is_default:
            expires_at = _find_matching_certificate_expiry(item, certificates, body) or expires_at
        signed.append((item, _sign_successor(identity, record, expires_at), expires_at))
    if consents:
        policy, expiry_times = _sign_extended_consents(
            identity, _decode_own_record(signing, consents[0]), consents
        )
        signed += ((item, policy, expiry_times[item.name]) for item in consents)
    return signed


def _decode_own_record(signing: SigningContext, item: ExpiringItem) -> SignedRecord:
    record = parse_signed_record(base64.b64decode(item.record), item.what)
    file = signing.read_coalition_file()
    member = signing.read_config().member
    is_own = (
        record.header.key in map(compute_key_id, file.get_member_keys(member))
        and record.header.coalition == file.coalition
    )
    if not is_own or not has_valid_signature(record, _build_key_directory(signing)):
        raise ConfigError(f"None of the current keys of {member} signed {item.what}.")
    if record.id in find_revoked_ids(signing, member):
        raise ConfigError(f"Can't renew {item.what}, because it has been revoked.")
    return record


def _build_key_directory(signing: SigningContext, credential: SignedRecord | None = None) -> KeyDirectory:
    """Build a lookup table of public keys for verifying signatures.

    It contains the members' keys. If a credential is given, it also contains that credential's key and the keys of the
    credentials that it was delegated from.
    """
    if credential is None:
        directory = KeyDirectory()
        directory.add_member_keys(decode_epoch(signing.read_coalition_file().epochs[-1]).members)
        return directory
    parent_id = credential.header.authority
    directory = _build_key_directory(
        signing, signing.load_record(parent_id.hex()) if parent_id is not None else None
    )
    directory.add_certified_key(verify_record(credential, directory))
    return directory


def _find_matching_certificate_expiry(
    item: ExpiringItem, certificates: Sequence[SignedRecord], credential: Credential
) -> int:
    """Choose an expiry time that keeps a node's renewed credential in step with the node's certificate.

    If the old credential and one of the node's certificates expire within an hour of each other, they are treated as a
    pair. The result is then the expiry time of a newer certificate that lasts longer. Return 0 if there is no such pair
    or no such newer certificate.
    """
    bodies = [decode_body(record, NodeCertificate) for record in certificates]
    if not any(abs(body.not_after - item.ends) < HOUR_S for body in bodies):
        return 0
    expiry_times = (
        body.not_after for body in bodies if body.key == credential.key and body.not_before <= now()
    )
    return max(
        (expires_at for expires_at in expiry_times if expires_at > max(now(), item.ends + HOUR_S)), default=0
    )


def _sign_extended_consents(
    identity: SigningIdentity, record: SignedRecord, items: Sequence[ExpiringItem]
) -> tuple[SignedRecord, dict[str, int]]:
    """Extend the organization's expiring consents to the use of its data, leaving its other terms unchanged.

    The consents are part of a signed record called the owner policy. Return the newly signed owner policy, and the new
    expiry time for each data class.
    """
    body = decode_expected_body(record, OwnerPolicy, "an owner policy")
    expiry_times = {e.name: compute_next_expiry(e) for e in items}
    consents = tuple(
        msgspec.structs.replace(consent, until=expiry_times.get(consent.data_class, consent.until))
        for consent in body.consents
    )
    renewed = msgspec.structs.replace(body, salt=NO_SALT, consents=consents)
    # Use the very next number, so that this policy never outranks a newer owner policy that this node doesn't have.
    number = record.header.number + 1
    return identity.create_record(
        "owner_policy", renewed, now(), name=record.header.name, number=number
    ), expiry_times


def _sign_successor(
    identity: SigningIdentity, record: SignedRecord, expires_at: int, not_before: int = 0
) -> SignedRecord:
    body = decode_body(record)
    header = record.header
    changes: dict[str, Any] = {"salt": NO_SALT, "not_after": expires_at}
    if hasattr(body, "not_before"):
        changes["not_before"] = max(not_before, now() - CLOCK_SKEW_S)
    subject = header.subject
    if isinstance(body, Credential):
        # Only a renewal sets the subject. `credential issue --previous` leaves it empty.
        changes["previous"], subject = record.id, (record.id,)
    return identity.create_record(
        header.kind,
        msgspec.structs.replace(body, **changes),
        now(),
        subject=subject,
        outcome=header.outcome,
        name=header.name,
        number=max(generate_sequence_number(), header.number + 1) if header.number else 0,
        realm=header.realm,
    )


def deliver_renewals(signing: SigningContext, records: Sequence[SignedRecord], *, is_running: bool) -> None:
    """Send renewed records to the node, or add them to the coalition file if the node is stopped.

    Certificates are always added to the coalition file.

    Raises:
        `ConfigError`: if the file can't be written.
        `NodeError`: if the running node rejects a record.
    """
    unique = list({record.id: record for record in records}.values())
    for_file = [record for record in unique if record.header.kind == "node_certificate" or not is_running]
    if for_file:
        add_records_to_coalition_file(
            signing.home, signing.read_coalition_file(), read_card(signing.home.card), for_file
        )
    if is_running:
        for record in unique:
            signing.deliver(record, None)


def renew_as_holder(signing: SigningContext, item: ExpiringItem, key: Path) -> tuple[SignedRecord, int]:
    """Renew a record that a person signed, using the same personal key.

    The record is a delegated credential, a code review, or an approval. If the person has several active credentials,
    the renewal is signed under the one that expires last.

    Raises:
        `ConfigError`: if a different key signed the original, or the person's credential doesn't allow a later expiry.
        `NodeError`: if the node doesn't respond, or rejects the record.
    """
    record = parse_signed_record(base64.b64decode(item.record), item.what)
    original_credential = signing.load_record((record.header.authority or b"").hex())
    signer = decode_credential_body(original_credential)
    rows = (row for row in signing.create_reader_client().list_credentials() if row["state"] == "in force")
    usable_credentials = [
        row for row in rows if row["subject"] == signer.subject and row["not_after"] > item.ends
    ]
    if not usable_credentials:
        raise ConfigError(
            f"The renewal can't extend past the credential for {signer.subject}, under which the original"
            " record was signed. Renew that credential first."
        )
    credential = signing.load_credential(
        max(usable_credentials, key=lambda row: row["not_after"])["credential"]
    )
    identity = signing.load_holder_identity(key, credential)
    limits = decode_credential_body(credential)
    if record.header.key != identity.signer.key_id or not has_valid_signature(
        record, _build_key_directory(signing, original_credential)
    ):
        raise ConfigError(
            f"The original record was not signed with the key {key}. A renewal must be signed with the same"
            " key as the record that it renews."
        )
    expires_at = min(compute_next_expiry(item), limits.not_after)
    successor = _sign_successor(identity, record, expires_at, limits.not_before)
    if item.kind == "credential" and (
        exceeded_limit := find_widened_field(decode_credential_body(successor), limits)
    ):
        raise ConfigError(
            f"The renewed credential would exceed the current permissions of {signer.subject} ({exceeded_limit})."
        )
    signing.deliver(successor, None)
    return successor, expires_at


def renew_offer(signing: SigningContext, item: ExpiringItem) -> int:
    """Renew the offer of a table for pooled queries with the same options, and return the new expiry time.

    The node validates the table again. This raises `ConfigError` or `NodeError` if the table is unknown or no longer
    meets the offer's terms.
    """
    client = signing.create_operator_client()
    requests = (offer.form for offer in pool_client.list_own_offers(client) if offer.table == item.name)
    request = next(requests, None)
    if request is None:
        raise ConfigError(
            "This node has no record of the source table for this offer. Offer the table again."
        )
    return pool_client.offer_table(client, request).entry.until


def renew_worker_token(signing: SigningContext, item: ExpiringItem) -> int:
    """Extend the lifetime of a worker's existing token, and return the new expiry time."""
    expires_at = compute_next_expiry(item)
    worker_tokens.extend_worker_token(signing.home, item.name, now(), expires_at)
    return expires_at
