"""Evaluates a vote request to decide one member's vote: execute, restrict, defer, or refuse.

The evaluation is a pure function of the epoch, the vote request, the evidence, and the member's adverse records
(revocations, failed checks, and the like).

The protocol's built-in checks run first, and no policy can disable them. The epoch's policies and the owners' rules
follow. The result allows only what all of them allow.

A request is first evaluated without adverse records. If any apply, it is evaluated again with them, and the vote allows
only what both evaluations allow.

Spec: docs/spec/judgement.md section 3, which lists the steps in order.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

import msgspec

from comity.attestation.authority.credentials import (
    CredentialChain,
    check_credential_scope,
    find_launch_ticket,
    verify_credential_chain,
)
from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import (
    Finding,
    FindingCollector,
    build_version_parameters,
    defer,
    refuse,
    shorten_record_id,
)
from comity.attestation.evaluation.adverse import NO_ADVERSE_EFFECTS, AdverseEffects, evaluate_adverse_records
from comity.attestation.evaluation.approvals import evaluate_approvals, list_approvers
from comity.attestation.evaluation.certifications import add_certified_classes, get_certified_class
from comity.attestation.evaluation.crossing import (
    ValidVouchers,
    build_crossing_sources,
    build_declared_crossing_sources,
    check_crossings,
    filter_to_member_owners,
)
from comity.attestation.evaluation.evaluation_context import (
    Evaluation,
    EvaluationContext,
    EvaluationFault,
    EvaluationTrace,
    GroupTrace,
    PolicyTrace,
)
from comity.attestation.evaluation.evidence import EvidenceResult, appraise_evidence
from comity.attestation.evaluation.export_classes import compute_output_classes
from comity.attestation.evaluation.inherited_classes import compute_classes_to_record
from comity.attestation.evaluation.lineage import (
    ParentOutput,
    PermitCheckCache,
    VerifiedInput,
    add_obligations_to_state,
    find_environment_problem,
    verify_input,
)
from comity.attestation.evaluation.owners import (
    SourceVersion,
    compute_output_owners,
    find_applicable_transitions,
    find_latest_owner_policies,
    find_trust_downgrades,
    list_required_owners,
)
from comity.attestation.evaluation.passed_checks import collect_passed_checks
from comity.attestation.evaluation.policy_facts import PartitionGroupFacts, evaluate_policies
from comity.attestation.evaluation.reporting_rights import ReportingRights
from comity.attestation.evaluation.reviews import (
    SignedStatement,
    ValidCodeStatements,
    list_code_statements,
    select_code_statements,
)
from comity.attestation.evaluation.step_signers import StepSigners
from comity.attestation.evaluation.tally import has_too_many_restrictions
from comity.attestation.evaluation.weighting import (
    CONTINUITY_AGE_S,
    WeightContribution,
    compute_intent_weight,
)
from comity.attestation.policy.engine import CodeFacts
from comity.attestation.policy.obligation_columns import extend_to_copied_columns
from comity.protocol.bodies.execution import (
    GroupEvaluation,
    LaunchTicket,
    MaterializationRecord,
    Observation,
    PartitionGroup,
    Transition,
)
from comity.protocol.bodies.governance import Credential, OwnerPolicy, ReferenceValues
from comity.protocol.bodies.outcome import (
    Need,
    Obligation,
    Outcome,
    OutcomeKind,
    build_full_extent,
    combine_outcomes,
    merge_reasons,
)
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS
from comity.protocol.decision_inputs.vouchers import VOUCHER, Voucher
from comity.protocol.limits import (
    ADVERSE_PER_VOTE_MAX,
    LEASE_S,
    OWNERS_MAX,
    STATE_ENTRIES_MAX,
    VOTE_REQUEST_AGE_S_MAX,
    VOTE_REQUEST_AHEAD_S,
)
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord


@dataclass(frozen=True, slots=True)
class _InputCheckResult:
    """The result of checking one input of an intent.

    Attributes:
        usable: the verified input, or `None` if it can't be used. In that case, `findings` reports what is wrong or
            missing.
        state: the canonical encoding of the input's governance state (its owners, classes, and restrictions).
    """

    usable: VerifiedInput | None
    state: bytes
    findings: tuple[Finding, ...]


@dataclass(frozen=True, slots=True)
class _RequestFacts:
    """The facts about a vote request that apply to all of its intent's outputs."""

    context: EvaluationContext
    adverse: AdverseEffects
    dependency_records: Mapping[bytes, AnyRecord]
    certificates: PermitCheckCache
    findings: tuple[Finding, ...]
    chain: CredentialChain | None
    ticketed: bool
    appraisal: EvidenceResult
    approvals: frozenset[str]
    approval_findings: tuple[Finding, ...]
    approvers: tuple[CredentialChain, ...]
    policies: Mapping[str, VerifiedRecord[OwnerPolicy]]
    statements: Mapping[bytes | None, list[SignedStatement]]
    """The authorship and review statements, grouped by the code digests that they may apply to."""
    vouchers: ValidVouchers
    checked_inputs: dict[bytes, _InputCheckResult] = field(default_factory=dict[bytes, "_InputCheckResult"])


def evaluate_vote_request(context: EvaluationContext) -> Evaluation | EvaluationFault:
    """Evaluate a vote request, deciding whether to execute, restrict, defer, or refuse each group of outputs.

    If adverse records such as revocations apply, the request is evaluated both without and with them, and only what
    both evaluations allow is allowed. A group is refused if its output couldn't record all of its obligations.

    Returns:
        The content of the vote, or a fault if a policy can't be evaluated, in which case the voter abstains.
    """
    baseline = _evaluate_all_groups(context, NO_ADVERSE_EFFECTS)
    if isinstance(baseline, EvaluationFault):
        return baseline
    adverse = _compute_adverse_effects(context)
    group_traces = baseline
    if adverse.has_effect():
        adverse_result = _evaluate_all_groups(context, adverse)
        if isinstance(adverse_result, EvaluationFault):
            return adverse_result
        groups = context.intent.body.classes
        group_traces = tuple(
            _intersect_evaluations(without_adverse, with_adverse, group)
            for without_adverse, with_adverse, group in zip(baseline, adverse_result, groups, strict=True)
        )
    group_traces = tuple(_compact_outcome(_refuse_if_too_many_obligations(trace)) for trace in group_traces)
    trace = EvaluationTrace(classes=group_traces, adverse=adverse.ids)
    evaluations = tuple(group_trace.judgement for group_trace in group_traces)
    return Evaluation(evaluations, adverse.ids, trace, _compute_vote_expiry(context, adverse))


def list_valid_code_statements(context: EvaluationContext) -> list[ValidCodeStatements]:
    """Return the valid code reviews and authorship records for each group of an intent's outputs.

    This selects the same records as `evaluate_vote_request`, without evaluating any rules.
    """
    adverse = _compute_adverse_effects(context)
    facts = _build_request_facts(context, adverse if adverse.has_effect() else NO_ADVERSE_EFFECTS)
    return [_select_valid_statements(facts, group) for group in context.intent.body.classes]


def _compute_adverse_effects(context: EvaluationContext) -> AdverseEffects:
    return evaluate_adverse_records(
        context.candidates,
        context.intent,
        context.vote_request,
        context.dependency_records,
        context.known,
        context.build_reporting_rights(),
    )


def _select_valid_statements(facts: _RequestFacts, group: PartitionGroup) -> ValidCodeStatements:
    if facts.chain is None:
        return ValidCodeStatements(facts.context.intent.member)
    return select_code_statements(
        facts.statements.get(group.source, ()), facts.context.intent, group, facts.chain
    )


def _compute_vote_expiry(context: EvaluationContext, adverse: AdverseEffects) -> int:
    """Return the time at which a vote expires.

    A vote expires after `LEASE_S` seconds, or earlier if the intent, its signing key, or a supporting record expires
    first. Expiry times in the past are ignored.
    """
    t = context.vote_request.body.t
    records = (*context.dependency_records.values(), *adverse.replacements.values())
    expiry_times = [t + LEASE_S, context.intent.body.expires, context.intent.valid_until]
    for body in (record.body for record in records):
        if isinstance(body, Credential | LaunchTicket | Observation | ReferenceValues | Transition | Voucher):
            expiry_times.append(body.not_after)
        elif isinstance(body, OwnerPolicy):
            expiry_times.extend(consent.until for consent in body.consents)
    return min(expiry for expiry in expiry_times if expiry > t)


def _intersect_evaluations(
    without_adverse: GroupTrace, with_adverse: GroupTrace, group: PartitionGroup
) -> GroupTrace:
    """Combine two evaluations of a group of outputs, allowing only what both of them allow.

    `with_adverse` takes revocations, failed checks, and similar records into account, and `without_adverse` ignores
    them. The metadata to record for the output, such as its owners, classes, and restrictions, comes from
    `without_adverse`. So does the intent's weight (support score).

    An owner must vote if either evaluation requires it. For example, an owner that consented in advance must vote after
    withdrawing that consent.
    """
    full = build_full_extent(len(group.items), len(group.columns))
    live = tuple(sorted({*without_adverse.judgement.live, *with_adverse.judgement.live}))
    outcome = combine_outcomes(without_adverse.judgement.outcome, with_adverse.judgement.outcome, full)
    evaluation = msgspec.structs.replace(without_adverse.judgement, outcome=outcome, live=live[:OWNERS_MAX])
    return msgspec.structs.replace(with_adverse, judgement=evaluation)


def _evaluate_all_groups(
    context: EvaluationContext, adverse: AdverseEffects
) -> tuple[GroupTrace, ...] | EvaluationFault:
    """Evaluate the intent's output groups in order, because a group may be derived from earlier groups."""
    facts = _build_request_facts(context, adverse)
    traces: list[GroupTrace] = []
    outputs: list[ParentOutput] = []
    for index, group in enumerate(context.intent.body.classes):
        trace = _evaluate_group(facts, index, group, outputs)
        if isinstance(trace, EvaluationFault):
            return trace
        traces.append(trace)
    return tuple(traces)


def _build_request_facts(context: EvaluationContext, adverse: AdverseEffects) -> _RequestFacts:
    """Run the checks that apply to all of an intent's outputs, and return the results.

    The checks cover the vote request, the requester, the credential chain, the attestation evidence, and the approvals.
    The requester needs a launch ticket, unless the requester is an automated job that uses the node's own key. A
    missing ticket or credential defers the step, and an invalid one refuses it.

    Records that have been disqualified, for example by a revocation, are ignored. The step is deferred if ignoring them
    lowers its tier or leaves an input without its voucher.
    """
    governance = context.governance
    intent = context.intent
    t = context.vote_request.body.t
    disqualified = adverse.voided
    records = {**context.dependency_records, **adverse.replacements}
    dependency_records = {
        record_id: record for record_id, record in records.items() if record_id not in disqualified
    }
    findings = FindingCollector()
    findings.extend(_check_vote_request(context, disqualified))
    if adverse.overflows:
        findings.add(refuse("adverse_many", adverse_max=ADVERSE_PER_VOTE_MAX))
    findings.extend(adverse.findings_by_id.get(intent.id, ()))
    valid_chain, ticketed = _check_requester(context, dependency_records, findings)
    appraisal, evidence_problem = appraise_evidence(
        intent, dependency_records, governance.epoch, t, governance.edition
    )
    findings.add(evidence_problem)
    if disqualified and governance.edition >= Edition.THIRD:
        # The output's state is derived from the vote request alone, so it would have the tier that the disqualified
        # records provided.
        baseline_appraisal, _ = appraise_evidence(
            intent, context.dependency_records, governance.epoch, t, governance.edition
        )
        if baseline_appraisal.tier > appraisal.tier:
            findings.add(defer("evidence_struck", tier=baseline_appraisal.tier))
    vouchers = ValidVouchers(context, dependency_records)
    if (
        disqualified
        and vouchers.covered_keys != ValidVouchers(context, context.dependency_records).covered_keys
    ):
        # For the same reason, the state would claim that the data is vouched for.
        findings.add(defer("voucher_struck"))
    code_statements = _group_statements_by_digest(context, dependency_records, appraisal)
    if context.assumed_needs.tier > appraisal.tier:
        appraisal = EvidenceResult(context.assumed_needs.tier, freshness=appraisal.freshness)
    approvals, approval_findings = (
        evaluate_approvals(intent, valid_chain, dependency_records, governance.epoch, governance.taxonomy, t)
        if valid_chain is not None
        else (frozenset[str](), ())
    )
    return _RequestFacts(
        context=context,
        adverse=adverse,
        dependency_records=dependency_records,
        certificates=PermitCheckCache(dependency_records),
        findings=tuple(findings.findings),
        chain=valid_chain,
        ticketed=ticketed,
        appraisal=appraisal,
        approvals=approvals | context.assumed_needs.approvals,
        approval_findings=approval_findings,
        approvers=list_approvers(
            intent, valid_chain, dependency_records, governance.epoch, governance.taxonomy, t
        ),
        policies=find_latest_owner_policies(dependency_records, governance.epoch),
        statements=code_statements,
        vouchers=vouchers,
    )


def _check_requester(
    context: EvaluationContext, dependency_records: Mapping[bytes, AnyRecord], findings: FindingCollector
) -> tuple[CredentialChain | None, bool]:
    """Check the requester's credential chain and launch ticket, and add any problems to `findings`.

    Return the chain, or `None` if it is invalid, and whether the request counts as having a launch ticket.
    """
    governance = context.governance
    intent = context.intent
    t = context.vote_request.body.t
    chain = verify_credential_chain(
        intent.body.credential, dependency_records, governance.epoch, governance.taxonomy, t
    )
    ticketed = context.assumed_needs.ticket
    if isinstance(chain, Finding):
        is_revoked = (
            intent.body.credential in context.dependency_records
            and intent.body.credential not in dependency_records
        )
        findings.add(
            refuse("credential_revoked", id=shorten_record_id(intent.body.credential))
            if is_revoked
            else chain
        )
        valid_chain = None
    else:
        valid_chain = _apply_certifications(context, chain, dependency_records, findings)
        if chain.subject != intent.body.requester or chain.links[0].member != intent.member:
            findings.add(refuse("requester_wrong", wanted=intent.body.requester, subject=chain.subject))
        if not ticketed:
            ticket = find_launch_ticket(intent, chain, dependency_records, t)
            if isinstance(ticket, Finding):
                findings.add(ticket)
            ticketed = isinstance(ticket, VerifiedRecord)
    return valid_chain, ticketed


def _apply_certifications(
    context: EvaluationContext,
    chain: CredentialChain,
    dependency_records: Mapping[bytes, AnyRecord],
    findings: FindingCollector,
) -> CredentialChain:
    """Return the requester's chain with its certified classes, and refuse if a revocation has removed one of them.

    The output's state is derived from the vote request alone, so it would still list the revoked class.
    """
    t = context.vote_request.body.t
    claimed = add_certified_classes(chain, context.dependency_records.values(), context.governance, t)
    current = add_certified_classes(chain, dependency_records.values(), context.governance, t)
    lost = set(claimed.certified).difference(current.certified)
    revoked = [i for i, record in context.dependency_records.items() if get_certified_class(record) in lost]
    if revoked:
        findings.add(refuse("credential_revoked", id=shorten_record_id(min(revoked))))
    return current


def _group_statements_by_digest(
    context: EvaluationContext, dependency_records: Mapping[bytes, AnyRecord], appraisal: EvidenceResult
) -> dict[bytes | None, list[SignedStatement]]:
    """Group code reviews and authorship records by the digest of the code that they describe.

    If the step has tier 1 or above, only the code digests in its attestation evidence are included.
    """
    if context.governance.edition < Edition.FOURTH:
        return {}
    by_digest: dict[bytes | None, list[SignedStatement]] = {}
    for statement in list_code_statements(
        dependency_records, context.governance, context.vote_request.body.t
    ):
        for digest in set(statement.record.header.subject):
            if not appraisal.tier or digest in appraisal.sources:
                by_digest.setdefault(digest, []).append(statement)
    return by_digest


def _build_code_facts(
    facts: _RequestFacts, group: PartitionGroup, sources: Iterable[SourceVersion]
) -> tuple[CodeFacts, tuple[bytes, ...]]:
    """Return the facts about who wrote and reviewed an output's code, and the IDs of the supporting records."""
    context = facts.context
    intent = facts.context.intent
    if context.governance.edition < Edition.FOURTH:
        return CodeFacts(authors=intent.body.code.authors, reviewers=intent.body.code.reviewers), ()
    code_statements = _select_valid_statements(facts, group)
    owners = {owner for source in sources for owner in source.state.owners}
    assumed_reviews = context.assumed_needs.build_assumed_code_facts(intent.member, owners)
    ids = sorted(
        statement.record.id for statement in (*code_statements.authorships, *code_statements.reviews)
    )
    return code_statements.to_code_facts().with_reviews(assumed_reviews), tuple(ids)


def _check_vote_request(context: EvaluationContext, disqualified: Mapping[bytes, str]) -> list[Finding]:
    """Return refusals unless the intent and vote request match, are currently valid, and belong to this coalition."""
    intent = context.intent
    vote_request = context.vote_request
    epoch = context.governance.epoch
    t = vote_request.body.t
    findings: list[Finding] = []
    if vote_request.body.intent != intent.id or vote_request.member != intent.member:
        findings.append(refuse("ask_not_the_requesters"))
    requested_epochs = [(reference.scope, reference.epoch) for reference in vote_request.body.epochs]
    if requested_epochs != [(epoch.coalition, epoch.id)]:
        findings.append(refuse("scope_wrong"))
    for record in (intent, vote_request):
        if record.header.coalition != epoch.coalition or record.role != "node":
            findings.append(refuse("record_foreign", kind=record.header.kind))
        if record.member not in epoch.members:
            findings.append(refuse("not_a_member", member=record.member))
        elif record.root_key not in epoch.get_organization_key_ids(record.member) or not record.is_in_force(
            t
        ):
            findings.append(refuse("node_key_not_in_force", member=record.member))
        if record.authority is not None and record.authority in disqualified:
            findings.append(refuse("node_key_revoked", member=record.member))
        if record.id in disqualified:
            findings.append(refuse("intent_revoked", kind=record.header.kind))
    if t >= intent.body.expires or t - intent.header.at > VOTE_REQUEST_AGE_S_MAX:
        findings.append(refuse("intent_expired", expires=intent.body.expires))
    if intent.header.at > t + VOTE_REQUEST_AHEAD_S:
        findings.append(refuse("intent_early", at=intent.header.at))
    if intent.header.realm != vote_request.header.realm:
        findings.append(refuse("realm_mixed"))
    return findings


def _evaluate_group(
    facts: _RequestFacts, index: int, group: PartitionGroup, outputs: list[ParentOutput]
) -> GroupTrace | EvaluationFault:
    """Evaluate one group of an asset's partitions, and append the resulting output to `outputs`.

    The strictest built-in check or policy determines the outcome.
    """
    context = facts.context
    governance = facts.context.governance
    intent = context.intent
    t = context.vote_request.body.t
    findings = FindingCollector(list(facts.findings))
    findings.extend(_check_group_declaration(facts, index, group))
    inputs, input_findings = _check_group_inputs(facts, group)
    findings.extend(input_findings)
    parents = [outputs[position] for position in group.parents if position < index]
    findings.extend(_check_parent_outputs(group, index, parents))
    input_assets = (source.actuation.body.asset for source in inputs)
    read_assets = (*input_assets, *(parent.asset for parent in parents))
    findings.extend(_check_extract_inputs(governance.edition, read_assets))
    sources: tuple[SourceVersion, ...] = (
        *inputs,
        *parents,
        *build_crossing_sources(context, group, facts.vouchers),
    )
    unvouched = facts.vouchers.find_unvouched_inputs(group, sources)
    # Data must stay in its preview environment, and may flow to a lower trust tier only if its owners allow it. Both
    # checks use cross-coalition inputs as the writer declared them, regardless of any voucher.
    read_sources: tuple[SourceVersion, ...] = (*inputs, *build_declared_crossing_sources(context, group))
    findings.add(find_environment_problem(intent.header.realm, read_sources))
    transitions = find_applicable_transitions(
        group.asset, intent.body.purpose, facts.dependency_records, governance.epoch, t
    )
    findings.extend(_check_trust_downgrades(facts, group, read_sources, transitions))
    owners = compute_output_owners(intent.member, sources, transitions)
    findings.extend(_check_state_limits(owners, sources))
    weight, supports = _compute_weight(facts, inputs, sources)
    code, code_statements = _build_code_facts(facts, group, sources)
    reviewers = tuple(review.chain for review in _select_valid_statements(facts, group).reviews)
    request = PartitionGroupFacts(
        context=context,
        group=group,
        chain=facts.chain,
        inputs=sources,
        weight=weight,
        tier=facts.appraisal.tier,
        fresh=facts.appraisal.freshness == "fresh" or context.assumed_needs.fresh,
        ticketed=facts.ticketed,
        approvals=facts.approvals,
        input_checks=_collect_passed_input_checks(facts, inputs),
        policies=facts.policies,
        inherited_classes=compute_output_classes(context, group, sources, facts.dependency_records),
        code=code,
        vouched=not unvouched,
        signers=StepSigners(facts.approvers, reviewers, context.protected_owner),
    )
    # Without a valid credential chain, a finding already blocks this group, so no policy is evaluated.
    evaluations = evaluate_policies(request) if facts.chain is not None else ()
    if isinstance(evaluations, EvaluationFault):
        return evaluations
    findings.extend(_check_minimum_weight(facts, weight))
    outcome = _combine_outcomes(facts, findings, evaluations, unvouched, group)
    outcome, state = _add_column_classes(
        facts, request, outcome, _build_output_state(facts, request, owners, weight)
    )
    is_tainted = any(source.marked for source in sources)
    outputs.append(
        ParentOutput(group.asset, outcome, add_obligations_to_state(state, outcome.obligations), is_tainted)
    )
    return _build_group_trace(facts, request, outcome, state, supports, evaluations, code_statements)


def _build_group_trace(
    facts: _RequestFacts,
    request: PartitionGroupFacts,
    outcome: Outcome,
    state: GovernanceState,
    supports: tuple[WeightContribution, ...],
    evaluations: tuple[PolicyTrace, ...],
    code_statements: tuple[bytes, ...],
) -> GroupTrace:
    governance = facts.context.governance
    t = facts.context.vote_request.body.t
    evaluation = GroupEvaluation(
        outcome=outcome,
        weight=request.weight,
        state=state,
        # A permit requires the votes of these owners. Owners that were never members consent in their own coalition.
        live=filter_to_member_owners(governance, list_required_owners(request.inputs, facts.policies, t))[
            :OWNERS_MAX
        ],
    )
    return GroupTrace(
        judgement=evaluation,
        supports=tuple((support.code, support.source, support.weight) for support in supports),
        bundles=evaluations,
        approvals=tuple(sorted(facts.approvals)),
        input_checks=tuple(sorted(request.input_checks)),
        tier=facts.appraisal.tier,
        executables=facts.appraisal.executables,
        freshness=facts.appraisal.freshness,
        statements=code_statements,
    )


def _check_trust_downgrades(
    facts: _RequestFacts,
    group: PartitionGroup,
    read_sources: tuple[SourceVersion, ...],
    transitions: tuple[VerifiedRecord[Transition], ...],
) -> Iterator[Finding]:
    """Yield a deferral if data would flow to a lower trust tier without its owners' permission.

    A deferral is skipped if a dry run assumes that the owner has given permission. From edition 7, a single-member
    coalition also skips it for a partner, which can sign a transition only in the coalition that they share.
    """
    governance = facts.context.governance
    skips_partners = governance.edition >= Edition.SEVENTH and governance.epoch.has_single_member
    for finding in find_trust_downgrades(facts.appraisal.tier, group.asset, read_sources, transitions):
        is_assumed = any(
            need.parameters.get("member") in facts.context.assumed_needs.trust for need in finding.needs
        )
        owners = tuple(str(need.parameters["member"]) for need in finding.needs)
        if not is_assumed and (not skips_partners or filter_to_member_owners(governance, owners)):
            yield finding


def _check_extract_inputs(edition: Edition, read_assets: tuple[str, ...]) -> list[Finding]:
    """Return a refusal for each input that is an extract (a copy of tables made for an AI agent).

    An extract's classes can't be trusted. They come from the asset that the extract is named after, which may not be
    the data that it was actually derived from. The check applies from version 3 of the evaluation rules on.
    """
    if edition < Edition.THIRD:
        return []
    extracts = {asset for asset in read_assets if get_extract_source(asset)}
    return [refuse("lineage_wrong", asset=asset) for asset in sorted(extracts)]


def _combine_outcomes(
    facts: _RequestFacts,
    findings: FindingCollector,
    evaluations: tuple[PolicyTrace, ...],
    unvouched: list[Finding],
    group: PartitionGroup,
) -> Outcome:
    """Return the outcome that allows only what every built-in check and every policy allows.

    A deferral also includes the reasons why approvals or vouchers weren't accepted.
    """
    full = build_full_extent(len(group.items), len(group.columns))
    outcome = findings.to_outcome(full)
    for trace in evaluations:
        outcome = combine_outcomes(outcome, extend_to_copied_columns(trace.outcome, group.column_notes), full)
    if outcome.mode is OutcomeKind.DEFER and facts.approval_findings:
        outcome = combine_outcomes(
            outcome, FindingCollector(list(facts.approval_findings)).to_outcome(full), full
        )
    needs_voucher = outcome.mode is OutcomeKind.DEFER and any(need.code == VOUCHER for need in outcome.needs)
    if needs_voucher and facts.context.governance.edition >= Edition.FOURTH:
        outcome = combine_outcomes(outcome, FindingCollector(unvouched).to_outcome(full), full)
    return outcome


def _add_column_classes(
    facts: _RequestFacts, request: PartitionGroupFacts, outcome: Outcome, state: GovernanceState
) -> tuple[Outcome, GovernanceState]:
    """Add an output's own and inherited column classes to `state`, the metadata to record for that output.

    Return the updated outcome and state. The outcome can become stricter in these cases:

    - It becomes a refusal if there are too many classes, or if `state` can't record which columns have a withheld
      class.
    - It becomes a deferral if an owner's waiver removed a class, but the waiver is no longer valid (for example,
      revoked).
    """
    context = facts.context
    group = request.group
    classes, problem = compute_classes_to_record(context, group, request.inherited_classes, outcome)
    if facts.adverse.voided and request.inherited_classes != compute_output_classes(
        context, group, request.inputs, context.dependency_records
    ):
        # The state is derived from the vote request alone, so it would lack the classes that the disqualified release
        # removed.
        problem = problem or defer("release_struck", asset=group.asset)
    if problem is not None:
        full = build_full_extent(len(group.items), len(group.columns))
        outcome = combine_outcomes(outcome, FindingCollector([problem]).to_outcome(full), full)
    if classes:
        state = msgspec.structs.replace(state, column_classes=classes)
    return outcome, state


def _check_parent_outputs(
    group: PartitionGroup, index: int, parents: list[ParentOutput]
) -> Iterator[Finding]:
    """Propagate refusals and deferrals from the intent's earlier outputs that this output is derived from."""
    if any(position >= index for position in group.parents):
        yield refuse("lineage_wrong", asset=group.asset)
    for parent in parents:
        outcome = parent.outcome
        if outcome.mode is OutcomeKind.REFUSE:
            yield refuse("parent_refused", asset=parent.asset)
        elif outcome.mode is OutcomeKind.DEFER:
            yield defer("parent_deferred", *outcome.needs, asset=parent.asset)


def _check_state_limits(owners: tuple[str, ...], inputs: Iterable[SourceVersion]) -> Iterator[Finding]:
    """Refuse an output that would inherit more owners, classes, or restrictions than its record can store."""
    if len(owners) > OWNERS_MAX:
        yield refuse("owners_many", owners_max=OWNERS_MAX)
    states = [source.state for source in inputs]
    classes = {name for state in states for name in state.data_classes}
    if (
        len(classes) > STATE_ENTRIES_MAX
        or len(merge_reasons(*(state.restrictions for state in states))) > STATE_ENTRIES_MAX
    ):
        yield refuse("classes_many", classes_max=STATE_ENTRIES_MAX)


def _refuse_if_too_many_obligations(trace: GroupTrace) -> GroupTrace:
    """Refuse an otherwise permitted output if it has more obligations than its record can store."""
    evaluation = trace.judgement
    permits = evaluation.outcome.mode.rank >= OutcomeKind.RESTRICT.rank
    if not permits or not has_too_many_restrictions(evaluation.state, evaluation.outcome.obligations):
        return trace
    refused = refuse("classes_many", classes_max=STATE_ENTRIES_MAX).cause
    outcome = msgspec.structs.replace(
        evaluation.outcome,
        mode=OutcomeKind.REFUSE,
        causes=merge_reasons(evaluation.outcome.causes, (refused,)),
    )
    return msgspec.structs.replace(trace, judgement=msgspec.structs.replace(evaluation, outcome=outcome))


def _compact_outcome(trace: GroupTrace) -> GroupTrace:
    """Clear the fields of a *defer* or *refuse* outcome that have no meaning for a step that can't run.

    These fields are the permitted partitions, the permitted columns, and the obligations. For a refusal, the
    requirements that would unblock the step are cleared too.

    Call this function only after the outcomes of all checks and policies have been combined, because combining them
    still uses a deferral's partitions and columns.
    """
    outcome = trace.judgement.outcome
    if outcome.mode.rank >= OutcomeKind.RESTRICT.rank:
        return trace
    needs = outcome.needs if outcome.mode is OutcomeKind.DEFER else ()
    compacted = Outcome(mode=outcome.mode, extent=build_full_extent(0, 0), needs=needs, causes=outcome.causes)
    evaluation = msgspec.structs.replace(trace.judgement, outcome=compacted)
    return msgspec.structs.replace(trace, judgement=evaluation)


def _check_group_declaration(facts: _RequestFacts, index: int, group: PartitionGroup) -> list[Finding]:
    """Return the reasons to refuse one group of outputs because of how its intent declares the group.

    The intent must come from the asset's writer, list each partition and column only once, and stay within the scope of
    its credential. An input from another coalition must not use the name of another member's asset, or be described
    less restrictively than in its voucher.
    """
    context = facts.context
    intent = context.intent
    findings = list(check_crossings(context, group))
    writer = context.governance.epoch.find_asset_writer(group.asset)
    if writer != intent.member:
        findings.append(refuse("not_the_writer", asset=group.asset, member=intent.member))
    same_asset = [earlier for earlier in intent.body.classes[:index] if earlier.asset == group.asset]
    partitions = [
        output.partition for partition_group in (*same_asset, group) for output in partition_group.items
    ]
    if len(partitions) != len(set(partitions)):
        findings.append(refuse("item_twice", asset=group.asset))
    if len(group.columns) != len(set(group.columns)):
        findings.append(refuse("column_twice", asset=group.asset))
    rules = context.governance.list_asset_rules(group.asset)
    # If a signed policy classifies or lists columns, an intent must not evade it by declaring no columns.
    evades_classes = group.may_have_undeclared_columns() and any(rule.columns for rule in rules)
    evades_list = not group.listed and context.governance.get_export_allowlist(group.asset) is not None
    if evades_classes or evades_list:
        findings.append(refuse("columns_undeclared", asset=group.asset))
    if facts.chain is not None:
        problem = check_credential_scope(
            facts.chain, "materialize", group.asset, intent.header.realm, intent.body.purpose
        )
        if problem is not None:
            findings.append(problem)
    return findings


def _check_group_inputs(
    facts: _RequestFacts, group: PartitionGroup
) -> tuple[list[VerifiedInput], list[Finding]]:
    """Return the usable inputs of a group of output partitions, and any reasons to defer or refuse the group.

    All partitions in the group are evaluated together, so their inputs must be alike. Besides the group's shared
    inputs, either every partition or no partition must have its own inputs. These per-partition inputs must have the
    same recorded metadata, such as tier, owners, classes, and restrictions, for every partition.

    An input is left out of the result in any of these cases:

    - It has been disqualified, for example by a conflicting record.
    - Some of its records are missing.
    - It wasn't committed, or it didn't comply with a valid permit.

    An input is returned, but with a refusal, in either of these cases:

    - It failed a check.
    - Its content has no digest, and the requesting member may not read such content.
    """
    inputs_by_partition = [output.inputs for output in group.items if output.inputs]
    input_ids = set(group.inputs).union(*inputs_by_partition)
    results = [_check_input_cached(facts, input_id) for input_id in sorted(input_ids)]
    findings = [finding for result in results for finding in result.findings]
    inputs = [result.usable for result in results if result.usable is not None]
    inputs += facts.context.assumed_needs.inputs
    states_differ = len({_collect_input_states(facts, ids) for ids in inputs_by_partition}) > 1
    partition_lacks_inputs = 0 < len(inputs_by_partition) < len(group.items)
    if states_differ or partition_lacks_inputs:
        findings.append(refuse("class_mixed", asset=group.asset))
    return inputs, findings


def _collect_input_states(facts: _RequestFacts, input_ids: Iterable[bytes]) -> frozenset[bytes]:
    results = (_check_input_cached(facts, input_id) for input_id in input_ids)
    return frozenset(result.state for result in results if result.usable is not None)


def _check_input_cached(facts: _RequestFacts, version_id: bytes) -> _InputCheckResult:
    """Check an input version and cache the result, because verifying its permit takes up to a millisecond."""
    result = facts.checked_inputs.get(version_id)
    if result is None:
        result = facts.checked_inputs[version_id] = _check_input(facts, version_id)
    return result


def _check_input(facts: _RequestFacts, version_id: bytes) -> _InputCheckResult:
    """Check one input version, which is unusable if its records are invalid or an adverse record disqualifies it."""
    adverse = facts.adverse
    governance = facts.context.governance
    if version_id in adverse.voided:
        names = build_version_parameters(facts.context.dependency_records.get(version_id))
        return _InputCheckResult(
            None, b"", (refuse("input_struck", reason=adverse.voided[version_id], **names),)
        )
    source = verify_input(version_id, facts.certificates, governance.epochs, governance.edition)
    if isinstance(source, Finding):
        return _InputCheckResult(None, b"", (source,))
    version = source.actuation
    is_tainted = not adverse.tainted.isdisjoint((version.id, version.body.intent))
    source = replace(source, marked=is_tainted)
    findings = (*_check_unbound_content(facts.context, version), *adverse.findings_by_id.get(version_id, ()))
    return _InputCheckResult(source, encode(source.state), findings)


def _check_unbound_content(
    context: EvaluationContext, version: VerifiedRecord[MaterializationRecord]
) -> Iterator[Finding]:
    """Refuse an input whose content has no digest, unless the policies let the intent's member read it.

    The strictest rule for the asset applies. If there is no rule, only the writer may read the version.
    """
    if version.body.content.bound_by != "nothing":
        return
    settings = {
        rule.get_unhashed_read_access() for rule in context.governance.list_asset_rules(version.body.asset)
    }
    nobody_may_read = False in settings
    only_writer_may_read = not settings or None in settings
    is_writer = version.member == context.intent.member
    if nobody_may_read or (only_writer_may_read and not is_writer):
        yield refuse("content_unbound", asset=version.body.asset)


def _compute_weight(
    facts: _RequestFacts, inputs: list[VerifiedInput], sources: Iterable[SourceVersion]
) -> tuple[int, tuple[WeightContribution, ...]]:
    """Return an intent's weight, a score of how well it is supported, and the contributions to that score."""
    if facts.chain is None:
        return 0, ()
    subjects = frozenset({facts.context.intent.id, *(source.actuation.id for source in inputs)})
    context = facts.context
    by_other_members = {
        record_id: record
        for record_id, record in facts.dependency_records.items()
        if record.member != context.intent.member
        and _is_in_force(record, context.governance.epoch, context.vote_request.body.t)
    }
    # A policy that sets no weight is ignored. The lowest configured weight applies.
    weights = (bundle.policy.observation_weight for bundle in context.governance.policies)
    configured_weights = [weight for weight in weights if weight]
    is_strict = context.governance.edition >= Edition.SEVENTH or context.uses_newest_weights
    partners = {owner for source in sources for owner in source.state.owners} - {context.intent.member}
    return compute_intent_weight(
        facts.chain,
        context.governance.taxonomy,
        facts.appraisal.tier,
        facts.dependency_records,
        by_other_members,
        subjects,
        min(configured_weights, default=0),
        continued_since=context.vote_request.body.t - CONTINUITY_AGE_S if is_strict else None,
        ignores_own_claims=is_strict and bool(filter_to_member_owners(context.governance, tuple(partners))),
    )


def _collect_passed_input_checks(facts: _RequestFacts, inputs: list[VerifiedInput]) -> frozenset[str]:
    """Return the asset checks that an intent's inputs passed.

    A passed check counts only if its author would also be entitled to report a failure for that input.
    """
    governance = facts.context.governance
    t = facts.context.vote_request.body.t
    reporting_rights = ReportingRights(
        governance.epoch, governance.taxonomy, governance.observers, facts.dependency_records
    )
    passed = (record for record in facts.dependency_records.values() if record.header.outcome == "passed")
    in_force = [record for record in passed if _is_in_force(record, governance.epoch, t)]
    return collect_passed_checks([source.actuation for source in inputs], in_force, reporting_rights)


def _is_in_force(record: AnyRecord, epoch: EpochState, t: int) -> bool:
    not_after = getattr(record.body, "not_after", 0)
    return (
        record.root_key in epoch.get_organization_key_ids(record.member)
        and record.is_in_force(t)
        and (not not_after or t < not_after)
    )


def _check_minimum_weight(facts: _RequestFacts, weight: int) -> list[Finding]:
    if facts.context.assumed_needs.weight:
        return []
    weight_min = max((bundle.policy.weight_min for bundle in facts.context.governance.policies), default=0)
    if weight >= weight_min:
        return []
    need = Need(code="corroboration", parameters={"weight": weight_min})
    return [defer("weight_low", need, weight=weight, weight_min=weight_min)]


def _build_output_state(
    facts: _RequestFacts, request: PartitionGroupFacts, owners: tuple[str, ...], weight: int
) -> GovernanceState:
    """Build the metadata to record for an output, such as its tier, owners, classes, and restrictions.

    The output inherits its restrictions, which are the obligations under which its inputs were written. From version 3
    of the evaluation rules on, it doesn't inherit obligations that replace values, such as masking.
    """
    intent = facts.context.intent
    # A replacement that has already been applied implies nothing about data derived from the result.
    not_inherited = REPLACEMENTS if facts.context.governance.edition >= Edition.THIRD else ()
    inherited: tuple[Obligation, ...] = merge_reasons(
        *(source.state.restrictions for source in request.inputs)
    )
    restrictions = tuple(obligation for obligation in inherited if obligation.code not in not_inherited)
    return GovernanceState(
        tier=facts.appraisal.tier,
        realm=intent.header.realm,
        owners=owners[:OWNERS_MAX],
        purpose=intent.body.purpose,
        weight=weight,
        data_classes=request.compute_data_classes()[:STATE_ENTRIES_MAX],
        authority_classes=tuple(sorted(facts.chain.classes)) if facts.chain is not None else (),
        restrictions=restrictions[:STATE_ENTRIES_MAX],
        context_key=facts.appraisal.context_key,
        vouched=request.vouched,
    )
