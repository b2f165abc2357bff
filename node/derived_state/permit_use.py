"""Checks that a permit is still usable, and that a new version complies with its permit.

This module also checks that no other step has taken the version number that the permit is for.

Spec: docs/spec/decision.md section 7.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from comity.attestation.evaluation.adverse import evaluate_adverse_records
from comity.attestation.evaluation.claims import PermittedPartition
from comity.attestation.evaluation.evaluation_context import EvaluationContext, EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.evaluation.lineage import lacks_output_signature
from comity.attestation.state_machines.evaluation_context import build_evaluation_context
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.vote_request_records import has_approval_set_aside
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import get_previous_versions
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.intent_status import find_latest_decision
from comity.node.derived_state.pending_exports import is_for_other_destination
from comity.protocol.bodies.execution import (
    GroupEvaluation,
    Intent,
    MaterializationRecord,
    Observation,
    Permit,
    Start,
    Verification,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.column_classes import list_name_and_wildcard_keys
from comity.protocol.decision_inputs.record_dependencies import collect_request_dependencies
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type


def is_permit_invalidated(
    record_set: RecordSet, intent: VerifiedRecord[Intent], permit: VerifiedRecord[Permit]
) -> bool:
    """Check whether records that the voters had not seen, such as revocations, change what a permit allows.

    Two kinds of new records are ignored, because any member could otherwise use them to cancel a permit and the work
    done under it:

    - A record that only repeats what the voters already knew.
    - A record in which a member retracts its own approval or report, provided that the permit would be the same without
      that approval or report.

    Raises:
        `RequestRefusedError`: with the code `not_permitted` or `governance_missing`, if this node lacks the records
            that the check needs.
    """
    vote_request = record_set.get(permit.body.ask, VoteRequest)
    if vote_request is None:
        raise RequestRefusedError("not_permitted", "The vote request for this permit is missing.")
    governance = record_set.get_governance()
    if governance is None:
        raise RequestRefusedError(
            "governance_missing", "This node has not received the current taxonomy or policies yet.", 503
        )
    dependencies, _ = collect_request_dependencies(vote_request.body, intent, record_set.get)
    submitted_records = (dependencies[i].record for i in vote_request.body.relied if i in dependencies)
    if record_set.is_distrusted_after_restore(intent.body.credential) or has_approval_set_aside(
        submitted_records, record_set
    ):
        return True
    context = build_evaluation_context(governance, record_set, intent, vote_request, dependencies)
    votes = record_set.get_all(permit.body.votes, Vote)
    seen_by_voters = {i for vote in votes for i in vote.body.adverse}
    if all(record.id in seen_by_voters for record in context.candidates):
        # The voters already evaluated exactly these records.
        return False
    voter_context = replace(
        context, candidates=tuple(r for r in context.candidates if r.id in seen_by_voters)
    )
    effects, statements = _compute_adverse_effects(context)
    effects_known, statements_known = _compute_adverse_effects(voter_context)
    if effects != effects_known:
        return True
    if statements == statements_known:
        return False
    before = evaluate_vote_request(voter_context)
    after = evaluate_vote_request(context)
    if isinstance(before, EvaluationFault) or isinstance(after, EvaluationFault):
        return True
    permitted = [claim.index for claim in permit.body.claims]
    return any(
        _extract_permit_terms(before.classes[i]) != _extract_permit_terms(after.classes[i]) for i in permitted
    )


def find_unused_permit(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> VerifiedRecord[Permit] | None:
    """Return an intent's permit, or `None` if there is none, it has expired, or work has started under it."""
    permit = find_latest_decision(core, intent)
    if not has_body_type(permit, Permit) or core.clock.now() >= permit.body.expires:
        return None
    related = core.record_set.list_by_subject(permit.id)
    return None if any(isinstance(r.body, Start) and r.member == permit.member for r in related) else permit


def require_version_within_permit(
    materialization: MaterializationRecord, permitted: PermittedPartition
) -> None:
    """Refuse a new version that doesn't comply with its permit.

    The version must contain only columns that the permit allows. If the permit relies on hardware attestation of a
    process, that process must also have signed the version.
    """
    if extra_columns := permitted.find_disallowed_columns(materialization.content.columns):
        raise RequestRefusedError(
            "column_not_permitted", f"The permit does not allow the column {extra_columns[0]}."
        )
    # Check wildcards here, because a step from an earlier release doesn't support them, and other members compare only
    # exact names.
    withheld = permitted.get_withheld_keys()
    for name in materialization.content.columns:
        if (
            withheld
            and not withheld.isdisjoint(list_name_and_wildcard_keys(name))
            and permitted.find_withholding_classes(name)
        ):
            hint = "Upgrade Comity in the environment where the step runs."
            raise RequestRefusedError(
                "column_not_permitted",
                f"The column {name} is withheld by a wildcard in the policy, but the step's output still"
                " contains it.",
                hint=hint,
            )
    if lacks_output_signature(materialization, permitted.claim):
        message = (
            f"{materialization.asset} was not signed by the process that was attested for tier"
            f" {permitted.claim.state.tier}."
        )
        raise RequestRefusedError(
            "output_unsigned",
            message,
            hint=(
                "Run the step again. The attested process must write the output itself, rather than leave"
                " that to another process."
            ),
        )


def require_version_slot_free(
    core: CoalitionCore, intent: VerifiedRecord[Intent], asset: str, partition: str
) -> None:
    """Refuse an intent if another intent has since taken the version number that it requested for a partition.

    If two intents request the same version number, the first to finish gets it. The other must be submitted again for
    the next number. An export doesn't conflict with an export to another destination, which has its own number.
    """
    for group in intent.body.classes:
        index = group.find_partition_index(partition) if group.asset == asset else None
        if index is not None:
            item = group.items[index]
            before = get_previous_versions(core, asset, partition, intent.header.realm).get(partition)
            if before != item.previous and not is_for_other_destination(
                core, before, find_route(core, intent.id)
            ):
                newest = core.record_set.get(before, MaterializationRecord)
                generation = newest.body.generation if newest is not None else 0
                raise RequestRefusedError(
                    "slot_taken",
                    f"The latest version of {asset} changed to generation {generation} after this step was"
                    " submitted. A generation is a version's sequence number.",
                    hint="Run the step again to request the next generation.",
                )
            slot = (core.identity.member, asset, partition, item.generation)
            if core.record_set.get_committed_version_ids(slot):
                # The version exists but is not the head, for example because the asset was in another member's
                # namespace for a while.
                message = (
                    f"Generation {item.generation} of {asset} already exists but is not recognized as the"
                    " latest version."
                )
                raise RequestRefusedError(
                    "slot_taken",
                    message,
                    hint=(
                        "The members that have written this asset must agree on which of them it belongs to."
                    ),
                )


def get_committed_partitions(related: Iterable[AnyRecord], permit: bytes, asset: str) -> set[str]:
    """Return the partitions of an asset for which a version was committed under a given permit.

    Only the materialization records in `related` are searched.
    """
    return {
        r.body.partition
        for r in related
        if isinstance(r.body, MaterializationRecord)
        and (r.body.permit, r.body.asset) == (permit, asset)
        and r.header.outcome == "promoted"
    }


def _extract_permit_terms(evaluation: GroupEvaluation) -> tuple[object, ...]:
    outcome = evaluation.outcome
    return outcome.mode, outcome.extent, outcome.obligations, evaluation.live


def _compute_adverse_effects(context: EvaluationContext) -> tuple[tuple[object, ...], frozenset[bytes]]:
    """Compute how revocations, invalidations, and similar *adverse* records affect the evaluation of an intent.

    Returns:
        A pair `(effects, voided)`. `voided` contains the IDs of the approvals, check results, and similar reports that
            the adverse records cancel. `effects` summarizes all other effects, in a form that doesn't depend on who
            signed the adverse records.
    """
    adverse = evaluate_adverse_records(
        context.candidates,
        context.intent,
        context.vote_request,
        context.dependency_records,
        context.known,
        context.build_reporting_rights(),
    )
    against = set[tuple[bytes, OutcomeKind, str]]()
    for subject, findings in adverse.findings_by_id.items():
        against.update((subject, finding.mode, finding.cause.code) for finding in findings)
    # Two mutually exclusive records invalidate each other. Only the one that the evaluation depended on matters.
    unused_candidates = {record.id for record in context.candidates} - context.dependency_records.keys()
    statements = {
        i for i, r in context.dependency_records.items() if isinstance(r.body, Observation | Verification)
    }
    invalidated = adverse.voided.keys() - unused_candidates
    effects = (
        against,
        invalidated - statements,
        frozenset(adverse.replacements),
        adverse.overflows,
        adverse.tainted,
    )
    return effects, frozenset(invalidated & statements)
