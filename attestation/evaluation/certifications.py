"""Decides which authority classes other members have certified for a requester's credential.

A member issues its own credentials, so their classes are that member's own claim. A *certification* is another member's
signed statement that one credential has a class that the taxonomy reserves to the signer.

Spec: docs/spec/credentials.md section 8.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from comity.attestation.authority.credentials import CredentialChain
from comity.attestation.evaluation.evaluation_context import Governance
from comity.protocol.bodies.execution import Observation
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.limits import STATE_ENTRIES_MAX
from comity.protocol.serialization.verified import AnyRecord

CERTIFIED: Final = "certified"
"""The `claim` of a certification. Its `class` parameter is the authority class, and its subject the credential."""


def get_certified_class(record: AnyRecord) -> str:
    """Return the class that `record` claims to certify, or an empty string if it isn't a certification."""
    body = record.body
    if not isinstance(body, Observation) or body.claim != CERTIFIED or record.header.outcome != "observed":
        return ""
    name = body.parameters.get("class")
    return name if isinstance(name, str) else ""


def is_valid_certification(record: AnyRecord, credential: AnyRecord, governance: Governance, t: int) -> bool:
    """Check whether `record` certifies `credential` at time `t`. Revocations aren't considered."""
    name = get_certified_class(record)
    if not name or not isinstance(record.body, Observation) or governance.edition < Edition.SEVENTH:
        return False
    return (
        record.header.subject == (credential.id,)
        and t < record.body.not_after
        and record.member != credential.member
        and record.role == "organization"
        and record.header.key in governance.epoch.get_organization_key_ids(record.member)
        and any(
            entry.name == name and record.member in entry.issuers for entry in governance.taxonomy.classes
        )
    )


def add_certified_classes(
    chain: CredentialChain, records: Iterable[AnyRecord], governance: Governance, t: int
) -> CredentialChain:
    """Return `chain` with the classes that `records` certify for its first credential."""
    own = chain.subject_credential.classes
    names = {
        get_certified_class(record)
        for record in records
        if is_valid_certification(record, chain.links[0], governance, t)
    }
    # An output's record lists the requester's classes, and has room for only so many.
    return replace(chain, certified=tuple(sorted(names.difference(own)))[: STATE_ENTRIES_MAX - len(own)])
