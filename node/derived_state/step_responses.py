"""Builds the API response that tells a step the status of its intent in one coalition.

The response contains the outcome, the causes, the unmet requirements (*needs*), and the permitted outputs.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

import msgspec

from comity.attestation.evaluation.claims import (
    PermittedPartition,
    collect_outcome_causes,
    get_outcomes_by_member,
    get_unpermitted_outcome_kind,
    list_permitted_groups,
)
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import list_exempt_columns
from comity.attestation.evaluation.reviews import is_unexpired_code_statement
from comity.attestation.evaluation.tally import find_refused_groups
from comity.attestation.state_machines.tracked_intent import TrackedIntent
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import (
    CodedReason,
    ExecutionModePrediction,
    OmittedOutput,
    PartitionReference,
    PermittedOutput,
    RefusalRequest,
    StepResponse,
)
from comity.node.core.coalitions import build_disk_reverted_error
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots
from comity.node.core.intent_state import decode_intent_state
from comity.node.derived_state.automation_credentials import is_isolated_environment
from comity.node.derived_state.cause_display import select_causes_to_display
from comity.node.derived_state.class_obligations import add_column_keys_to_obligations
from comity.node.derived_state.code_reviews import ASSETS_LISTED_MAX, add_review_details_to_needs
from comity.node.derived_state.declined_approvals import (
    build_decline_causes,
    list_declined_approvals,
    list_outputs_needing_approval,
)
from comity.node.derived_state.evidence import needs_fresh_evidence
from comity.node.derived_state.exports import add_node_details_to_exports, build_export_terms
from comity.node.derived_state.intent_status import get_strictest_vote_outcome
from comity.node.derived_state.unclassified_inputs import add_unclassified_inputs
from comity.node.derived_state.unconfirmed_restore import (
    convert_error_to_cause,
    list_unconfirmed_approver_causes,
)
from comity.node.derived_state.undeclared_columns import annotate_omitted_columns, build_classified_keys
from comity.node.derived_state.upstream_allowances import add_upstream_allowances
from comity.node.messages.coded_reasons import (
    convert_cause_to_reason,
    convert_need_to_reason,
    convert_obligation_to_reason,
)
from comity.node.messages.reason_text import restore_column_names
from comity.protocol.bodies.execution import (
    Claim,
    Intent,
    MaterializationRecord,
    Observation,
    Permit,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.outcome import (
    Cause,
    Need,
    Obligation,
    OutcomeKind,
    convert_ranges_to_indices,
    merge_reasons,
)
from comity.protocol.decision_inputs.column_classes import WITHOUT_CLASS
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.execution_modes import get_execution_mode
from comity.protocol.decision_inputs.vouchers import VOUCHER
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

PERMITTED_OUTCOMES: Final = frozenset({"execute", "restrict"})
"""The outcomes that let a step proceed under a permit."""
PENDING_OUTCOMES: Final = frozenset({"defer", "held"})
"""The outcomes that mean a step is still waiting for a decision."""
_EXPIRED_CAUSE: Final = CodedReason(
    "intent_expired", message="the intent expired because it was retried too many times or waited too long"
)
_WITHHELD_VOTE_MESSAGES: Final = {
    "copy_outdated": (
        "{0} does not vote, because its current policy withholds data that is in one of the step's inputs. Ask {0} to"
        " materialize its table again, materialize any inputs that you derived from that table, and rerun the step"
    ),
    "weight_claimed": (
        "{0} does not vote, because the step reaches the required weight only through your organization's own claims."
        " Upgrade the coalition with `comity coalition upgrade`, and ask {0} to certify your credential"
    ),
}
WITHDRAWN_CAUSE: Final = convert_cause_to_reason(Cause(code="intent_revoked", parameters={"kind": "intent"}))
"""The cause reported for a withdrawn intent. Voters report the same cause."""
UNGOVERNED_RESPONSE: Final = StepResponse(intent="", outcome="ungoverned", governed_inputs=[])
COPY_CAUSE_PREFIX: Final = "copy_"
"""The prefix of the cause codes that explain why partners get no copy of a materialized version."""


def get_tracked_intent(core: CoalitionCore, intent: bytes) -> TrackedIntent:
    """Return this node's tracking state for the intent with the given ID.

    Raises:
        `RequestRefusedError`: `not_found` if this node has no such intent.
    """
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None:
        raise RequestRefusedError(
            "not_found", f"This node has no intent with the ID {intent.hex()[:16]}.", 404
        )
    return tracked


def build_step_response(
    core: CoalitionCore, intent: bytes, *, restrictions: bool = False, by_asset: bool = False
) -> StepResponse:
    """Build the API response that tells a step the current status of its intent.

    Args:
        restrictions: Whether an undecided intent's causes should include the rules that would restrict its output.
            These rules don't explain why the intent is waiting, but they are useful to approvers.
        by_asset: Whether to also report an undecided intent's causes and unmet requirements for each asset.

    Raises:
        `RequestRefusedError`: `not_found` if this node has no such intent.
    """
    tracked = get_tracked_intent(core, intent)
    row = core.store.get_intent(intent)
    votes = _summarize_votes(core, tracked)
    realm = tracked.intent.header.realm
    state = decode_intent_state(row.state if row is not None else b"")
    common: dict[str, Any] = {
        "intent": intent.hex(),
        "votes": votes,
        "governed_inputs": _list_input_assets(core, tracked.intent.body),
        "way": get_execution_mode(realm),
        "apart": realm if is_isolated_environment(core, realm) else "",
        "records_unbound": core.record_set.edition is not Edition.FIRST,
        "ways": state.ways,
        "column_copies": state.column_copies,
        "way_reason": explain_execution_mode_choice(state.ways),
    }
    outcome_by_status = {"refused": "refuse", "expired": "defer", "permitted": ""}
    causes = select_causes_to_display(
        core, tracked.causes, outcome_by_status.get(tracked.status, "" if restrictions else "defer")
    )
    needs = [_describe_need(tracked, need) for need in tracked.needs]
    if tracked.status == "permitted" and tracked.permit is not None:
        return _build_permitted_response(core, tracked, tracked.permit, causes, common)
    if tracked.status == "refused":
        return StepResponse(
            outcome="refuse", causes=causes, left_out=_list_unpermitted_outputs(core, tracked, ()), **common
        )
    if tracked.status == "expired":
        return StepResponse(outcome="refuse", causes=[_EXPIRED_CAUSE, *causes], **common)
    if tracked.status == "withdrawn":
        return StepResponse(outcome="refuse", causes=[WITHDRAWN_CAUSE], **common)
    if core.identity.member not in core.record_set.epoch.members:
        return _build_former_member_response(core, common)
    outcome: Any = "held" if tracked.status == "held" else "defer"
    approval_classes = frozenset(
        str(need.parameters.get("class")) for need in tracked.needs if need.code == "approval"
    )
    if any(need.code == VOUCHER for need in needs):
        causes += map(convert_cause_to_reason, core.voucher_state.get_intent_causes(core, tracked.intent))
    causes += (
        CodedReason(code, {"member": member}, message=_WITHHELD_VOTE_MESSAGES[code].format(member))
        for member, code in sorted(tracked.declined.items())
        if code in _WITHHELD_VOTE_MESSAGES
    )
    causes += build_decline_causes(list_declined_approvals(core, tracked.intent, approval_classes))
    causes += (
        convert_cause_to_reason(Cause(code="owner_must_approve", parameters={"member": member}))
        for member, code in sorted(tracked.declined.items())
        if code == "owner_must_approve"
    )
    causes += list_unconfirmed_approver_causes(
        core, approval_classes or [need.code for need in needs if need.code == "code_review"]
    )
    causes += (
        [convert_error_to_cause(build_disk_reverted_error(core.key_renewal_command))]
        if core.is_disk_reverted
        else []
    )
    left_out = _list_unpermitted_outputs(core, tracked, ()) if by_asset else []
    return StepResponse(
        outcome=outcome,
        causes=causes,
        needs=add_review_details_to_needs(core, tracked.intent, needs),
        left_out=left_out,
        attest=needs_fresh_evidence(core, tracked),
        **common,
    )


def _describe_need(tracked: TrackedIntent, need: Need) -> CodedReason:
    """Describe a requirement of a deferred step. A requirement for more weight also gives the current weight."""
    reason = convert_need_to_reason(need)
    evaluations = (evaluation for vote in tracked.votes.values() for evaluation in vote.body.judgements)
    weights = [evaluation.weight for evaluation in evaluations if need in evaluation.outcome.needs]
    if need.code != "corroboration" or not weights:
        return reason
    return replace(reason, message=f"{reason.describe()} (it is now {min(weights)} ppm)")


def _build_permitted_response(
    core: CoalitionCore,
    tracked: TrackedIntent,
    permit: VerifiedRecord[Permit],
    causes: list[CodedReason],
    common: dict[str, Any],
) -> StepResponse:
    outputs = _build_permit_outputs(core, tracked.intent, permit.body)
    covers_all_outputs = len(permit.body.claims) == len(tracked.intent.body.classes)
    restricted = not covers_all_outputs or any(output.mode != "execute" for output in outputs)
    return StepResponse(
        outcome="restrict" if restricted else "execute",
        outputs=outputs,
        permit=permit.id.hex(),
        expires=permit.body.expires,
        holds_sources=_depends_on_code_reviews(core, permit.body),
        approved=list_outputs_needing_approval(core, tracked.intent),
        causes=causes,
        left_waiting=[]
        if covers_all_outputs
        else _list_deferred_partitions(core, tracked.intent.body, permit.body),
        left_out=[] if covers_all_outputs else _list_unpermitted_outputs(core, tracked, permit.body.claims),
        **common,
    )


def _build_former_member_response(core: CoalitionCore, common: dict[str, Any]) -> StepResponse:
    """Build a response that defers a step until this organization rejoins the coalition.

    Earlier votes and causes are omitted.
    """
    member = core.identity.member
    causes = select_causes_to_display(core, (Cause("not_a_member", parameters={"member": member}),))
    needs = [convert_need_to_reason(Need("membership", parameters={"member": member}))]
    fields: dict[str, Any] = {**common, "votes": {}}
    return StepResponse(outcome="defer", causes=causes, needs=needs, **fields)


def _depends_on_code_reviews(core: CoalitionCore, permit: Permit) -> bool:
    vote_request = core.record_set.get(permit.ask, VoteRequest)
    observations = (
        core.record_set.get_all(vote_request.body.relied, Observation) if vote_request is not None else ()
    )
    return vote_request is None or any(
        is_unexpired_code_statement(record, permit.t) for record in observations
    )


def _build_permit_outputs(
    core: CoalitionCore, intent: VerifiedRecord[Intent], permit: Permit
) -> list[PermittedOutput]:
    """Describe the outputs that a permit allows, in the format of the API response to a step.

    Each description includes the column classes that the output inherits or drops.
    """
    outputs = build_outputs_from_claims(intent.body, permit.claims, core.record_set.get_governance())
    outputs = add_unclassified_inputs(core, intent.body, permit.claims, outputs)
    outputs = add_node_details_to_exports(core, outputs)
    outputs = add_upstream_allowances(core, intent.body, outputs)
    crossed = get_crossing_slots(core, intent.id)
    return annotate_omitted_columns(core, outputs, intent.body.classes, permit.claims, crossed)


def _list_deferred_partitions(
    core: CoalitionCore, intent: Intent, permit: Permit
) -> list[PartitionReference]:
    """Return the asset partitions that were left out of a permit because they were deferred rather than refused.

    Each of these partitions is waiting for a requirement, such as an approval, to be met.
    """
    votes = core.record_set.get_all(permit.votes, Vote)
    decided_indices = find_refused_groups(votes) | {claim.index for claim in permit.claims}
    unpermitted = (group for index, group in enumerate(intent.classes) if index not in decided_indices)
    return [PartitionReference(group.asset, item.partition) for group in unpermitted for item in group.items]


def _list_unpermitted_outputs(
    core: CoalitionCore, tracked: TrackedIntent, claims: Iterable[Claim]
) -> list[OmittedOutput]:
    """Return the outputs of an intent that were not permitted, each with the voters' causes and unmet requirements.

    `claims` contains the permit's entries, one for each group of outputs that was permitted.
    """
    claimed = {claim.index for claim in claims}
    unpermitted: list[OmittedOutput] = []
    for index, group in enumerate(tracked.intent.body.classes):
        if index not in claimed:
            outcomes = get_outcomes_by_member(index, tracked.votes.values()).values()
            needs = merge_reasons(*(outcome.needs for outcome in outcomes))
            causes = select_causes_to_display(
                core, collect_outcome_causes(outcomes), get_unpermitted_outcome_kind(outcomes).value
            )
            coded_needs = [convert_need_to_reason(need) for need in needs]
            if len(unpermitted) < ASSETS_LISTED_MAX:
                coded_needs = add_review_details_to_needs(
                    core, tracked.intent, coded_needs, asset=group.asset
                )
            unpermitted.append(OmittedOutput(group.asset, causes, coded_needs))
    return unpermitted


def _list_input_assets(core: CoalitionCore, intent: Intent) -> list[str]:
    """Return the fully qualified asset IDs of an intent's inputs, whose content is verified before use."""
    return sorted(
        {
            version.body.asset
            for version in core.record_set.get_all(intent.collect_input_ids(), MaterializationRecord)
        }
    )


def _summarize_votes(core: CoalitionCore, tracked: TrackedIntent) -> dict[str, str]:
    """Map each member to the most restrictive outcome in its vote, or to the reason why it has not voted."""
    by_member: dict[str, str] = {}
    for member in sorted(core.record_set.epoch.members):
        vote = tracked.votes.get(member)
        by_member[member] = (
            get_strictest_vote_outcome(vote) if vote is not None else tracked.declined.get(member, "silent")
        )
    return by_member


def convert_obligation_for_step(obligation: Obligation) -> CodedReason:
    """Convert an obligation to its API representation, with column names spelled as they are in the table."""
    reason = convert_obligation_to_reason(obligation)
    return replace(reason, parameters=restore_column_names(reason.parameters))


def build_outputs_from_claims(
    intent: Intent, claims: Iterable[Claim], governance: Governance | None = None
) -> list[PermittedOutput]:
    """Convert a permit to the API objects that a step receives, one per permitted asset partition.

    Args:
        claims: The parts of the permit, each of which specifies what is allowed for one group of the intent's outputs.
        governance: The coalition's policies. If given, the objects also include information about column classes.
    """
    outputs: list[PermittedOutput] = []
    for permitted in list_permitted_groups(intent, claims):
        group = permitted.group
        claim = permitted.claim
        columns = list(map(unescape_column_name, permitted.list_allowed_columns()))
        keys = b"".join(sorted(permitted.get_withheld_keys()))
        obligations = [
            keyed_obligation
            for keyed_obligation in add_column_keys_to_obligations(permitted)
            if not keys or keyed_obligation.code != WITHOUT_CLASS
        ]
        classified_keys = (
            build_classified_keys(governance, group, claim.state) if governance is not None else []
        )
        copied = [unescape_column_name(name) for note in group.column_notes for name in note.copy_of]
        exempt_candidates = (
            _list_exempt_columns(governance, group.asset) if governance is not None and keys else []
        )
        exempt = [
            unescape_column_name(name)
            for name in exempt_candidates
            if not permitted.find_withholding_classes(name)
        ]
        bundles = governance.policies if governance is not None else ()
        unbound = {
            rule.get_unhashed_read_access()
            for bundle in bundles
            if (rule := bundle.find_asset_rule(group.asset)) is not None
        }
        export = build_export_terms(permitted, governance)
        # The scan of values can block any export with an allowlist (`keep`), so its step takes the same precautions as
        # a restricted step.
        is_closed = export is not None and export.kind != "open"
        for index in sorted(convert_ranges_to_indices(claim.extent.items)):
            output = PermittedOutput(
                asset=group.asset,
                partition=group.items[index].partition,
                mode="execute" if claim.mode is OutcomeKind.EXECUTE else "restrict",
                columns=columns,
                all_columns=len(columns) == len(group.columns) and not keys and not is_closed,
                obligations=[convert_obligation_for_step(obligation) for obligation in obligations],
                withheld_keys=keys.hex(),
                exempt=exempt,
                export=export,
                classed=classified_keys,
                copied=copied,
                unbound=True in unbound and False not in unbound,
            )
            outputs.append(output)
    return outputs


def build_partition_output(
    permitted: PermittedPartition, governance: Governance | None = None
) -> PermittedOutput:
    """Convert one partition of a permit, without converting the thousands that may have the same terms."""
    first = permitted.claim.extent.items[0][0]
    extent = msgspec.structs.replace(permitted.claim.extent, items=((first, first),))
    claim = msgspec.structs.replace(permitted.claim, extent=extent)
    (output,) = build_outputs_from_claims(permitted.intent, [claim], governance)
    return replace(output, partition=permitted.item.partition)


def _list_exempt_columns(governance: Governance, asset: str) -> list[str]:
    """Return the columns of an asset that may be exempt from the rules for their class.

    These are the columns that the asset's policy entries list as `plain`, or transform, for example by masking.
    """
    export_columns = (
        name for export in governance.list_exports(asset) for name in (*export.plain, *export.replaced)
    )
    return sorted({*list_exempt_columns(governance, asset), *export_columns})


def explain_execution_mode_choice(candidates: Sequence[ExecutionModePrediction]) -> str:
    """Explain in one sentence why an execution mode was chosen, or return `""` if there was no choice to make."""
    chosen = next((candidate for candidate in candidates if candidate.chosen), None)
    if chosen is None:
        return ""
    if len(candidates) == 1:
        return "it is the only execution mode that the purpose allows and the step supports"
    if chosen.outcome in PERMITTED_OUTCOMES:
        reason = "it is the lowest-impact execution mode that would be permitted"
        if chosen.outcome == "restrict":
            reason += ", and the output is restricted to what the permit allows"
        mode_needing_approval = next(
            (candidate.way for candidate in candidates if candidate.outcome == "confirm"), None
        )
        return reason + (
            f"; {mode_needing_approval} would require a person's approval"
            if mode_needing_approval is not None
            else ""
        )
    if chosen.outcome == "confirm":
        return (
            "no execution mode would be permitted without a person's approval, and this is the"
            " lowest-impact mode that needs nothing else"
        )
    return (
        "no execution mode would be permitted, so the highest-impact mode is used because its causes are"
        " the most informative"
    )


def is_copy_refusal(refusal: RefusalRequest) -> bool:
    return any(code.startswith(COPY_CAUSE_PREFIX) for code in refusal.codes)
