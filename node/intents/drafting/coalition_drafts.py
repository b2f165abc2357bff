"""Drafts a step's intent for each of its coalitions, using the same execution mode and environment for all.

Steps in audit mode are skipped.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.intents.drafting.adoption_inputs import add_replaced_versions_as_inputs
from comity.node.intents.drafting.credentials_and_tickets import (
    StepDefaults,
    get_coalition_defaults,
    predict_environment,
)
from comity.node.intents.drafting.crossings import build_coalition_requests
from comity.node.intents.drafting.deciding_coalitions import (
    find_latest_input_version,
    split_step_by_coalition,
)
from comity.node.intents.drafting.drafts import (
    CoalitionStepRequest,
    find_missing_inputs,
    is_about_existing_data,
    is_covered_by_audit_mode,
    is_governed,
    require_coalitions_available,
)
from comity.node.intents.drafting.execution_modes import (
    ChosenDraft,
    choose_common_execution_mode,
    draft_in_lowest_impact_mode,
)
from comity.protocol.decision_inputs.execution_modes import get_mode_environment
from comity.protocol.serialization.identifiers import sha256


@dataclass(frozen=True, slots=True)
class CoalitionDraft:
    """A step's drafted intent for one coalition.

    Attributes:
        request: the part of the step's `StepRequest` that this coalition sees. The node drafts the intent from it.
        chosen: the drafted intent and its execution mode.
    """

    core: CoalitionCore
    request: StepRequest
    chosen: ChosenDraft


def is_step_in_audit_mode(core: CoalitionCore, request: StepRequest) -> bool:
    """Check whether a step runs unchanged because every coalition that governs it has it in audit mode."""
    if not core.read_audit_mode().patterns:
        return False
    require_coalitions_available(core, request)
    present = core.coalitions.list_active_cores()
    enforcing = [coalition for coalition in present if not is_covered_by_audit_mode(coalition, request)]
    return enforcing != present and not any(is_governed(coalition, request) for coalition in enforcing)


def split_step_request(
    cores: Sequence[CoalitionCore], request: StepRequest, defaults: StepDefaults, realm: str = ""
) -> Mapping[CoalitionCore, StepRequest]:
    """Split a step's request into one request per deciding coalition. The result is empty if none has to decide.

    Raises:
        `RequestRefusedError`: for the same reasons as `split_step_by_coalition` and `build_coalition_requests`.
    """
    first, *others = cores
    if is_about_existing_data(request):
        realm = realm or predict_environment(first, request.credential, request.ticket)
        request = add_replaced_versions_as_inputs(first, request, realm)
    if not others and not first.coalitions.unavailable:
        # With only one coalition, the request needs no splitting.
        return {first: request} if is_governed(first, request) and request.outputs else {}
    step = split_step_by_coalition(
        cores, request, realm or predict_environment(first, request.credential, request.ticket)
    )
    return build_coalition_requests(step, defaults) if step.deciders else {}


def draft_step_intents(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults
) -> list[CoalitionDraft]:
    """Draft a step's intent for each deciding coalition, all in the same execution mode.

    The result is empty if no coalition has to decide.

    Raises:
        `RequestRefusedError`: `way_not_possible`, `realm_mixed`, or any error from `split_step_request` or
            `draft_intent`.
    """
    return draft_coalition_intents(split_request_with_common_mode(core, request, defaults), defaults)


def split_request_with_common_mode(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults
) -> Mapping[CoalitionCore, StepRequest]:
    if is_step_in_audit_mode(core, request):
        return {}
    cores = list(core.coalitions)
    requests = split_step_request(cores, request, defaults)
    if len(requests) <= 1:
        return requests
    execution_mode = choose_common_execution_mode(requests, defaults)
    if realm := get_mode_environment(execution_mode):
        requests = split_step_request(cores, request, defaults, realm)
    return {
        decider: replace(coalition_request, way=execution_mode)
        if isinstance(coalition_request, CoalitionStepRequest)
        else coalition_request
        for decider, coalition_request in requests.items()
    }


def draft_coalition_intents(
    requests: Mapping[CoalitionCore, StepRequest], defaults: StepDefaults
) -> list[CoalitionDraft]:
    coalition_drafts = [
        CoalitionDraft(
            core, request, draft_in_lowest_impact_mode(core, request, get_coalition_defaults(core, defaults))
        )
        for core, request in requests.items()
    ]
    if len(coalition_drafts) <= 1:
        return coalition_drafts
    realms = [
        (coalition_draft.chosen.draft.intent.header.realm, coalition_draft.core.name)
        for coalition_draft in coalition_drafts
    ]
    if len({realm for realm, _ in realms}) > 1:
        environment_list = ", ".join(sorted(f"{realm} in {name}" for realm, name in realms))
        message = f"The step's credentials are for different environments: {environment_list}."
        raise RequestRefusedError(
            "realm_mixed", message, 409, "To review them, run `comity credential list`."
        )
    # Use a joint key, so that an intent is resumed only by a step that is identical in all of its coalitions.
    joint_dedup = sha256(b"".join(coalition_draft.chosen.draft.dedup for coalition_draft in coalition_drafts))
    drafts = (
        replace(coalition_draft.chosen.draft, dedup=joint_dedup, legacy_dedup=joint_dedup)
        for coalition_draft in coalition_drafts
    )
    return [
        replace(p, chosen=replace(p.chosen, draft=draft))
        for p, draft in zip(coalition_drafts, drafts, strict=True)
    ]


def find_unavailable_inputs(
    core: CoalitionCore,
    slots: Iterable[tuple[str, str]],
    realm: str,
    output_columns: frozenset[str] | None = None,
) -> list[tuple[str, str]]:
    """Return the `(asset, partition)` inputs that a step has to wait for.

    These are the inputs for which some coalition has no usable version and cannot get one from another coalition.
    """
    slots = list(slots)
    unavailable: dict[tuple[str, str], None] = {}
    for coalition in core.coalitions.list_active_cores():
        for asset, partition in find_missing_inputs(coalition, slots, realm, output_columns):
            version = find_latest_input_version(core.coalitions, asset, partition, realm)
            is_partner_asset = coalition.record_set.epoch.find_asset_writer(asset) not in (
                None,
                coalition.identity.member,
            )
            if version is None or coalition in version.records or is_partner_asset:
                unavailable[asset, partition] = None
    return list(unavailable)


def split_audit_mode_request(
    core: CoalitionCore, request: StepRequest, defaults: StepDefaults
) -> Mapping[CoalitionCore, StepRequest]:
    """Split the request of a step in audit mode into one request for each coalition that would evaluate it.

    If no coalition would evaluate the step, the whole request goes to the coalition passed as `core`. That coalition
    then records that the step would not have been evaluated.
    """
    return split_step_request(list(core.coalitions), request, defaults) or {core: request}
