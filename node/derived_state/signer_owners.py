"""Determines which approvals and reviews voters ignore, for example because of the signer's organization."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from comity.attestation.authority.credentials import CredentialChain, verify_credential_chain
from comity.attestation.evaluation.approvals import list_approvers
from comity.attestation.evaluation.evaluation_context import EvaluationContext, Governance
from comity.attestation.evaluation.owners import find_latest_owner_policies
from comity.attestation.evaluation.reviews import is_person
from comity.attestation.evaluation.step_signers import (
    NOT_A_PERSON,
    NOT_AN_OWNER,
    list_counted_classes,
    list_other_owners,
)
from comity.protocol.bodies.execution import Intent, MaterializationRecord, PartitionGroup
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

if TYPE_CHECKING:
    # `comity verify` imports this module, and must work without the `node` extra.
    from comity.node.core.core import CoalitionCore


def find_approver_problem(core: CoalitionCore, intent: VerifiedRecord[Intent], chain: CredentialChain) -> str:
    """Return the reason why no rule would see an otherwise valid approval, or an empty string if one may."""
    if core.record_set.edition >= Edition.SEVENTH and not is_person(chain):
        return NOT_A_PERSON
    return NOT_AN_OWNER if is_outsider(core, intent, chain, "approvals") else ""


def is_outsider(
    core: CoalitionCore, intent: VerifiedRecord[Intent], chain: CredentialChain, fact: str
) -> bool:
    """Check whether a step reads other members' data, and a signer can't act for any of its owners.

    Args:
        fact: the attribute through which rules would see the signature, such as `approvals`.
    """
    governance = core.record_set.get_governance()
    if governance is None or governance.edition < Edition.SEVENTH:
        return False
    policies = core.record_set.list_by_type(OwnerPolicy)
    return _is_outsider(governance, intent.member, _collect_input_owners(core, intent), policies, chain, fact)


def collect_counted_approver_ids(context: EvaluationContext, index: int) -> set[bytes]:
    """Return the credential IDs of the approvers whom a vote's rules could see for one group of outputs."""
    governance = context.governance
    intent = context.intent
    scope = (context.dependency_records, governance.epoch, governance.taxonomy, context.vote_request.body.t)
    requester = verify_credential_chain(intent.body.credential, *scope)
    if not isinstance(requester, CredentialChain):
        return set()
    return {
        chain.links[0].id
        for chain in list_approvers(intent, requester, *scope)
        if (governance.edition < Edition.SEVENTH or is_person(chain))
        and not _was_outsider(context, index, chain, "approvals")
    }


def was_reviewer_ignored(context: EvaluationContext, index: int, chain: CredentialChain) -> bool:
    """Check whether none of a vote's rules could see an otherwise valid review of one group of outputs."""
    owner_policies = filter_by_body_type(OwnerPolicy, context.dependency_records.values())
    rules = [record.body.rules for record in owner_policies]
    rules += (bundle.policy.rules for bundle in context.governance.policies)
    # A rule that requires a review from a specific member sees the reviews from every member.
    if is_person(chain) and any("code_reviewer_members" in text for text in rules):
        return False
    return _was_outsider(context, index, chain, "code_review")


def _was_outsider(context: EvaluationContext, index: int, chain: CredentialChain, fact: str) -> bool:
    if context.governance.edition < Edition.SEVENTH:
        return False
    # An output also contains the data of the step's other outputs that it is derived from.
    groups = context.intent.body.classes
    indices = {index}
    while parents := {p for i in indices for p in groups[i].parents if p < len(groups)} - indices:
        indices |= parents
    sources = [groups[i] for i in indices]
    records = context.dependency_records
    inputs = (records.get(input_id) for group in sources for input_id in group.collect_input_ids())
    owners = _collect_owners(filter_by_body_type(MaterializationRecord, inputs), sources)
    if len(indices) > 1:
        owners.add(context.intent.member)
    return _is_outsider(context.governance, context.intent.member, owners, records.values(), chain, fact)


def _is_outsider(
    governance: Governance,
    requester: str,
    owners: set[str],
    records: Iterable[AnyRecord],
    chain: CredentialChain,
    fact: str,
) -> bool:
    if list_counted_classes(chain, list_other_owners(governance, owners, requester), governance.taxonomy):
        return False
    # The requester's people still act under the requester's own owner policy.
    member = chain.links[0].member
    policy = find_latest_owner_policies({record.id: record for record in records}, governance.epoch).get(
        member
    )
    return member not in owners or policy is None or fact not in policy.body.rules


def can_own_people_approve(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> bool:
    """Check whether this organization owns data that a partner's step reads, or may approve it for another reason."""
    governance = core.record_set.get_governance()
    if governance is None or governance.edition < Edition.SEVENTH:
        return True
    member = core.identity.member
    owners = list_other_owners(governance, _collect_input_owners(core, intent), intent.member)
    return (
        not owners
        or member in owners
        or any(member in entry.issuers for entry in governance.taxonomy.classes)
    )


def _collect_input_owners(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> set[str]:
    inputs = core.record_set.get_all(intent.body.collect_input_ids(), MaterializationRecord)
    return _collect_owners(inputs, intent.body.classes)


def _collect_owners(
    inputs: Iterable[VerifiedRecord[MaterializationRecord]], groups: Iterable[PartitionGroup]
) -> set[str]:
    states = [version.header.governance for version in inputs]
    states += (crossing.state for group in groups for crossing in group.crossings)
    return {owner for state in states if state is not None for owner in state.owners}
