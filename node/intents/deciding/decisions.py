"""Submits a step to one or more coalitions, returns the decision, and narrows permits to what all of them allow.

Each coalition that decides on a step receives an intent for its part of the step. The step receives the joint decision,
which is the intersection of their responses. An output is permitted if every coalition that decides on it permits it,
with only the columns that all of them allow, and with the obligations of each.

Theory of operation:

1. `submit_step` drafts all intents before it stores any, so a step that one coalition cannot accept leaves no trace.
2. Each intent is stored with the IDs of all of the step's intents. `list_linked_intents` reads these links, so any of
   the IDs identifies the step.
3. Each coalition decides independently and learns nothing about the others, so its permit may allow more than the joint
   decision.
4. `resolve_step_decision` recomputes the joint decision on every call, using `node/intents/deciding/joint_decision.py`.
   The result is never stored, so it is never stale.
5. `resolve_step_decision` also writes, even when it serves a status query. If the step may proceed, any permit that
   allows more than the joint decision is replaced with a narrower one. If the step is refused, its undecided intents
   are withdrawn. A second call finds nothing left to write.
6. Work starts only after `require_permitted`, which calls `resolve_step_decision`. From then on, each coalition checks
   the work against its own permit, which includes the limits of all coalitions.

Crash points:

All of this runs on the node's worker thread, so no other request is handled between two writes. However, each
coalition has its own store, and no transaction spans two stores. The node can crash at these points:

- Between storing two intents. The stored intent links to a missing one, so `resolve_step_decision` fails and no work
  can start. When the step retries, `submit_step` stores the missing intent and updates the links.
- Between narrowing two permits. No work has started, and `require_permitted` writes the other permit before any does.
- Between two withdrawals. People are asked for unnecessary approvals until the next call to `resolve_step_decision`.

On startup, `comity.node.maintenance.coalition_store_repair` withdraws the intents that these cases leave undecided.
That module also recovers from a crash during execution.

Spec: docs/spec/crossing.md sections 3 and 4.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TypeAlias

from comity.attestation.evaluation.claims import list_permitted_groups
from comity.attestation.evaluation.evaluation_context import EvaluationFault
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.state_machines.requester import PermitNarrowed
from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
from comity.node.access_checks.list_trust import require_lists_imported
from comity.node.access_checks.recipient_checks import check_step_destination
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepRequest, StepResponse
from comity.node.core.control_records import iter_control_records
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots, list_linked_intents
from comity.node.derived_state import step_responses
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.automation_credentials import is_isolated_environment
from comity.node.derived_state.exports import is_export, list_closed_input_assets
from comity.node.derived_state.filter_lists import list_policy_filter_lists
from comity.node.derived_state.pending_exports import find_covering_route
from comity.node.derived_state.record_gaps import list_assets_with_gap
from comity.node.derived_state.renamed_tables import list_project_filtered_assets
from comity.node.derived_state.salting import PermittedIntent, find_outputs_to_salt
from comity.node.derived_state.sealing import is_sealed, iter_permitted_inputs, list_outputs_to_seal
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.derived_state.step_lists import list_possible_lists
from comity.node.derived_state.stopped_inputs import list_stopped_partitions
from comity.node.derived_state.unclassified_assets import is_any_policy_closed
from comity.node.intents.deciding import intent_submission, joint_decision
from comity.node.intents.deciding.follow_up_intents import register_second_intent, resume_second_intent_drafts
from comity.node.intents.deciding.joint_decision import (
    CoalitionDecision,
    OutputKey,
)
from comity.node.intents.drafting.coalition_drafts import (
    CoalitionDraft,
    draft_coalition_intents,
    draft_step_intents,
    is_step_in_audit_mode,
    split_request_with_common_mode,
)
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, predict_environment
from comity.node.intents.drafting.drafts import (
    build_draft_evaluation_context,
)
from comity.node.intents.drafting.filter_lists import (
    add_filter_list_inputs,
    find_filter_list_reads,
    list_step_filter_lists,
    require_step_filter_lists_current,
)
from comity.node.intents.drafting.other_partitions import (
    add_classified_partitions,
    require_recorded_partitions,
    update_replaced_partitions,
)
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.execution_modes import get_execution_mode
from comity.protocol.serialization.verified import VerifiedRecord

LinkedIntents: TypeAlias = Sequence[tuple[CoalitionCore, bytes]]
"""The IDs of one step's intents, each paired with the core of its coalition, as returned by `list_linked_intents`."""


def submit_step(core: CoalitionCore, request: StepRequest, defaults: StepDefaults) -> StepResponse:
    """Submit or resume a step's intent in each coalition that decides on it, and return the current decision.

    If any intent cannot be drafted, none is submitted.

    Raises:
        `RequestRefusedError`: any error from `draft_step_intents`, or `member_left`, `restore_unconfirmed`, or
            `store_set_back`.
    """
    request = check_step_destination(core, request)
    if request.route is not None and request.route.source_rows is not None and request.outputs:
        asset = resolve_asset_id(core, request.outputs[0].asset)
        request = replace(request, route=find_covering_route(core, asset, request.route))
    list_reads = find_filter_list_reads(core, request)
    request = add_classified_partitions(core, update_replaced_partitions(core, request))
    request = add_filter_list_inputs(core, request)
    if not is_step_in_audit_mode(core, request):
        require_recorded_partitions(core, request)
        if request.imported_lists is not None:
            lists = list_step_filter_lists(core, request)
            obligations = _predict_obligations(core, request, defaults)
            require_lists_imported(core, lists, request.imported_lists, obligations)
        require_step_filter_lists_current(core, request, _predict_obligations(core, request, defaults))
    requests = split_request_with_common_mode(core, request, defaults)
    if not requests:
        return _build_ungoverned_response(core, request)
    core.require_can_sign()
    for coalition in requests:
        _require_member(coalition)
    drafts = draft_coalition_intents(requests, defaults)
    if request.follows:
        register_second_intent(core, request, drafts)
    submitted = _submit_linked_intents(
        resume_second_intent_drafts(core, request, defaults, drafts), list_reads
    )
    # The number of vote requests is limited, so don't renew a lapsed permit while another coalition is still deferring.
    if not any(step_responses.get_tracked_intent(*linked).is_waiting() for linked in submitted):
        for coalition, intent in submitted:
            intent_submission.renew_permit_if_lapsed(coalition, intent, request.context)
    return resolve_step_decision(*submitted[0])


def _require_member(core: CoalitionCore) -> None:
    member = core.identity.member
    epoch = core.record_set.epoch
    if member not in epoch.members:
        message = f"{member} has left the coalition and is not a member as of epoch {epoch.number}."
        raise RequestRefusedError(
            "member_left", message, 409, "To list the members, run: comity coalition show"
        )


def _build_ungoverned_response(core: CoalitionCore, request: StepRequest) -> StepResponse:
    """Build the response for a step that needs no intent.

    A step with no outputs needs no intent even if it reads governed inputs. The response then lists those inputs, so
    that the step still verifies them.
    """
    if request.outputs:
        return step_responses.UNGOVERNED_RESPONSE
    inputs_by_coalition = {
        other: _list_governed_inputs(other, request) for other in core.coalitions.list_active_cores()
    }
    first = next((other for other, names in inputs_by_coalition.items() if names), None)
    if first is None:
        return step_responses.UNGOVERNED_RESPONSE
    realm = predict_environment(first, request.credential, request.ticket)
    return replace(
        step_responses.UNGOVERNED_RESPONSE,
        governed_inputs=sorted({name for names in inputs_by_coalition.values() for name in names}),
        way=get_execution_mode(realm),
        apart=realm if is_isolated_environment(first, realm) else "",
    )


def _predict_obligations(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults
) -> Iterator[Obligation]:
    """Yield the obligations that this organization's own votes would currently attach to a step."""
    for part in draft_step_intents(core, request, defaults):
        evaluation = evaluate_vote_request(build_draft_evaluation_context(part.core, part.chosen.draft))
        if not isinstance(evaluation, EvaluationFault):
            for group_evaluation in evaluation.classes:
                yield from group_evaluation.outcome.obligations


def _submit_linked_intents(
    drafts: Sequence[CoalitionDraft], list_reads: dict[str, dict[str, bool]]
) -> LinkedIntents:
    """Submit a step's intents, one per coalition, and link them to each other.

    Each intent is stored with the IDs of all of the step's intents. Without these links, one coalition's decision would
    be mistaken for the decision on the whole step.
    """
    resumptions = [
        (part, intent_submission.find_resumable_intent(part.core, part.chosen.draft, part.request))
        for part in drafts
    ]
    ids = [resumed or part.chosen.draft.intent.id for part, resumed in resumptions]
    # Store new intents first, so that a crash cannot leave a resumed intent linked to a missing one.
    for part, resumed in sorted(resumptions, key=lambda pair: pair[1] is not None):
        intent_submission.submit_or_resume_intent(
            part.core, part.request, part.chosen, resumed, ids if len(ids) > 1 else (), list_reads
        )
    return [(part.core, intent) for part, intent in zip(drafts, ids, strict=True)]


def withdraw_undecided(linked: LinkedIntents, reason: str = "withdrawn") -> None:
    """Withdraw a step's undecided intents, so that nobody is asked to approve them."""
    for coalition, intent in linked:
        tracked = coalition.requester.get_tracked_intent(intent)
        if tracked is not None and tracked.status in UNDECIDED_STATUSES:
            intent_submission.withdraw_intent(coalition, intent, reason)


def resolve_step_decision(core: CoalitionCore, intent: bytes, *, by_asset: bool = False) -> StepResponse:
    """Compute a step's current decision from the status of its intents in all coalitions.

    This may write records: it narrows permits to the joint decision, and withdraws the undecided intents of a refused
    step.

    Raises:
        `RequestRefusedError`: if this node has no such intent.
    """
    linked = [
        (coalition_core, step_responses.get_tracked_intent(coalition_core, intent_id))
        for coalition_core, intent_id in list_linked_intents(core, intent)
    ]
    with_assets = by_asset or len(linked) > 1
    responses = [
        CoalitionDecision(
            coalition_core,
            tracked,
            step_responses.build_step_response(coalition_core, tracked.intent.id, by_asset=with_assets),
        )
        for coalition_core, tracked in linked
    ]
    # With only one coalition, there is nothing to combine.
    combined = (
        responses[0].response if len(responses) == 1 else _apply_joint_decision(responses, by_asset=by_asset)
    )
    combined = replace(combined, governed_inputs=_list_inputs_to_verify(responses))
    return (
        _add_sealing_details(combined, responses)
        if combined.outcome in step_responses.PERMITTED_OUTCOMES
        else combined
    )


def _add_sealing_details(combined: StepResponse, responses: Sequence[CoalitionDecision]) -> StepResponse:
    """Add encryption and sharing instructions to the node's response to a step.

    The response gains these lists:

    - The outputs that any of the step's coalitions requires to be sealed (encrypted).
    - The outputs whose digests any of those coalitions requires to be salted.
    - The outputs to share with partners.
    - The inputs that need decryption keys, and the partitions of inputs that are no longer shared.
    - The inputs that audit mode may have overwritten, and the periods that a restore affects.
    - The filter lists that the step may rely on.
    - The inputs that are closed exports in any coalition. These are listed only if the step also writes a closed
      export.
    """
    outputs = set[str]()
    sealed_by = list[str]()
    inputs = set[str]()
    step = list[PermittedIntent]()
    all_inputs: list[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]] = []
    for decision in responses:
        intent = decision.tracked.intent
        permit = decision.tracked.current_permit
        if permit is not None:
            step.append((decision.core, intent, permit))
            if sealed := list_outputs_to_seal(decision.core, intent.body, permit.body):
                outputs.update(out.group.asset for out in sealed)
                sealed_by.append(decision.core.name)
            permitted_inputs = iter_permitted_inputs(
                decision.core, intent, list_permitted_groups(intent.body, permit.body.claims)
            )
            all_inputs += permitted_inputs
    inputs.update(
        version.body.asset for coalition_core, version in all_inputs if is_sealed(coalition_core, version)
    )
    input_assets = {version.body.asset: core for core, version in all_inputs}
    has_list = any(output.has_allowlist for output in combined.outputs)
    has_used_audit_mode = any(
        any(iter_control_records(coalition.store, "audit_mode")) for coalition in responses[0].core.coalitions
    )
    lists = list_policy_filter_lists(responses[0].core)
    export_inputs = sorted(asset for asset, core in input_assets.items() if is_export(core, asset))
    may_send = bool(step) and (bool(export_inputs) or any(output.export for output in combined.outputs))
    return replace(
        combined,
        outputs=[
            replace(each, is_filter_list=True) if each.asset in lists else each for each in combined.outputs
        ],
        sealed=sorted(outputs),
        sealed_by=sorted(sealed_by),
        sealed_inputs=sorted(inputs),
        salted=sorted(find_outputs_to_salt(step)),
        shared=_list_shared_outputs(combined, responses[0].core),
        closed_inputs=list_closed_input_assets(all_inputs) if has_list else [],
        export_inputs=export_inputs,
        is_closed=is_any_policy_closed(responses[0].core),
        checks_evidence=True,
        filter_lists=list_possible_lists(step),
        filtered_assets=list_project_filtered_assets(step[0][0], step[0][1].body) if may_send else [],
        stopped_inputs=list_stopped_partitions(responses[0].core, input_assets),
        inputs_needing_hash=list_assets_with_gap(all_inputs, "audit_mode") if has_used_audit_mode else [],
        restore_periods=[
            (entry.backup, entry.at) for entry in responses[0].core.restore_state.read_restores()
        ],
    )


def _list_shared_outputs(combined: StepResponse, core: CoalitionCore) -> list[str]:
    """Return a step's outputs that are shared with partners, or an empty list for a preview, sample, or dry run."""
    if combined.apart or combined.way != "staged":
        return []
    return sorted(
        asset
        for asset in {output.asset for output in combined.outputs}
        if list_sharing_coalitions(core, asset)
    )


def _apply_joint_decision(responses: Sequence[CoalitionDecision], *, by_asset: bool) -> StepResponse:
    """Combine the responses of several coalitions, and update each coalition's records to match the result.

    Permits that allow more than the joint decision are narrowed, and a refused step's undecided intents are withdrawn.
    """
    combined = joint_decision.combine_coalition_decisions(responses, by_asset=by_asset)
    if combined.outcome == "refuse":
        withdraw_undecided([(part.core, part.tracked.intent.id) for part in responses])
    if combined.outcome not in step_responses.PERMITTED_OUTCOMES:
        return combined
    for decision, claims in joint_decision.iter_narrowed_claims(responses, combined.outputs):
        decision.core.dispatch_requester_event(PermitNarrowed(decision.tracked.intent.id, claims))
    permits = [part.tracked.permit for part in responses if part.tracked.permit is not None]
    return replace(
        combined, permit=permits[0].id.hex(), expires=min(permit.body.expires for permit in permits)
    )


def _list_inputs_to_verify(responses: Sequence[CoalitionDecision]) -> list[str]:
    """Return the input assets that a step must verify before it reads them.

    The result includes every input that the step's intents list. It also includes inputs that the step transfers from
    one coalition to another, unless the step produces them itself.
    """
    governed_inputs = set[str]()
    crossed = set[str]()
    outputs = set[str]()
    for decision in responses:
        intent = decision.tracked.intent
        governed_inputs.update(decision.response.governed_inputs or ())
        crossed.update(
            slot[1] for slots in get_crossing_slots(decision.core, intent.id).values() for slot in slots
        )
        outputs.update(group.asset for group in intent.body.classes)
    return sorted(governed_inputs | (crossed - outputs))


def find_intents_for_output(linked: LinkedIntents, asset: str) -> LinkedIntents:
    """Select, from a step's intents (one per coalition), those that list `asset` as an output.

    If no intent lists the asset, only the step's first intent is returned.

    Raises:
        `RequestRefusedError`: `governance_missing` if one of the step's coalitions is unavailable and so could not
            record the work.
    """
    deciders: list[tuple[CoalitionCore, bytes]] = []
    for coalition, intent in linked:
        intent_record = coalition.record_set.get(intent, Intent)
        if intent_record is None and len(linked) > 1:
            message = "A coalition that governs this step is unavailable or does not have the step's intent."
            raise RequestRefusedError(
                "governance_missing", message, 503, "To diagnose the problem, run: comity node doctor"
            )
        if intent_record is not None and any(group.asset == asset for group in intent_record.body.classes):
            deciders.append((coalition, intent))
    return deciders or linked[:1]


def require_permitted(linked: LinkedIntents, asset_partition: OutputKey) -> None:
    """Check that every coalition of a step permits an output, and narrow their permits to the joint decision.

    Nothing is checked for a step with only one coalition, because its permit is already the complete decision.

    Raises:
        `RequestRefusedError`: `not_permitted` or `not_found`.
    """
    if len(linked) > 1 and asset_partition not in joint_decision.collect_output_keys(
        resolve_step_decision(*linked[0]).outputs
    ):
        raise RequestRefusedError(
            "not_permitted",
            f"{asset_partition[0]} has not been permitted by every coalition that governs it.",
        )


def _list_governed_inputs(core: CoalitionCore, request: StepRequest) -> list[str]:
    """Return the fully qualified IDs of a step's governed inputs.

    Inputs in audit mode are excluded, because no record guarantees their content.
    """
    governance = core.record_set.get_governance()
    audit_mode = core.read_audit_mode()
    names = {resolve_asset_id(core, entry.asset) for entry in request.inputs}
    if governance is None:
        return []
    return sorted(name for name in names if governance.is_governed(name) and not audit_mode.covers(name))
