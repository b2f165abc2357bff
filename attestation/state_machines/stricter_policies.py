"""Finds the columns, obligations and refusals that newer policies or owners' rules add to an existing version.

A version stays as it was made when the policies of its coalition become stricter. Its writer makes it again, and nobody
reads such a column in the meantime. Everybody who holds the lineage of a version finds the same columns.

Spec: docs/spec/policy.md section 8.1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from comity.attestation.authority.credentials import CredentialChain
from comity.attestation.evaluation.claims import columns_outside
from comity.attestation.evaluation.evaluation_context import AssumedNeeds, CompiledPolicy, Governance
from comity.attestation.evaluation.inherited_classes import labels_of
from comity.attestation.evaluation.owners import owner_policies
from comity.attestation.policy.engine import (
    CodeFacts,
    ColumnFacts,
    ContextFacts,
    PolicyFault,
    PolicyRequest,
    evaluate,
)
from comity.attestation.policy.obligation_columns import with_copies
from comity.attestation.policy.rules import compile_rules
from comity.attestation.state_machines.invalidation import VersionRecord, is_as_strict
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.supporting_records import chain_of
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, VoteRequest
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.bodies.outcome import Obligation, Outcome, OutcomeKind, union
from comity.protocol.decision_inputs.column_classes import column_key
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.value_obligations import FIXED, PERIOD, REPLACEMENTS, columns_of
from comity.protocol.serialization.name_escaping import column_as_written
from comity.protocol.serialization.verified import VerifiedRecord


def columns_withheld(holdings: RecordSet, governance: Governance, made: VersionRecord) -> tuple[str, ...]:
    """The columns of a version that policies withhold, and that those of its time did not withhold.

    The rules see the step that made the version, its purpose and its governance state. Approvals, reviews, a ticket and
    fresh evidence are supposed: whoever makes the version again can bring them.

    `governance` may be that of a draft. The names keep the version's order; there are none under unchanged policies.
    """
    permit = holdings.get(made.body.permit, Permit)
    intent = holdings.get(made.body.intent, Intent)
    if not made.body.content.columns or intent is None:
        return ()
    epoch = holdings.epochs.get(permit.body.epoch) if permit is not None else None
    if epoch is not None and set(epoch.body.policies) == {bundle.digest for bundle in governance.bundles}:
        return ()
    withheld = _withheld(holdings, governance, made, intent)
    before = holdings.governance_at(epoch) if withheld and epoch is not None else None
    if before is not None:
        # The rules may read facts that are not known here. Then both policies withhold the column, and the same step
        # would get it again.
        withheld -= _withheld(holdings, before, made, intent)
    return tuple(name for name in made.body.content.columns if name in withheld)


def _withheld(
    holdings: RecordSet, governance: Governance, version: VersionRecord, intent: VerifiedRecord[Intent]
) -> set[str]:
    """The columns of a version that any policy of a governance withholds."""
    if not governance.governs(version.body.asset):
        return set()
    return _columns_outside(_outcomes(holdings, governance, version, intent, ()), version)


def _columns_outside(outcomes: Iterable[Outcome], version: VersionRecord) -> set[str]:
    columns = version.body.content.columns
    return {name for outcome in outcomes for name in columns_outside(outcome.extent, columns)}


@dataclass(frozen=True, slots=True)
class AddedRestrictions:
    """The ways in which today's rules are stricter with a version than the rules of its permit."""

    refuses: bool = False
    columns: tuple[str, ...] = ()
    obligations: tuple[Obligation, ...] = ()


def stricter_since(
    holdings: RecordSet,
    governance: Governance,
    version: VersionRecord,
    intent: VerifiedRecord[Intent],
    permit: VerifiedRecord[Permit],
) -> AddedRestrictions:
    """Compare the policies and owners' rules in force with those of a version's permit, as in `columns_withheld`.

    Only additions count: a new refusal, columns that are newly withheld or unlisted, and obligations that no earlier
    one meets. A larger threshold meets a smaller, a fixed value meets any replacement of its column, and periods are
    ignored.
    """
    epoch = holdings.epochs[permit.body.epoch]
    is_same = set(epoch.body.policies) == {bundle.digest for bundle in governance.bundles}
    if is_same and not owners_with_new_rules(holdings, intent, permit):
        return AddedRestrictions()
    earlier = governance if is_same else holdings.governance_at(epoch)
    now = _outcomes(holdings, governance, version, intent, _owners_rules(holdings, intent))
    then = (
        _outcomes(holdings, earlier, version, intent, _rules_relied_on(holdings, permit)) if earlier else []
    )
    columns = _columns_outside(now, version) - _columns_outside(then, version)
    columns |= _no_longer_listed(governance, earlier, version, intent)
    met = [obligation for outcome in then for obligation in _obligations_by_column(outcome, version)]
    wanted = (obligation for outcome in now for obligation in _obligations_by_column(outcome, version))
    return AddedRestrictions(
        _refuses(now) and not _refuses(then),
        tuple(name for name in version.body.content.columns if name in columns),
        union(tuple(new for new in wanted if not any(_meets(old, new) for old in met))),
    )


def would_withhold(
    holdings: RecordSet, governance: Governance, version: VersionRecord, intent: VerifiedRecord[Intent]
) -> bool:
    """Whether the policies of a coalition that never decided on a version would withhold anything of it."""
    outcomes = _outcomes(holdings, governance, version, intent, ())
    obligations = [
        obligation for outcome in outcomes for obligation in _obligations_by_column(outcome, version)
    ]
    columns = _columns_outside(outcomes, version) | _no_longer_listed(governance, None, version, intent)
    return bool(_refuses(outcomes) or obligations or columns)


def _no_longer_listed(
    governance: Governance, earlier: Governance | None, version: VersionRecord, intent: VerifiedRecord[Intent]
) -> set[str]:
    """The columns that a policy's list of columns leaves out today. It stands in for those that no step declares."""

    def listed(by: Governance) -> set[bytes]:
        return set(map(column_key, columns_listed(by, version.body.asset)))

    now, then = listed(governance), listed(earlier) if earlier is not None else set[bytes]()
    is_declared = any(group.columns for group in intent.body.classes if group.asset == version.body.asset)
    unlisted = {name for name in version.body.content.columns if now and column_key(name) not in now}
    return {name for name in unlisted if not is_declared or column_key(name) in then}


def columns_listed(governance: Governance, asset: str) -> tuple[str, ...]:
    """The columns that signed policy lists for an asset. An output has them if its definition declares none."""
    for rule in governance.rules_for(asset):
        if rule.columns:
            return tuple(column.name for column in rule.columns)
    return ()


def _refuses(outcomes: Iterable[Outcome]) -> bool:
    return any(outcome.mode is OutcomeKind.REFUSE for outcome in outcomes)


def _obligations_by_column(outcome: Outcome, version: VersionRecord) -> Iterator[Obligation]:
    """The obligations without their periods, and a replacement once for each column that the version has."""
    present = {column_as_written(name).casefold() for name in version.body.content.columns}
    for obligation in outcome.obligations:
        parameters = {name: value for name, value in obligation.parameters.items() if name != PERIOD}
        if obligation.code not in REPLACEMENTS or not present:
            yield Obligation(obligation.code, parameters)
            continue
        manner = {name: value for name, value in parameters.items() if name not in ("column", "columns")}
        for column in present.intersection(map(str.casefold, columns_of(parameters))):
            yield Obligation(obligation.code, {**manner, "column": column})


def _meets(applied: Obligation, wanted: Obligation) -> bool:
    """Whether an obligation has withheld all that another one would. A larger threshold withholds more."""
    if applied.code == FIXED and wanted.code in REPLACEMENTS:
        return applied.parameters.get("column") == wanted.parameters.get("column")
    return applied == wanted or is_as_strict(applied, wanted)


def _owners_rules(holdings: RecordSet, intent: VerifiedRecord[Intent]) -> list[VerifiedRecord[OwnerPolicy]]:
    """The rules in force of the owners of an intent's inputs."""
    in_force = {
        rules.id: rules for rules in holdings.every(OwnerPolicy) if not holdings.state.successors(rules)
    }
    inputs = holdings.get_all(intent.body.inputs() if in_force else (), MaterializationRecord)
    owners = {owner for read in inputs if read.header.governance for owner in read.header.governance.owners}
    return [rules for owner, rules in owner_policies(in_force, holdings.epoch).items() if owner in owners]


def _rules_relied_on(
    holdings: RecordSet, permit: VerifiedRecord[Permit]
) -> list[VerifiedRecord[OwnerPolicy]]:
    relied = {
        record for ask in holdings.get_all([permit.body.ask], VoteRequest) for record in ask.body.relied
    }
    return [rules for rules in holdings.every(OwnerPolicy) if rules.id in relied]


def owners_with_new_rules(
    holdings: RecordSet, intent: VerifiedRecord[Intent], permit: VerifiedRecord[Permit]
) -> list[str]:
    """The owners of an intent's inputs whose rules in force the ask of a permit did not name."""
    in_force = _owners_rules(holdings, intent)
    relied = {rules.id for rules in _rules_relied_on(holdings, permit)} if in_force else set[bytes]()
    return sorted(rules.member for rules in in_force if rules.id not in relied)


def _outcomes(
    holdings: RecordSet,
    governance: Governance,
    version: VersionRecord,
    intent: VerifiedRecord[Intent],
    owners: Iterable[VerifiedRecord[OwnerPolicy]],
) -> list[Outcome]:
    """The outcomes for a version of all policies of a governance, and of some owners' rules.

    All approvals, a ticket and fresh evidence are supposed. Rules that fail to evaluate give no outcome.
    """
    bundles, asset, state = governance.bundles, version.body.asset, version.header.governance
    if state is None:
        return []
    classing = next((bundle for bundle in bundles if bundle.rule_for(asset) is not None), bundles[0])
    notes = tuple(
        note for group in intent.body.classes if group.asset == asset for note in group.column_notes
    )
    to_evaluate = [(bundle.rules, bundle, bundle.export_for(asset)) for bundle in bundles]
    to_evaluate += [(compile_rules(rules.body.rules), classing, None) for rules in owners if rules.body.rules]
    outcomes = (
        evaluate(
            rules,
            replace(
                _policy_request(holdings, governance, bundle, version, intent, state),
                export=export,
                notes=notes,
            ),
        )
        for rules, bundle, export in to_evaluate
    )
    return [with_copies(outcome, notes) for outcome in outcomes if not isinstance(outcome, PolicyFault)]


def _policy_request(
    holdings: RecordSet,
    governance: Governance,
    bundle: CompiledPolicy,
    version: VersionRecord,
    intent: VerifiedRecord[Intent],
    state: GovernanceState,
) -> PolicyRequest:
    """The facts of a version, as one policy classes them."""
    asset, columns, purpose = version.body.asset, version.body.content.columns, state.purpose
    links = tuple(chain_of(intent.body.credential, holdings))
    labels = labels_of(governance, state.column_classes, columns, asset)
    classes = tuple(sorted(entry.name for entry in governance.taxonomy.classes))
    code = CodeFacts(authors=intent.body.code.authors, reviewers=intent.body.code.reviewers)
    if governance.edition >= Edition.FOURTH:
        assumed = AssumedNeeds(reviews=frozenset((name, "") for name in classes))
        code = assumed.reviewed(version.member, state.owners)
    rule, needed = bundle.rule_for(asset), bundle.columns_of(purpose)
    classed = {column.name: column.column_class for column in rule.columns} if rule is not None else {}
    return PolicyRequest(
        subject=intent.body.requester,
        member=version.member,
        kind=CredentialChain(links).own.subject_kind if links else "automation",
        classes=state.authority_classes,
        class_parents={c.name: c.within for c in governance.taxonomy.classes if c.within is not None},
        asset=asset,
        writer=version.member,
        realm=state.realm,
        data_classes=(rule.data_class,) if rule is not None else state.data_classes,
        rows_by=rule.rows_by if rule is not None else "",
        columns=tuple(
            ColumnFacts(name, classed.get(name, ""), name in needed, () if name in classed else labels[name])
            for name in columns
        ),
        names_columns=bundle.edition >= Edition.THIRD,
        delegators=tuple(link.body.subject for link in links[1:]),
        context=ContextFacts(
            purpose=purpose,
            tier=state.tier,
            fresh=True,
            weight=state.weight,
            ticket=True,
            approvals=classes,
            input_classes=state.data_classes,
            input_owners=state.owners,
            solo=governance.epoch.is_solo,
            code=code,
        ),
    )
