"""Determines which approvals are valid for an intent, and why others aren't (expired, out of scope, or self-approved).

An approval is a person's own signature on one intent, bound to the content that the person was shown. It is valid if
all of the following are true:

- The approver's credential allows it.
- The approver and the requester are different, and neither is in the other's chain of delegation.
- The approval was given for this intent.

From the seventh edition on, `step_signers.py` decides which of the valid approvals each policy sees.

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
"""The `claim` value with which a person declines to approve an intent. Declining counts neither for nor against the
intent.
"""
OWN_INTENT: Final = "own_intent"
"""The reason code for an approval that is invalid because the approver's and the requester's credential chains share a
subject or a key.
"""


def evaluate_approvals(
    intent: VerifiedRecord[Intent],
    requester: CredentialChain,
    dependency_records: DependencyRecords,
    epoch: EpochState,
    taxonomy: Taxonomy,
    t: int,
) -> tuple[frozenset[str], tuple[Finding, ...]]:
    """Return the authority classes of an intent's valid approvers, and the reasons why other approvals are invalid.

    A valid approval references this intent, was given after the approver saw the intent's body, and hasn't expired. In
    addition, the approver's credential chain must:

    - Be valid at time `t`.
    - Allow `approve` for each of the intent's assets, for its environment, and for its purpose.
    - Have no holder or key in common with the requester's chain.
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
            # Report only one finding per member, no matter how many invalid approvals the member sent.
            notes.setdefault(record.member, Finding(OutcomeKind.EXECUTE, cause))
    return frozenset(classes), tuple(notes[member] for member in sorted(notes))


def list_approvers(
    intent: VerifiedRecord[Intent],
    requester: CredentialChain | None,
    dependency_records: DependencyRecords,
    epoch: EpochState,
    taxonomy: Taxonomy,
    t: int,
) -> tuple[CredentialChain, ...]:
    """Return the credential chains of an intent's valid approvals, in the order of the approvals' IDs."""
    if requester is None:
        return ()
    records = filter_by_body_type(Observation, map(dependency_records.get, sorted(dependency_records)))
    chains = (
        _validate_approval(record, intent, requester, dependency_records, epoch, taxonomy, t)
        for record in records
        if record.body.claim == "approval"
    )
    return tuple(chain for chain in chains if isinstance(chain, CredentialChain))


def _validate_approval(
    record: VerifiedRecord[Observation],
    intent: VerifiedRecord[Intent],
    requester: CredentialChain,
    dependency_records: DependencyRecords,
    epoch: EpochState,
    taxonomy: Taxonomy,
    t: int,
) -> CredentialChain | str:
    """Return the approver's credential chain if an approval is valid, or a reason code if it isn't.

    The chain must be valid at `t`, must not share a subject or key with the requester's chain, and must allow `approve`
    for every asset in the intent's environment and for its purpose.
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
    """Return the ID of the credential under which a person approved or declined an intent.

    If the person's response is not valid for this intent at time `t`, return a reason code as a string instead.
    """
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
    """Return an approver's credential chain if they may approve an intent at time `t`, or else the reason why not.

    The reason is a `Finding` if the chain is invalid or if the intent is outside the credential's scope. The reason is
    the string `OWN_INTENT` for a self-approval, meaning that the same holder or key appears anywhere in both the
    approver's chain and the requester's chain.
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
