"""Builds the JSON for `comity intent show`, `decision show`, and `record show`, and the rows of their lists."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Final, Literal

from comity.attestation.evaluation.claims import is_claim_within_intent, list_permitted_groups
from comity.node.access_checks.authorization import find_start_blockers
from comity.node.client.json_values import (
    execution_mode_to_json,
    reason_to_json,
    to_json_value,
    to_permitted_part,
)
from comity.node.client.problems import RequestRefusedError, build_not_found_error
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import (
    build_approval_summary,
    expand_authority_classes,
    list_intent_approvals,
)
from comity.node.derived_state.cause_display import annotate_causes_with_outcomes, select_causes_to_display
from comity.node.derived_state.declined_approvals import (
    collect_requested_approval_classes,
    get_required_approval_classes,
    list_declined_approvals,
    summarize_partner_intent,
)
from comity.node.derived_state.intent_status import (
    find_latest_decision,
    find_own_vote,
    find_replacement_intent,
    get_intent_status,
    get_output_data_classes,
    get_strictest_vote_outcome,
    is_intent_open,
    is_pending_with_stale_inputs,
    is_served_elsewhere,
    summarize_intent_inputs,
)
from comity.node.derived_state.query_approvals import list_standing_declines
from comity.node.derived_state.step_responses import build_outputs_from_claims, build_step_response
from comity.node.derived_state.step_starts import has_started
from comity.node.messages.coded_reasons import convert_need_to_reason, convert_obligation_to_reason
from comity.node.views.intent_evidence import describe_intent_evidence
from comity.node.views.paging import LISTED_MAX, list_recent_records
from comity.protocol.bodies.execution import Intent, Permit, Refusal, Vote
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.verified import (
    AnyRecord,
    Decision,
    VerifiedRecord,
    has_body_type,
    is_decision,
)

if TYPE_CHECKING:
    from comity.node.client.governance_responses import (
        RecordDetails,
    )
    from comity.node.client.responses import (
        CastVote,
        DecisionDetails,
        DecisionSummary,
        IntentDetails,
        IntentSummary,
        IntentVotesAndDeclines,
        OwnIntentFields,
        PermitGovernance,
        PermittedPart,
        RequestedAsset,
    )

PARTITIONS_LISTED_MAX: Final = 8
"""The maximum number of one asset's partitions that a list row shows."""


def build_intent_summary(core: CoalitionCore, record: VerifiedRecord[Intent]) -> IntentSummary:
    body = record.body
    is_own = core.requester.peek(record.id) is not None or core.store.get_intent(record.id) is not None
    vote = None if is_own else find_own_vote(core, record.id)
    return {
        "intent": record.id.hex(),
        "member": record.member,
        "at": record.header.at,
        "realm": record.header.realm,
        "standing": get_intent_status(core, record),
        "has_started": has_started(core, record.id, record.member),
        "own_vote": get_strictest_vote_outcome(vote) if vote is not None else "",
        "requester": body.requester,
        "purpose": body.purpose,
        "run": body.run.run,
        "step": body.run.step,
        "job": body.run.job,
        "assets": _list_requested_assets(body),
    }


def _list_requested_assets(body: Intent) -> list[RequestedAsset]:
    return [
        {
            "asset": group.asset,
            "items": len(group.items),
            "partitions": [item.partition for item in group.items[:PARTITIONS_LISTED_MAX]],
            "generations": [item.generation for item in group.items[:PARTITIONS_LISTED_MAX]],
        }
        for group in body.classes
    ]


def build_intent_details(core: CoalitionCore, intent_id: bytes) -> IntentDetails:
    """Return an intent's details, including its status, votes, causes, unmet requirements, and signed record.

    Raises:
        `RequestRefusedError`: with the code `not_found`, if the node has no intent with this ID.
    """
    record = core.record_set.get(intent_id)
    if not has_body_type(record, Intent):
        raise build_not_found_error(
            intent_id,
            record.header.kind if record is not None else "",
            "an intent",
            f"Intent {intent_id.hex()[:16]} was not found on this node or on any connected member's node.",
            "To see this node's intents, run `comity intent list`.",
        )
    voting_details, requester_details = _summarize_voting(core, record)
    barriers = find_start_blockers(core, record)
    details: IntentDetails = {
        **build_intent_summary(core, record),
        "open": is_intent_open(core, record),
        "stopped": "adverse_held" in barriers,
        "lapsed": bool(barriers - {"adverse_held"}),
        "replaced_by": find_replacement_intent(core, record),
        "served_elsewhere": is_served_elsewhere(core, record),
        "outdated": is_pending_with_stale_inputs(core, record),
        "body": to_json_value(record.body),
        "inputs": summarize_intent_inputs(core, record.body),
        "data_classes": get_output_data_classes(core, record.body, core.record_set.get_governance()),
        "digest": record.header.body.digest.hex(),
        "evidence": describe_intent_evidence(core, record),
        "approvals": [
            build_approval_summary(core, approval, record) for approval in list_intent_approvals(core, record)
        ],
        "record": _encode_base64(record),
        **voting_details,
        **requester_details,  # type: ignore[typeddict-item]  # the route handler adds `statement`
    }
    details["declined"] = list_standing_declines(core, record) or details["declined"]
    _explain_unwanted_approvals(core, details, collect_requested_approval_classes(core, record))
    return details


def _summarize_voting(
    core: CoalitionCore, record: VerifiedRecord[Intent]
) -> tuple[IntentVotesAndDeclines, OwnIntentFields]:
    """Return the votes on an intent and their result.

    For one of this node's own intents, also return the details that only the requesting node knows.
    """
    tracked = core.requester.get_tracked_intent(record.id)
    if tracked is None:
        decision = find_latest_decision(core, record)
        return summarize_partner_intent(core, record), (
            {} if decision is None else {"outcome": get_decision_outcome(decision.body, record.body)}
        )
    step_status = build_step_response(core, record.id, restrictions=True)
    needs = [reason_to_json(need) for need in step_status.needs]
    voting_details: IntentVotesAndDeclines = {
        "causes": annotate_causes_with_outcomes(core, step_status.causes),
        "needs": needs,
        "votes": step_status.votes,
        "declined": list_declined_approvals(core, record, get_required_approval_classes(needs)),
        "permit": tracked.permit.id.hex() if tracked.permit is not None else "",
        "refusal": tracked.refusal.id.hex() if tracked.refusal is not None else "",
    }
    return voting_details, {
        "outcome": step_status.outcome,
        "outputs": [to_permitted_part(output) for output in step_status.outputs],
        "expires": step_status.expires,
        "way": step_status.way,
        "ways": [execution_mode_to_json(way) for way in step_status.ways],
        "way_reason": step_status.way_reason,
        "asks": tracked.request_count,
        "ask": tracked.ask.id.hex() if tracked.ask is not None else "",
    }


def _explain_unwanted_approvals(
    core: CoalitionCore, details: IntentDetails, requested: frozenset[str]
) -> None:
    """Add a message to each approval in `details` that is valid but comes from the wrong authority class.

    `details` describes an intent for display. The message says which class the intent requires. An approval from
    a class in `requested`, which earlier votes asked for, is the reason why that class is no longer required.
    """
    required_classes = (
        get_required_approval_classes(details["needs"]) if details["open"] else frozenset[str]()
    )
    for row in details["approvals"]:
        if (
            required_classes
            and row["state"] == "counts"
            and not (required_classes | requested) & expand_authority_classes(core, row["classes"])
        ):
            listed = " or ".join(sorted(required_classes))
            row["why"] = (
                f"the approval must come from the authority class {listed}, not {', '.join(row['classes'])}"
            )


def list_recent_decisions(core: CoalitionCore, limit: int = LISTED_MAX) -> list[DecisionSummary]:
    """List the most recent permits and refusals that this node has."""
    stored = list_recent_records(core, ("permit", "refusal"), limit)
    return [
        build_decision_summary(core, verified)
        for f in stored
        if is_decision(verified := core.record_set.get(f.id))
    ]


def get_decision_outcome(
    decision: Permit | Refusal, intent: Intent | None = None
) -> Literal["execute", "restrict", "refuse"]:
    """Return a decision's outcome. A permit that covers only part of the intent counts as `restrict`."""
    if isinstance(decision, Refusal):
        return "refuse"
    is_partial = intent is not None and len(decision.claims) < len(intent.classes)
    return (
        "restrict" if is_partial or any(claim.mode == "restrict" for claim in decision.claims) else "execute"
    )


def build_decision_summary(core: CoalitionCore, record: Decision) -> DecisionSummary:
    body = record.body
    intent_record = core.record_set.get(body.intent, Intent)
    return {
        "decision": record.id.hex(),
        "kind": record.header.kind,
        "outcome": get_decision_outcome(body, intent_record.body if intent_record is not None else None),
        "member": record.member,
        "intent": body.intent.hex(),
        "t": body.t,
        "expires": body.expires if isinstance(body, Permit) else 0,
        "assets": [group.asset for group in intent_record.body.classes] if intent_record is not None else [],
        "slots": _list_requested_assets(intent_record.body) if intent_record is not None else [],
        "requester": intent_record.body.requester if intent_record is not None else "",
        "run": intent_record.body.run.run if intent_record is not None else "",
        "step": intent_record.body.run.step if intent_record is not None else "",
    }


def build_decision_details(core: CoalitionCore, decision_id: bytes) -> DecisionDetails:
    """Return the details of a permit or refusal, including every vote that supports it.

    If `decision_id` is the ID of an intent, its latest decision is returned.

    Raises:
        `RequestRefusedError`: with the code `not_found`, if the node has no matching decision.
    """
    record = core.record_set.get(decision_id)
    if has_body_type(record, Intent):
        record = find_latest_decision(core, record)
    if not is_decision(record):
        raise build_not_found_error(
            decision_id,
            record.header.kind if record is not None else "",
            "a decision or an intent",
            f"This node has no decision with the ID {decision_id.hex()[:16]}.",
            "To see this node's decisions, run `comity decision list`. To see how an undecided intent"
            " was evaluated, add --trace.",
        )
    body = record.body
    intent_record = core.record_set.get(body.intent, Intent)
    votes = core.record_set.get_all(body.votes, Vote)
    votes.sort(key=lambda vote: vote.member)
    outputs: list[PermittedPart] = []
    governance: PermitGovernance = {}
    if intent_record is not None and isinstance(body, Permit):
        # Another member's permit is stored even if it is invalid.
        claims = [claim for claim in body.claims if is_claim_within_intent(claim, intent_record.body)]
        outputs = [
            to_permitted_part(output) for output in build_outputs_from_claims(intent_record.body, claims)
        ]
        permitted = list_permitted_groups(intent_record.body, claims)
        governance = {
            "governance": [
                {"asset": output.group.asset} | to_json_value(output.claim.state) for output in permitted
            ]
        }
    return {
        **build_decision_summary(core, record),
        "ask": body.ask.hex(),
        "epoch": body.epoch.hex(),
        "votes": [_describe_vote(core, vote) for vote in votes],
        "votes_missing": sorted({i.hex() for i in body.votes} - {vote.id.hex() for vote in votes}),
        "outputs": outputs,
        "record": _encode_base64(record),
        **governance,
    }


def _describe_vote(core: CoalitionCore, record: VerifiedRecord[Vote]) -> CastVote:
    body = record.body
    return {
        "vote": record.id.hex(),
        "member": record.member,
        "expires": body.expires,
        "engine": body.engine.hex(),
        "adverse": [adverse.hex() for adverse in body.adverse],
        "classes": [
            {
                "mode": str(evaluation.outcome.mode),
                "weight": evaluation.weight,
                "live": list(evaluation.live),
                "causes": annotate_causes_with_outcomes(
                    core, select_causes_to_display(core, evaluation.outcome.causes, epoch=body.epoch)
                ),
                "needs": [reason_to_json(convert_need_to_reason(need)) for need in evaluation.outcome.needs],
                "obligations": [
                    reason_to_json(convert_obligation_to_reason(obligation))
                    for obligation in evaluation.outcome.obligations
                ],
            }
            for evaluation in body.judgements
        ],
    }


def build_record_details(core: CoalitionCore, record_id: bytes) -> RecordDetails:
    """Return a stored record of any kind, with its header and body decoded.

    Raises:
        `RequestRefusedError`: with the code `not_found`, if the node has no record with this ID.
    """
    stored = core.store.get([record_id])
    if not stored:
        raise RequestRefusedError(
            "not_found",
            f"Record {record_id.hex()[:16]} was not found on this node or on any connected member's node.",
            404,
        )
    signed = stored[0]
    try:
        body = to_json_value(decode_body(signed))
    except DecodeError as exc:
        body = {"unreadable": str(exc)}
    return {
        "id": signed.id.hex(),
        "kind": signed.header.kind,
        "member": signed.header.member,
        "at": signed.header.at,
        "header": to_json_value(signed.header),
        "body": body,
        "record": base64.b64encode(signed.to_bytes()).decode(),
    }


def _encode_base64(record: AnyRecord) -> str:
    return base64.b64encode(record.record.to_bytes()).decode()
