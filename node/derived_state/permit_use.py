"""Whether later records speak against a permit, whether a version is within it, and whether its slots are free.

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
from comity.node.derived_state.intent_status import find_latest_decision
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
from comity.protocol.decision_inputs.column_classes import list_name_and_wildcard_keys
from comity.protocol.decision_inputs.record_dependencies import collect_request_dependencies
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type


def is_permit_invalidated(
    holdings: RecordSet, intent: VerifiedRecord[Intent], permit: VerifiedRecord[Permit]
) -> bool:
    """Whether records that the voters did not know speak against a permit, and change what it permits.

    A member changes nothing by repeating what the voters knew, or by taking back a statement of its own that nothing
    rests on. Otherwise any member could take away a permit and the work that was done under it.

    Raises:
        Refused: `not_permitted`, `governance_missing`: records that are needed for the answer are missing here.
    """
    ask = holdings.get(permit.body.ask, VoteRequest)
    if ask is None:
        raise RequestRefusedError("not_permitted", "The vote request for this permit is missing.")
    governance = holdings.get_governance()
    if governance is None:
        raise RequestRefusedError(
            "governance_missing", "This node has not received the current taxonomy or policies yet.", 503
        )
    relied, _ = collect_request_dependencies(ask.body, intent, holdings.get)
    asked_with = (relied[i].record for i in ask.body.relied if i in relied)
    if holdings.sets_aside(intent.body.credential) or has_approval_set_aside(asked_with, holdings):
        return True
    case = build_evaluation_context(governance, holdings, intent, ask, relied)
    votes = holdings.get_all(permit.body.votes, Vote)
    named = {i for vote in votes for i in vote.body.adverse}
    if all(record.id in named for record in case.candidates):
        # The voters have judged this very case.
        return False
    known = replace(case, candidates=tuple(r for r in case.candidates if r.id in named))
    effects, words = _compute_adverse_effects(case)
    effects_known, words_known = _compute_adverse_effects(known)
    if effects != effects_known:
        return True
    if words == words_known:
        return False
    before, now = evaluate_vote_request(known), evaluate_vote_request(case)
    if isinstance(before, EvaluationFault) or isinstance(now, EvaluationFault):
        return True
    permitted = [claim.index for claim in permit.body.claims]
    return any(
        _extract_permit_terms(before.classes[i]) != _extract_permit_terms(now.classes[i]) for i in permitted
    )


def find_unused_permit(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> VerifiedRecord[Permit] | None:
    """The permit of an intent, unless work has begun under it or it has expired."""
    permit = find_latest_decision(core, intent)
    if not has_body_type(permit, Permit) or core.clock.now() >= permit.body.expires:
        return None
    about = core.holdings.list_by_subject(permit.id)
    return None if any(isinstance(r.body, Start) and r.member == permit.member for r in about) else permit


def require_version_within_permit(made: MaterializationRecord, permitted: PermittedPartition) -> None:
    """Refuse a version with a column that is not permitted, or without the signature of the attested context."""
    if beyond := permitted.find_disallowed_columns(made.content.columns):
        raise RequestRefusedError(
            "column_not_permitted", f"The permit does not allow the column {beyond[0]}."
        )
    # A step of an earlier release knows no wildcards, and other members compare exact names only.
    withheld = permitted.get_withheld_keys()
    for name in made.content.columns:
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
    if lacks_output_signature(made, permitted.claim):
        message = (
            f"{made.asset} was not signed by the process that was attested for tier"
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
    """Refuse an intent if another intent has filled its slot in the meantime.

    If two intents are for one slot, the first one that is done gets it. The other has to ask again, for the next
    generation.
    """
    for group in intent.body.classes:
        index = group.find_partition_index(partition) if group.asset == asset else None
        if index is not None:
            item = group.items[index]
            before = get_previous_versions(core, asset, partition, intent.header.realm).get(partition)
            if before != item.previous:
                newest = core.holdings.get(before, MaterializationRecord)
                generation = newest.body.generation if newest is not None else 0
                raise RequestRefusedError(
                    "slot_taken",
                    f"The latest version of {asset} changed to generation {generation} after this step was"
                    " submitted. A generation is a version's sequence number.",
                    hint="Run the step again to request the next generation.",
                )
            slot = (core.identity.member, asset, partition, item.generation)
            if core.holdings.get_committed_version_ids(slot):
                # It is not a head, for example because the asset was in another member's namespace for a while.
                what = (
                    f"Generation {item.generation} of {asset} already exists but is not recognized as the"
                    " latest version."
                )
                raise RequestRefusedError(
                    "slot_taken",
                    what,
                    hint=(
                        "The members that have written this asset must agree on which of them it belongs to."
                    ),
                )


def get_committed_partitions(about: Iterable[AnyRecord], permit: bytes, asset: str) -> set[str]:
    """The partitions of an asset that were promoted under a permit, by the records about it."""
    return {
        r.body.partition
        for r in about
        if isinstance(r.body, MaterializationRecord)
        and (r.body.permit, r.body.asset) == (permit, asset)
        and r.header.outcome == "promoted"
    }


def _extract_permit_terms(judgement: GroupEvaluation) -> tuple[object, ...]:
    outcome = judgement.outcome
    return outcome.mode, outcome.extent, outcome.obligations, judgement.live


def _compute_adverse_effects(case: EvaluationContext) -> tuple[tuple[object, ...], frozenset[bytes]]:
    """The effects of the candidates on the records relied on, and the statements among these that they strike.

    The effects do not depend on who says it. Statements are observations and verifications.
    """
    adverse = evaluate_adverse_records(
        case.candidates, case.intent, case.ask, case.relied, case.known, case.build_reporting_rights()
    )
    against = {
        (subject, finding.mode, finding.cause.code)
        for subject, findings in adverse.against.items()
        for finding in findings
    }
    # Two records of which only one may stand strike each other. Only the one that was relied on matters.
    rivals = {record.id for record in case.candidates} - case.relied.keys()
    words = {i for i, r in case.relied.items() if isinstance(r.body, Observation | Verification)}
    struck = adverse.struck.keys() - rivals
    effects = (against, struck - words, frozenset(adverse.added), adverse.overflows, adverse.marked)
    return effects, frozenset(struck & words)
