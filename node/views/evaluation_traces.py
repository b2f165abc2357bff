"""Implements `comity decision show --trace`, which recomputes votes and shows each stage of the evaluation.

A vote is a pure function of the records that it references, and the store retains all of those records. The evaluation
trace therefore doesn't need to be stored. It is recomputed on request and compared with the signed vote. These
functions run on the worker thread.

For the rationale, and for how long votes can be recomputed, see docs/spec/rationale.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, TypeAlias

from comity.attestation.authority.credentials import (
    CredentialChain,
    collect_credential_links,
    find_launch_ticket,
    verify_credential_chain,
)
from comity.attestation.authority.findings import Finding
from comity.attestation.bundles.offline import build_vote_context, list_differing_vote_fields
from comity.attestation.evaluation.adverse import AdverseEffects, evaluate_adverse_records
from comity.attestation.evaluation.approvals import evaluate_approvals, list_approvers
from comity.attestation.evaluation.claims import list_columns_in_extent
from comity.attestation.evaluation.evaluation_context import (
    Evaluation,
    EvaluationContext,
    EvaluationFault,
    GroupTrace,
    PolicyTrace,
)
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.evaluation.evidence import appraise_evidence
from comity.attestation.evaluation.lineage import PermitCheckCache, verify_input
from comity.attestation.evaluation.owners import find_applicable_transitions
from comity.attestation.state_machines.supporting_records import get_authority_chain
from comity.attestation.state_machines.voter import build_vote_body
from comity.node.client.json_values import reason_to_json, to_json_value
from comity.node.client.problems import RequestRefusedError, build_not_found_error
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.code_reviews import build_statement_summary
from comity.node.derived_state.intent_status import find_latest_decision
from comity.node.derived_state.signer_owners import find_approver_problem
from comity.node.messages.coded_reasons import (
    convert_cause_to_reason,
    convert_need_to_reason,
    convert_obligation_to_reason,
)
from comity.node.views.intent_evidence import list_appraisal_checks
from comity.protocol.bodies.execution import (
    Attestation,
    Intent,
    LaunchTicket,
    Observation,
    PartitionGroup,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.governance import Credential
from comity.protocol.bodies.outcome import Outcome, convert_ranges_to_indices
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.record_dependencies import collect_request_dependencies
from comity.protocol.serialization.verified import (
    AnyRecord,
    VerifiedRecord,
    filter_by_body_type,
    has_body_type,
    is_decision,
)

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import (
        AppliedPolicy,
        AppliedTransition,
        ComputedTrace,
        CredentialLink,
        EvaluatedAsset,
        EvaluatedInput,
        EvaluatedOutcome,
        EvaluatedWeight,
        EvaluationFinding,
        MissingRecord,
        OutcomeWithoutAdverse,
        TraceAdverseRecords,
        TraceApproval,
        TraceAuthority,
        TraceEvidence,
        UsedTicket,
        VoteComparison,
        VoteTrace,
    )

VoteRecord: TypeAlias = VerifiedRecord[Vote]

MISSING_LISTED_MAX: Final = 64
"""The maximum number of missing records that a response lists, and that are fetched at a time."""


@dataclass(frozen=True, slots=True)
class VotingRound:
    """The votes that members cast in response to one vote request.

    Attributes:
        decision: the ID of the permit or refusal that the votes support. It is `None` if there is no decision, or if
            the user asked about a single vote.
        groups: the vote IDs, grouped so that each group has to be reevaluated only once. Two votes are in the same
            group if they answer the same request and took the same objections (such as revocations) into account.
        missing_votes: the IDs of the votes that the decision lists but this node doesn't have.
    """

    intent: bytes
    decision: bytes | None
    groups: tuple[tuple[bytes, ...], ...]
    missing_votes: tuple[bytes, ...] = ()


def find_voting_round(core: CoalitionCore, target_id: bytes) -> VotingRound:
    """Find the votes to trace, given the ID of a decision, an intent, or a single vote.

    For an intent, these are the votes of its latest decision or, if it has none, of its latest vote request.

    Raises:
        `RequestRefusedError`: with the code `not_found`, if there are no matching votes.
    """
    record = core.record_set.get(target_id)
    decision = find_latest_decision(core, record) if has_body_type(record, Intent) else record
    if is_decision(decision):
        body = decision.body
        missing_votes = tuple(i for i in body.votes if core.record_set.get(i, Vote) is None)
        votes = core.record_set.get_all(body.votes, Vote)
        return VotingRound(body.intent, decision.id, _group_votes(votes), missing_votes)
    if has_body_type(record, Vote):
        return VotingRound(record.body.intent, None, ((record.id,),))
    if has_body_type(record, Intent):
        votes = filter_by_body_type(Vote, core.record_set.list_by_subject(target_id))
        newest = max((vote.body.t for vote in votes), default=0)
        groups = _group_votes(vote for vote in votes if vote.body.t == newest)
        if groups:
            return VotingRound(target_id, None, groups)
    raise build_not_found_error(
        target_id,
        record.header.kind if record is not None and not has_body_type(record, Intent) else "",
        "a decision, an intent, or a vote",
        f"This node has no decision or vote for the ID {target_id.hex()[:16]}.",
        "To see what is available, run `comity decision list` or `comity intent list`.",
    )


def _group_votes(votes: Iterable[VoteRecord]) -> tuple[tuple[bytes, ...], ...]:
    groups: dict[tuple[bytes, bytes, tuple[bytes, ...]], list[bytes]] = {}
    for vote in sorted(votes, key=lambda vote: (vote.member, vote.id)):
        groups.setdefault((vote.body.ask, vote.body.epoch, vote.body.adverse), []).append(vote.id)
    return tuple(tuple(group) for group in groups.values())


def list_records_to_fetch(core: CoalitionCore, target_id: bytes) -> tuple[bytes, ...]:
    """List the IDs of the records that must be fetched before an evaluation trace can be shown.

    Records that were erased on this node are not fetched again.
    """
    if core.record_set.get(target_id) is None:
        missing_ids: set[bytes] = {target_id}
    else:
        try:
            voting_round = find_voting_round(core, target_id)
        except RequestRefusedError:
            return ()
        missing_ids = set(voting_round.missing_votes)
        for group in voting_round.groups:
            vote = core.record_set.get(group[0], Vote)
            missing_ids |= set(find_missing_vote_dependencies(core, vote)) if vote is not None else set()
    return tuple(sorted(i for i in missing_ids if not core.store.find_existing_ids([i])))[:MISSING_LISTED_MAX]


def find_missing_vote_dependencies(core: CoalitionCore, vote: VoteRecord) -> tuple[bytes, ...]:
    """Return the IDs of the records that a vote depends on and that this node doesn't have."""
    vote_request = core.record_set.get(vote.body.ask, VoteRequest)
    if vote_request is None:
        return (vote.body.ask,)
    intent = core.record_set.get(vote.body.intent, Intent)
    _, missing_dependencies = collect_request_dependencies(vote_request.body, intent, core.record_set.get)
    referenced_ids = (vote.body.intent, *vote.body.adverse)
    return tuple(
        dict.fromkeys((*(i for i in referenced_ids if core.record_set.get(i) is None), *missing_dependencies))
    )


# Building one evaluation trace


def build_evaluation_trace(core: CoalitionCore, votes: tuple[bytes, ...]) -> VoteTrace:
    """Recompute a group of equivalent votes, and return a trace of each stage of the evaluation.

    `votes` is one entry of `VotingRound.groups`. The trace also says whether each signed vote matches the recomputed
    vote.
    """
    signed = core.record_set.get_all(votes, Vote)
    first = signed[0]
    trace: VoteTrace = {
        "ask": first.body.ask.hex(),
        "t": first.body.t,
        "computed": False,
        "problem": None,
        "missing": [],
        "votes": [_build_vote_comparison(vote, None) for vote in signed],
    }
    missing = find_missing_vote_dependencies(core, first)
    if missing:
        trace["missing"] = [_describe_missing_record(core, i) for i in missing[:MISSING_LISTED_MAX]]
        trace["problem"] = {
            "code": "records_missing",
            "message": (f"required records are missing ({len(missing)})"),
        }
        return trace
    context = rebuild_evaluation_context(core, first)
    if context is None:
        trace["problem"] = {
            "code": "governance_missing",
            "message": "the vote's epoch, or its taxonomy or policies, is missing",
        }
        return trace
    evaluation = evaluate_vote_request(context)
    if isinstance(evaluation, EvaluationFault):
        trace["problem"] = {"code": evaluation.code, "message": evaluation.detail}
        return trace
    trace["votes"] = [
        _build_vote_comparison(vote, list_differing_vote_fields(context, evaluation, vote)) for vote in signed
    ]
    return {**trace, "computed": True, **_build_trace_details(core, context, evaluation)}


def _describe_missing_record(core: CoalitionCore, record_id: bytes) -> MissingRecord:
    return {
        "record": record_id.hex(),
        "why": "erased" if core.store.find_existing_ids([record_id]) else "not_held",
    }


def _build_vote_comparison(vote: VoteRecord, differing_fields: tuple[str, ...] | None) -> VoteComparison:
    """Summarize a vote and whether it is byte-for-byte equal to the recomputed vote.

    `differing_fields` is `None` if the vote couldn't be recomputed.
    """
    return {
        "vote": vote.id.hex(),
        "member": vote.member,
        "engine": vote.body.engine.hex(),
        "working": vote.body.working.hex(),
        "equal": None if differing_fields is None else not differing_fields,
        "differs": list(differing_fields or ()),
    }


def rebuild_evaluation_context(core: CoalitionCore, vote: VoteRecord) -> EvaluationContext | None:
    """Reconstruct the records and policies that a vote was computed from, so that it can be recomputed.

    The policies come from the epoch that was active at the time of the vote.
    """
    epoch = core.record_set.epochs.get(vote.body.epoch)
    governance = core.record_set.compile_governance(epoch) if epoch is not None else None
    vote_request = core.record_set.get(vote.body.ask, VoteRequest)
    if governance is None or vote_request is None:
        return None
    records, _ = collect_request_dependencies(
        vote_request.body, core.record_set.get(vote.body.intent), core.record_set.get
    )
    referenced_ids = (vote.body.intent, vote_request.id, *vote.body.adverse)
    records |= {i: record for i in referenced_ids if (record := core.record_set.get(i)) is not None}
    for record in tuple(records.values()):
        if record.authority is not None:
            for authority_record in get_authority_chain(core.record_set, record.authority):
                records.setdefault(authority_record.id, authority_record)
    return build_vote_context(vote, records, governance)


def _build_trace_details(
    core: CoalitionCore, context: EvaluationContext, evaluation: Evaluation
) -> ComputedTrace:
    adverse = evaluate_adverse_records(
        context.candidates,
        context.intent,
        context.vote_request,
        context.dependency_records,
        context.known,
        context.build_reporting_rights(),
    )
    valid_records = {
        i: r
        for i, r in {**context.dependency_records, **adverse.replacements}.items()
        if i not in adverse.voided
    }
    # Evaluate the same context without its adverse records, for comparison.
    baseline = evaluate_vote_request(replace(context, candidates=())) if adverse.has_effect() else evaluation
    # Build the vote's body, which shortens the evaluation if it is too long to fit in a vote.
    body = build_vote_body(context, evaluation)
    baseline_traces = baseline.trace.classes if isinstance(baseline, Evaluation) else evaluation.trace.classes
    return {
        "epoch": context.governance.epoch.number,
        "engine": context.governance.engine.hex(),
        "digest": body.working.hex(),
        "relied": len(context.dependency_records),
        "authority": _build_authority_section(context, valid_records, adverse),
        "evidence": _build_evidence_section(context, valid_records),
        "approvals": _build_approvals_section(core, context, valid_records),
        "adverse": _build_adverse_section(context, adverse),
        "classes": [
            _describe_partition_group(
                core,
                context,
                valid_records,
                group,
                voted.outcome,
                group_trace,
                trace_without_adverse if adverse.has_effect() else None,
            )
            for group, voted, group_trace, trace_without_adverse in zip(
                context.intent.body.classes,
                body.judgements,
                evaluation.trace.classes,
                baseline_traces,
                strict=True,
            )
        ],
    }


# Authority, evidence, approvals, and adverse records


def _build_authority_section(
    context: EvaluationContext, valid_records: Mapping[bytes, AnyRecord], adverse: AdverseEffects
) -> TraceAuthority:
    governance = context.governance
    t = context.vote_request.body.t
    chain = verify_credential_chain(
        context.intent.body.credential, valid_records, governance.epoch, governance.taxonomy, t
    )
    ticket_result = (
        find_launch_ticket(context.intent, chain, valid_records, t)
        if isinstance(chain, CredentialChain)
        else None
    )
    problem = (
        chain if isinstance(chain, Finding) else ticket_result if isinstance(ticket_result, Finding) else None
    )
    return {
        "requester": context.intent.body.requester,
        "credentials": [
            _describe_credential_link(link, adverse.voided)
            for link in collect_credential_links(
                context.intent.body.credential, context.dependency_records.get
            )
        ],
        "ticket": _describe_ticket(ticket_result) if isinstance(ticket_result, VerifiedRecord) else None,
        "problem": _describe_finding(problem) if problem is not None else None,
    }


def _describe_credential_link(
    link: VerifiedRecord[Credential], invalidated: Mapping[bytes, str]
) -> CredentialLink:
    body = link.body
    return {
        "credential": link.id.hex(),
        "member": link.member,
        "subject": body.subject,
        "kind": body.subject_kind,
        "classes": list(body.classes),
        "assets": list(body.assets),
        "not_before": body.not_before,
        "not_after": body.not_after,
        "struck": invalidated.get(link.id, ""),
    }


def _describe_ticket(ticket: VerifiedRecord[LaunchTicket]) -> UsedTicket:
    return {"ticket": ticket.id.hex(), "member": ticket.member, "not_after": ticket.body.not_after}


def _build_evidence_section(
    context: EvaluationContext, valid_records: Mapping[bytes, AnyRecord]
) -> TraceEvidence:
    appraisal, evidence_problem = appraise_evidence(
        context.intent,
        valid_records,
        context.governance.epoch,
        context.vote_request.body.t,
        context.governance.edition,
    )
    attestations = filter_by_body_type(Attestation, map(valid_records.get, sorted(valid_records)))
    return {
        "attestations": [
            {"attestation": record.id.hex(), "member": record.member, "type": record.body.type}
            | to_json_value(record.body.context)
            for record in attestations
        ],
        "tier": appraisal.tier,
        "executables": appraisal.executables,
        "freshness": appraisal.freshness,
        "lines": list_appraisal_checks(appraisal),
        "problem": _describe_finding(evidence_problem) if evidence_problem is not None else None,
    }


def _build_approvals_section(
    core: CoalitionCore, context: EvaluationContext, valid_records: Mapping[bytes, AnyRecord]
) -> list[TraceApproval]:
    """List each approval that the vote request references, with its authority classes or the reason it is invalid."""
    governance = context.governance
    t = context.vote_request.body.t
    chain = verify_credential_chain(
        context.intent.body.credential, valid_records, governance.epoch, governance.taxonomy, t
    )
    if isinstance(chain, Finding):
        return []
    approvals = {
        i: r for i, r in valid_records.items() if has_body_type(r, Observation) and r.body.claim == "approval"
    }
    others = {i: r for i, r in valid_records.items() if i not in approvals}
    rows: list[TraceApproval] = []
    for record_id in sorted(approvals):
        with_one_approval: dict[bytes, AnyRecord] = {**others, record_id: approvals[record_id]}
        classes, notes = evaluate_approvals(
            context.intent, chain, with_one_approval, governance.epoch, governance.taxonomy, t
        )
        reasons = [str(note.cause.parameters.get("reason", "")) for note in notes]
        if governance.edition >= Edition.SEVENTH:
            approvers = list_approvers(
                context.intent, chain, with_one_approval, governance.epoch, governance.taxonomy, t
            )
            reasons += filter(None, (find_approver_problem(core, context.intent, each) for each in approvers))
        rows.append(
            {
                "approval": record_id.hex(),
                "member": approvals[record_id].member,
                "credential": (approvals[record_id].authority or b"").hex(),
                "counts": not reasons,
                "because": reasons[0] if reasons else "",
                "classes": sorted(classes),
            }
        )
    return rows


def _build_adverse_section(context: EvaluationContext, adverse: AdverseEffects) -> TraceAdverseRecords:
    records = {record.id: record for record in context.candidates}
    return {
        "records": [
            {
                "record": i.hex(),
                "member": records[i].member,
                "kind": records[i].header.kind,
                "outcome": records[i].header.outcome or "",
                "about": [subject.hex() for subject in records[i].header.subject],
            }
            for i in adverse.ids
        ],
        "struck": [{"record": i.hex(), "because": adverse.voided[i]} for i in sorted(adverse.voided)],
        "more_than_named": adverse.overflows,
    }


def _describe_finding(finding: Finding) -> EvaluationFinding:
    return {
        **reason_to_json(convert_cause_to_reason(finding.cause)),
        "mode": str(finding.mode),
        "needs": [reason_to_json(convert_need_to_reason(need)) for need in finding.needs],
    }


# Describing one partition group


def _describe_partition_group(
    core: CoalitionCore,
    context: EvaluationContext,
    valid_records: Mapping[bytes, AnyRecord],
    group: PartitionGroup,
    outcome: Outcome,
    group_trace: GroupTrace,
    trace_without_adverse: GroupTrace | None,
) -> EvaluatedAsset:
    """Describe how a voter evaluated one output of an intent, for `comity decision show --trace`.

    The output is a group of one asset's partitions.

    Args:
        trace_without_adverse: the trace of a second evaluation that ignores revocations and other objections, or `None`
            if no objection affected the result. If it is given, it supplies the reported weight, which is a score for
            how well the intent is supported.
    """
    compared: OutcomeWithoutAdverse = {}
    if trace_without_adverse is not None:
        compared = {"without_adverse": _describe_outcome(trace_without_adverse.judgement.outcome, group)}
    return {
        "asset": group.asset,
        "items": len(group.items),
        "outcome": _describe_outcome(outcome, group),
        "weight": _describe_weight(trace_without_adverse or group_trace),
        "weight_min": max((b.policy.weight_min for b in context.governance.policies), default=0),
        "input_checks": list(group_trace.input_checks),
        "statements": [
            build_statement_summary(core, r)
            for r in filter_by_body_type(Observation, map(valid_records.get, group_trace.statements))
        ],
        "policies": [
            _describe_applied_policy(core, context, valid_records, bundle, group)
            for bundle in group_trace.bundles
        ],
        "inputs": [_describe_input(context, valid_records, i) for i in sorted(group.collect_input_ids())],
        "transitions": _list_applied_transitions(context, valid_records, group),
        "live": list(group_trace.judgement.live),
        "state": to_json_value(group_trace.judgement.state),
        **compared,
    }


def _describe_weight(group_trace: GroupTrace) -> EvaluatedWeight:
    return {
        "ppm": group_trace.judgement.weight,
        "terms": [{"code": code, "source": source, "ppm": ppm} for code, source, ppm in group_trace.supports],
    }


def _describe_outcome(outcome: Outcome, group: PartitionGroup) -> EvaluatedOutcome:
    items = [i for i in sorted(convert_ranges_to_indices(outcome.extent.items)) if i < len(group.items)]
    return {
        "mode": str(outcome.mode),
        "items": len(items),
        "columns": list_columns_in_extent(outcome.extent, group.columns),
        "causes": [reason_to_json(convert_cause_to_reason(cause)) for cause in outcome.causes],
        "needs": [reason_to_json(convert_need_to_reason(need)) for need in outcome.needs],
        "obligations": [
            reason_to_json(convert_obligation_to_reason(obligation)) for obligation in outcome.obligations
        ],
    }


def _describe_applied_policy(
    core: CoalitionCore,
    context: EvaluationContext,
    valid_records: Mapping[bytes, AnyRecord],
    bundle_trace: PolicyTrace,
    group: PartitionGroup,
) -> AppliedPolicy:
    owners = (r for r in valid_records.values() if r.header.kind == "owner_policy")
    owner = next((r for r in owners if r.header.body.digest == bundle_trace.bundle), None)
    is_epoch_policy = any(bundle.digest == bundle_trace.bundle for bundle in context.governance.policies)
    record = core.record_set.find_by_body_digest("policy", bundle_trace.bundle) if is_epoch_policy else owner
    return {
        **_describe_outcome(bundle_trace.outcome, group),
        "digest": bundle_trace.bundle.hex(),
        "name": record.header.name if record is not None else "",
        "of": "epoch" if is_epoch_policy else record.member if record is not None else "",
        "rules": sorted({cause.rule for cause in bundle_trace.outcome.causes if cause.rule}),
    }


def _list_applied_transitions(
    context: EvaluationContext, valid_records: Mapping[bytes, AnyRecord], group: PartitionGroup
) -> list[AppliedTransition]:
    """List the transitions in which owners waive their consent for an output or allow a lower trust tier."""
    intent = context.intent
    t = context.vote_request.body.t
    transitions = find_applicable_transitions(
        group.asset, intent.body.purpose, valid_records, context.governance.epoch, t
    )
    return [
        {
            "transition": record.id.hex(),
            "member": record.member,
            "type": record.body.type,
            "tier_to": record.body.tier_to,
            "not_after": record.body.not_after,
        }
        for record in transitions
    ]


def _describe_input(
    context: EvaluationContext, valid_records: Mapping[bytes, AnyRecord], actuation_id: bytes
) -> EvaluatedInput:
    """Describe one input version for an evaluation trace, including its owners, classes, and restrictions.

    If the version's lineage is invalid, give the reason instead.
    """
    source = verify_input(
        actuation_id, PermitCheckCache(valid_records), context.governance.epochs, context.governance.edition
    )
    if isinstance(source, Finding):
        return {"actuation": actuation_id.hex(), "problem": _describe_finding(source)}
    version = source.actuation
    return {
        "actuation": actuation_id.hex(),
        "asset": version.body.asset,
        "partition": version.body.partition,
        "generation": version.body.generation,
        "member": version.member,
        "permit": version.body.permit.hex(),
        "state": to_json_value(source.state),
        "problem": None,
    }
