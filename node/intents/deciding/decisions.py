"""Submits a step to one or several coalitions and returns its answer; narrows permits to what all of them allow.

Each coalition that decides on a step gets an intent for its share. The step gets the meet of their answers: an output
is permitted if all of its deciders permit it, with the columns that all allow and the obligations of each.

Theory of operation
-------------------

1. `submit` drafts all intents before it files the first. A step that one coalition cannot take leaves no trace.
2. Each intent is stored with the ids of all. `together` reads this link, so any of the ids stands for the step.
3. Each coalition decides by itself, and learns nothing of the others. So its permit may allow more than the meet.
4. `answer` computes the meet anew at each call, by `joint_decision`. It is never stored, so it is never stale.
5. `answer` also writes, even for a request that only asks. If the step goes on, a permit that allows more than the
   meet is replaced by a narrower one. If the step is refused, its undecided intents are withdrawn. A second call
   finds nothing left to write.
6. Work begins only after `require_permitted`, which calls `answer`. From then on each coalition checks the work
   against its own permit, and that permit holds the limits of all.

Crash points
------------

All of this runs in the thread of the cores, so no other request comes between two writes. But each coalition has its
own store, and no transaction covers two. The node can stop:

- between two intents. The stored one links to a missing one, so `answer` fails and nothing can begin. The step asks
  again, and `submit` files the missing intent and renews the links.
- between two narrower permits. Nothing has begun, and `require_permitted` writes the other permit before a start.
- between two withdrawals. People are asked to approve in vain, until the next call of `answer`.

At its start, the node withdraws the intents that these cases leave undecided
(`comity.node.maintenance.coalition_store_repair`). That module also repairs a crash during the work.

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
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepRequest, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots, list_linked_intents
from comity.node.derived_state import step_responses
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.automation_credentials import is_isolated_environment
from comity.node.derived_state.exports import list_closed_input_assets
from comity.node.derived_state.salting import PermittedIntent, find_outputs_to_salt
from comity.node.derived_state.sealing import is_sealed, iter_permitted_inputs, list_outputs_to_seal
from comity.node.derived_state.shares import list_sharing_coalitions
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
    require_step_filter_lists_current,
)
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.execution_modes import get_execution_mode
from comity.protocol.serialization.verified import VerifiedRecord

LinkedIntents: TypeAlias = Sequence[tuple[CoalitionCore, bytes]]
"""The intents of one step, each with the core of its coalition, as `together` finds them."""


def submit_step(core: CoalitionCore, request: StepRequest, defaults: StepDefaults) -> StepResponse:
    """File the intents of a step, or find those that it resumes. If one cannot be drafted, none is filed.

    Raises:
        Refused: as `drafted`; `member_left`, `restore_unconfirmed`, `store_set_back`.
    """
    request = add_filter_list_inputs(core, request)
    if not is_step_in_audit_mode(core, request):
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
    submitted = _submit_linked_intents(resume_second_intent_drafts(core, request, defaults, drafts))
    # Asks are limited. So a permit that has lapsed is not asked for again while another coalition defers.
    if not any(step_responses.get_tracked_intent(*linked).is_waiting() for linked in submitted):
        for coalition, intent in submitted:
            intent_submission.renew_permit_if_lapsed(coalition, intent, request.context)
    return resolve_step_decision(*submitted[0])


def _require_member(core: CoalitionCore) -> None:
    member, epoch = core.identity.member, core.record_set.epoch
    if member not in epoch.members:
        message = f"{member} has left the coalition and is not a member as of epoch {epoch.number}."
        raise RequestRefusedError(
            "member_left", message, 409, "To list the members, run: comity coalition show"
        )


def _build_ungoverned_response(core: CoalitionCore, request: StepRequest) -> StepResponse:
    """The answer to a step that gets no intent. If it makes nothing, its governed inputs are still verified."""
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
    """The obligations that this organization's own votes on a step would have now."""
    for part in draft_step_intents(core, request, defaults):
        evaluation = evaluate_vote_request(build_draft_evaluation_context(part.core, part.chosen.draft))
        if not isinstance(evaluation, EvaluationFault):
            for group_evaluation in evaluation.classes:
                yield from group_evaluation.outcome.obligations


def _submit_linked_intents(drafts: Sequence[CoalitionDraft]) -> LinkedIntents:
    """File the intents of a step, each with the ids of all. Without these it would count as decided alone."""
    resumptions = [
        (part, intent_submission.find_resumable_intent(part.core, part.chosen.draft, part.request))
        for part in drafts
    ]
    ids = [resumed or part.chosen.draft.intent.id for part, resumed in resumptions]
    # New intents come first, so that a crash leaves no resumed intent with a link to nothing.
    for part, resumed in sorted(resumptions, key=lambda pair: pair[1] is not None):
        intent_submission.submit_or_resume_intent(
            part.core, part.request, part.chosen, resumed, ids if len(ids) > 1 else ()
        )
    return [(part.core, intent) for part, intent in zip(drafts, ids, strict=True)]


def withdraw_undecided(linked: LinkedIntents) -> None:
    """Withdraw the intents of a step that are undecided, so that nobody is asked to approve them."""
    for coalition, intent in linked:
        tracked = coalition.requester.get_tracked_intent(intent)
        if tracked is not None and tracked.status in UNDECIDED_STATUSES:
            intent_submission.withdraw_intent(coalition, intent)


def resolve_step_decision(core: CoalitionCore, intent: bytes, *, by_asset: bool = False) -> StepResponse:
    """The answer to a step, from the standing of all of its intents. It may write, as the module describes.

    Raises:
        Refused: this node has no such intent.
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
    # One answer is its own meet.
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
    """The answer with the outputs that any of their coalitions seals or salts, and the inputs that need keys.

    For a closed export, it also names the inputs that are closed exports in any coalition.
    """
    outputs, inputs, step = set[str](), set[str](), list[PermittedIntent]()
    all_inputs: list[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]] = []
    for decision in responses:
        intent, permit = decision.tracked.intent, decision.tracked.current_permit
        if permit is not None:
            step.append((decision.core, intent, permit))
            outputs.update(
                out.group.asset for out in list_outputs_to_seal(decision.core, intent.body, permit.body)
            )
            permitted_inputs = iter_permitted_inputs(
                decision.core, intent, list_permitted_groups(intent.body, permit.body.claims)
            )
            all_inputs += permitted_inputs
    inputs.update(
        version.body.asset for coalition_core, version in all_inputs if is_sealed(coalition_core, version)
    )
    has_list = any(output.has_allowlist for output in combined.outputs)
    return replace(
        combined,
        sealed=sorted(outputs),
        sealed_inputs=sorted(inputs),
        salted=sorted(find_outputs_to_salt(step)),
        shared=_list_shared_outputs(combined, responses[0].core),
        closed_inputs=list_closed_input_assets(all_inputs) if has_list else [],
    )


def _list_shared_outputs(combined: StepResponse, core: CoalitionCore) -> list[str]:
    """The outputs that are shared. Partners get no version of a preview, a sample or a dry run."""
    if combined.apart or combined.way != "staged":
        return []
    return sorted(
        asset
        for asset in {output.asset for output in combined.outputs}
        if list_sharing_coalitions(core, asset)
    )


def _apply_joint_decision(responses: Sequence[CoalitionDecision], *, by_asset: bool) -> StepResponse:
    """The meet of several answers, after the records of each coalition were brought in line with it."""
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
    """The inputs that the intents rest on, and those that cross a border and are not made by the step itself."""
    governed_inputs, crossed, outputs = set[str](), set[str](), set[str]()
    for decision in responses:
        intent = decision.tracked.intent
        governed_inputs.update(decision.response.governed_inputs or ())
        crossed.update(
            slot[1] for slots in get_crossing_slots(decision.core, intent.id).values() for slot in slots
        )
        outputs.update(group.asset for group in intent.body.classes)
    return sorted(governed_inputs | (crossed - outputs))


def find_intents_for_output(linked: LinkedIntents, asset: str) -> LinkedIntents:
    """The intents of a step that have an asset among their outputs; the first intent if none has.

    Raises:
        Refused: `governance_missing`: a coalition of the step is not open, so it could not record the work.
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
    """Check that all coalitions of a step permit an output, and narrow their permits. One permit speaks for itself.

    Raises:
        Refused: `not_permitted`, `not_found`.
    """
    if len(linked) > 1 and asset_partition not in joint_decision.collect_output_keys(
        resolve_step_decision(*linked[0]).outputs
    ):
        raise RequestRefusedError(
            "not_permitted",
            f"{asset_partition[0]} has not been permitted by every coalition that governs it.",
        )


def _list_governed_inputs(core: CoalitionCore, request: StepRequest) -> list[str]:
    """The whole ids of a step's governed inputs. Nothing vouches for those that are in audit mode."""
    governance, audit_mode = core.record_set.get_governance(), core.read_audit_mode()
    names = {resolve_asset_id(core, entry.asset) for entry in request.inputs}
    if governance is None:
        return []
    return sorted(name for name in names if governance.is_governed(name) and not audit_mode.covers(name))
