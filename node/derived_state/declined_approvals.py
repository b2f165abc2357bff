"""Lists the people who were asked for an approval and declined, with their reasons. The requester sees the list.

It decides nothing: no vote reads it, and no ask names it. Everybody who is entitled may still approve, even the person
who declined. A person is only shown if their approval would help now. Functions of the core.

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
from comity.protocol.bodies.execution import Intent, Observation
from comity.protocol.serialization.verified import VerifiedRecord

CLOCK_SKEW_S_MAX: Final = 300
"""How far a person's clock may be ahead of this node's."""
DECLINES_SHOWN_MAX: Final = 16
"""People who are shown as having declined one intent, the newest first: more than are asked for one."""


def list_declined_approvals(
    core: CoalitionCore, intent: VerifiedRecord[Intent], required_classes: AbstractSet[str]
) -> list[DeclinedApproval]:
    """The people who declined to approve an open intent, the newest first: by whom, as what, when, and the reason.

    The newest statement of each person counts. A later approval replaces a decline, even if that approval has expired
    or was taken back.

    Args:
        wanted: the authority classes whose approval the intent waits for.
    """
    if not required_classes or not is_intent_open(core, intent):
        return []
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
    """The records by which a person has declined since their last approval, the newest first.

    Empty if the person's approval would not count. Records dated more than `CLOCK_SKEW_S_MAX` ahead are skipped, because they
    would hide what the person says later.
    """
    declines: list[VerifiedRecord[Observation]] = []
    latest = core.clock.now() + CLOCK_SKEW_S_MAX
    for statement in statements:
        if statement.header.at > latest:
            continue
        invalid_reason = find_invalid_approval_reason(core, statement, intent)
        if statement.body.claim == "approval" and invalid_reason in ("", "expired", "withdrawn"):
            break
        if statement.body.claim == DECLINED and not invalid_reason:
            declines.append(statement)
    return declines


def _build_decline_summary(
    core: CoalitionCore, records: list[VerifiedRecord[Observation]]
) -> DeclinedApproval:
    """One person's decline, by the newest of its records. To take it back, all of them are taken back."""
    record = records[0]
    return {
        "record": record.id.hex(),
        "records": sorted(decline.id.hex() for decline in records),
        **summarize_record_author(core, record),
        "reason": str(record.body.parameters.get("reason", "")),
    }


def build_decline_causes(rows: Iterable[DeclinedApproval]) -> list[CodedReason]:
    """The rows of `declined` as causes, each with a sentence for people."""
    return list(map(_build_decline_cause, rows))


def _build_decline_cause(row: DeclinedApproval) -> CodedReason:
    subject, classes, member, reason = row["by"], ", ".join(row["classes"]), row["member"], row["reason"]
    # The author may have written anything as the reason. The quotes show where it ends.
    reason_text = quote_if_needed(reason) if reason else "no reason was given"
    return CodedReason(
        "approval_declined",
        {"subject": subject, "class": classes, "member": member, "reason": reason},
        message=f"declined by {subject} ({classes} at {member}): {reason_text}",
    )


def summarize_partner_intent(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> IntentVotesAndDeclines:
    """A partner's intent as `summarize_partner_votes` shows it, and the people who declined to approve it."""
    summary = summarize_partner_votes(core, intent)
    rows = list_declined_approvals(core, intent, get_required_approval_classes(summary["needs"]))
    causes = [*summary["causes"], *annotate_causes_with_outcomes(core, build_decline_causes(rows))]
    needs = add_review_details_to_needs(core, intent, (CodedReason(**need) for need in summary["needs"]))
    return {**summary, "causes": causes, "needs": list(map(reason_to_json, needs)), "declined": rows}


def get_required_approval_classes(needs: Iterable[ReasonEntry]) -> frozenset[str]:
    """The authority classes whose approval is missing, taken from the needs that views show."""
    return frozenset(str(need["parameters"].get("class")) for need in needs if need["code"] == "approval")
