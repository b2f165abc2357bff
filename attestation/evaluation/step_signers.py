"""Decides which valid approvals and code reviews a policy's rules see, from the seventh edition on.

A member issues its own credentials, so the requester's people can't approve or review the use of another member's data.
Rules also can't tell people apart, so each person is given only one role.

Spec: docs/spec/decision.md section 2.1.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial, reduce
from itertools import islice, product
from typing import Final

from comity.attestation.authority.credentials import CredentialChain
from comity.attestation.authority.findings import Finding, FindingCollector, defer
from comity.attestation.authority.roles import ROLE_SETS_MAX, list_role_sets
from comity.attestation.evaluation.evaluation_context import EvaluationContext, Governance
from comity.attestation.evaluation.owners import SourceVersion, was_member
from comity.attestation.evaluation.reviews import is_person
from comity.attestation.policy.engine import (
    ContextFacts,
    PolicyFault,
    PolicyRequest,
    evaluate_rules,
    expand_class_ancestors,
)
from comity.attestation.policy.releases import is_listed_issuer
from comity.attestation.policy.rules import CompiledRules
from comity.protocol.bodies.governance import Taxonomy
from comity.protocol.bodies.outcome import Cause, Outcome, OutcomeKind, build_full_extent, combine_outcomes
from comity.protocol.decision_inputs.editions import Edition

NOT_A_PERSON: Final = "not_a_person"
"""The reason code for ignoring an approval whose credential chain includes an agent or an automated job."""
NOT_AN_OWNER: Final = "not_an_owner"
"""The reason code for ignoring an approval or a review from a member that doesn't own the step's inputs."""
ONE_ROLE: Final = "one_role"
"""The reason code for counting a person's approval in only one of the classes that a step needs."""


@dataclass(frozen=True, slots=True)
class StepSigners:
    """The credential chains of everyone who validly approved an intent or reviewed one output's code.

    Attributes:
        protected_owner: the owner for whose data to apply this module's rules under an older edition.
    """

    approvers: tuple[CredentialChain, ...] = ()
    reviewers: tuple[CredentialChain, ...] = ()
    protected_owner: str = ""


def list_other_owners(governance: Governance, owners: Iterable[str], requester: str) -> tuple[str, ...]:
    """Return the owners other than the requester that can approve. The rest decide in their own coalitions."""
    epochs = governance.epochs.values()
    return tuple(sorted({owner for owner in owners if owner != requester and was_member(epochs, owner)}))


def list_counted_classes(chain: CredentialChain, owners: Sequence[str], taxonomy: Taxonomy) -> list[str]:
    """Return the classes in which a signer can act for the data of `owners`. Without any owners, all classes count."""
    member = chain.links[0].member
    if not owners or member in owners:
        return list(chain.classes)
    return [name for name in chain.classes if is_listed_issuer(taxonomy, name, member)]


def evaluate_with_signers(
    rules: CompiledRules,
    request: PolicyRequest,
    context: EvaluationContext,
    signers: StepSigners | None,
    inputs: Sequence[SourceVersion],
    policy_owner: str = "",
) -> Outcome | PolicyFault:
    """Evaluate `rules` under each assignment of signers to roles, and return the most permissive outcome.

    Args:
        policy_owner: the member whose owner policy contains the rules, or empty for a policy of the coalition.
    """
    if signers is None:
        return evaluate_rules(rules, request)
    input_owners = (owner for source in inputs for owner in source.state.owners)
    owners = list_other_owners(context.governance, input_owners, context.intent.member)
    if owners and policy_owner:
        owners = (policy_owner,)
    if context.governance.edition < Edition.SEVENTH and signers.protected_owner not in owners:
        return evaluate_rules(rules, request)
    outcomes: list[Outcome] = []
    for facts in _list_alternative_facts(request, context, signers, owners):
        outcome = evaluate_rules(rules, replace(request, context=facts))
        if isinstance(outcome, PolicyFault) or outcome.mode is OutcomeKind.EXECUTE:
            return outcome
        outcomes.append(outcome)
    best = min(outcomes, key=_rank_outcome)
    if best.mode is not OutcomeKind.DEFER:
        return best
    # If one person could fill either of two roles, a second person may fill either, so report both needs.
    tied = [outcome for outcome in outcomes if _rank_outcome(outcome) == _rank_outcome(best)]
    notes = _explain_deferral(context.governance.taxonomy, signers, owners, tied)
    full = build_full_extent(request.items, len(request.columns))
    return reduce(partial(combine_outcomes, full=full), tied, notes.to_outcome(full))


def _rank_outcome(outcome: Outcome) -> tuple[int, int, int]:
    return -outcome.mode.rank, len(outcome.needs), len(outcome.causes)


def _list_alternative_facts(
    request: PolicyRequest, context: EvaluationContext, signers: StepSigners, owners: Sequence[str]
) -> list[ContextFacts]:
    """List the facts that rules could see, one for each assignment of approvers and reviewers to roles."""
    taxonomy = context.governance.taxonomy
    assumed = context.assumed_needs

    def list_filled_roles(chains: Iterable[CredentialChain]) -> list[frozenset[str]]:
        return list_role_sets(
            (chain, frozenset(expand_class_ancestors([name], request.class_parents)))
            for chain in chains
            for name in list_counted_classes(chain, owners, taxonomy)
        )

    approvals = [
        tuple(sorted(roles | assumed.approvals))
        for roles in list_filled_roles(filter(is_person, signers.approvers))
    ]
    codes = [request.context.code]
    if owners:
        people = filter(is_person, signers.reviewers)
        reviewers = tuple(chain.subject for chain in people if list_counted_classes(chain, owners, taxonomy))
        assumed_code = assumed.build_assumed_code_facts(request.member, request.context.input_owners)
        codes = [
            replace(request.context.code, reviewers=reviewers, reviews=tuple(roles)).with_reviews(
                assumed_code
            )
            for roles in list_filled_roles(signers.reviewers)
        ]
    pairs = islice(product(approvals, codes), ROLE_SETS_MAX)
    return [replace(request.context, approvals=roles, code=code) for roles, code in pairs]


def _explain_deferral(
    taxonomy: Taxonomy, signers: StepSigners, owners: Sequence[str], outcomes: Sequence[Outcome]
) -> FindingCollector:
    """Return the causes that say why a signature wasn't enough, and who has to sign instead."""
    needs = [need for outcome in outcomes for need in outcome.needs if "member" not in need.parameters]
    notes = FindingCollector()
    for code, chains in (("approval", signers.approvers), ("code_review", signers.reviewers)):
        is_signed = any(list_counted_classes(chain, owners, taxonomy) for chain in chains)
        if owners and not is_signed and any(need.code == code for need in needs):
            notes.add(defer("owner_must_approve", member=owners[0]))
    wanted = {need.parameters.get("class") for need in needs if need.code == "approval"}
    for chain in signers.approvers if wanted else ():
        reason = ""
        if not is_person(chain):
            reason = NOT_A_PERSON
        elif not list_counted_classes(chain, owners, taxonomy):
            reason = NOT_AN_OWNER
        elif len(wanted.intersection(chain.classes)) > 1:
            reason = ONE_ROLE
        if reason:
            # The step is already deferred, and this cause only explains why.
            cause = Cause(
                code="approval_not_counted", parameters={"member": chain.links[0].member, "reason": reason}
            )
            notes.add(Finding(OutcomeKind.DEFER, cause))
    return notes
