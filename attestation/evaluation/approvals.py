"""Decides which approvals count for an intent, and why one does not: expired, out of bounds, or a self-approval.

An approval is a person's own signature under one intent, bound to what was shown.
An approval counts if all of these are true:

- The approver's credential allows it.
- The approver and the requester are different, and neither of them is in the other's chain of delegation.
- The approval was given for this intent.

Spec: docs/spec/decision.md section 2.
"""

from __future__ import annotations

from typing import Final

from comity.attestation.authority.credentials import (
    CredentialChain,
    DependencyRecords,
    check_credential_scope,
    verify_credential_chain,
)
from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import Finding
from comity.protocol.bodies.execution import Intent, Observation
from comity.protocol.bodies.governance import Taxonomy
from comity.protocol.bodies.outcome import Cause, OutcomeKind
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type

DECLINED: Final = "approval_declined"
"""The claim of a person who declines to give an approval. It counts neither for nor against the intent."""
OWN_INTENT: Final = "own_intent"
"""The reason why an approval does not count if approver and requester share a subject or a key in their chains."""


def evaluate_approvals(
    intent: VerifiedRecord[Intent],
    requester: CredentialChain,
    dependency_records: DependencyRecords,
    epoch: EpochState,
    taxonomy: Taxonomy,
    t: int,
) -> tuple[frozenset[str], tuple[Finding, ...]]:
    """The authority classes whose holders approved an intent, and notes on approvals that do not count.

    An approval must name this intent, have shown its body, and not have expired. Its signer needs a chain that is valid
    at t, may `approve` every asset in this realm and purpose, and shares no subject or key with the requester's.
    """
    classes: set[str] = set()
    notes: dict[str, Finding] = {}
    for record in filter_by_body_type(Observation, map(dependency_records.get, sorted(dependency_records))):
        if record.body.claim != "approval":
            continue
        chain = _validate_approval(record, intent, requester, dependency_records, epoch, taxonomy, t)
        if isinstance(chain, CredentialChain):
            classes.update(chain.classes)
        else:
            cause = Cause(code="approval_not_counted", parameters={"member": record.member, "reason": chain})
            # One note per member is enough, however many invalid approvals the member sent.
            notes.setdefault(record.member, Finding(OutcomeKind.EXECUTE, cause))
    return frozenset(classes), tuple(notes[member] for member in sorted(notes))


def _validate_approval(
    record: VerifiedRecord[Observation],
    intent: VerifiedRecord[Intent],
    requester: CredentialChain,
    dependency_records: DependencyRecords,
    epoch: EpochState,
    taxonomy: Taxonomy,
    t: int,
) -> CredentialChain | str:
    """The chain of an approval that counts, or the reason why it does not.

    The chain must be valid at t, may not share a subject or key with the requester's, and must allow `approve` for
    every asset of the intent, in its realm and for its purpose.
    """
    if record.header.outcome != "approved":
        return "not_an_approval"
    credential = get_approval_credential(record, intent, t)
    if isinstance(credential, str):
        return credential
    chain = verify_approver_chain(credential, intent, requester, dependency_records, epoch, taxonomy, t)
    return chain.cause.code if isinstance(chain, Finding) else chain


def get_approval_credential(
    record: VerifiedRecord[Observation], intent: VerifiedRecord[Intent], t: int
) -> bytes | str:
    """The id of the credential under which a person has answered an intent, or why the answer does not count at t."""
    if record.role != "subject" or record.authority is None:
        return "not_an_approval"
    if intent.id not in record.header.subject:
        return "another_intent"
    if record.body.shown != intent.header.body.digest:
        return "shown_something_else"
    if record.body.not_after and t >= record.body.not_after:
        return "expired"
    return record.authority


def verify_approver_chain(
    credential: bytes,
    intent: VerifiedRecord[Intent],
    requester: CredentialChain,
    dependency_records: DependencyRecords,
    epoch: EpochState,
    taxonomy: Taxonomy,
    t: int,
) -> CredentialChain | Finding | str:
    """The chain under which a credential's holder may approve an intent at t, or why an approval would not count.

    A finding comes from `verify_credential_chain`, or says that a bound of the credential would be exceeded. A text is `OWN_INTENT`.
    That text means that the two chains share a subject or a key, also among their delegators.
    """
    chain = verify_credential_chain(credential, dependency_records, epoch, taxonomy, t)
    if isinstance(chain, Finding):
        return chain
    if chain.overlaps(requester):
        return OWN_INTENT
    for group in intent.body.classes:
        problem = check_credential_scope(
            chain, "approve", group.asset, intent.header.realm, intent.body.purpose
        )
        if problem is not None:
            return problem
    return chain
