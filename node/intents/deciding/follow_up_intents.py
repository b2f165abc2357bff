"""Handles the follow-up intent that a step submits after it finds copies of classified columns in its outputs.

A copied column should have the same classes as its source. However, a version must be recorded with exactly the classes
in its permit, so adding a class requires a new permit. The follow-up intent requests that permit. It lists the copied
columns and the same input versions as the original intent. If the follow-up intent is deferred, rerunning the step
resumes it. A dbt step also submits one if its target has other versions of its inputs.

Spec: docs/spec/lineage.md section 6.1.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from comity.node.client.column_schemas import ColumnCopy
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots, list_linked_intents
from comity.node.core.intent_state import decode_intent_state
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.step_responses import get_tracked_intent
from comity.node.intents.deciding.intent_submission import can_run_start_intent, find_resumable_intent
from comity.node.intents.drafting.coalition_drafts import CoalitionDraft, draft_step_intents
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.intents.drafting.drafts import CoalitionStepRequest
from comity.protocol.bodies.contradictions import VersionSlot


def register_second_intent(
    core: CoalitionCore, request: StepRequest, drafts: Sequence[CoalitionDraft]
) -> None:
    """Check that a step's follow-up intent covers the same work as its original intent.

    A step submits a follow-up intent when it finds copies of classified columns in its outputs. If the check passes,
    the list of copied columns is stored with the original intent.

    Raises:
        `RequestRefusedError`: `not_found`, `permit_of_another_run`, `form_invalid`, or `input_without_lineage`.
    """
    original_intents = list_linked_intents(core, parse_hex_id(request.follows, "follows"))
    groups = [
        group for linked in original_intents for group in get_tracked_intent(*linked).intent.body.classes
    ]
    outputs = {group.asset for group in groups}
    if not all(can_run_start_intent(*linked, request.run) for linked in original_intents):
        raise RequestRefusedError(
            "permit_of_another_run",
            "The earlier intent that this request refers to in `follows` was not requested by this run.",
        )
    if not outputs.issuperset(resolve_asset_id(core, output.asset) for output in request.outputs):
        raise RequestRefusedError(
            "form_invalid",
            "The earlier intent that this request refers to in `follows` has different outputs.",
            422,
        )
    if find_route(*original_intents[0]) != request.route:
        message = "The earlier intent that this request refers to in `follows` has a different route."
        raise RequestRefusedError("form_invalid", message, 422)
    if not dict(original_intents).keys() >= {coalition_draft.core for coalition_draft in drafts}:
        raise _build_rerun_error(
            "The step is now governed by an additional coalition, which did not vote on its original intent."
        )
    read_slots: set[VersionSlot] = set()
    for linked in original_intents:
        for slots in get_crossing_slots(*linked).values():
            read_slots.update(slots)
    for group in groups:
        for item in group.items:
            read_slots.add((core.identity.member, group.asset, item.partition, item.generation))
    read_slots |= {
        (core.identity.member, resolve_asset_id(core, entry.asset), entry.partition, entry.generation)
        for entry in request.inputs
        if entry.generation
    }
    for coalition_request in (
        coalition_draft.request
        for coalition_draft in drafts
        if isinstance(coalition_draft.request, CoalitionStepRequest)
    ):
        if newer := {slot for slots in coalition_request.crossed.values() for slot in slots} - read_slots:
            _, asset, _, _ = min(newer)
            raise _build_rerun_error(f"A new version of {asset} was materialized after the step read it.")
    coalition, intent = original_intents[0]
    if (row := coalition.store.get_intent(intent)) is not None:
        state = replace(decode_intent_state(row.state), later_copies=request.column_copies)
        coalition.store.save_intent(replace(row, state=state.encode()))


def _build_rerun_error(message: str) -> RequestRefusedError:
    return RequestRefusedError("input_without_lineage", message, 409, "Run the step again.")


def resume_second_intent_drafts(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults, drafts: Sequence[CoalitionDraft]
) -> Sequence[CoalitionDraft]:
    """Redraft a step's intents so that a rerun resumes the follow-up intent that an earlier run left open.

    A step submits a follow-up intent when it finds copies of classified columns in its outputs. To match that intent,
    the new drafts must declare the same copies. If no identical step has an open follow-up intent, the given `drafts`
    are returned unchanged.
    """
    latest = drafts
    while len(copies := _find_discovered_column_copies(latest[0])) > len(latest[0].request.column_copies):
        latest = draft_step_intents(core, replace(request, column_copies=copies), defaults)
    if latest is drafts:
        return drafts
    is_open = all(
        find_resumable_intent(coalition_draft.core, coalition_draft.chosen.draft, coalition_draft.request)
        for coalition_draft in latest
    )
    return latest if is_open else drafts


def _find_discovered_column_copies(coalition_draft: CoalitionDraft) -> list[ColumnCopy]:
    """Return the copies of classified columns that an earlier, identical step found in its outputs.

    The earlier step is ignored if it ran under different policies, because the current policies may not classify the
    same columns.
    """
    core = coalition_draft.core
    for row in core.store.list_intents(dedup=coalition_draft.chosen.draft.dedup):
        copies = decode_intent_state(row.state).later_copies if row.status == "permitted" else []
        if copies and all(_has_same_policies(*linked) for linked in list_linked_intents(core, row.intent)):
            return copies
    return []


def _has_same_policies(core: CoalitionCore, intent: bytes) -> bool:
    tracked = core.requester.get_tracked_intent(intent)
    if tracked is None or tracked.permit is None:
        return False
    return (
        core.record_set.epochs[tracked.permit.body.epoch].body.policies == core.record_set.epoch.body.policies
    )
