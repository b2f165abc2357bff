"""`comity decision show --trace`: computes votes again from the records that they rest on, and shows each part.

The judgement is a pure function of the records that a vote names, and the store keeps them all. So the working is
not stored. It is computed when somebody asks for it, and compared with the signed vote. These are functions of the
core, and run in its thread.

The reasons, and how long this is possible: docs/spec/rationale.md.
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
from comity.attestation.evaluation.approvals import evaluate_approvals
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
from comity.node.client.json_values import plain_term, to_json_value
from comity.node.client.problems import RequestRefusedError, build_not_found_error
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.code_reviews import build_statement_summary
from comity.node.derived_state.intent_status import find_latest_decision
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

MISSING_NAMED_MAX: Final = 64
"""The number of missing records that an answer names, and that are fetched at once."""


@dataclass(frozen=True, slots=True)
class VotingRound:
    """The votes on one ask.

    Attributes:
        decision: the permit or refusal that they carry; None if there is none, or if somebody asked for one vote.
        groups: the ids of votes. Votes with the same ask and the same adverse records share one working, and one group.
        lost: the ids of votes that the decision names and this node does not hold.
    """

    intent: bytes
    decision: bytes | None
    groups: tuple[tuple[bytes, ...], ...]
    lost: tuple[bytes, ...] = ()


def find_voting_round(core: CoalitionCore, named: bytes) -> VotingRound:
    """The votes of a decision, or of an intent's newest decision or ask; or one vote.

    Raises:
        Refused: `not_found`.
    """
    record = core.holdings.get(named)
    decision = find_latest_decision(core, record) if has_body_type(record, Intent) else record
    if is_decision(decision):
        body = decision.body
        lost = tuple(i for i in body.votes if core.holdings.get(i, Vote) is None)
        votes = core.holdings.get_all(body.votes, Vote)
        return VotingRound(body.intent, decision.id, _group_votes(votes), lost)
    if has_body_type(record, Vote):
        return VotingRound(record.body.intent, None, ((record.id,),))
    if has_body_type(record, Intent):
        votes = filter_by_body_type(Vote, core.holdings.list_by_subject(named))
        newest = max((vote.body.t for vote in votes), default=0)
        groups = _group_votes(vote for vote in votes if vote.body.t == newest)
        if groups:
            return VotingRound(named, None, groups)
    raise build_not_found_error(
        named,
        record.header.kind if record is not None and not has_body_type(record, Intent) else "",
        "a decision, an intent, or a vote",
        f"This node has no decision or vote for the ID {named.hex()[:16]}.",
        "To see what is available, run `comity decision list` or `comity intent list`.",
    )


def _group_votes(votes: Iterable[VoteRecord]) -> tuple[tuple[bytes, ...], ...]:
    groups: dict[tuple[bytes, bytes, tuple[bytes, ...]], list[bytes]] = {}
    for vote in sorted(votes, key=lambda vote: (vote.member, vote.id)):
        groups.setdefault((vote.body.ask, vote.body.epoch, vote.body.adverse), []).append(vote.id)
    return tuple(tuple(group) for group in groups.values())


def list_records_to_fetch(core: CoalitionCore, named: bytes) -> tuple[bytes, ...]:
    """The records to fetch before the working can be shown. Records that were erased here are not fetched again."""
    if core.holdings.get(named) is None:
        wanted: set[bytes] = {named}
    else:
        try:
            voting = find_voting_round(core, named)
        except RequestRefusedError:
            return ()
        wanted = set(voting.lost)
        for group in voting.groups:
            vote = core.holdings.get(group[0], Vote)
            wanted |= set(find_missing_vote_dependencies(core, vote)) if vote is not None else set()
    return tuple(sorted(i for i in wanted if not core.store.find_existing_ids([i])))[:MISSING_NAMED_MAX]


def find_missing_vote_dependencies(core: CoalitionCore, vote: VoteRecord) -> tuple[bytes, ...]:
    """The ids of missing records that a vote rests on."""
    ask = core.holdings.get(vote.body.ask, VoteRequest)
    if ask is None:
        return (vote.body.ask,)
    intent = core.holdings.get(vote.body.intent, Intent)
    _, lacking = collect_request_dependencies(ask.body, intent, core.holdings.get)
    named = (vote.body.intent, *vote.body.adverse)
    return tuple(dict.fromkeys((*(i for i in named if core.holdings.get(i) is None), *lacking)))


# One working


def build_evaluation_trace(core: CoalitionCore, votes: tuple[bytes, ...]) -> VoteTrace:
    """The working of one group of a `Round`: judged again, and compared with each vote."""
    signed = core.holdings.get_all(votes, Vote)
    first = signed[0]
    shown: VoteTrace = {
        "ask": first.body.ask.hex(),
        "t": first.body.t,
        "computed": False,
        "problem": None,
        "missing": [],
        "votes": [_build_vote_comparison(vote, None) for vote in signed],
    }
    missing = find_missing_vote_dependencies(core, first)
    if missing:
        shown["missing"] = [_describe_missing_record(core, i) for i in missing[:MISSING_NAMED_MAX]]
        shown["problem"] = {
            "code": "records_missing",
            "message": (f"required records are missing ({len(missing)})"),
        }
        return shown
    case = rebuild_evaluation_context(core, first)
    if case is None:
        shown["problem"] = {
            "code": "governance_missing",
            "message": "the vote's epoch, or its taxonomy or policies, is missing",
        }
        return shown
    judged = evaluate_vote_request(case)
    if isinstance(judged, EvaluationFault):
        shown["problem"] = {"code": judged.code, "message": judged.detail}
        return shown
    shown["votes"] = [
        _build_vote_comparison(vote, list_differing_vote_fields(case, judged, vote)) for vote in signed
    ]
    return {**shown, "computed": True, **_build_trace_details(core, case, judged)}


def _describe_missing_record(core: CoalitionCore, record_id: bytes) -> MissingRecord:
    return {
        "record": record_id.hex(),
        "why": "erased" if core.store.find_existing_ids([record_id]) else "not_held",
    }


def _build_vote_comparison(vote: VoteRecord, differs: tuple[str, ...] | None) -> VoteComparison:
    """A vote, and whether it equals the computed one to the byte; None if none could be computed."""
    return {
        "vote": vote.id.hex(),
        "member": vote.member,
        "engine": vote.body.engine.hex(),
        "working": vote.body.working.hex(),
        "equal": None if differs is None else not differs,
        "differs": list(differs or ()),
    }


def rebuild_evaluation_context(core: CoalitionCore, vote: VoteRecord) -> EvaluationContext | None:
    """The case that a vote judged, under the epoch of that time."""
    epoch = core.holdings.epochs.get(vote.body.epoch)
    governance = core.holdings.compile_governance(epoch) if epoch is not None else None
    ask = core.holdings.get(vote.body.ask, VoteRequest)
    if governance is None or ask is None:
        return None
    held, _ = collect_request_dependencies(ask.body, core.holdings.get(vote.body.intent), core.holdings.get)
    named = (vote.body.intent, ask.id, *vote.body.adverse)
    held |= {i: record for i in named if (record := core.holdings.get(i)) is not None}
    for record in tuple(held.values()):
        if record.authority is not None:
            for above in get_authority_chain(core.holdings, record.authority):
                held.setdefault(above.id, above)
    return build_vote_context(vote, held, governance)


def _build_trace_details(core: CoalitionCore, case: EvaluationContext, judged: Evaluation) -> ComputedTrace:
    adverse = evaluate_adverse_records(
        case.candidates, case.intent, case.ask, case.relied, case.known, case.build_reporting_rights()
    )
    counted = {i: r for i, r in {**case.relied, **adverse.added}.items() if i not in adverse.struck}
    # The same case without adverse records.
    alone = evaluate_vote_request(replace(case, candidates=())) if adverse.has_effect() else judged
    # The body of the vote. It shortens the judgement if that is too long for a vote.
    body = build_vote_body(case, judged)
    without = alone.working.classes if isinstance(alone, Evaluation) else judged.working.classes
    return {
        "epoch": case.governance.epoch.number,
        "engine": case.governance.engine.hex(),
        "digest": body.working.hex(),
        "relied": len(case.relied),
        "authority": _build_authority_section(case, counted, adverse),
        "evidence": _build_evidence_section(case, counted),
        "approvals": _build_approvals_section(case, counted),
        "adverse": _build_adverse_section(case, adverse),
        "classes": [
            _describe_partition_group(
                core, case, counted, group, voted.outcome, working, before if adverse.has_effect() else None
            )
            for group, voted, working, before in zip(
                case.intent.body.classes, body.judgements, judged.working.classes, without, strict=True
            )
        ],
    }


# Authority, evidence, approvals and adverse records


def _build_authority_section(
    case: EvaluationContext, counted: Mapping[bytes, AnyRecord], adverse: AdverseEffects
) -> TraceAuthority:
    governance, t = case.governance, case.ask.body.t
    chain = verify_credential_chain(
        case.intent.body.credential, counted, governance.epoch, governance.taxonomy, t
    )
    asked = find_launch_ticket(case.intent, chain, counted, t) if isinstance(chain, CredentialChain) else None
    problem = chain if isinstance(chain, Finding) else asked if isinstance(asked, Finding) else None
    return {
        "requester": case.intent.body.requester,
        "credentials": [
            _describe_credential_link(link, adverse.struck)
            for link in collect_credential_links(case.intent.body.credential, case.relied.get)
        ],
        "ticket": _describe_ticket(asked) if isinstance(asked, VerifiedRecord) else None,
        "problem": _describe_finding(problem) if problem is not None else None,
    }


def _describe_credential_link(
    link: VerifiedRecord[Credential], struck: Mapping[bytes, str]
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
        "struck": struck.get(link.id, ""),
    }


def _describe_ticket(ticket: VerifiedRecord[LaunchTicket]) -> UsedTicket:
    return {"ticket": ticket.id.hex(), "member": ticket.member, "not_after": ticket.body.not_after}


def _build_evidence_section(case: EvaluationContext, counted: Mapping[bytes, AnyRecord]) -> TraceEvidence:
    appraisal, spliced = appraise_evidence(
        case.intent, counted, case.governance.epoch, case.ask.body.t, case.governance.edition
    )
    attestations = filter_by_body_type(Attestation, map(counted.get, sorted(counted)))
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
        "problem": _describe_finding(spliced) if spliced is not None else None,
    }


def _build_approvals_section(
    case: EvaluationContext, counted: Mapping[bytes, AnyRecord]
) -> list[TraceApproval]:
    """Every approval that the ask names, with its authority classes, or why it does not count."""
    governance, t = case.governance, case.ask.body.t
    chain = verify_credential_chain(
        case.intent.body.credential, counted, governance.epoch, governance.taxonomy, t
    )
    if isinstance(chain, Finding):
        return []
    approvals = {
        i: r for i, r in counted.items() if has_body_type(r, Observation) and r.body.claim == "approval"
    }
    others = {i: r for i, r in counted.items() if i not in approvals}
    rows: list[TraceApproval] = []
    for record_id in sorted(approvals):
        alone: dict[bytes, AnyRecord] = {**others, record_id: approvals[record_id]}
        classes, notes = evaluate_approvals(
            case.intent, chain, alone, governance.epoch, governance.taxonomy, t
        )
        reasons = [str(note.cause.parameters.get("reason", "")) for note in notes]
        rows.append(
            {
                "approval": record_id.hex(),
                "member": approvals[record_id].member,
                "credential": (approvals[record_id].authority or b"").hex(),
                "counts": not notes,
                "because": reasons[0] if reasons else "",
                "classes": sorted(classes),
            }
        )
    return rows


def _build_adverse_section(case: EvaluationContext, adverse: AdverseEffects) -> TraceAdverseRecords:
    held = {record.id: record for record in case.candidates}
    return {
        "records": [
            {
                "record": i.hex(),
                "member": held[i].member,
                "kind": held[i].header.kind,
                "outcome": held[i].header.outcome or "",
                "about": [subject.hex() for subject in held[i].header.subject],
            }
            for i in adverse.ids
        ],
        "struck": [{"record": i.hex(), "because": adverse.struck[i]} for i in sorted(adverse.struck)],
        "more_than_named": adverse.overflows,
    }


def _describe_finding(finding: Finding) -> EvaluationFinding:
    return {
        **plain_term(convert_cause_to_reason(finding.cause)),
        "mode": str(finding.mode),
        "needs": [plain_term(convert_need_to_reason(need)) for need in finding.needs],
    }


# One class of items


def _describe_partition_group(
    core: CoalitionCore,
    case: EvaluationContext,
    counted: Mapping[bytes, AnyRecord],
    group: PartitionGroup,
    outcome: Outcome,
    working: GroupTrace,
    before: GroupTrace | None,
) -> EvaluatedAsset:
    """`before` is the working without adverse records, if there are any. The answer then has its weight."""
    compared: OutcomeWithoutAdverse = {}
    if before is not None:
        compared = {"without_adverse": _describe_outcome(before.judgement.outcome, group)}
    return {
        "asset": group.asset,
        "items": len(group.items),
        "outcome": _describe_outcome(outcome, group),
        "weight": _describe_weight(before or working),
        "weight_min": max((b.policy.weight_min for b in case.governance.bundles), default=0),
        "input_checks": list(working.input_checks),
        "statements": [
            build_statement_summary(core, r)
            for r in filter_by_body_type(Observation, map(counted.get, working.statements))
        ],
        "policies": [
            _describe_applied_policy(core, case, counted, bundle, group) for bundle in working.bundles
        ],
        "inputs": [_describe_input(case, counted, i) for i in sorted(group.collect_input_ids())],
        "transitions": _list_applied_transitions(case, counted, group),
        "live": list(working.judgement.live),
        "state": to_json_value(working.judgement.state),
        **compared,
    }


def _describe_weight(working: GroupTrace) -> EvaluatedWeight:
    return {
        "ppm": working.judgement.weight,
        "terms": [{"code": code, "source": source, "ppm": ppm} for code, source, ppm in working.supports],
    }


def _describe_outcome(outcome: Outcome, group: PartitionGroup) -> EvaluatedOutcome:
    items = [i for i in sorted(convert_ranges_to_indices(outcome.extent.items)) if i < len(group.items)]
    return {
        "mode": str(outcome.mode),
        "items": len(items),
        "columns": list_columns_in_extent(outcome.extent, group.columns),
        "causes": [plain_term(convert_cause_to_reason(cause)) for cause in outcome.causes],
        "needs": [plain_term(convert_need_to_reason(need)) for need in outcome.needs],
        "obligations": [plain_term(convert_obligation_to_reason(term)) for term in outcome.obligations],
    }


def _describe_applied_policy(
    core: CoalitionCore,
    case: EvaluationContext,
    counted: Mapping[bytes, AnyRecord],
    working: PolicyTrace,
    group: PartitionGroup,
) -> AppliedPolicy:
    owners = (r for r in counted.values() if r.header.kind == "owner_policy")
    owner = next((r for r in owners if r.header.body.digest == working.bundle), None)
    of_epoch = any(bundle.digest == working.bundle for bundle in case.governance.bundles)
    record = core.holdings.find_by_body_digest("policy", working.bundle) if of_epoch else owner
    return {
        **_describe_outcome(working.outcome, group),
        "digest": working.bundle.hex(),
        "name": record.header.name if record is not None else "",
        "of": "epoch" if of_epoch else record.member if record is not None else "",
        "rules": sorted({cause.rule for cause in working.outcome.causes if cause.rule}),
    }


def _list_applied_transitions(
    case: EvaluationContext, counted: Mapping[bytes, AnyRecord], group: PartitionGroup
) -> list[AppliedTransition]:
    """Statements by which owners release the output, or allow a lower trust tier for it."""
    intent, t = case.intent, case.ask.body.t
    transitions = find_applicable_transitions(
        group.asset, intent.body.purpose, counted, case.governance.epoch, t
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
    case: EvaluationContext, counted: Mapping[bytes, AnyRecord], actuation_id: bytes
) -> EvaluatedInput:
    """One input with its governance state, or why its lineage is not sound."""
    source = verify_input(
        actuation_id, PermitCheckCache(counted), case.governance.epochs, case.governance.edition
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
