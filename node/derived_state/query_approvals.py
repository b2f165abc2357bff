"""Finds the declines of agents' queries that still apply, so that the node can enforce them and show them.

An approval of one query also covers other SQL on the same tables. A decline therefore outlives its intent: it applies
until its author withdraws it, or until the declined intent itself is approved and permitted.

These functions run on the node's worker thread.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from comity.node.client.responses import DeclinedApproval
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import find_invalid_approval_reason, list_intent_approvals
from comity.node.derived_state.declined_approvals import collect_requested_approval_classes, list_declines
from comity.node.derived_state.intent_status import find_latest_decision
from comity.protocol.bodies.execution import Intent, Permit
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, get_extract_source
from comity.protocol.serialization.verified import VerifiedRecord, has_body_type


class DeclinedQuery(NamedTuple):
    intent: VerifiedRecord[Intent]
    decline: DeclinedApproval


def is_agent_read(intent: Intent) -> bool:
    """Check whether an intent asks for the extracts that an agent's SQL runs on."""
    return intent.run.orchestrator == ORCHESTRATOR and all(
        get_extract_source(group.asset) for group in intent.classes
    )


def list_standing_declines(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> list[DeclinedApproval]:
    """List the declines of an agent's read that still apply, even if the intent was withdrawn or has expired."""
    if not is_agent_read(intent.body):
        return []
    if has_body_type(find_latest_decision(core, intent), Permit) and any(
        find_invalid_approval_reason(core, approval, intent) != "withdrawn"
        for approval in list_intent_approvals(core, intent)
    ):
        return []
    return list_declines(core, intent, collect_requested_approval_classes(core, intent))


def list_declined_queries(core: CoalitionCore, extract: str) -> list[DeclinedQuery]:
    """List the standing declines of all requests for an extract in one coalition, newest request first."""
    declined: list[DeclinedQuery] = []
    # There is no limit, because an agent could otherwise bury a decline under newer requests.
    for intent_id in core.store.find_intent_ids(core.coalition, asset=extract, limit=-1):
        if not core.store.find_by_subject(intent_id, "observation", limit=1):
            continue
        if (intent := core.record_set.get(intent_id, Intent)) is not None:
            declined += [DeclinedQuery(intent, decline) for decline in list_standing_declines(core, intent)]
    return declined


def is_statement_declined(core: CoalitionCore, extracts: Iterable[str], statement: bytes) -> bool:
    """Check whether the SQL with the digest `statement` has a standing decline in any of the node's coalitions."""
    for extract in extracts:
        for coalition in core.coalitions:
            declined = list_declined_queries(coalition, extract)
            if any(query.intent.body.code.digest == statement for query in declined):
                return True
    return False
