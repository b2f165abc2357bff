"""Finds the withheld columns, obligations, and refusals that newer rules would add to an existing version.

An existing version doesn't change when the coalition's policies or an owner's rules become stricter. The writer has to
materialize the asset again. Until then, nobody may read a column that the new rules withhold. Everyone who has the
version's lineage computes the same set of such columns.

Spec: docs/spec/policy.md section 8.1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

import msgspec

from comity.attestation.authority.credentials import CredentialChain
from comity.attestation.evaluation.claims import list_columns_outside_extent
from comity.attestation.evaluation.evaluation_context import AssumedNeeds, CompiledPolicy, Governance
from comity.attestation.evaluation.inherited_classes import get_column_labels
from comity.attestation.evaluation.owners import find_latest_owner_policies
from comity.attestation.policy.engine import (
    CodeFacts,
    ColumnFacts,
    ContextFacts,
    PolicyFault,
    PolicyRequest,
    evaluate_rules,
)
from comity.attestation.policy.obligation_columns import extend_to_copied_columns
from comity.attestation.policy.rules import compile_rules
from comity.attestation.state_machines.invalidation import VersionRecord, is_as_strict
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, VoteRequest
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.bodies.outcome import Obligation, Outcome, OutcomeKind, merge_reasons
from comity.protocol.decision_inputs.column_classes import compute_column_key
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.value_obligations import (
    FIXED,
    GRACE_PERIOD_PARAMETER,
    REPLACEMENTS,
    resolve_obligation_columns,
)
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord


def find_newly_withheld_columns(
    record_set: RecordSet, governance: Governance, materialization: VersionRecord
) -> tuple[str, ...]:
    """Return the columns of an existing version that newer policies withhold but its original policies didn't.

    `governance` contains the newer policies, which may be a draft. They are evaluated as if the step that wrote the
    version ran again, with the same purpose, owners, and classes. The step is assumed to have any approvals, reviews,
    launch ticket, and fresh attestation evidence that it needs, because a real rerun could obtain them.

    The columns are in the version's order. There are none if the policies are unchanged.
    """
    permit = record_set.get(materialization.body.permit, Permit)
    intent = record_set.get(materialization.body.intent, Intent)
    if not materialization.body.content.columns or intent is None:
        return ()
    epoch = record_set.epochs.get(permit.body.epoch) if permit is not None else None
    if epoch is not None and set(epoch.body.policies) == {bundle.digest for bundle in governance.policies}:
        return ()
    withheld = _compute_withheld_columns(record_set, governance, materialization, intent)
    earlier_governance = record_set.compile_governance(epoch) if withheld and epoch is not None else None
    if earlier_governance is not None:
        # The rules may read facts that aren't known here. In that case both the old and new policies withhold the
        # column here, although rerunning the same step would be permitted to write it.
        withheld -= _compute_withheld_columns(record_set, earlier_governance, materialization, intent)
    return tuple(name for name in materialization.body.content.columns if name in withheld)


def _compute_withheld_columns(
    record_set: RecordSet, governance: Governance, version: VersionRecord, intent: VerifiedRecord[Intent]
) -> set[str]:
    """Return the columns of a version that any policy in `governance` withholds."""
    if not governance.is_governed(version.body.asset):
        return set()
    return _collect_excluded_columns(_evaluate_version(record_set, governance, version, intent, ()), version)


def _collect_excluded_columns(outcomes: Iterable[Outcome], version: VersionRecord) -> set[str]:
    columns = version.body.content.columns
    return {name for outcome in outcomes for name in list_columns_outside_extent(outcome.extent, columns)}


@dataclass(frozen=True, slots=True)
class AddedRestrictions:
    """The restrictions that the current rules would add to an existing version, compared with its permit."""

    refuses: bool = False
    columns: tuple[str, ...] = ()
    obligations: tuple[Obligation, ...] = ()


def find_added_restrictions(
    record_set: RecordSet,
    governance: Governance,
    version: VersionRecord,
    intent: VerifiedRecord[Intent],
    permit: VerifiedRecord[Permit],
) -> AddedRestrictions:
    """Return the restrictions that current policies and owners' rules would add to an existing version.

    The rules are evaluated as in `find_newly_withheld_columns`. The result covers the following:

    - A refusal that didn't apply before.
    - Columns that are newly withheld, or that the policy no longer lists.
    - Obligations that no earlier obligation already satisfies.

    When obligations are compared, a larger threshold satisfies a smaller one. Replacing a column with a fixed value
    satisfies any other masking of that column. The grace periods of filter lists are ignored.
    """
    epoch = record_set.epochs[permit.body.epoch]
    is_same = set(epoch.body.policies) == {bundle.digest for bundle in governance.policies}
    if is_same and not list_owners_with_new_rules(record_set, intent, permit):
        return AddedRestrictions()
    earlier = governance if is_same else record_set.compile_governance(epoch)
    current_outcomes = _evaluate_version(
        record_set, governance, version, intent, _list_current_owner_policies(record_set, intent)
    )
    earlier_outcomes = (
        _evaluate_version(
            record_set, earlier, version, intent, _list_permit_owner_policies(record_set, permit)
        )
        if earlier
        else []
    )
    columns = _collect_excluded_columns(current_outcomes, version) - _collect_excluded_columns(
        earlier_outcomes, version
    )
    columns |= _find_unlisted_columns(governance, earlier, version, intent)
    applied_obligations = list(_iter_split_obligations(earlier_outcomes, version))
    added_obligations = [
        new
        for new in _iter_split_obligations(current_outcomes, version)
        if not any(satisfies_obligation(old, new) for old in applied_obligations)
    ]
    return AddedRestrictions(
        _has_refusal(current_outcomes) and not _has_refusal(earlier_outcomes),
        tuple(name for name in version.body.content.columns if name in columns),
        merge_reasons(tuple(added_obligations)),
    )


def would_withhold(
    record_set: RecordSet, governance: Governance, version: VersionRecord, intent: VerifiedRecord[Intent]
) -> bool:
    """Check whether this coalition's policies would withhold any part of a version that it never voted on."""
    return _find_all_restrictions(record_set, governance, version, intent) != AddedRestrictions()


def find_restrictions_under_name(
    record_set: RecordSet,
    governance: Governance,
    version: VersionRecord,
    asset: str,
    columns: tuple[str, ...],
) -> AddedRestrictions:
    """Return everything that `governance` would withhold from a version if it had the given name and columns."""
    intent, change = record_set.get(version.body.intent, Intent), msgspec.structs.replace
    if intent is None:
        return AddedRestrictions(refuses=True, columns=columns)
    groups = tuple(
        change(group, asset=asset) for group in intent.body.classes if group.asset == version.body.asset
    )
    intent = replace(intent, body=change(intent.body, classes=groups))
    content = change(version.body.content, columns=columns)
    version = replace(version, body=change(version.body, asset=asset, content=content))
    return _find_all_restrictions(record_set, governance, version, intent)


def _find_all_restrictions(
    record_set: RecordSet, governance: Governance, version: VersionRecord, intent: VerifiedRecord[Intent]
) -> AddedRestrictions:
    outcomes = _evaluate_version(record_set, governance, version, intent, ())
    withheld = _collect_excluded_columns(outcomes, version) | _find_unlisted_columns(
        governance, None, version, intent
    )
    return AddedRestrictions(
        _has_refusal(outcomes),
        tuple(name for name in version.body.content.columns if name in withheld),
        merge_reasons(tuple(_iter_split_obligations(outcomes, version))),
    )


def _find_unlisted_columns(
    governance: Governance, earlier: Governance | None, version: VersionRecord, intent: VerifiedRecord[Intent]
) -> set[str]:
    """Return the columns of an existing version that the current policy no longer lists for its asset.

    The result depends on whether the step that wrote the version declared its columns:

    - If it didn't, the policy's list defines the allowed columns, so every unlisted column is returned.
    - If it did, an unlisted column is returned only if the earlier policy listed that column.
    """

    def get_listed_keys(source_governance: Governance) -> set[bytes]:
        return set(map(compute_column_key, get_policy_columns(source_governance, version.body.asset)))

    current_keys = get_listed_keys(governance)
    earlier_keys = get_listed_keys(earlier) if earlier is not None else set[bytes]()
    is_declared = any(group.columns for group in intent.body.classes if group.asset == version.body.asset)
    unlisted = {
        name
        for name in version.body.content.columns
        if current_keys and compute_column_key(name) not in current_keys
    }
    return {name for name in unlisted if not is_declared or compute_column_key(name) in earlier_keys}


def get_policy_columns(governance: Governance, asset: str) -> tuple[str, ...]:
    """Return the columns that the policy lists for `asset`, for use if the pipeline's code declares none."""
    for rule in governance.list_asset_rules(asset):
        if rule.columns:
            return tuple(column.name for column in rule.columns)
    return ()


def _has_refusal(outcomes: Iterable[Outcome]) -> bool:
    return any(outcome.mode is OutcomeKind.REFUSE for outcome in outcomes)


def _iter_split_obligations(outcomes: Iterable[Outcome], version: VersionRecord) -> Iterator[Obligation]:
    for outcome in outcomes:
        yield from _split_obligations_by_column(outcome, version)


def _split_obligations_by_column(outcome: Outcome, version: VersionRecord) -> Iterator[Obligation]:
    """Yield an outcome's obligations in a normalized form, so that they can be compared.

    The grace periods of filter lists are removed. An obligation that replaces values, such as a mask, is yielded once
    for each affected column that `version` has.
    """
    present = {unescape_column_name(name).casefold() for name in version.body.content.columns}
    for obligation in outcome.obligations:
        parameters = {
            name: value for name, value in obligation.parameters.items() if name != GRACE_PERIOD_PARAMETER
        }
        if obligation.code not in REPLACEMENTS or not present:
            yield Obligation(obligation.code, parameters)
            continue
        other_parameters = {
            name: value for name, value in parameters.items() if name not in ("column", "columns")
        }
        for column in present.intersection(map(str.casefold, resolve_obligation_columns(parameters))):
            yield Obligation(obligation.code, {**other_parameters, "column": column})


def satisfies_obligation(applied: Obligation, required: Obligation) -> bool:
    """Check whether the obligation `applied` withheld all that `required` would. A larger threshold withholds more."""
    if applied.code == FIXED and required.code in REPLACEMENTS:
        return applied.parameters.get("column") == required.parameters.get("column")
    return applied == required or is_as_strict(applied, required)


def _list_current_owner_policies(
    record_set: RecordSet, intent: VerifiedRecord[Intent]
) -> list[VerifiedRecord[OwnerPolicy]]:
    """Return the current owner policies of the owners of an intent's inputs."""
    current_policies = {
        rules.id: rules
        for rules in record_set.list_by_type(OwnerPolicy)
        if not record_set.state.find_successors(rules)
    }
    inputs = record_set.get_all(
        intent.body.collect_input_ids() if current_policies else (), MaterializationRecord
    )
    owners: set[str] = set()
    for input_version in inputs:
        if input_version.header.governance:
            owners.update(input_version.header.governance.owners)
    return [
        rules
        for owner, rules in find_latest_owner_policies(current_policies, record_set.epoch).items()
        if owner in owners
    ]


def _list_permit_owner_policies(
    record_set: RecordSet, permit: VerifiedRecord[Permit]
) -> list[VerifiedRecord[OwnerPolicy]]:
    dependency_ids: set[bytes] = set()
    for vote_request in record_set.get_all([permit.body.ask], VoteRequest):
        dependency_ids.update(vote_request.body.relied)
    return [rules for rules in record_set.list_by_type(OwnerPolicy) if rules.id in dependency_ids]


def list_owners_with_new_rules(
    record_set: RecordSet, intent: VerifiedRecord[Intent], permit: VerifiedRecord[Permit]
) -> list[str]:
    """Return the owners of an intent's inputs whose current rules weren't part of the vote that led to `permit`."""
    current_policies = _list_current_owner_policies(record_set, intent)
    dependency_ids = (
        {rules.id for rules in _list_permit_owner_policies(record_set, permit)}
        if current_policies
        else set[bytes]()
    )
    return sorted(rules.member for rules in current_policies if rules.id not in dependency_ids)


def _evaluate_version(
    record_set: RecordSet,
    governance: Governance,
    version: VersionRecord,
    intent: VerifiedRecord[Intent],
    owners: Iterable[VerifiedRecord[OwnerPolicy]],
) -> list[Outcome]:
    """Evaluate an existing version against the coalition's policies (`governance`) and its owners' own rules.

    The step is assumed to have all approvals, a launch ticket, and fresh attestation evidence. If a policy fails to
    evaluate, the result has no outcome for that policy.
    """
    bundles = governance.policies
    asset = version.body.asset
    state = version.header.governance
    if state is None:
        return []
    classifying_bundle = next(
        (bundle for bundle in bundles if bundle.find_asset_rule(asset) is not None), bundles[0]
    )
    groups = [group for group in intent.body.classes if group.asset == asset]
    notes = tuple(note for group in groups for note in group.column_notes)
    to_evaluate = [(bundle.rules, bundle, bundle.find_export(asset)) for bundle in bundles]
    to_evaluate += [
        (compile_rules(rules.body.rules), classifying_bundle, None) for rules in owners if rules.body.rules
    ]
    outcomes: list[Outcome] = []
    for compiled_rules, policy, export in to_evaluate:
        request = _build_policy_request(record_set, governance, policy, version, intent, state)
        outcome = evaluate_rules(compiled_rules, replace(request, export=export, notes=notes))
        if not isinstance(outcome, PolicyFault):
            outcomes.append(extend_to_copied_columns(outcome, notes))
    return outcomes


def _build_policy_request(
    record_set: RecordSet,
    governance: Governance,
    bundle: CompiledPolicy,
    version: VersionRecord,
    intent: VerifiedRecord[Intent],
    state: GovernanceState,
) -> PolicyRequest:
    """Build the Cedar evaluation request for an existing version, using the classes that one policy assigns."""
    asset = version.body.asset
    columns = version.body.content.columns
    purpose = state.purpose
    links = tuple(get_credential_chain(intent.body.credential, record_set))
    labels = get_column_labels(governance, state.column_classes, columns, asset)
    classes = tuple(sorted(entry.name for entry in governance.taxonomy.classes))
    code = CodeFacts(authors=intent.body.code.authors, reviewers=intent.body.code.reviewers)
    if governance.edition >= Edition.FOURTH:
        assumed = AssumedNeeds(reviews=frozenset((name, "") for name in classes))
        code = assumed.build_assumed_code_facts(version.member, state.owners)
    rule = bundle.find_asset_rule(asset)
    purpose_columns = bundle.get_purpose_columns(purpose)
    class_by_column = (
        {column.name: column.column_class for column in rule.columns} if rule is not None else {}
    )
    return PolicyRequest(
        subject=intent.body.requester,
        member=version.member,
        kind=CredentialChain(links).subject_credential.subject_kind if links else "automation",
        classes=state.authority_classes,
        class_parents={c.name: c.within for c in governance.taxonomy.classes if c.within is not None},
        asset=asset,
        writer=version.member,
        realm=state.realm,
        data_classes=(rule.data_class,) if rule is not None else state.data_classes,
        rows_by=rule.rows_by if rule is not None else "",
        columns=tuple(
            ColumnFacts(
                name,
                class_by_column.get(name, ""),
                name in purpose_columns,
                () if name in class_by_column else labels[name],
            )
            for name in columns
        ),
        resolves_column_names=bundle.edition >= Edition.THIRD,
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
            solo=governance.epoch.has_single_member,
            code=code,
        ),
    )
