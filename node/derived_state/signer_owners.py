"""Predicts whether voters would ignore an approval or a review because of the signer's organization."""

from __future__ import annotations

from comity.attestation.authority.credentials import CredentialChain
from comity.attestation.evaluation.owners import find_latest_owner_policies
from comity.attestation.evaluation.reviews import is_person
from comity.attestation.evaluation.step_signers import (
    NOT_A_PERSON,
    NOT_AN_OWNER,
    list_counted_classes,
    list_other_owners,
)
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.verified import VerifiedRecord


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
    owners = _collect_input_owners(core, intent)
    if list_counted_classes(chain, list_other_owners(governance, owners, intent.member), governance.taxonomy):
        return False
    # The requester's people still act under the requester's own owner policy.
    member = chain.links[0].member
    policies = {record.id: record for record in core.record_set.list_by_type(OwnerPolicy)}
    policy = find_latest_owner_policies(policies, governance.epoch).get(member)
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
    states = [version.header.governance for version in inputs]
    states += (crossing.state for group in intent.body.classes for crossing in group.crossings)
    return {owner for state in states if state is not None for owner in state.owners}
