"""Drafts a step's share for each of its coalitions, in one execution mode and realm; skips steps in audit mode."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepRequest
from comity.node.core.core import CoalitionCore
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
    """The draft of a step for one coalition."""

    core: CoalitionCore
    form: StepRequest
    chosen: ChosenDraft


def is_step_in_audit_mode(core: CoalitionCore, form: StepRequest) -> bool:
    """Whether a step runs as before: no coalition that governs it enforces its policy on it."""
    if not core.read_audit_mode().patterns:
        return False
    require_coalitions_available(core, form)
    present = core.coalitions.list_active_cores()
    enforcing = [coalition for coalition in present if not is_covered_by_audit_mode(coalition, form)]
    return enforcing != present and not any(is_governed(coalition, form) for coalition in enforcing)


def split_step_request(
    cores: Sequence[CoalitionCore], form: StepRequest, defaults: StepDefaults, realm: str = ""
) -> Mapping[CoalitionCore, StepRequest]:
    """The share of a step for each coalition that decides on it. Empty if there is nothing to decide.

    Raises:
        Refused: as `divided` and `shares_of`.
    """
    first, *others = cores
    if not others:
        # There is no border, so the share is the step as it was given.
        return {first: form} if is_governed(first, form) and form.outputs else {}
    step = split_step_by_coalition(
        cores, form, realm or predict_environment(first, form.credential, form.ticket)
    )
    return build_coalition_requests(step, defaults) if step.deciders else {}


def draft_step_intents(
    core: CoalitionCore, form: StepRequest, defaults: StepDefaults
) -> list[CoalitionDraft]:
    """The drafts of a step, in the same way for all of its coalitions. Empty if there is nothing to decide.

    Raises:
        Refused: as `shares` and `draft`; `way_not_possible`, `realm_mixed`.
    """
    return draft_coalition_intents(split_request_with_common_mode(core, form, defaults), defaults)


def split_request_with_common_mode(
    core: CoalitionCore, form: StepRequest, defaults: StepDefaults
) -> Mapping[CoalitionCore, StepRequest]:
    if is_step_in_audit_mode(core, form):
        return {}
    cores = list(core.coalitions)
    forms = split_step_request(cores, form, defaults)
    if len(forms) <= 1:
        return forms
    way = choose_common_execution_mode(forms, defaults)
    if realm := get_mode_environment(way):
        forms = split_step_request(cores, form, defaults, realm)
    return {
        decider: replace(share, way=way) if isinstance(share, CoalitionStepRequest) else share
        for decider, share in forms.items()
    }


def draft_coalition_intents(
    forms: Mapping[CoalitionCore, StepRequest], defaults: StepDefaults
) -> list[CoalitionDraft]:
    parts = [
        CoalitionDraft(
            core, form, draft_in_lowest_impact_mode(core, form, get_coalition_defaults(core, defaults))
        )
        for core, form in forms.items()
    ]
    if len(parts) <= 1:
        return parts
    realms = [(part.chosen.draft.intent.header.realm, part.core.name) for part in parts]
    if len({realm for realm, _ in realms}) > 1:
        listed = ", ".join(sorted(f"{realm} in {name}" for realm, name in realms))
        message = f"The step's credentials are for different environments: {listed}."
        raise RequestRefusedError(
            "realm_mixed", message, 409, "To review them, run `comity credential list`."
        )
    # An intent is found again only by a step that is equal in all of its coalitions.
    equal = sha256(b"".join(part.chosen.draft.dedup for part in parts))
    drafts = (replace(part.chosen.draft, dedup=equal, dedup_before=equal) for part in parts)
    return [replace(p, chosen=replace(p.chosen, draft=draft)) for p, draft in zip(parts, drafts, strict=True)]


def find_unavailable_inputs(
    core: CoalitionCore, slots: Iterable[tuple[str, str]], realm: str, kept: frozenset[str] | None = None
) -> list[tuple[str, str]]:
    """The slots that a step waits for, as in `versions_read`: a coalition lacks them, and they cannot cross into it."""
    slots = list(slots)
    lacking: dict[tuple[str, str], None] = {}
    for coalition in core.coalitions.list_active_cores():
        for asset, partition in find_missing_inputs(coalition, slots, realm, kept):
            version = find_latest_input_version(core.coalitions, asset, partition, realm)
            is_others = coalition.holdings.epoch.find_asset_writer(asset) not in (
                None,
                coalition.identity.member,
            )
            if version is None or coalition in version.records or is_others:
                lacking[asset, partition] = None
    return list(lacking)


def split_audit_mode_request(
    core: CoalitionCore, form: StepRequest, defaults: StepDefaults
) -> Mapping[CoalitionCore, StepRequest]:
    """The step in audit mode as each coalition would judge it. If none would, the first one notes that."""
    return split_step_request(list(core.coalitions), form, defaults) or {core: form}
