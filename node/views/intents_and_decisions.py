"""Builds the JSON of `comity intent show`, `decision show` and `record show`, and the rows of their lists."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Final, Literal

from comity.attestation.evaluation.claims import permitted_classes
from comity.node.access_checks.authorization import why_not_begun
from comity.node.client.json_values import plain, plain_output, plain_term, plain_way
from comity.node.client.problems import RequestRefusedError, not_found
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import approval_row, approvals_of, classes_held
from comity.node.derived_state.cause_display import causes_shown, with_modes
from comity.node.derived_state.declined_approvals import classes_wanted, declined, partner_intent_view
from comity.node.derived_state.intent_status import (
    data_classes_of,
    inputs_shown,
    is_open,
    is_outdated,
    mode_of,
    newest_decision,
    own_vote,
    replaced_by,
    standing_of,
)
from comity.node.derived_state.step_responses import answer, claimed_outputs
from comity.node.messages.coded_reasons import need_form, obligation_form
from comity.node.views.intent_evidence import evidence_shown
from comity.node.views.paging import LISTED_MAX, newest_stored
from comity.protocol.bodies.execution import Intent, Permit, Refusal, Vote
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.verified import AnyRecord, Decision, VerifiedRecord, is_a, is_decision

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
"""The number of partitions of one asset that a list names."""


def intent_row(core: CoalitionCore, record: VerifiedRecord[Intent]) -> IntentSummary:
    body = record.body
    is_own = core.requester.peek(record.id) is not None or core.store.intent(record.id) is not None
    vote = None if is_own else own_vote(core, record.id)
    return {
        "intent": record.id.hex(),
        "member": record.member,
        "at": record.header.at,
        "realm": record.header.realm,
        "standing": standing_of(core, record),
        "own_vote": mode_of(vote) if vote is not None else "",
        "requester": body.requester,
        "purpose": body.purpose,
        "run": body.run.run,
        "step": body.run.step,
        "job": body.run.job,
        "assets": _slots(body),
    }


def _slots(body: Intent) -> list[RequestedAsset]:
    return [
        {
            "asset": group.asset,
            "items": len(group.items),
            "partitions": [item.partition for item in group.items[:PARTITIONS_LISTED_MAX]],
            "generations": [item.generation for item in group.items[:PARTITIONS_LISTED_MAX]],
        }
        for group in body.classes
    ]


def intent(core: CoalitionCore, intent_id: bytes) -> IntentDetails:
    """One intent with its standing, votes, causes, needs and record.

    Raises:
        Refused: `not_found`.
    """
    record = core.holdings.get(intent_id)
    if not is_a(record, Intent):
        raise not_found(
            intent_id,
            record.header.kind if record is not None else "",
            "an intent",
            f"Intent {intent_id.hex()[:16]} was not found on this node or on any connected member's node.",
            "To see this node's intents, run `comity intent list`.",
        )
    known, pursued = _voting(core, record)
    barriers = why_not_begun(core, record)
    shown: IntentDetails = {
        **intent_row(core, record),
        "open": is_open(core, record),
        "stopped": "adverse_held" in barriers,
        "lapsed": bool(barriers - {"adverse_held"}),
        "replaced_by": replaced_by(core, record),
        "outdated": is_outdated(core, record),
        "body": plain(record.body),
        "inputs": inputs_shown(core, record.body),
        "data_classes": data_classes_of(core, record.body, core.holdings.governance()),
        "digest": record.header.body.digest.hex(),
        "evidence": evidence_shown(core, record),
        "approvals": [approval_row(core, approval, record) for approval in approvals_of(core, record)],
        "record": _encoded(record),
        **known,
        **pursued,  # type: ignore[typeddict-item]  # the route adds `statement`
    }
    _explain_unwanted_approvals(core, shown)
    return shown


def _voting(
    core: CoalitionCore, record: VerifiedRecord[Intent]
) -> tuple[IntentVotesAndDeclines, OwnIntentFields]:
    """The votes on an intent and their result. For an own intent also what only its own node knows."""
    tracked = core.requester.tracked(record.id)
    if tracked is None:
        decision = newest_decision(core, record)
        return partner_intent_view(core, record), (
            {} if decision is None else {"outcome": outcome_of(decision.body, record.body)}
        )
    standing = answer(core, record.id, restrictions=True)
    needs = [plain_term(need) for need in standing.needs]
    known: IntentVotesAndDeclines = {
        "causes": with_modes(core, standing.causes),
        "needs": needs,
        "votes": standing.votes,
        "declined": declined(core, record, classes_wanted(needs)),
        "permit": tracked.permit.id.hex() if tracked.permit is not None else "",
        "refusal": tracked.refusal.id.hex() if tracked.refusal is not None else "",
    }
    return known, {
        "outcome": standing.outcome,
        "outputs": [plain_output(output) for output in standing.outputs],
        "expires": standing.expires,
        "way": standing.way,
        "ways": [plain_way(way) for way in standing.ways],
        "way_reason": standing.way_reason,
        "asks": tracked.asks,
        "ask": tracked.ask.id.hex() if tracked.ask is not None else "",
    }


def _explain_unwanted_approvals(core: CoalitionCore, shown: IntentDetails) -> None:
    """Say for each valid approval that does not help whose approval is wanted instead."""
    wanted = classes_wanted(shown["needs"]) if shown["open"] else frozenset[str]()
    for row in shown["approvals"]:
        if wanted and row["state"] == "counts" and not wanted & classes_held(core, row["classes"]):
            listed = " or ".join(sorted(wanted))
            row["why"] = (
                f"the approval must come from the authority class {listed}, not {', '.join(row['classes'])}"
            )


def decisions(core: CoalitionCore, most: int = LISTED_MAX) -> list[DecisionSummary]:
    """The newest permits and refusals that this node holds."""
    stored = newest_stored(core, ("permit", "refusal"), most)
    return [decision_row(core, held) for f in stored if is_decision(held := core.holdings.get(f.id))]


def outcome_of(
    decision: Permit | Refusal, intent: Intent | None = None
) -> Literal["execute", "restrict", "refuse"]:
    """The outcome of a decision: a permit for a part of the intent restricts."""
    if isinstance(decision, Refusal):
        return "refuse"
    less = intent is not None and len(decision.claims) < len(intent.classes)
    return "restrict" if less or any(claim.mode == "restrict" for claim in decision.claims) else "execute"


def decision_row(core: CoalitionCore, record: Decision) -> DecisionSummary:
    body = record.body
    asked = core.holdings.get(body.intent, Intent)
    return {
        "decision": record.id.hex(),
        "kind": record.header.kind,
        "outcome": outcome_of(body, asked.body if asked is not None else None),
        "member": record.member,
        "intent": body.intent.hex(),
        "t": body.t,
        "expires": body.expires if isinstance(body, Permit) else 0,
        "assets": [group.asset for group in asked.body.classes] if asked is not None else [],
        "slots": _slots(asked.body) if asked is not None else [],
        "requester": asked.body.requester if asked is not None else "",
        "run": asked.body.run.run if asked is not None else "",
        "step": asked.body.run.step if asked is not None else "",
    }


def decision(core: CoalitionCore, decision_id: bytes) -> DecisionDetails:
    """One permit or refusal with every vote that carries it. The id of an intent finds its newest decision.

    Raises:
        Refused: `not_found`.
    """
    record = core.holdings.get(decision_id)
    if is_a(record, Intent):
        record = newest_decision(core, record)
    if not is_decision(record):
        raise not_found(
            decision_id,
            record.header.kind if record is not None else "",
            "a decision or an intent",
            f"This node has no decision with the ID {decision_id.hex()[:16]}.",
            "To see this node's decisions, run `comity decision list`. To see the votes on an undecided"
            " intent, add --trace.",
        )
    body = record.body
    asked = core.holdings.get(body.intent, Intent)
    votes = core.holdings.get_all(body.votes, Vote)
    votes.sort(key=lambda vote: vote.member)
    outputs: list[PermittedPart] = []
    governance: PermitGovernance = {}
    if asked is not None and isinstance(body, Permit):
        outputs = [plain_output(output) for output in claimed_outputs(asked.body, body.claims)]
        permitted = permitted_classes(asked.body, body.claims)
        governance = {
            "governance": [{"asset": output.group.asset} | plain(output.claim.state) for output in permitted]
        }
    return {
        **decision_row(core, record),
        "ask": body.ask.hex(),
        "epoch": body.epoch.hex(),
        "votes": [_vote(core, vote) for vote in votes],
        "votes_missing": sorted({i.hex() for i in body.votes} - {vote.id.hex() for vote in votes}),
        "outputs": outputs,
        "record": _encoded(record),
        **governance,
    }


def _vote(core: CoalitionCore, record: VerifiedRecord[Vote]) -> CastVote:
    body = record.body
    return {
        "vote": record.id.hex(),
        "member": record.member,
        "expires": body.expires,
        "engine": body.engine.hex(),
        "adverse": [adverse.hex() for adverse in body.adverse],
        "classes": [
            {
                "mode": str(judgement.outcome.mode),
                "weight": judgement.weight,
                "live": list(judgement.live),
                "causes": with_modes(core, causes_shown(core, judgement.outcome.causes, epoch=body.epoch)),
                "needs": [plain_term(need_form(need)) for need in judgement.outcome.needs],
                "obligations": [plain_term(obligation_form(term)) for term in judgement.outcome.obligations],
            }
            for judgement in body.judgements
        ],
    }


def record(core: CoalitionCore, record_id: bytes) -> RecordDetails:
    """Any record that this node holds, decoded.

    Raises:
        Refused: `not_found`.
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
        body = plain(decode_body(signed))
    except DecodeError as exc:
        body = {"unreadable": str(exc)}
    return {
        "id": signed.id.hex(),
        "kind": signed.header.kind,
        "member": signed.header.member,
        "at": signed.header.at,
        "header": plain(signed.header),
        "body": body,
        "record": base64.b64encode(signed.encoded()).decode(),
    }


def _encoded(record: AnyRecord) -> str:
    return base64.b64encode(record.record.encoded()).decode()
