"""Lists owners' transitions and waivers, for `comity transition list`, and their consents.

These functions run on the node's worker thread.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.node.client.json_values import to_json_value
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.revocations import get_revocation_status
from comity.protocol.bodies.execution import Transition
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.serialization.verified import VerifiedRecord

if TYPE_CHECKING:
    from comity.node.client.governance_responses import (
        OwnerPolicyEntry,
        TransitionEntry,
        TransitionTerms,
        Validity,
    )


def list_transition_entries(core: CoalitionCore) -> list[TransitionEntry]:
    """List the transitions that this node has, each with its state, starting with this organization's."""
    rows: list[TransitionEntry] = []
    now = core.clock.now()
    for record in core.record_set.list_by_type(Transition):
        body = record.body
        state: Validity = (
            "not yet" if now < body.not_before else "expired" if now >= body.not_after else "in force"
        )
        state = get_revocation_status(core, record) or state
        terms: TransitionTerms = to_json_value(body)
        rows.append({"transition": record.id.hex(), "member": record.member, "state": state, **terms})
    own_member = core.identity.member
    return sorted(
        rows, key=lambda row: (row["member"] != own_member, row["member"], row["asset"], row["not_after"])
    )


def list_owner_policies(core: CoalitionCore) -> list[OwnerPolicyEntry]:
    """List each member's latest owner policy, which contains its consents, starting with this organization's."""
    known_classes = {rule.data_class for bundle in core.policies for rule in bundle.policy.assets}
    newest: dict[str, VerifiedRecord[OwnerPolicy]] = {}
    for record in core.record_set.list_by_type(OwnerPolicy):
        existing = newest.get(record.member)
        if existing is None or existing.header.number < record.header.number:
            newest[record.member] = record
    own_member = core.identity.member
    return [
        {
            "owner_policy": newest[member].id.hex(),
            "member": member,
            "is_member": member in core.record_set.epoch.members,
            "consents": [to_json_value(consent) for consent in newest[member].body.consents],
            "classes_unknown": sorted(
                {c.data_class for c in newest[member].body.consents} - known_classes - {"*"}
                if known_classes
                else set[str]()
            ),
        }
        for member in sorted(newest, key=lambda member: (member != own_member, member))
    ]
