"""Lists the people who declined to approve an intent, with their reasons, so that the requester can see them.

No vote takes a decline into account. Anyone who is eligible may still approve, including the person who declined. A
person is listed only if an approval from them would currently help to unblock the intent. For the effect of a decline
on an agent's other requests, see `comity.node.derived_state.query_approvals`.

These functions run in the node's worker thread.

Spec: docs/spec/decision.md section 2.
"""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from typing import Final

from comity.attestation.evaluation.approvals import DECLINED
from comity.node.client.json_values import reason_to_json
from comity.node.client.responses import DeclinedApproval, IntentVotesAndDeclines, ReasonEntry
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.approvers import (
    expand_authority_classes,
    find_invalid_approval_reason,
    group_statements_by_person,
    summarize_record_author,
)
from comity.node.derived_state.cause_display import annotate_causes_with_outcomes
from comity.node.derived_state.code_reviews import add_review_details_to_needs
from comity.node.derived_state.intent_status import is_intent_open, summarize_partner_votes
from comity.node.messages.escaping import quote_if_needed
from comity.protocol.bodies.execution import Intent, Observation, Vote
from comity.protocol.serialization.verified import VerifiedRecord, filter_by_body_type

CLOCK_SKEW_S_MAX: Final = 300
"""How far ahead of this node's clock a person's clock may be."""
DECLINES_SHOWN_MAX: Final = 16
"""The number of most recent decliners that are listed for one intent. It is more than any intent requires."""


def list_declined_approvals(
    core: CoalitionCore, intent: VerifiedRecord[Intent], required_classes: AbstractSet[str]
) -> list[DeclinedApproval]:
    """List the people who declined to approve an open intent, newest first, with their role, the time, and the reason.

    Only each person's latest statement is considered. A later approval replaces a decline, even if that approval has
    since expired or been withdrawn.

    Args:
        required_classes: the authority classes whose approval the intent is waiting for.
    """
    if not required_classes or not is_intent_open(core, intent):
        return []
    return list_declines(core, intent, required_classes)


def list_declines(
    core: CoalitionCore, intent: VerifiedRecord[Intent], required_classes: AbstractSet[str]
) -> list[DeclinedApproval]:
    """List an intent's declines like `list_declined_approvals`, whether or not the intent is open."""
    declines = (
        _list_declines_since_approval(core, statements, intent)
        for statements in group_statements_by_person(core, intent)
    )
    rows = [_build_decline_summary(core, records) for records in declines if records]
    eligible = [row for row in rows if required_classes & expand_authority_classes(core, row["classes"])]
    return sorted(eligible, key=lambda row: (row["at"], row["record"]), reverse=True)[:DECLINES_SHOWN_MAX]


def _list_declines_since_approval(
    core: CoalitionCore, statements: Iterable[VerifiedRecord[Observation]], intent: VerifiedRecord[Intent]
) -> list[VerifiedRecord[Observation]]:
    """List the records in which one person has declined an intent since they last approved it, newest first.

    The list is empty if the person is not eligible to approve the intent.

    Records that are dated more than `CLOCK_SKEW_S_MAX` in the future are skipped. Otherwise, such a record would count
    as the person's latest, and override everything that they sign before that date.
    """
    declines: list[VerifiedRecord[Observation]] = []
    latest = core.clock.now() + CLOCK_SKEW_S_MAX
    for statement in statements:
        if statement.header.at > latest:
            continue
        invalid_reason = find_invalid_approval_reason(core, statement, intent)
        if invalid_reason == "requester_unknown":
            # A decline still applies after the agent's credential has been replaced.
            invalid_reason = ""
        if statement.body.claim == "approval" and invalid_reason in ("", "expired", "withdrawn"):
            break
        if statement.body.claim == DECLINED and not invalid_reason:
            declines.append(statement)
    return declines


def _build_decline_summary(
    core: CoalitionCore, records: list[VerifiedRecord[Observation]]
) -> DeclinedApproval:
    """Summarize one person's refusal to approve an intent, using the newest record in which they declined.

    The person may have declined several times. The summary lists the IDs of all of those records, because the person
    must withdraw each one to take back the refusal.
    """
    record = records[0]
    return {
        "record": record.id.hex(),
        "records": sorted(decline.id.hex() for decline in records),
        **summarize_record_author(core, record),
        "reason": str(record.body.parameters.get("reason", "")),
    }


def build_decline_causes(rows: Iterable[DeclinedApproval]) -> list[CodedReason]:
    """Convert the results of `list_declined_approvals` to causes with human-readable messages."""
    return list(map(_build_decline_cause, rows))


def _build_decline_cause(row: DeclinedApproval) -> CodedReason:
    subject = row["by"]
    classes = ", ".join(row["classes"])
    member = row["member"]
    reason = row["reason"]
    # The reason is arbitrary text from its author, so quote it to show where it ends.
    reason_text = quote_if_needed(reason) if reason else "no reason was given"
    return CodedReason(
        "approval_declined",
        {"subject": subject, "class": classes, "member": member, "reason": reason},
        message=f"declined by {subject} ({classes} at {member}): {reason_text}",
    )


def summarize_partner_intent(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> IntentVotesAndDeclines:
    """Summarize a partner's intent: its votes, its unmet requirements, and the people who declined to approve it.

    This extends the result of `summarize_partner_votes`.
    """
    summary = summarize_partner_votes(core, intent)
    rows = list_declined_approvals(core, intent, get_required_approval_classes(summary["needs"]))
    causes = [*summary["causes"], *annotate_causes_with_outcomes(core, build_decline_causes(rows))]
    needs = add_review_details_to_needs(core, intent, (CodedReason(**need) for need in summary["needs"]))
    return {**summary, "causes": causes, "needs": list(map(reason_to_json, needs)), "declined": rows}


def collect_requested_approval_classes(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> frozenset[str]:
    """Return the authority classes whose approval any vote on an intent has asked for, including those since given."""
    classes = set[str]()
    for vote in filter_by_body_type(Vote, core.record_set.list_by_subject(intent.id)):
        for evaluation in vote.body.judgements:
            needs = (need for need in evaluation.outcome.needs if need.code == "approval")
            classes.update(str(need.parameters.get("class")) for need in needs)
    return frozenset(classes)


def list_outputs_needing_approval(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> list[str]:
    """Return the assets for which any vote on an intent has asked for an approval, even one that was since given."""
    assets = set[str]()
    for vote in filter_by_body_type(Vote, core.record_set.list_by_subject(intent.id)):
        for group, evaluation in zip(intent.body.classes, vote.body.judgements, strict=False):
            if any(need.code == "approval" for need in evaluation.outcome.needs):
                assets.add(group.asset)
    return sorted(assets)


def get_required_approval_classes(needs: Iterable[ReasonEntry]) -> frozenset[str]:
    """Return the authority classes whose approval is still missing, given an intent's unmet requirements."""
    return frozenset(str(need["parameters"].get("class")) for need in needs if need["code"] == "approval")
