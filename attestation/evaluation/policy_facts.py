"""Builds the facts that Cedar rules read about a group of outputs, and evaluates policies and owners' rules.

Each policy in the epoch assigns its own classes to the asset and its columns. An owner's rules see the classes from the
first policy that covers the asset. The combined outcome allows only what every policy and every owner's rules allow.

Spec: docs/spec/judgement.md step 8.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from comity.attestation.authority.credentials import CredentialChain
from comity.attestation.evaluation.evaluation_context import (
    CompiledPolicy,
    EvaluationContext,
    EvaluationFault,
    PolicyTrace,
)
from comity.attestation.evaluation.inherited_classes import InheritedClasses
from comity.attestation.evaluation.owners import SourceVersion
from comity.attestation.evaluation.step_signers import StepSigners, evaluate_with_signers
from comity.attestation.evaluation.weighting import FULL_WEIGHT
from comity.attestation.policy.engine import (
    CodeFacts,
    ColumnFacts,
    ContextFacts,
    PolicyFault,
    PolicyRequest,
)
from comity.attestation.policy.rules import compile_rules
from comity.protocol.bodies.execution import PartitionGroup
from comity.protocol.bodies.governance import ColumnClass, OwnerPolicy
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.verified import VerifiedRecord

CACHED_COLUMN_FACTS_MAX: Final = 256
"""The size of the column facts cache. One entry per asset is enough for one round of pipeline runs."""


@dataclass(frozen=True, slots=True)
class PartitionGroupFacts:
    """The input to policy evaluation: one group of an asset's partitions, with the facts gathered about it."""

    context: EvaluationContext
    group: PartitionGroup
    chain: CredentialChain | None
    inputs: tuple[SourceVersion, ...]
    weight: int
    tier: int
    fresh: bool
    ticketed: bool
    approvals: frozenset[str]
    input_checks: frozenset[str]
    policies: Mapping[str, VerifiedRecord[OwnerPolicy]]
    inherited_classes: InheritedClasses
    code: CodeFacts
    vouched: bool = False
    signers: StepSigners | None = None

    def compute_data_classes(self) -> tuple[str, ...]:
        """Return the data classes that policies assign to the output, or its inputs' classes if none are assigned."""
        assigned_classes = {
            rule.data_class for rule in self.context.governance.list_asset_rules(self.group.asset)
        }
        return tuple(sorted(assigned_classes or self.collect_input_classes()))

    def collect_input_classes(self) -> set[str]:
        return {name for source in self.inputs for name in source.state.data_classes}

    def collect_input_owners(self) -> set[str]:
        return {owner for source in self.inputs for owner in source.state.owners}


def evaluate_policies(request: PartitionGroupFacts) -> tuple[PolicyTrace, ...] | EvaluationFault:
    """Evaluate a group of outputs against every policy in the epoch, and against the rules of each input's owners.

    Owners' rules see the classes from the first policy that covers the asset. If no policy covers it, they use the
    epoch's first policy. If any evaluation fails, the result is a single `EvaluationFault`, and the voter abstains.
    """
    traces: list[PolicyTrace] = []
    bundles = request.context.governance.policies
    for bundle in bundles:
        policy_request = build_policy_request(bundle, request)
        outcome = evaluate_with_signers(
            bundle.rules, policy_request, request.context, request.signers, request.inputs
        )
        if isinstance(outcome, PolicyFault):
            return EvaluationFault("policy_fault", outcome.code)
        traces.append(PolicyTrace(bundle=bundle.digest, outcome=outcome))
    classifying_bundle = next(
        (b for b in bundles if b.find_asset_rule(request.group.asset) is not None), bundles[0]
    )
    for owner in sorted(request.collect_input_owners()):
        policy = request.policies.get(owner)
        if policy is None or not policy.body.rules:
            continue
        try:
            rules = compile_rules(policy.body.rules)
        except DecodeError:
            # These rules compiled when the policy was admitted, but with an earlier version of the engine.
            return EvaluationFault("policy_fault", f"the owner policy of {owner} does not compile")
        # Export settings never override an owner's rule.
        policy_request = replace(build_policy_request(classifying_bundle, request), export=None)
        outcome = evaluate_with_signers(
            rules, policy_request, request.context, request.signers, request.inputs, owner
        )
        if isinstance(outcome, PolicyFault):
            return EvaluationFault("policy_fault", f"{outcome.code} in the owner policy of {owner}")
        traces.append(PolicyTrace(bundle=policy.header.body.digest, outcome=outcome))
    return tuple(traces)


@lru_cache(maxsize=CACHED_COLUMN_FACTS_MAX)
def _build_column_facts(
    columns: tuple[str, ...], column_classes: tuple[ColumnClass, ...], purpose_columns: frozenset[str]
) -> tuple[ColumnFacts, ...]:
    """Return the facts that rules read about each of `columns`, using the classes that one policy assigns.

    The result is cached, because intents for the same asset declare the same columns.
    """
    classes = {column.name: column.column_class for column in column_classes}
    return tuple(
        ColumnFacts(name=name, column_class=classes.get(name, ""), named=name in purpose_columns)
        for name in columns
    )


def build_policy_request(bundle: CompiledPolicy, request: PartitionGroupFacts) -> PolicyRequest:
    """Build the Cedar evaluation request for a group of outputs, using the classes that one policy assigns."""
    context = request.context
    group = request.group
    chain = request.chain
    intent = context.intent
    rule = bundle.find_asset_rule(group.asset)
    input_classes = request.collect_input_classes()
    taxonomy = {entry.name: entry.within for entry in context.governance.taxonomy.classes}
    purpose_columns = bundle.get_purpose_columns(intent.body.purpose)
    inherited_classes = request.inherited_classes
    columns = _build_column_facts(group.columns, rule.columns if rule is not None else (), purpose_columns)
    if inherited_classes.columns:
        columns = tuple(
            replace(column, inherited_classes=inherited_classes.columns.get(column.name, ()))
            for column in columns
        )
    return PolicyRequest(
        subject=chain.subject if chain is not None else intent.body.requester,
        member=intent.member,
        kind=chain.subject_credential.subject_kind if chain is not None else "automation",
        classes=chain.classes if chain is not None else (),
        class_parents={name: parent for name, parent in taxonomy.items() if parent is not None},
        asset=group.asset,
        writer=intent.member,
        realm=intent.header.realm,
        data_classes=(rule.data_class,) if rule is not None else tuple(sorted(input_classes)),
        rows_by=rule.rows_by if rule is not None else "",
        columns=columns,
        undeclared=inherited_classes.build_undeclared_column_facts(purpose_columns),
        resolves_column_names=bundle.edition >= Edition.THIRD,
        export=bundle.find_export(group.asset),
        notes=group.column_notes,
        items=len(group.items),
        delegators=tuple(link.body.subject for link in chain.links[1:]) if chain is not None else (),
        context=ContextFacts(
            purpose=intent.body.purpose,
            tier=request.tier,
            fresh=request.fresh,
            weight=request.weight,
            ticket=request.ticketed,
            approvals=tuple(sorted(request.approvals)),
            input_checks=tuple(sorted(request.input_checks)),
            input_classes=tuple(sorted(input_classes)),
            input_marked=any(source.marked for source in request.inputs),
            input_owners=tuple(sorted(request.collect_input_owners())),
            input_purposes=tuple(sorted({source.state.purpose for source in request.inputs})),
            input_tier_min=min((source.state.tier for source in request.inputs), default=3),
            input_vouched=request.vouched,
            input_weight_min=min((source.state.weight for source in request.inputs), default=FULL_WEIGHT),
            reversible=group.reversible and not group.external_effect,
            external_effect=group.external_effect,
            solo=context.governance.epoch.has_single_member,
            code=request.code,
        ),
    )
