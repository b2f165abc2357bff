"""Describes the evidence about which code ran for an intent, and where.

The description shows which check limited the step's trust tier, and whether the coalition's publishers approve the
code.
"""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from comity.attestation.evaluation.evidence import EvidenceResult, appraise_evidence
from comity.attestation.evidence.verdict import TIER_MAX
from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
from comity.attestation.state_machines.vote_request_records import gather_supporting_records
from comity.node.client.json_values import to_json_value
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.intent_status import find_latest_decision, get_intent_governance
from comity.node.derived_state.revocations import get_revocation_status
from comity.protocol.bodies.execution import Attestation, Intent, VoteRequest
from comity.protocol.bodies.governance import ReferenceValues
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type


def list_appraisal_checks(appraisal: EvidenceResult) -> list[dict[str, Any]]:
    """List the checks that were applied to a step's evidence, and mark the one that limited its trust tier.

    Each check allows a certain tier. The marked check is the first one whose tier equals the step's final tier. No
    check is marked if the final tier is 3, the maximum.
    """
    limiting = next((line for line in appraisal.lines if line.tier == appraisal.tier < TIER_MAX), None)
    return [{**asdict(line), "deciding": line is limiting} for line in appraisal.lines]


def describe_intent_evidence(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> list[dict[str, Any]]:
    """Describe the evidence on which an intent was decided or, if it is undecided, its latest evidence.

    Return an empty list if this node has no evidence. If the epoch has publishers, the result also shows whether their
    reference values include the intent's code and its packages.
    """
    record_set = core.record_set
    decision = find_latest_decision(core, intent)
    tracked = core.requester.peek(intent.id)
    is_decided = decision is not None and (tracked is None or tracked.status not in UNDECIDED_STATUSES)
    vote_request = (
        record_set.get(decision.body.ask, VoteRequest) if is_decided and decision is not None else None
    )
    governance = (
        get_intent_governance(core, intent, decision)
        if vote_request is not None
        else record_set.get_governance()
    )
    candidates = (
        (record_set.get(i) for i in vote_request.body.relied)
        if vote_request is not None
        else record_set.list_by_subject(intent.id)
    )
    dependencies: dict[bytes, AnyRecord] = {record.id: record for record in candidates if record is not None}
    attestations = [
        r for r in filter_by_body_type(Attestation, dependencies.values()) if r.member == intent.member
    ]
    if not attestations or governance is None:
        return []
    newest = max(attestations, key=lambda attestation: attestation.header.at)
    if vote_request is not None:
        t = vote_request.body.t
    else:
        # If this node is still seeking a decision on the intent, appraise it as its next vote request would be
        # appraised.
        t = core.clock.now() if tracked is not None else newest.header.at
        dependencies = gather_supporting_records(intent, record_set, t, (newest,)).listed
    appraisal, _ = appraise_evidence(intent, dependencies, governance.epoch, t, governance.edition)
    details = {
        "type": newest.body.type,
        **to_json_value(newest.body.context),
        "tier": appraisal.tier,
        "publishers": list(governance.epoch.body.publishers),
        "freshness": appraisal.freshness,
        "lines": list_appraisal_checks(appraisal),
        "machine": {"platform": appraisal.platform.hex(), "firmware": appraisal.firmware}
        if appraisal.platform
        else None,
    }
    return [details | _match_reference_values(core, newest.body)]


def _match_reference_values(core: CoalitionCore, evidence: Attestation) -> dict[str, bool]:
    publishers = core.record_set.epoch.body.publishers
    now = core.clock.now()
    reference_values = [
        record.body
        for record in core.record_set.list_by_type(ReferenceValues)
        if record.member in publishers
        and not get_revocation_status(core, record)
        and (record.body.not_after == 0 or now < record.body.not_after)
    ]
    code = any(evidence.context.code in values.code for values in reference_values)
    packages = any(evidence.context.distributions in values.distributions for values in reference_values)
    return {"code_recognised": code, "distributions_recognised": packages} if publishers else {}
