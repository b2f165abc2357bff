"""Finds the certifications of partners' credentials in the store, and sends them to the credentials' members.

Certifications are not among the records that other nodes pull regularly, so the node sends its own when one is signed,
and again when the credential's member connects.

Spec: docs/spec/credentials.md section 8.
"""

from __future__ import annotations

from typing import Final

from comity.attestation.evaluation.certifications import get_certified_class
from comity.node.core.coalitions import BaseCore
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import Credential
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

_INDEX_KEY: Final = b"certified" + sha256(b"certifications")
"""The subject under which certifications are indexed. It is longer than any ID in a record's header."""


def index_certification(core: BaseCore, record: AnyRecord) -> None:
    if record.role == "organization" and get_certified_class(record):
        core.store.index_under_subject(_INDEX_KEY, record.id)


def list_unexpired_certifications(core: BaseCore, member: str) -> list[VerifiedRecord[Observation]]:
    """List the unexpired certifications that `member` has signed, including those that are revoked or invalid."""
    records: list[VerifiedRecord[Observation]] = []
    after = b""
    while page := core.store.find_by_subject(_INDEX_KEY, member=member, after=after):
        after = page[-1].id
        records += core.record_set.get_all((record.id for record in page), Observation)
    return [record for record in records if core.clock.now() < record.body.not_after]


def send_certifications(core: BaseCore, members: tuple[str, ...]) -> None:
    """Send each of `members` this organization's certifications of its credentials, unless they are revoked."""
    record_set = core.record_set
    for record in list_unexpired_certifications(core, core.identity.member):
        holders = {credential.member for credential in record_set.get_all(record.header.subject, Credential)}
        is_revoked = any(
            other.member == record.member for other in record_set.list_adverse_records({record.id})
        )
        if not is_revoked:
            core.send_records([record.record], holders.intersection(members))
