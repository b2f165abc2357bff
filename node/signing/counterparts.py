"""Finds the credentials and node certificates that the same key has in the node's other coalitions."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.node.client.workload_schemas import parse_workload_name
from comity.node.coalition.memberships import find_coalition_problems, list_active_memberships
from comity.node.signing.context import SigningContext, decode_credential_body, now
from comity.node.store.snapshot import read_records_of_kind
from comity.protocol.bodies.governance import Credential, PublicKey
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord


def list_coalition_contexts(signing: SigningContext) -> list[SigningContext]:
    """Return a signing context for each coalition that the organization participates in."""
    if not signing.home.has_multiple_coalitions:
        return [signing]
    return [
        signing.with_coalition(membership.file.coalition)
        for membership in list_active_memberships(signing.home)
    ]


def load_member_records(signing: SigningContext, kind: str, member: str) -> list[SignedRecord]:
    """Load a member's records of one kind from both the coalition file and the node's store.

    Records from the store are not verified. The file is included because the node doesn't copy the file's records into
    its store until it next starts.
    """
    records_by_id = {
        record.id: record
        for record in signing.read_coalition_file().get_records_by_kind(kind)
        if record.header.member == member
    }
    store = signing.home.resolve_store_path(signing.read_config().store)
    if store.exists():
        records_by_id |= {
            r.id: r
            for r in read_records_of_kind(store, kind, coalition=signing.read_coalition_id(), member=member)
        }
    return list(records_by_id.values())


def find_counterpart_records(signing: SigningContext, record: SignedRecord) -> list[SignedRecord]:
    """Find the equivalents of a credential or node certificate (`record`) in the node's other coalitions.

    An equivalent record has the same holder and the same key. For a credential, the first entry in its list of
    environments must match too. Expired and revoked records are left out.
    """
    if not signing.home.has_multiple_coalitions:
        return []
    kind = record.header.kind
    member = record.header.member
    records: list[SignedRecord] = []
    # Unavailable coalitions are skipped here. The command prints a warning about them.
    unavailable = find_coalition_problems(signing.home)
    for other in list_coalition_contexts(signing):
        if other.read_coalition_id() != record.header.coalition and other.home not in unavailable:
            revoked = find_revoked_ids(other, member)
            matching = (
                candidate
                for candidate in load_member_records(other, kind, member)
                if _identify_holder(candidate) == _identify_holder(record)
            )
            records += [
                candidate
                for candidate in matching
                if candidate.id not in revoked and _is_unexpired(candidate)
            ]
    return sorted(records, key=lambda credential: (credential.header.at, credential.header.number))


def find_linked_renewals(signing: SigningContext, record: SignedRecord) -> list[SignedRecord]:
    """Find the earlier and later credentials that `comity renew` has linked to the credential `record`.

    Two credentials are linked if they have the same key and permissions, and the newer one lists the older one in its
    header's `subject` field. The `previous` field alone doesn't link them, because a program may reissue a credential
    and then revoke only one of the two.

    Expired and revoked credentials are left out. For an automated job, later credentials are left out too, because a
    job switches to its new credential by having the old one revoked.
    """
    if record.header.kind != "credential":
        return []
    coalition_signing = signing.with_coalition(record.header.coalition)
    member = record.header.member
    terms = _extract_credential_terms(record)
    candidates = (
        candidates
        for candidates in load_member_records(coalition_signing, "credential", member)
        if candidates.header.name == record.header.name
    )
    matching = {
        other.id: other
        for other in candidates
        if other.id != record.id and _extract_credential_terms(other) == terms
    }
    linked = [record]
    for link in linked:
        later = [other.id for other in matching.values() if link.id in other.header.subject]
        ids = [*link.header.subject, *(() if terms.subject_kind == "automation" else later)]
        linked += [matching.pop(other) for other in ids if other in matching]
    revoked = find_revoked_ids(coalition_signing, member) if linked[1:] else set[bytes]()
    return [other for other in linked[1:] if other.id not in revoked and _is_unexpired(other)]


def _extract_credential_terms(record: SignedRecord) -> Credential:
    times = {"not_before": 0, "not_after": 0}
    return msgspec.structs.replace(decode_credential_body(record), salt=NO_SALT, previous=None, **times)


def _identify_holder(record: SignedRecord) -> tuple[object, ...]:
    body: Any = decode_body(record)
    return record.header.name, body.key, getattr(body, "realms", ())[:1]


def _is_unexpired(record: SignedRecord) -> bool:
    body: Any = decode_body(record)
    return bool(now() < body.not_after)


def load_credentials_for_run(signing: SigningContext, files_or_ids: str) -> list[SignedRecord]:
    """Load a credential for each coalition that may vote on a run.

    The credentials in `files_or_ids` are always loaded. For a coalition that none of them belongs to, this function
    looks for credentials with the same holder and key as the first entry of `files_or_ids`, and picks the newest.

    Args:
        files_or_ids: a credential file or ID, or a comma-separated list of them.
    """
    specified = [
        signing.load_credential(name)
        for name in ([files_or_ids] if Path(files_or_ids).exists() else files_or_ids.split(","))
    ]
    by_coalition = {
        record.header.coalition: record
        for record in (*find_counterpart_records(signing, specified[0]), *specified)
    }
    return [specified[0], *(record for record in by_coalition.values() if record is not specified[0])]


def switch_credential(holder: SigningIdentity, credential: SignedRecord) -> SigningIdentity:
    """Return a copy of a signing identity (`holder`) that uses a credential from another coalition.

    The copy signs with the same key as `holder`.

    Raises:
        ConfigError: if `credential` was issued for a different key.
    """
    body = decode_credential_body(credential)
    if body.key != holder.signer.public_key:
        raise ConfigError(
            f"Credential {credential.id.hex()[:16]} for {body.subject} was issued for a different key."
        )
    return replace(holder, authority=credential.id, coalition=credential.header.coalition)


def find_revoked_ids(signing: SigningContext, member: str) -> set[bytes]:
    """Return the IDs of the records that a member has revoked."""
    revocations = load_member_records(signing, "revocation", member)
    return {subject for record in revocations for subject in record.header.subject}


def load_workload_credentials(
    signing: SigningContext, member: str, node_keys: Container[PublicKey]
) -> dict[str, list[SignedRecord]]:
    """Load the credentials of a node's trusted workloads by name, oldest first. The node uses only the last."""
    by_name: dict[str, list[SignedRecord]] = {}
    records = load_member_records(signing, "credential", member)
    for record in sorted(records, key=lambda record: (record.header.at, record.header.number, record.id)):
        name = parse_workload_name(record.header.name)
        if name and decode_credential_body(record).key in node_keys:
            by_name.setdefault(name, []).append(record)
    return by_name
