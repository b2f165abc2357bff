"""Checks that a permit is still in force: its expiry, epoch, owners' rules, quorum, revocations and lists.

Spec: docs/spec/decision.md section 7.
"""

from __future__ import annotations

from collections.abc import Iterator

from comity.attestation.evaluation.tally import doubtful_voters, permit_problem
from comity.attestation.state_machines.stricter_policies import owners_with_new_rules
from comity.node.access_checks.request import AccessKind, AccessRequest, CoalitionPermit, UnmetCondition
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import governance_in, named_here
from comity.node.derived_state.exports import kind_in
from comity.node.derived_state.filter_lists import lists_named, require_lists
from comity.node.derived_state.permit_use import is_spoken_against
from comity.node.derived_state.unconfirmed_restore import restore_refusal
from comity.node.messages.coded_reasons import cause_form
from comity.protocol.bodies.execution import MaterializationRecord, Start, Vote, VoteRequest


def _lapsed(core: CoalitionCore, reason: str) -> UnmetCondition:
    return UnmetCondition(
        CodedReason("permit_expired", message=f"a new permit is required because {reason}"), core
    )


def permit_is_not_expired(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    for core, _, permit in request.permits:
        if core.clock.now() >= permit.body.expires:
            yield _lapsed(core, "the current one has expired")


def work_may_go_on(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """The permit has not expired. Or work has begun under it and has no result yet, and its intent has not expired."""
    for held in request.permits:
        expires = held.intent.body.expires if _has_open_start(held) else held.permit.body.expires
        if held.core.clock.now() >= max(expires, held.permit.body.expires):
            yield _lapsed(held.core, "the current one has expired")


def _has_open_start(held: CoalitionPermit) -> bool:
    work = held.core.holdings.under(held.permit.id)
    ended = {record.body.start for record in work if isinstance(record.body, MaterializationRecord)}
    return any(isinstance(record.body, Start) and record.id not in ended for record in work)


def permit_is_of_this_epoch(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    for core, _, permit in request.permits:
        if permit.body.epoch != core.holdings.epoch.id:
            yield _lapsed(
                core, "the coalition's members or policies have changed since the current one was issued"
            )


def owners_have_the_same_rules(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """No owner of an input has published rules since the members were asked."""
    for core, intent, permit in request.permits:
        for owner in owners_with_new_rules(core.holdings, intent, permit):
            yield _lapsed(core, f"{owner} has changed its owner policy since the current one was issued")


def permit_has_its_certificate(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """The votes carry the permit, and all records that it rests on are held. A reader could leave out a revoked one."""
    for core, intent, permit in request.permits:
        holdings = core.holdings
        votes = {vote.id: vote for vote in holdings.get_all(permit.body.votes, Vote)}
        problem = permit_problem(permit, intent, votes, holdings.epoch)
        if problem is not None:
            text = f"the permit is invalid: {cause_form(problem.cause).in_words()}"
            yield UnmetCondition(CodedReason("key_refused", message=text), core)
        ask = holdings.get(permit.body.ask, VoteRequest)
        if ask is None or not all(map(holdings.get, ask.body.relied)):
            yield UnmetCondition(
                CodedReason("key_refused", message="records that the permit depends on are missing"), core
            )


def nothing_is_adverse(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """No later record speaks against the permit, its inputs, its approvals, its credentials or their delegations."""
    for core, intent, permit in request.permits:
        if is_spoken_against(core.holdings, intent, permit):
            text = "a record received after the decision, such as a revocation, invalidates the permit"
            yield UnmetCondition(CodedReason("adverse_held", message=text), core)


def quorum_stands(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """The permit has its quorum without the members that are shown to have voted twice."""
    for core, _, permit in request.permits:
        holdings = core.holdings
        epoch, votes = holdings.epochs.get(permit.body.epoch), holdings.get_all(permit.body.votes, Vote)
        voters = doubtful_voters(votes, epoch, holdings.discounted(epoch.id)) if epoch is not None else ()
        if voters:
            text = (
                f"the permit no longer has a quorum, because {' and '.join(voters)} cast conflicting votes"
                " that are now excluded"
            )
            yield UnmetCondition(
                CodedReason("voted_twice", message=text),
                core,
                hint="Resubmit the step. The remaining members' votes may be enough.",
            )


def nothing_leaves_by_restored_rules(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """No export or external effect begins under the rules of a coalition of one, while a restore is unconfirmed."""
    if request.core.restored.unconfirmed() is None:
        return
    groups = ((core, group) for core, intent, _ in request.permits for group in intent.body.classes)
    leaving = {
        group.asset
        for core, group in groups
        if group.external_effect or kind_in(governance_in(core), group.asset)
    }
    for core, intent, _ in (held for held in request.permits if held.core.is_alone):
        for asset in sorted(leaving.intersection(group.asset for group in intent.body.classes)):
            doubt = (
                f"{core.name} may have since changed its rules for {named_here(core, asset)}, which is an export"
                " or has an external effect"
            )
            yield UnmetCondition.of(restore_refusal(core, doubt), asset)


def named_lists_are_current(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """No list that the permit names is from before an unconfirmed restore, or from before audit mode."""
    for core, intent, permit in request.permits:
        obligations = (obligation for claim in permit.body.claims for obligation in claim.obligations)
        try:
            require_lists(core, lists_named(core, obligations), intent.header.realm)
        except RequestRefusedError as refusal:
            yield UnmetCondition.of(refusal)
