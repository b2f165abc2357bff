"""Judges an ask for one member's vote: runs all checks and policies to execute, restrict, defer or refuse.

The judgement is a pure function of epoch, ask, evidence and the adverse records held.
An ask is judged once on its own and, if adverse records count, a second time with them. The vote is the meet of both
judgements: it allows only what both allow. The invariants of the protocol come first, and no policy can switch them
off. The epoch's policies (`bundles`) and the rules of the owners follow. All outcomes are combined by the meet.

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
from comity.attestation.evaluation.adverse import NOTHING, AdverseEffects, evaluate_adverse_records
from comity.attestation.evaluation.approvals import evaluate_approvals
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
from comity.attestation.evaluation.tally import has_too_many_restrictions
from comity.attestation.evaluation.weighting import WeightContribution, compute_intent_weight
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
    ASK_AGE_S_MAX,
    ASK_AHEAD_S,
    LEASE_S,
    OWNERS_MAX,
    TERMS_MAX,
)
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord


@dataclass(frozen=True, slots=True)
class _InputCheckResult:
    """One input and its state's canonical bytes. If `usable` is None, the findings say what is wrong or missing."""

    usable: VerifiedInput | None
    state: bytes
    findings: tuple[Finding, ...]


@dataclass(frozen=True, slots=True)
class _RequestFacts:
    """The facts that apply to every class of a case."""

    case: EvaluationContext
    adverse: AdverseEffects
    relied: Mapping[bytes, AnyRecord]
    certificates: PermitCheckCache
    findings: tuple[Finding, ...]
    chain: CredentialChain | None
    ticketed: bool
    appraisal: EvidenceResult
    approvals: frozenset[str]
    notes: tuple[Finding, ...]
    policies: Mapping[str, VerifiedRecord[OwnerPolicy]]
    statements: Mapping[bytes | None, list[SignedStatement]]
    """The statements about code, by the digests of code for which they may count."""
    vouchers: ValidVouchers
    inputs_read: dict[bytes, _InputCheckResult] = field(default_factory=dict[bytes, "_InputCheckResult"])


def evaluate_vote_request(case: EvaluationContext) -> Evaluation | EvaluationFault:
    """Judge an ask: execute, restrict, defer or refuse each class (group of like outputs) of its intent.

    If adverse records such as revocations count, the ask is judged without and with them, and only what both
    judgements allow is allowed. A class is refused if its output could not record all its obligations.
    Returns the content of the vote, or a fault if a policy cannot be evaluated. The voter then abstains.
    """
    alone = _evaluate_all_groups(case, NOTHING)
    if isinstance(alone, EvaluationFault):
        return alone
    adverse, classes = _compute_adverse_effects(case), alone
    if adverse.has_effect():
        against = _evaluate_all_groups(case, adverse)
        if isinstance(against, EvaluationFault):
            return against
        groups = case.intent.body.classes
        classes = tuple(
            _intersect_evaluations(without_adverse, with_adverse, group)
            for without_adverse, with_adverse, group in zip(alone, against, groups, strict=True)
        )
    classes = tuple(_compact_outcome(_refuse_if_too_many_obligations(working)) for working in classes)
    working = EvaluationTrace(classes=classes, adverse=adverse.ids)
    judgements = tuple(class_working.judgement for class_working in classes)
    return Evaluation(judgements, adverse.ids, working, _compute_vote_expiry(case, adverse))


def list_valid_code_statements(case: EvaluationContext) -> list[ValidCodeStatements]:
    """For each class: the statements about its code that `judge` counts. No rule is evaluated."""
    adverse = _compute_adverse_effects(case)
    facts = _build_request_facts(case, adverse if adverse.has_effect() else NOTHING)
    return [_select_valid_statements(facts, group) for group in case.intent.body.classes]


def _compute_adverse_effects(case: EvaluationContext) -> AdverseEffects:
    return evaluate_adverse_records(
        case.candidates, case.intent, case.ask, case.relied, case.known, case.build_reporting_rights()
    )


def _select_valid_statements(facts: _RequestFacts, group: PartitionGroup) -> ValidCodeStatements:
    if facts.chain is None:
        return ValidCodeStatements(facts.case.intent.member)
    return select_code_statements(
        facts.statements.get(group.source, ()), facts.case.intent, group, facts.chain
    )


def _compute_vote_expiry(case: EvaluationContext, adverse: AdverseEffects) -> int:
    """A vote ends after `LEASE_S`, or when the intent, its key or a supporting record ends. Past ends are ignored."""
    t = case.ask.body.t
    records = (*case.relied.values(), *adverse.added.values())
    ends = [t + LEASE_S, case.intent.body.expires, case.intent.valid_until]
    for body in (record.body for record in records):
        if isinstance(body, Credential | LaunchTicket | Observation | ReferenceValues | Transition | Voucher):
            ends.append(body.not_after)
        elif isinstance(body, OwnerPolicy):
            ends.extend(consent.until for consent in body.consents)
    return min(end for end in ends if end > t)


def _intersect_evaluations(alone: GroupTrace, against: GroupTrace, group: PartitionGroup) -> GroupTrace:
    """Allow only what is allowed both without adverse records (`alone`) and with them. State and weight ignore them.

    The owners to be heard are those of both judgements: an owner that withdrew a standing consent is heard again.
    """
    full = build_full_extent(len(group.items), len(group.columns))
    live = tuple(sorted({*alone.judgement.live, *against.judgement.live}))
    outcome = combine_outcomes(alone.judgement.outcome, against.judgement.outcome, full)
    judgement = msgspec.structs.replace(alone.judgement, outcome=outcome, live=live[:OWNERS_MAX])
    return msgspec.structs.replace(against, judgement=judgement)


def _evaluate_all_groups(
    case: EvaluationContext, adverse: AdverseEffects
) -> tuple[GroupTrace, ...] | EvaluationFault:
    """Judge the classes in their order, because a class may be made from the outputs of earlier classes."""
    facts = _build_request_facts(case, adverse)
    workings: list[GroupTrace] = []
    outputs: list[ParentOutput] = []
    for index, group in enumerate(case.intent.body.classes):
        working = _evaluate_group(facts, index, group, outputs)
        if isinstance(working, EvaluationFault):
            return working
        workings.append(working)
    return tuple(workings)


def _build_request_facts(case: EvaluationContext, adverse: AdverseEffects) -> _RequestFacts:
    """Check the ask, credential chain, requester, evidence and approvals. Records `struck` as invalid do not count.

    The requester needs a launch ticket, unless it is automation under the node's own key. A missing ticket or
    credential defers; a wrong one refuses. The ask is also deferred if struck records gave it a tier or a voucher.
    """
    governance, intent, t = case.governance, case.intent, case.ask.body.t
    struck = adverse.struck
    records = {**case.relied, **adverse.added}
    relied = {record_id: record for record_id, record in records.items() if record_id not in struck}
    findings = FindingCollector()
    findings.extend(_check_vote_request(case, struck))
    if adverse.overflows:
        findings.add(refuse("adverse_many", adverse_max=ADVERSE_PER_VOTE_MAX))
    findings.extend(adverse.against.get(intent.id, ()))
    chain = verify_credential_chain(intent.body.credential, relied, governance.epoch, governance.taxonomy, t)
    ticketed = case.granted.ticket
    if isinstance(chain, Finding):
        is_revoked = intent.body.credential in case.relied and intent.body.credential not in relied
        findings.add(
            refuse("credential_revoked", id=shorten_record_id(intent.body.credential))
            if is_revoked
            else chain
        )
        valid_chain = None
    else:
        valid_chain = chain
        if chain.subject != intent.body.requester or chain.links[0].member != intent.member:
            findings.add(refuse("requester_wrong", wanted=intent.body.requester, subject=chain.subject))
        if not ticketed:
            ticket = find_launch_ticket(intent, chain, relied, t)
            if isinstance(ticket, Finding):
                findings.add(ticket)
            ticketed = isinstance(ticket, VerifiedRecord)
    appraisal, evidence_problem = appraise_evidence(intent, relied, governance.epoch, t, governance.edition)
    findings.add(evidence_problem)
    if struck and governance.edition >= Edition.THIRD:
        # The state follows from the ask alone, so it would have the tier that the struck records have given.
        alone, _ = appraise_evidence(intent, case.relied, governance.epoch, t, governance.edition)
        if alone.tier > appraisal.tier:
            findings.add(defer("evidence_struck", tier=alone.tier))
    vouchers = ValidVouchers(case, relied)
    if struck and vouchers.held != ValidVouchers(case, case.relied).held:
        # For the same reason, the state would say that the data are vouched for.
        findings.add(defer("voucher_struck"))
    about_code = _group_statements_by_digest(case, relied, appraisal)
    if case.granted.tier > appraisal.tier:
        appraisal = EvidenceResult(case.granted.tier, freshness=appraisal.freshness)
    approvals, notes = (
        evaluate_approvals(intent, valid_chain, relied, governance.epoch, governance.taxonomy, t)
        if valid_chain is not None
        else (frozenset[str](), ())
    )
    return _RequestFacts(
        case=case,
        adverse=adverse,
        relied=relied,
        certificates=PermitCheckCache(relied),
        findings=tuple(findings.collected),
        chain=valid_chain,
        ticketed=ticketed,
        appraisal=appraisal,
        approvals=approvals | case.granted.approvals,
        notes=notes,
        policies=find_latest_owner_policies(relied, governance.epoch),
        statements=about_code,
        vouchers=vouchers,
    )


def _group_statements_by_digest(
    case: EvaluationContext, relied: Mapping[bytes, AnyRecord], appraisal: EvidenceResult
) -> dict[bytes | None, list[SignedStatement]]:
    """The statements about code, by digest. From tier 1 on, only digests that the evidence binds count."""
    if case.governance.edition < Edition.FOURTH:
        return {}
    by_digest: dict[bytes | None, list[SignedStatement]] = {}
    for statement in list_code_statements(relied, case.governance, case.ask.body.t):
        for digest in set(statement.record.header.subject):
            if not appraisal.tier or digest in appraisal.sources:
                by_digest.setdefault(digest, []).append(statement)
    return by_digest


def _build_code_facts(
    facts: _RequestFacts, group: PartitionGroup, sources: Iterable[SourceVersion]
) -> tuple[CodeFacts, tuple[bytes, ...]]:
    """The facts about the code of a class, and the ids of the statements that they follow from."""
    case, intent = facts.case, facts.case.intent
    if case.governance.edition < Edition.FOURTH:
        return CodeFacts(authors=intent.body.code.authors, reviewers=intent.body.code.reviewers), ()
    about_code = _select_valid_statements(facts, group)
    owners = {owner for source in sources for owner in source.state.owners}
    supposed_reviews = case.granted.build_assumed_code_facts(intent.member, owners)
    ids = sorted(statement.record.id for statement in (*about_code.authorships, *about_code.reviews))
    return about_code.to_code_facts().with_reviews(supposed_reviews), tuple(ids)


def _check_vote_request(case: EvaluationContext, struck: Mapping[bytes, str]) -> list[Finding]:
    """Refuse unless intent and ask belong together, are in force, and are of this coalition."""
    intent, ask, epoch = case.intent, case.ask, case.governance.epoch
    t = ask.body.t
    findings: list[Finding] = []
    if ask.body.intent != intent.id or ask.member != intent.member:
        findings.append(refuse("ask_not_the_requesters"))
    asked_epochs = [(reference.scope, reference.epoch) for reference in ask.body.epochs]
    if asked_epochs != [(epoch.coalition, epoch.id)]:
        findings.append(refuse("scope_wrong"))
    for record in (intent, ask):
        if record.header.coalition != epoch.coalition or record.role != "node":
            findings.append(refuse("record_foreign", kind=record.header.kind))
        if record.member not in epoch.members:
            findings.append(refuse("not_a_member", member=record.member))
        elif record.root_key not in epoch.get_organization_key_ids(record.member) or not record.is_in_force(
            t
        ):
            findings.append(refuse("node_key_not_in_force", member=record.member))
        if record.authority is not None and record.authority in struck:
            findings.append(refuse("node_key_revoked", member=record.member))
        if record.id in struck:
            findings.append(refuse("intent_revoked", kind=record.header.kind))
    if t >= intent.body.expires or t - intent.header.at > ASK_AGE_S_MAX:
        findings.append(refuse("intent_expired", expires=intent.body.expires))
    if intent.header.at > t + ASK_AHEAD_S:
        findings.append(refuse("intent_early", at=intent.header.at))
    if intent.header.realm != ask.header.realm:
        findings.append(refuse("realm_mixed"))
    return findings


def _evaluate_group(
    facts: _RequestFacts, index: int, group: PartitionGroup, outputs: list[ParentOutput]
) -> GroupTrace | EvaluationFault:
    """Judge one class of items, and append its output to `outputs`. The strictest finding or policy decides."""
    case, governance = facts.case, facts.case.governance
    intent, t = case.intent, case.ask.body.t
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
        *build_crossing_sources(case, group, facts.vouchers),
    )
    unvouched = facts.vouchers.find_unvouched_inputs(group, sources)
    # Data stay in their preview (realm), and reach a lower trust tier (slope) only if their owners allow it.
    # Both checks take data from other coalitions as the writer states them, whatever a voucher says.
    read_sources: tuple[SourceVersion, ...] = (*inputs, *build_declared_crossing_sources(case, group))
    findings.add(find_environment_problem(intent.header.realm, read_sources))
    transitions = find_applicable_transitions(
        group.asset, intent.body.purpose, facts.relied, governance.epoch, t
    )
    findings.extend(_check_trust_downgrades(facts, group, read_sources, transitions))
    owners = compute_output_owners(intent.member, sources, transitions)
    findings.extend(_check_state_limits(owners, sources))
    weight, supports = _compute_weight(facts, inputs)
    code, about_code = _build_code_facts(facts, group, sources)
    request = PartitionGroupFacts(
        case=case,
        group=group,
        chain=facts.chain,
        inputs=sources,
        weight=weight,
        tier=facts.appraisal.tier,
        fresh=facts.appraisal.freshness == "fresh" or case.granted.fresh,
        ticketed=facts.ticketed,
        approvals=facts.approvals,
        input_checks=_collect_passed_input_checks(facts, inputs),
        policies=facts.policies,
        followed=compute_output_classes(case, group, sources, facts.relied),
        code=code,
        vouched=not unvouched,
    )
    # Without a valid credential chain, a finding already stops the class, and no policy is evaluated.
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
    judgement = GroupEvaluation(
        outcome=outcome,
        weight=weight,
        state=state,
        # A permit needs the votes of these owners. Owners that were never members are heard in their own coalition.
        live=filter_to_member_owners(governance, list_required_owners(sources, facts.policies, t))[
            :OWNERS_MAX
        ],
    )
    return GroupTrace(
        judgement=judgement,
        supports=tuple((support.code, support.source, support.weight) for support in supports),
        bundles=evaluations,
        approvals=tuple(sorted(facts.approvals)),
        input_checks=tuple(sorted(request.input_checks)),
        tier=facts.appraisal.tier,
        executables=facts.appraisal.executables,
        freshness=facts.appraisal.freshness,
        statements=about_code,
    )


def _check_trust_downgrades(
    facts: _RequestFacts,
    group: PartitionGroup,
    read_sources: tuple[SourceVersion, ...],
    transitions: tuple[VerifiedRecord[Transition], ...],
) -> Iterator[Finding]:
    """Defer a flow of data to a lower trust tier, unless their owners allow it, or a dry run supposes so."""
    for finding in find_trust_downgrades(facts.appraisal.tier, group.asset, read_sources, transitions):
        is_supposed = any(need.parameters.get("member") in facts.case.granted.trust for need in finding.needs)
        if not is_supposed:
            yield finding


def _check_extract_inputs(edition: Edition, read_assets: tuple[str, ...]) -> list[Finding]:
    """Refuse an output that is made from an extract, from the third edition on.

    An extract has the class of the asset in its name, whatever data it was made from.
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
    """Allow only what all findings and policies allow. A deferral also says why approvals or vouchers did not count."""
    full = build_full_extent(len(group.items), len(group.columns))
    outcome = findings.to_outcome(full)
    for working in evaluations:
        outcome = combine_outcomes(
            outcome, extend_to_copied_columns(working.outcome, group.column_notes), full
        )
    if outcome.mode is OutcomeKind.DEFER and facts.notes:
        outcome = combine_outcomes(outcome, FindingCollector(list(facts.notes)).to_outcome(full), full)
    needs_voucher = outcome.mode is OutcomeKind.DEFER and any(need.code == VOUCHER for need in outcome.needs)
    if needs_voucher and facts.case.governance.edition >= Edition.FOURTH:
        outcome = combine_outcomes(outcome, FindingCollector(unvouched).to_outcome(full), full)
    return outcome


def _add_column_classes(
    facts: _RequestFacts, request: PartitionGroupFacts, outcome: Outcome, state: GovernanceState
) -> tuple[Outcome, GovernanceState]:
    """Add the classes that the columns have or inherit to the state.

    Refuse if they are too many, or if the state cannot name the columns of a withheld class. Defer if a release that
    lowered a class no longer counts (is `struck`).
    """
    case, group = facts.case, request.group
    classes, problem = compute_classes_to_record(case, group, request.followed, outcome)
    if facts.adverse.struck and request.followed != compute_output_classes(
        case, group, request.inputs, case.relied
    ):
        # The state follows from the ask alone, so it would lack the classes that the struck release has lowered.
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
    """Pass on the refusal or deferral of a parent: an earlier output of the intent that this output is made from."""
    if any(position >= index for position in group.parents):
        yield refuse("lineage_wrong", asset=group.asset)
    for parent in parents:
        outcome = parent.outcome
        if outcome.mode is OutcomeKind.REFUSE:
            yield refuse("parent_refused", asset=parent.asset)
        elif outcome.mode is OutcomeKind.DEFER:
            yield defer("parent_deferred", *outcome.needs, asset=parent.asset)


def _check_state_limits(owners: tuple[str, ...], inputs: Iterable[SourceVersion]) -> Iterator[Finding]:
    """Refuse an output that would inherit more owners, classes or restrictions than a governance state can carry."""
    if len(owners) > OWNERS_MAX:
        yield refuse("owners_many", owners_max=OWNERS_MAX)
    states = [source.state for source in inputs]
    classes = {name for state in states for name in state.data_classes}
    if len(classes) > TERMS_MAX or len(merge_reasons(*(state.restrictions for state in states))) > TERMS_MAX:
        yield refuse("classes_many", classes_max=TERMS_MAX)


def _refuse_if_too_many_obligations(working: GroupTrace) -> GroupTrace:
    """Refuse a class whose output could not be recorded: its state cannot carry the obligations of the decision."""
    judgement = working.judgement
    permits = judgement.outcome.mode.rank >= OutcomeKind.RESTRICT.rank
    if not permits or not has_too_many_restrictions(judgement.state, judgement.outcome.obligations):
        return working
    refused = refuse("classes_many", classes_max=TERMS_MAX).cause
    outcome = msgspec.structs.replace(
        judgement.outcome, mode=OutcomeKind.REFUSE, causes=merge_reasons(judgement.outcome.causes, (refused,))
    )
    return msgspec.structs.replace(working, judgement=msgspec.structs.replace(judgement, outcome=outcome))


def _compact_outcome(working: GroupTrace) -> GroupTrace:
    """Remove the parts of an outcome that mean nothing below *restrict*: extent, obligations, and needs of a refusal.

    This is the last step, because the meet of a deferral and another outcome looks at both extents.
    """
    outcome = working.judgement.outcome
    if outcome.mode.rank >= OutcomeKind.RESTRICT.rank:
        return working
    needs = outcome.needs if outcome.mode is OutcomeKind.DEFER else ()
    compacted = Outcome(mode=outcome.mode, extent=build_full_extent(0, 0), needs=needs, causes=outcome.causes)
    judgement = msgspec.structs.replace(working.judgement, outcome=compacted)
    return msgspec.structs.replace(working, judgement=judgement)


def _check_group_declaration(facts: _RequestFacts, index: int, group: PartitionGroup) -> list[Finding]:
    """Refuse unless the asset's writer makes it, each partition and column once, within the bounds of its credential.

    Also refuse a crossing (another coalition's input) that understates its voucher or names another member's asset.
    """
    case = facts.case
    intent = case.intent
    findings = list(check_crossings(case, group))
    writer = case.governance.epoch.find_asset_writer(group.asset)
    if writer != intent.member:
        findings.append(refuse("not_the_writer", asset=group.asset, member=intent.member))
    same_asset = [earlier for earlier in intent.body.classes[:index] if earlier.asset == group.asset]
    partitions = [output.partition for item_class in (*same_asset, group) for output in item_class.items]
    if len(partitions) != len(set(partitions)):
        findings.append(refuse("item_twice", asset=group.asset))
    if len(group.columns) != len(set(group.columns)):
        findings.append(refuse("column_twice", asset=group.asset))
    rules = case.governance.list_asset_rules(group.asset)
    # If signed policy classes or lists columns, an intent cannot evade it by declaring no columns.
    evades_classes = group.may_have_undeclared_columns() and any(rule.columns for rule in rules)
    evades_list = not group.listed and case.governance.get_export_allowlist(group.asset) is not None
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
    """The usable inputs of a class, and the findings about all its inputs.

    One judgement covers all items of a class. So if one item has inputs of its own, every item must have some, with
    the same set of governance states.
    An input is unusable if it is struck, lacks records, was not promoted, or has no sound permit that it kept to. One
    with a failed check, or with unbound content that this member may not read, is returned, but with a refusal.
    """
    inputs_by_item = [output.inputs for output in group.items if output.inputs]
    input_ids = set(group.inputs).union(*inputs_by_item)
    readings = [_check_input_cached(facts, input_id) for input_id in sorted(input_ids)]
    findings = [finding for reading in readings for finding in reading.findings]
    inputs = [reading.usable for reading in readings if reading.usable is not None]
    inputs += facts.case.granted.inputs
    states_differ = len({_collect_input_states(facts, ids) for ids in inputs_by_item}) > 1
    an_item_lacks_inputs = 0 < len(inputs_by_item) < len(group.items)
    if states_differ or an_item_lacks_inputs:
        findings.append(refuse("class_mixed", asset=group.asset))
    return inputs, findings


def _collect_input_states(facts: _RequestFacts, input_ids: Iterable[bytes]) -> frozenset[bytes]:
    readings = (_check_input_cached(facts, input_id) for input_id in input_ids)
    return frozenset(reading.state for reading in readings if reading.usable is not None)


def _check_input_cached(facts: _RequestFacts, version_id: bytes) -> _InputCheckResult:
    """Read an input, and cache the result: checking its certificate takes up to a millisecond."""
    reading = facts.inputs_read.get(version_id)
    if reading is None:
        reading = facts.inputs_read[version_id] = _check_input(facts, version_id)
    return reading


def _check_input(facts: _RequestFacts, version_id: bytes) -> _InputCheckResult:
    """Check one input. It is unusable if an adverse record strikes it, or if its own records do not check."""
    adverse, governance = facts.adverse, facts.case.governance
    if version_id in adverse.struck:
        names = build_version_parameters(facts.case.relied.get(version_id))
        return _InputCheckResult(
            None, b"", (refuse("input_struck", reason=adverse.struck[version_id], **names),)
        )
    source = verify_input(version_id, facts.certificates, governance.epochs, governance.edition)
    if isinstance(source, Finding):
        return _InputCheckResult(None, b"", (source,))
    version = source.actuation
    is_marked = not adverse.marked.isdisjoint((version.id, version.body.intent))
    source = replace(source, marked=is_marked)
    findings = (*_check_unbound_content(facts.case, version), *adverse.against.get(version_id, ()))
    return _InputCheckResult(source, encode(source.state), findings)


def _check_unbound_content(
    case: EvaluationContext, version: VerifiedRecord[MaterializationRecord]
) -> Iterator[Finding]:
    """Refuse an input whose content no digest binds, unless policy lets this member read it.

    The strictest rule for the asset holds. Without a rule, only the writer may read such a version.
    """
    if version.body.content.bound_by != "nothing":
        return
    settings = {
        rule.get_unhashed_read_access() for rule in case.governance.list_asset_rules(version.body.asset)
    }
    nobody_may_read = False in settings
    only_writer_may_read = not settings or None in settings
    is_writer = version.member == case.intent.member
    if nobody_may_read or (only_writer_may_read and not is_writer):
        yield refuse("content_unbound", asset=version.body.asset)


def _compute_weight(
    facts: _RequestFacts, inputs: list[VerifiedInput]
) -> tuple[int, tuple[WeightContribution, ...]]:
    """How well authority, evidence and other members back the intent (its weight), and each contribution.

    The heaviest authority class, a continued credential, the tier and each other member with a passed check on the
    intent or an input combine as 1 - (1-a)(1-b)..., in parts per million.
    """
    if facts.chain is None:
        return 0, ()
    subjects = frozenset({facts.case.intent.id, *(source.actuation.id for source in inputs)})
    case = facts.case
    by_other_members = {
        record_id: record
        for record_id, record in facts.relied.items()
        if record.member != case.intent.member
        and _is_in_force(record, case.governance.epoch, case.ask.body.t)
    }
    # A policy that names no weight leaves it to the other policies. The lowest weight that is named holds.
    weights = (bundle.policy.observation_weight for bundle in case.governance.bundles)
    named_weights = [weight for weight in weights if weight]
    return compute_intent_weight(
        facts.chain,
        case.governance.taxonomy,
        facts.appraisal.tier,
        facts.relied,
        by_other_members,
        subjects,
        min(named_weights, default=0),
    )


def _collect_passed_input_checks(facts: _RequestFacts, inputs: list[VerifiedInput]) -> frozenset[str]:
    """The checks that the inputs passed. Only authors that could also report a failure count."""
    governance, t = facts.case.governance, facts.case.ask.body.t
    speakers = ReportingRights(governance.epoch, governance.taxonomy, governance.observers, facts.relied)
    passed = (record for record in facts.relied.values() if record.header.outcome == "passed")
    in_force = [record for record in passed if _is_in_force(record, governance.epoch, t)]
    return collect_passed_checks([source.actuation for source in inputs], in_force, speakers)


def _is_in_force(record: AnyRecord, epoch: EpochState, t: int) -> bool:
    not_after = getattr(record.body, "not_after", 0)
    return (
        record.root_key in epoch.get_organization_key_ids(record.member)
        and record.is_in_force(t)
        and (not not_after or t < not_after)
    )


def _check_minimum_weight(facts: _RequestFacts, weight: int) -> list[Finding]:
    if facts.case.granted.weight:
        return []
    weight_min = max((bundle.policy.weight_min for bundle in facts.case.governance.bundles), default=0)
    if weight >= weight_min:
        return []
    need = Need(code="corroboration", parameters={"weight": weight_min})
    return [defer("weight_low", need, weight=weight, weight_min=weight_min)]


def _build_output_state(
    facts: _RequestFacts, request: PartitionGroupFacts, owners: tuple[str, ...], weight: int
) -> GovernanceState:
    """The output's state. It inherits its inputs' restrictions, from the third edition on without replacements."""
    intent = facts.case.intent
    # A replacement that is done says nothing about the data that are made from it.
    not_inherited = REPLACEMENTS if facts.case.governance.edition >= Edition.THIRD else ()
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
        data_classes=request.compute_data_classes()[:TERMS_MAX],
        authority_classes=tuple(sorted(facts.chain.classes)) if facts.chain is not None else (),
        restrictions=restrictions[:TERMS_MAX],
        context_key=facts.appraisal.context_key,
        vouched=request.vouched,
    )
