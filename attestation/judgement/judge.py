"""The judgement of an ask: a pure function of epoch, ask, evidence and the adverse records held.

An ask is judged once on its own and, if adverse records count, a second time with them. The vote is the meet of both
judgements. The invariants of the protocol come first, and no bundle can switch them off. The bundles of the epoch and
the rules of the owners follow. All outcomes are combined by the meet (law 6).

Spec: docs/spec/judgement.md, whose numbered steps the functions follow.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

import msgspec

from comity.attestation.authority.credentials import Chain, bound_problem, read_chain, ticket_for
from comity.attestation.authority.epochs import EpochState
from comity.attestation.authority.findings import Finding, Findings, defer, refuse, short, version_named
from comity.attestation.judgement.adverse import NOTHING, Adverse, weigh_adverse
from comity.attestation.judgement.approvals import approvals_for
from comity.attestation.judgement.case import (
    BundleWorking,
    Case,
    ClassWorking,
    Fault,
    Judgement,
    Working,
)
from comity.attestation.judgement.crossing import Vouchers, as_stated, crossed, crossing_findings, heard_here
from comity.attestation.judgement.evidence import EvidenceResult, appraise
from comity.attestation.judgement.following import follow, recorded
from comity.attestation.judgement.lineage import (
    Certificates,
    Input,
    Parent,
    Source,
    live_owners,
    owner_policies,
    owners_after,
    read_input,
    realm_problem,
    slope_findings,
    transitions_for,
    with_obligations,
)
from comity.attestation.judgement.passed_checks import checks_passed
from comity.attestation.judgement.policy_facts import BundleRequest, bundle_outcomes
from comity.attestation.judgement.reporting_rights import Speakers
from comity.attestation.judgement.reviews import Counted, Signed, counted, statements
from comity.attestation.judgement.tally import restrictions_overflow
from comity.attestation.judgement.weighting import Support, weigh
from comity.attestation.policy.classed_obligations import with_copies
from comity.attestation.policy.engine import CodeFacts
from comity.protocol.editions import Edition
from comity.protocol.encoding import encode
from comity.protocol.execution import (
    Actuation,
    ClassJudgement,
    ItemClass,
    LaunchTicket,
    Observation,
    Transition,
)
from comity.protocol.extracts import source_of
from comity.protocol.governance import Credential, OwnerPolicy, ReferenceValues
from comity.protocol.governance_state import GovernanceState
from comity.protocol.limits import (
    ADVERSE_PER_VOTE_MAX,
    ASK_AGE_S_MAX,
    ASK_AHEAD_S,
    LEASE_S,
    OWNERS_MAX,
    TERMS_MAX,
)
from comity.protocol.outcome import Mode, Need, Obligation, Outcome, full_extent, meet, union
from comity.protocol.value_obligations import REPLACEMENTS
from comity.protocol.verified import AnyRecord, VerifiedRecord
from comity.protocol.vouchers import VOUCHER, Voucher


@dataclass(frozen=True, slots=True)
class _Read:
    """The result of reading one input: the input, its state's canonical bytes, and the findings about it.

    If the input cannot be used, `found` is None, and the findings say what is wrong or missing.
    """

    found: Input | None
    state: bytes
    findings: tuple[Finding, ...]


@dataclass(frozen=True, slots=True)
class _Bearing:
    """The facts that apply to every class of a case."""

    case: Case
    adverse: Adverse
    relied: Mapping[bytes, AnyRecord]
    certificates: Certificates
    findings: tuple[Finding, ...]
    chain: Chain | None
    ticketed: bool
    appraisal: EvidenceResult
    approvals: frozenset[str]
    notes: tuple[Finding, ...]
    policies: Mapping[str, VerifiedRecord[OwnerPolicy]]
    statements: Mapping[bytes | None, list[Signed]]
    """The statements about code, by the digests of code for which they may count."""
    vouchers: Vouchers
    inputs_read: dict[bytes, _Read] = field(default_factory=dict[bytes, "_Read"])


def judge(case: Case) -> Judgement | Fault:
    """Judge an ask.

    Returns the content of the vote, or a fault if this voter has to abstain.
    """
    alone = _judge_once(case, NOTHING)
    if isinstance(alone, Fault):
        return alone
    adverse, classes = _adverse(case), alone
    if adverse.counts():
        against = _judge_once(case, adverse)
        if isinstance(against, Fault):
            return against
        groups = case.intent.body.classes
        classes = tuple(_both(*three) for three in zip(alone, against, groups, strict=True))
    classes = tuple(_compact(_bounded(working)) for working in classes)
    working = Working(classes=classes, adverse=adverse.ids)
    return Judgement(tuple(w.judgement for w in classes), adverse.ids, working, _expires(case, adverse))


def code_counted(case: Case) -> list[Counted]:
    """For each class: the statements about its code that `judge` counts. No rule is evaluated."""
    bearing = _bearing(case, adverse if (adverse := _adverse(case)).counts() else NOTHING)
    return [_counted(bearing, group) for group in case.intent.body.classes]


def _adverse(case: Case) -> Adverse:
    return weigh_adverse(case.candidates, case.intent, case.ask, case.relied, case.known, case.speakers())


def _counted(bearing: _Bearing, group: ItemClass) -> Counted:
    intent, signed = bearing.case.intent, bearing.statements.get(group.source, ())
    return Counted(intent.member) if bearing.chain is None else counted(signed, intent, group, bearing.chain)


def _expires(case: Case, adverse: Adverse) -> int:
    """The lease ends with the first credential, ticket, approval, consent or voucher that was relied on or added."""
    t = case.ask.body.t
    records = (*case.relied.values(), *adverse.added.values())
    ends = [t + LEASE_S, case.intent.body.expires]
    ends.extend(
        record.body.not_after
        for record in records
        if isinstance(
            record.body, Credential | LaunchTicket | Observation | ReferenceValues | Transition | Voucher
        )
    )
    ends.extend(
        consent.until
        for record in records
        if isinstance(record.body, OwnerPolicy)
        for consent in record.body.consents
    )
    ends.append(case.intent.valid_until)
    return min(end for end in ends if end > t)


def _both(alone: ClassWorking, against: ClassWorking, group: ItemClass) -> ClassWorking:
    """The meet of judging without and with the adverse records; the state follows the ask alone.

    The owners to be heard are those of both judgements: an owner that withdrew a standing consent is heard again.
    """
    full = full_extent(len(group.items), len(group.columns))
    live = tuple(sorted({*alone.judgement.live, *against.judgement.live}))
    judgement = ClassJudgement(
        outcome=meet(alone.judgement.outcome, against.judgement.outcome, full),
        weight=alone.judgement.weight,
        state=alone.judgement.state,
        live=live[:OWNERS_MAX],
    )
    return ClassWorking(
        judgement=judgement,
        supports=against.supports,
        bundles=against.bundles,
        approvals=against.approvals,
        input_checks=against.input_checks,
        tier=against.tier,
        executables=against.executables,
        freshness=against.freshness,
        statements=against.statements,
    )


def _judge_once(case: Case, adverse: Adverse) -> tuple[ClassWorking, ...] | Fault:
    bearing = _bearing(case, adverse)
    workings: list[ClassWorking] = []
    made: list[Parent] = []
    for index, group in enumerate(case.intent.body.classes):
        working = _judge_class(bearing, index, group, made)
        if isinstance(working, Fault):
            return working
        workings.append(working)
    return tuple(workings)


def _bearing(case: Case, adverse: Adverse) -> _Bearing:
    """Steps 1 to 4: the ask, the credential, the requester, the evidence, the approvals."""
    governance, intent, t = case.governance, case.intent, case.ask.body.t
    struck = adverse.struck
    relied = {i: r for i, r in {**case.relied, **adverse.added}.items() if i not in struck}
    findings = Findings()
    findings.extend(_ask_findings(case, struck))
    if adverse.overflows:
        findings.add(refuse("adverse_many", adverse_max=ADVERSE_PER_VOTE_MAX))
    findings.extend(adverse.against.get(intent.id, ()))
    chain = read_chain(intent.body.credential, relied, governance.epoch, governance.taxonomy, t)
    ticketed = case.granted.ticket
    if isinstance(chain, Finding):
        hit = intent.body.credential in case.relied and intent.body.credential not in relied
        findings.add(refuse("credential_revoked", id=short(intent.body.credential)) if hit else chain)
        held = None
    else:
        held = chain
        if chain.subject != intent.body.requester or chain.links[0].member != intent.member:
            findings.add(refuse("requester_wrong", wanted=intent.body.requester, subject=chain.subject))
        if not ticketed:
            ticket = ticket_for(intent, chain, relied, t)
            findings.add(ticket if isinstance(ticket, Finding) else None)
            ticketed = isinstance(ticket, VerifiedRecord)
    appraisal, spliced = appraise(intent, relied, governance.epoch, t, governance.edition)
    findings.add(spliced)
    if struck and governance.edition >= Edition.THIRD:
        # The state follows from the ask alone, so it would have the tier that the struck records have given.
        alone, _ = appraise(intent, case.relied, governance.epoch, t, governance.edition)
        findings.add(defer("evidence_struck", tier=alone.tier) if alone.tier > appraisal.tier else None)
    vouchers = Vouchers(case, relied)
    if struck and vouchers.held != Vouchers(case, case.relied).held:
        # For the same reason, the state would say that the data are vouched for.
        findings.add(defer("voucher_struck"))
    about_code = _statements(case, relied, appraisal)
    if case.granted.tier > appraisal.tier:
        appraisal = EvidenceResult(case.granted.tier, freshness=appraisal.freshness)
    approvals, notes = (
        approvals_for(intent, held, relied, governance.epoch, governance.taxonomy, t)
        if held is not None
        else (frozenset[str](), ())
    )
    return _Bearing(
        case=case,
        adverse=adverse,
        relied=relied,
        certificates=Certificates(relied),
        findings=tuple(findings.found),
        chain=held,
        ticketed=ticketed,
        appraisal=appraisal,
        approvals=approvals | case.granted.approvals,
        notes=notes,
        policies=owner_policies(relied, governance.epoch),
        statements=about_code,
        vouchers=vouchers,
    )


def _statements(
    case: Case, relied: Mapping[bytes, AnyRecord], appraisal: EvidenceResult
) -> dict[bytes | None, list[Signed]]:
    """Step 4: the statements about code, by digest. From tier 1 on, only digests that the evidence binds count."""
    about: dict[bytes | None, list[Signed]] = {}
    if case.governance.edition >= Edition.FOURTH:
        for each in statements(relied, case.governance, case.ask.body.t):
            for source in set(each.record.header.subject):
                if not appraisal.tier or source in appraisal.sources:
                    about.setdefault(source, []).append(each)
    return about


def _code(
    bearing: _Bearing, group: ItemClass, sources: Iterable[Source]
) -> tuple[CodeFacts, tuple[bytes, ...]]:
    """Step 7: the facts about the code of a class, and the ids of the statements that they follow from."""
    case, intent = bearing.case, bearing.case.intent
    if case.governance.edition < Edition.FOURTH:
        return CodeFacts(authors=intent.body.code.authors, reviewers=intent.body.code.reviewers), ()
    found = _counted(bearing, group)
    supposed = case.granted.reviewed(intent.member, {o for each in sources for o in each.state.owners})
    ids = sorted(each.record.id for each in (*found.authorships, *found.reviews))
    return found.facts().with_reviews(supposed), tuple(ids)


def _ask_findings(case: Case, struck: Mapping[bytes, str]) -> list[Finding]:
    """Step 1: intent and ask belong together, are in force, and are of this coalition."""
    intent, ask, epoch = case.intent, case.ask, case.governance.epoch
    t = ask.body.t
    findings: list[Finding] = []
    if ask.body.intent != intent.id or ask.member != intent.member:
        findings.append(refuse("ask_not_the_requesters"))
    if [(e.scope, e.epoch) for e in ask.body.epochs] != [(epoch.coalition, epoch.id)]:
        findings.append(refuse("scope_wrong"))
    for record in (intent, ask):
        if record.header.coalition != epoch.coalition or record.role != "node":
            findings.append(refuse("record_foreign", kind=record.header.kind))
        if record.member not in epoch.members:
            findings.append(refuse("not_a_member", member=record.member))
        elif record.root_key not in epoch.organization_keys(record.member) or not record.in_force(t):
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


def _judge_class(bearing: _Bearing, index: int, group: ItemClass, made: list[Parent]) -> ClassWorking | Fault:
    """Steps 5 to 9 for one class of items.

    Args:
        made: the outputs of the classes before it. The output of this class is added.
    """
    case, governance = bearing.case, bearing.case.governance
    intent, t = case.intent, case.ask.body.t
    findings = Findings(list(bearing.findings))
    findings.extend(_class_findings(bearing, index, group))
    inputs, missing = _inputs(bearing, group)
    findings.extend(missing)
    parents = [made[i] for i in group.parents if i < index]
    findings.extend(_parent_findings(group, index, parents))
    read_assets = (*(each.actuation.body.asset for each in inputs), *(each.asset for each in parents))
    findings.extend(_extract_findings(governance.edition, read_assets))
    sources: tuple[Source, ...] = (*inputs, *parents, *crossed(case, group, bearing.vouchers))
    unvouched = bearing.vouchers.lacking(group, sources)
    read: tuple[Source, ...] = (*inputs, *as_stated(case, group))
    findings.add(realm_problem(intent.header.realm, read))
    transitions = transitions_for(group.asset, intent.body.purpose, bearing.relied, governance.epoch, t)
    findings.extend(_slope_findings(bearing, group, read, transitions))
    owners = owners_after(intent.member, sources, transitions)
    findings.extend(_overflow_findings(owners, sources))
    weight, supports = _weight(bearing, inputs)
    code, about_code = _code(bearing, group, sources)
    request = BundleRequest(
        case=case,
        group=group,
        chain=bearing.chain,
        inputs=sources,
        weight=weight,
        tier=bearing.appraisal.tier,
        fresh=bearing.appraisal.freshness == "fresh" or case.granted.fresh,
        ticketed=bearing.ticketed,
        approvals=bearing.approvals,
        input_checks=_input_checks(bearing, inputs),
        policies=bearing.policies,
        followed=follow(case, group, sources, bearing.relied),
        code=code,
        vouched=not unvouched,
    )
    said = bundle_outcomes(request) if bearing.chain is not None else ()
    if isinstance(said, Fault):
        return said
    findings.extend(_weight_findings(bearing, weight))
    outcome = _outcome(bearing, findings, said, unvouched, group)
    outcome, state = _with_classes(bearing, request, outcome, _state(bearing, request, owners, weight))
    marked = any(source.marked for source in sources)
    made.append(Parent(group.asset, outcome, with_obligations(state, outcome.obligations), marked))
    judgement = ClassJudgement(
        outcome=outcome,
        weight=weight,
        state=state,
        live=heard_here(governance, live_owners(sources, bearing.policies, t))[:OWNERS_MAX],
    )
    return ClassWorking(
        judgement=judgement,
        supports=tuple((s.code, s.source, s.weight) for s in supports),
        bundles=said,
        approvals=tuple(sorted(bearing.approvals)),
        input_checks=tuple(sorted(request.input_checks)),
        tier=bearing.appraisal.tier,
        executables=bearing.appraisal.executables,
        freshness=bearing.appraisal.freshness,
        statements=about_code,
    )


def _slope_findings(
    bearing: _Bearing,
    group: ItemClass,
    read: tuple[Source, ...],
    transitions: tuple[VerifiedRecord[Transition], ...],
) -> Iterator[Finding]:
    """Step 6: data flow to a lower tier only if their owners allow it, or a dry run supposes so."""
    for found in slope_findings(bearing.appraisal.tier, group.asset, read, transitions):
        if not any(need.parameters.get("member") in bearing.case.granted.trust for need in found.needs):
            yield found


def _extract_findings(edition: Edition, read: tuple[str, ...]) -> list[Finding]:
    """An extract has the class of the asset in its name, whatever it is made from. So nothing is made from it."""
    extracts = {name for name in read if source_of(name)} if edition >= Edition.THIRD else set[str]()
    return [refuse("lineage_wrong", asset=name) for name in sorted(extracts)]


def _outcome(
    bearing: _Bearing,
    findings: Findings,
    said: tuple[BundleWorking, ...],
    unvouched: list[Finding],
    group: ItemClass,
) -> Outcome:
    """Step 8: the meet of all findings and of all evaluations."""
    full = full_extent(len(group.items), len(group.columns))
    outcome = findings.outcome(full)
    for working in said:
        outcome = meet(outcome, with_copies(working.outcome, group.column_notes), full)
    if outcome.mode is Mode.DEFER and bearing.notes:
        outcome = meet(outcome, Findings(list(bearing.notes)).outcome(full), full)
    is_needed = outcome.mode is Mode.DEFER and any(need.code == VOUCHER for need in outcome.needs)
    if is_needed and bearing.case.governance.edition >= Edition.FOURTH:
        outcome = meet(outcome, Findings(unvouched).outcome(full), full)
    return outcome


def _with_classes(
    bearing: _Bearing, request: BundleRequest, outcome: Outcome, state: GovernanceState
) -> tuple[Outcome, GovernanceState]:
    """Step 9: the state with the classes of the columns, and the outcome if the state cannot carry them."""
    case, group = bearing.case, request.group
    classes, problem = recorded(case, group, request.followed, outcome)
    if bearing.adverse.struck and request.followed != follow(case, group, request.inputs, case.relied):
        # The state follows from the ask alone, so it would lack the classes that the struck release has lowered.
        problem = problem or defer("release_struck", asset=group.asset)
    if problem is not None:
        full = full_extent(len(group.items), len(group.columns))
        outcome = meet(outcome, Findings([problem]).outcome(full), full)
    return outcome, msgspec.structs.replace(state, column_classes=classes) if classes else state


def _parent_findings(group: ItemClass, index: int, parents: list[Parent]) -> Iterator[Finding]:
    """Step 6: an output is not made if a version that it is made from is not made in the same work."""
    if any(i >= index for i in group.parents):
        yield refuse("lineage_wrong", asset=group.asset)
    for parent in parents:
        outcome = parent.outcome
        if outcome.mode is Mode.REFUSE:
            yield refuse("parent_refused", asset=parent.asset)
        elif outcome.mode is Mode.DEFER:
            yield defer("parent_deferred", *outcome.needs, asset=parent.asset)


def _overflow_findings(owners: tuple[str, ...], inputs: Iterable[Source]) -> Iterator[Finding]:
    """Refuse an output that would inherit more owners, classes or restrictions than a governance state can carry."""
    if len(owners) > OWNERS_MAX:
        yield refuse("owners_many", owners_max=OWNERS_MAX)
    states = [found.state for found in inputs]
    classes = {name for state in states for name in state.data_classes}
    if len(classes) > TERMS_MAX or len(union(*(state.restrictions for state in states))) > TERMS_MAX:
        yield refuse("classes_many", classes_max=TERMS_MAX)


def _bounded(working: ClassWorking) -> ClassWorking:
    """Refuse a class whose output could not be recorded: its state cannot carry the obligations of the decision."""
    judgement = working.judgement
    permits = judgement.outcome.mode.rank >= Mode.RESTRICT.rank
    if not permits or not restrictions_overflow(judgement.state, judgement.outcome.obligations):
        return working
    refused = refuse("classes_many", classes_max=TERMS_MAX).cause
    outcome = msgspec.structs.replace(
        judgement.outcome, mode=Mode.REFUSE, causes=union(judgement.outcome.causes, (refused,))
    )
    return msgspec.structs.replace(working, judgement=msgspec.structs.replace(judgement, outcome=outcome))


def _compact(working: ClassWorking) -> ClassWorking:
    """Remove the parts of an outcome that mean nothing below *restrict*: extent, obligations, and needs of a refusal.

    This is the last step, because the meet of a deferral and another outcome looks at both extents.
    """
    outcome = working.judgement.outcome
    if outcome.mode.rank >= Mode.RESTRICT.rank:
        return working
    needs = outcome.needs if outcome.mode is Mode.DEFER else ()
    said = Outcome(mode=outcome.mode, extent=full_extent(0, 0), needs=needs, causes=outcome.causes)
    judgement = msgspec.structs.replace(working.judgement, outcome=said)
    return msgspec.structs.replace(working, judgement=judgement)


def _class_findings(bearing: _Bearing, index: int, group: ItemClass) -> list[Finding]:
    """Step 5: only the writer makes an asset, each slot once, within the bounds of its credential."""
    case = bearing.case
    intent = case.intent
    findings = list(crossing_findings(case, group))
    writer = case.governance.epoch.writer_of(group.asset)
    if writer != intent.member:
        findings.append(refuse("not_the_writer", asset=group.asset, member=intent.member))
    others = [g for i, g in enumerate(intent.body.classes) if i < index and g.asset == group.asset]
    partitions = [item.partition for g in (*others, group) for item in g.items]
    if len(partitions) != len(set(partitions)):
        findings.append(refuse("item_twice", asset=group.asset))
    if len(group.columns) != len(set(group.columns)):
        findings.append(refuse("column_twice", asset=group.asset))
    rules = [r for b in case.governance.bundles if (r := b.rule_for(group.asset)) is not None]
    if not group.columns and any(rule.columns for rule in rules):
        # If signed policy classes columns, an intent cannot evade it by declaring no columns.
        findings.append(refuse("columns_undeclared", asset=group.asset))
    if bearing.chain is not None:
        problem = bound_problem(
            bearing.chain, "materialize", group.asset, intent.header.realm, intent.body.purpose
        )
        if problem is not None:
            findings.append(problem)
    return findings


def _inputs(bearing: _Bearing, group: ItemClass) -> tuple[list[Input], list[Finding]]:
    """Step 6: every input checks, and all items of the class have inputs of one kind."""
    kinds: set[frozenset[bytes]] = set()
    wanted = [group.inputs, *(item.inputs for item in group.items if item.inputs)]
    every = [_read(bearing, i) for i in sorted({i for ids in wanted for i in ids})]
    findings = [finding for read in every for finding in read.findings]
    inputs = [read.found for read in every if read.found is not None]
    inputs += bearing.case.granted.inputs
    for position, ids in enumerate(wanted):
        if position:
            kinds.add(frozenset(read.state for i in ids if (read := _read(bearing, i)).found is not None))
    if len(kinds) > 1 or (kinds and any(not item.inputs for item in group.items)):
        findings.append(refuse("class_mixed", asset=group.asset))
    return inputs, findings


def _read(bearing: _Bearing, actuation_id: bytes) -> _Read:
    """Read an input, and cache the result: checking its certificate takes up to a millisecond."""
    known = bearing.inputs_read.get(actuation_id)
    if known is not None:
        return known
    adverse = bearing.adverse
    if actuation_id in adverse.struck:
        struck = version_named(bearing.case.relied.get(actuation_id))
        read = _Read(None, b"", (refuse("input_struck", reason=adverse.struck[actuation_id], **struck),))
    else:
        governance = bearing.case.governance
        found = read_input(actuation_id, bearing.certificates, governance.epochs, governance.edition)
        if isinstance(found, Finding):
            read = _Read(None, b"", (found,))
        else:
            made = found.actuation
            found = replace(found, marked=not adverse.marked.isdisjoint((made.id, made.body.intent)))
            against = (*_content_findings(bearing.case, made), *adverse.against.get(actuation_id, ()))
            read = _Read(found, encode(found.state), against)
    bearing.inputs_read[actuation_id] = read
    return read


def _content_findings(case: Case, made: VerifiedRecord[Actuation]) -> Iterator[Finding]:
    """Refuse an input whose content no digest binds, unless policy lets this member read it."""
    if made.body.content.bound_by == "nothing":
        rules = [rule for b in case.governance.bundles if (rule := b.rule_for(made.body.asset)) is not None]
        said = {rule.reads_unbound() for rule in rules} or {None}
        if False in said or (None in said and made.member != case.intent.member):
            yield refuse("content_unbound", asset=made.body.asset)


def _weight(bearing: _Bearing, inputs: list[Input]) -> tuple[int, tuple[Support, ...]]:
    """Step 7: the weight of the intent, and the supports that make it up."""
    if bearing.chain is None:
        return 0, ()
    subjects = frozenset({bearing.case.intent.id, *(found.actuation.id for found in inputs)})
    case = bearing.case
    heard = {
        i: r
        for i, r in bearing.relied.items()
        if r.member != case.intent.member and _counts(r, case.governance.epoch, case.ask.body.t)
    }
    # A policy that names no weight leaves it to the other policies. The lowest weight that is named holds.
    named = [w for b in case.governance.bundles if (w := b.policy.observation_weight)]
    return weigh(
        bearing.chain,
        case.governance.taxonomy,
        bearing.appraisal.tier,
        bearing.relied,
        heard,
        subjects,
        min(named, default=0),
    )


def _input_checks(bearing: _Bearing, inputs: list[Input]) -> frozenset[str]:
    """Step 7: the checks that the inputs passed. Only authors that could also report a failure are heard."""
    governance, t = bearing.case.governance, bearing.case.ask.body.t
    speakers = Speakers(governance.epoch, governance.taxonomy, governance.observers, bearing.relied)
    passed = (r for r in bearing.relied.values() if r.header.outcome == "passed")
    heard = [record for record in passed if _counts(record, governance.epoch, t)]
    return checks_passed([found.actuation for found in inputs], heard, speakers)


def _counts(record: AnyRecord, epoch: EpochState, t: int) -> bool:
    """Whether a record's author is a member with a key in force, and the record has not expired."""
    not_after = getattr(record.body, "not_after", 0)
    return (
        record.root_key in epoch.organization_keys(record.member)
        and record.in_force(t)
        and (not not_after or t < not_after)
    )


def _weight_findings(bearing: _Bearing, weight: int) -> list[Finding]:
    """Step 8: each bundle may ask for a least weight."""
    if bearing.case.granted.weight:
        return []
    least = max((b.policy.weight_min for b in bearing.case.governance.bundles), default=0)
    if weight >= least:
        return []
    need = Need(code="corroboration", parameters={"weight": least})
    return [defer("weight_low", need, weight=weight, weight_min=least)]


def _state(
    bearing: _Bearing, request: BundleRequest, owners: tuple[str, ...], weight: int
) -> GovernanceState:
    """Step 9: the governance state of the output."""
    intent = bearing.case.intent
    # A replacement that is done says nothing about the data that are made from it.
    done = REPLACEMENTS if bearing.case.governance.edition >= Edition.THIRD else ()
    inherited: tuple[Obligation, ...] = union(*(f.state.restrictions for f in request.inputs))
    restrictions = tuple(each for each in inherited if each.code not in done)[:TERMS_MAX]
    return GovernanceState(
        tier=bearing.appraisal.tier,
        realm=intent.header.realm,
        owners=owners[:OWNERS_MAX],
        purpose=intent.body.purpose,
        weight=weight,
        data_classes=request.data_classes()[:TERMS_MAX],
        authority_classes=tuple(sorted(bearing.chain.classes)) if bearing.chain is not None else (),
        restrictions=restrictions,
        context_key=bearing.appraisal.context_key,
        vouched=request.vouched,
    )
