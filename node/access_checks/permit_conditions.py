"""Checks that a permit is still valid: its expiry, epoch, owner policies, quorum, revocations, and filter lists.

Spec: docs/spec/decision.md section 7.
"""

from __future__ import annotations

from collections.abc import Iterator

from comity.attestation.evaluation.claimed_weight import explain_claimed_weight
from comity.attestation.evaluation.owner_objections import lacks_owner_approval
from comity.attestation.evaluation.tally import find_decisive_double_voters, find_permit_problem
from comity.attestation.state_machines.evaluation_context import build_evaluation_context
from comity.attestation.state_machines.stricter_policies import list_owners_with_new_rules
from comity.node.access_checks.list_trust import find_stale_record_error
from comity.node.access_checks.request import AccessKind, AccessRequest, CoalitionPermit, UnmetCondition
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, require_governance
from comity.node.derived_state.exports import get_export_kind
from comity.node.derived_state.filter_lists import get_filter_list_ids
from comity.node.derived_state.permit_use import is_permit_invalidated
from comity.node.derived_state.unconfirmed_restore import build_unconfirmed_restore_error
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.node.messages.reason_text import format_cause
from comity.protocol.bodies.execution import MaterializationRecord, Start, Vote, VoteRequest
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.record_dependencies import collect_request_dependencies
from comity.protocol.serialization.toml_values import format_utc_timestamp


def _build_expired_permit_condition(core: CoalitionCore, reason: str) -> UnmetCondition:
    return UnmetCondition(
        CodedReason("permit_expired", message=f"a new permit is required because {reason}"), core
    )


def check_permit_not_expired(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    for core, _, permit in request.permits:
        if core.clock.now() >= permit.body.expires:
            yield _build_expired_permit_condition(core, "the current one has expired")


def check_work_may_continue(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each expired permit in an access request, unless its work is in progress.

    Work that has started under a permit, but hasn't finished, may continue until the intent expires.
    """
    for coalition_permit in request.permits:
        expires = (
            coalition_permit.intent.body.expires
            if _has_unfinished_work(coalition_permit)
            else coalition_permit.permit.body.expires
        )
        if coalition_permit.core.clock.now() >= max(expires, coalition_permit.permit.body.expires):
            yield _build_expired_permit_condition(coalition_permit.core, "the current one has expired")


def _has_unfinished_work(coalition_permit: CoalitionPermit) -> bool:
    work = coalition_permit.core.record_set.list_permit_records(coalition_permit.permit.id)
    finished_starts = {record.body.start for record in work if isinstance(record.body, MaterializationRecord)}
    return any(isinstance(record.body, Start) and record.id not in finished_starts for record in work)


def check_permit_epoch_is_current(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    for core, _, permit in request.permits:
        if permit.body.epoch != core.record_set.epoch.id:
            yield _build_expired_permit_condition(
                core, "the members or policies have changed since the current one was issued"
            )


def check_owner_policies_unchanged(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each input owner that has changed its policy since the vote was requested."""
    for core, intent, permit in request.permits:
        for owner in list_owners_with_new_rules(core.record_set, intent, permit):
            yield _build_expired_permit_condition(
                core, f"{owner} has changed its owner policy since the current one was issued"
            )


def check_permit_certificate(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition if a permit's votes don't justify the permit, or if a supporting record is missing.

    Every record that the permit relies on must be present. Otherwise, a partner could get access by leaving out a
    record that has been revoked. Before edition 7, the step must also have enough weight without its own claims,
    and must not rely on an approval or review that this organization should have given.
    """
    for core, intent, permit in request.permits:
        record_set = core.record_set
        votes = {vote.id: vote for vote in record_set.get_all(permit.body.votes, Vote)}
        problem = find_permit_problem(permit, intent, votes, record_set.epoch)
        if problem is not None:
            text = f"the permit is invalid: {convert_cause_to_reason(problem.cause).describe()}"
            yield UnmetCondition(CodedReason("key_refused", message=text), core)
        vote_request = record_set.get(permit.body.ask, VoteRequest)
        if vote_request is None or not all(map(record_set.get, vote_request.body.relied)):
            yield UnmetCondition(
                CodedReason("key_refused", message="records that the permit depends on are missing"), core
            )
        elif (governance := record_set.get_governance()) is not None and governance.edition < Edition.SEVENTH:
            dependencies, _ = collect_request_dependencies(vote_request.body, intent, record_set.get)
            context = build_evaluation_context(governance, record_set, intent, vote_request, dependencies)
            if text := explain_claimed_weight(context, core.identity.member):
                yield UnmetCondition(CodedReason("key_refused", message=text), core)
            if lacks_owner_approval(context, core.identity.member):
                text = format_cause("owner_must_approve", {"member": core.identity.member})
                text += f". Once they have signed for intent {intent.id.hex()[:16]}, rerun the step after"
                text += f" {format_utc_timestamp(permit.body.expires)}, when its permit expires"
                yield UnmetCondition(CodedReason("key_refused", message=text), core)


def check_no_adverse_records(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each permit that has been invalidated by a later record, such as a revocation.

    The later record may apply to the permit itself or to something that the permit relies on: an input, an approval, a
    credential, or a credential's delegation chain.
    """
    for core, intent, permit in request.permits:
        if is_permit_invalidated(core.record_set, intent, permit):
            text = "a record received after the decision, such as a revocation, invalidates the permit"
            yield UnmetCondition(CodedReason("adverse_held", message=text), core)


def check_permit_still_has_quorum(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition if a permit loses its quorum once members proven to have voted twice are excluded."""
    for core, _, permit in request.permits:
        record_set = core.record_set
        epoch = record_set.epochs.get(permit.body.epoch)
        votes = record_set.get_all(permit.body.votes, Vote)
        voters = (
            find_decisive_double_voters(votes, epoch, record_set.find_double_voters(epoch.id))
            if epoch is not None
            else ()
        )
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


def check_no_export_under_restored_rules(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each export that is paused because the node was restored from a backup.

    The restore may have reverted the rules, so exports are paused until the operator confirms the restore. So are steps
    with an external effect, such as sending a message. This applies only to permits from a single-member coalition.
    """
    if request.core.restore_state.find_unconfirmed_restore() is None:
        return
    groups = ((core, group) for core, intent, _ in request.permits for group in intent.body.classes)
    outgoing_assets = {
        group.asset
        for core, group in groups
        if group.external_effect or get_export_kind(require_governance(core), group.asset)
    }
    for core, intent, _ in (
        coalition_permit for coalition_permit in request.permits if coalition_permit.core.is_sole_member
    ):
        for asset in sorted(outgoing_assets.intersection(group.asset for group in intent.body.classes)):
            doubt = (
                f"{core.name} may have since changed its rules for {format_local_asset_name(core, asset)},"
                " which is an export"
                " or has an external effect"
            )
            yield UnmetCondition.from_refusal(build_unconfirmed_restore_error(core, doubt), asset)


def check_permit_filter_lists_current(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield an unmet condition for each permit that requires a filter list whose record may be stale."""
    for core, intent, permit in request.permits:
        obligations = (obligation for claim in permit.body.claims for obligation in claim.obligations)
        if refusal := find_stale_record_error(
            core, get_filter_list_ids(core, obligations), intent.header.realm
        ):
            yield UnmetCondition.from_refusal(refusal)
