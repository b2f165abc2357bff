"""Submits a step, and waits for its decision. First it asks partners for the newest versions of the inputs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from comity.node.api.challenge_requests import ensure_recent_challenges
from comity.node.client.node_client import WAIT_S_MAX
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import ReadRequest, ReadResponse, StepRequest, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.core.heads import list_effective_heads
from comity.node.core.service import CoalitionService
from comity.node.derived_state.assets import is_asset_governed, resolve_asset_id
from comity.node.derived_state.automation_credentials import (
    get_default_credential_id,
    get_default_environment,
)
from comity.node.derived_state.evidence import uses_challenges
from comity.node.derived_state.published_assets import list_partner_assets_in_policy
from comity.node.derived_state.step_responses import UNSETTLED
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting import drafts
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, predict_environment
from comity.node.intents.drafting.input_hints import format_audit_mode_hint
from comity.node.intents.execution import reads
from comity.node.intents.execution.sidecars import import_sidecar
from comity.node.intents.runs.held_run_updates import withdraw_replaced_intents
from comity.node.node_dir.config import Config
from comity.protocol.errors import DecodeError
from comity.protocol.limits import ITEMS_MAX
from comity.protocol.serialization.identifiers import get_member_id

HEAD_KNOWN_S: Final = 3.0
"""How long to look for a newer version of an input if this node knows one. A writer that is offline never answers."""
HEAD_UNKNOWN_S: Final = 10.0
HEADS_AT_ONCE: Final = 8
"""Requests to one writer at a time."""
NAMES_LOOKED_AT_MAX: Final = 256
"""The number of partners' assets whose newest version is fetched before they are listed."""
LOOK_EVERY_S: Final = 1.0
WITNESSES_FIRST_S: Final = 10.0
"""Seconds after a start in which steps wait for a first partner. It may know that the disk was set back."""
CONNECTED_EVERY_S: Final = 0.05


async def submit_and_wait(service: CoalitionService, config: Config, form: StepRequest) -> StepResponse:
    """File a step's intent, and wait for a decision as long as the form says."""
    if not 0 <= form.wait_s <= WAIT_S_MAX:
        raise RequestRefusedError(
            "form_invalid", f"`wait_s` must be between 0 and {WAIT_S_MAX:g} seconds.", 422
        )
    if len(form.outputs) > ITEMS_MAX or len(form.inputs) > ITEMS_MAX:
        raise RequestRefusedError(
            "form_invalid", f"A step can have at most {ITEMS_MAX} outputs and {ITEMS_MAX} inputs.", 422
        )
    await prefetch_step_inputs(service, form)
    core = service.core

    def submit_intent() -> StepResponse:
        answer = decisions.submit_step(core, form, get_step_defaults(core, config))
        withdraw_replaced_intents(core, form, answer.intent)
        return answer

    answered = await service.call(submit_intent)
    if _has_final_outcome(answered):
        return answered
    return await wait_for_decision(
        service, bytes.fromhex(answered.intent), min(form.wait_s, config.wait_max_s)
    )


async def wait_for_decision(service: CoalitionService, intent: bytes, wait_s: float) -> StepResponse:
    """The state of an intent, after it is decided or the time is over."""
    core = service.core
    answer = partial(decisions.resolve_step_decision, core, intent)
    answered = await service.call(answer)
    if _has_final_outcome(answered) or wait_s <= 0:
        return answered
    core.require_can_sign()
    intents = await service.call(list_linked_intents, core, intent)
    with trio.move_on_after(wait_s):
        async with trio.open_nursery() as nursery:

            async def wait_in_coalition(coalition: CoalitionService, part: bytes) -> None:
                # With several intents, time changes the answer, too.
                slice_s = wait_s if len(intents) == 1 else LOOK_EVERY_S
                while not await coalition.wait_for_intent(
                    part, lambda: _has_final_outcome(answer()), slice_s
                ):
                    pass
                nursery.cancel_scope.cancel()

            for deciding, share in intents:
                nursery.start_soon(wait_in_coalition, service.get_service_for_core(deciding), share)
    return await service.call(answer, by_asset=True)


async def verify_read(service: CoalitionService, form: ReadRequest) -> ReadResponse:
    """Verify an input's bytes.

    If they are read for an intent, the decision says which version is right. Otherwise it is the newest one, so the
    node asks the writer for it: an older version is genuine, too. If the writer is not connected, the newest known
    version counts, or the sidecar beside the bytes.
    """
    core = service.core
    if not form.intent:
        for coalition in service.list_all_services():
            await fetch_latest_versions(
                coalition, await service.call(_list_partitions_to_refresh, coalition.core, form)
            )
    answer = await service.call(reads.verify_read, core, form)
    hint = "" if answer.admitted else format_audit_mode_hint(core, resolve_asset_id(core, form.asset))
    if hint and answer.causes:
        first, *others = answer.causes
        first = replace(first, message=format_clause(first.message or first.code, hint))
        return replace(answer, causes=[first, *others])
    return answer


async def prefetch_step_inputs(service: CoalitionService, *forms: StepRequest) -> None:
    """Fetch the newest versions of the partners' inputs of some steps, and challenges for their evidence.

    Raises:
        Refused: a sidecar is invalid.
    """
    core = service.core
    await _await_witnesses_after_start(service)
    sidecars = [entry.sidecar for form in forms for entry in form.inputs if entry.sidecar]
    for sidecar in dict.fromkeys(sidecars):
        try:
            await service.call(import_sidecar, core, sidecar)
        except DecodeError as exc:
            raise RequestRefusedError("sidecar_unreadable", str(exc), 422) from exc
    services = service.list_all_services()
    wanted = await service.call(
        lambda: [
            (_list_partner_inputs(part.core, forms), _provides_evidence_to_coalition(part.core, forms))
            for part in services
        ]
    )
    for coalition, (slots, attests) in zip(services, wanted, strict=True):
        if slots:
            await fetch_latest_versions(coalition, slots)
        if attests:
            await ensure_recent_challenges(coalition)


async def _await_witnesses_after_start(service: CoalitionService) -> None:
    """Wait until a partner has answered in each witnessed coalition. A coalition of one would decide at once."""
    clock = service.core.clock
    if (left := min(clock.started - clock.get_precise_time(), 0) + WITNESSES_FIRST_S) <= 0:
        return
    shared = (
        core
        for core in await service.call(service.core.coalitions.list_active_cores)
        if not core.is_sole_member
    )
    witnessed = await service.call(
        lambda: [service.get_service_for_core(core) for core in shared if core.log.list_cosignatures()]
    )
    with trio.move_on_after(left):
        # A node asks a witness before it reads its records.
        while not service.core.is_disk_reverted and not all(part.read_to_end for part in witnessed):  # noqa: ASYNC110
            await trio.sleep(CONNECTED_EVERY_S)


def _provides_evidence_to_coalition(core: CoalitionCore, forms: Iterable[StepRequest]) -> bool:
    """Whether a step gives evidence to partners. Asking for a challenge would tell them when internal steps run."""
    governance = core.holdings.get_governance() if uses_challenges(core) else None
    measured = [form for form in forms if form.context is not None and form.outputs]
    names = {output.asset for form in measured for output in form.outputs}
    names.update(entry.asset for form in measured for entry in form.inputs)
    return governance is not None and any(
        governance.is_governed(resolve_asset_id(core, name)) for name in names
    )


async def fetch_latest_partner_versions(service: CoalitionService) -> None:
    """Ask the partners that are online for the assets that policies name."""
    core = service.core
    names = await service.call(list_partner_assets_in_policy, core)
    realm = await service.call(get_default_environment, core)
    slots = [InputPartition(name, "", realm, known=True) for name in names[:NAMES_LOOKED_AT_MAX]]
    await fetch_latest_versions(service, slots)


@dataclass(frozen=True, slots=True)
class InputPartition:
    """One partition of an asset in a realm, and whether this node knows a version of it."""

    asset: str
    partition: str
    realm: str
    known: bool


def _build_input_partition(core: CoalitionCore, name: str, partition: str, realm: str) -> InputPartition:
    asset = resolve_asset_id(core, name)
    known = bool(list_effective_heads(core, asset, partition, realm))
    return InputPartition(asset, partition, realm, known)


def _list_partitions_to_refresh(core: CoalitionCore, form: ReadRequest) -> list[InputPartition]:
    """The slot to ask a coalition for. Partners are not told of assets that only other coalitions cover."""
    is_known = not core.coalitions.has_multiple or is_asset_governed(core, form.asset)
    return (
        [_build_input_partition(core, form.asset, form.partition, reads.get_read_environment(core, form))]
        if is_known
        else []
    )


async def fetch_latest_versions(service: CoalitionService, slots: Iterable[InputPartition]) -> None:
    """Ask writers for the newest versions, a few at a time. A writer that does not answer in time is asked no more."""
    places: defaultdict[str, trio.CapacityLimiter] = defaultdict(lambda: trio.CapacityLimiter(HEADS_AT_ONCE))
    silent: set[str] = set()

    async def fetch_latest_version(slot: InputPartition) -> None:
        writer = get_member_id(slot.asset)
        async with places[writer]:
            if writer in silent:
                return
            with trio.move_on_after(HEAD_KNOWN_S if slot.known else HEAD_UNKNOWN_S) as time:
                await service.fetch_head(slot.asset, slot.partition, slot.realm)
            if time.cancelled_caught:
                silent.add(writer)

    async with trio.open_nursery() as nursery:
        for slot in slots:
            nursery.start_soon(fetch_latest_version, slot)


def _list_partner_inputs(core: CoalitionCore, forms: Iterable[StepRequest]) -> list[InputPartition]:
    """The governed inputs of some steps that other members write, each once."""
    governance = core.holdings.get_governance()
    slots: dict[tuple[str, str, str], InputPartition] = {}
    for form in forms:
        if not drafts.is_governed(core, form):
            continue
        realm = predict_environment(core, form.credential, form.ticket)
        for entry in form.inputs:
            asset = resolve_asset_id(core, entry.asset)
            slot = asset, entry.partition, realm
            if slot in slots or governance is None or not governance.is_governed(asset):
                continue
            if core.holdings.epoch.find_asset_writer(asset) not in (None, core.identity.member):
                slots[slot] = _build_input_partition(core, asset, entry.partition, realm)
    return [slots[slot] for slot in sorted(slots)]


def _has_final_outcome(answered: StepResponse) -> bool:
    return answered.outcome not in UNSETTLED


def get_step_defaults(core: CoalitionCore, config: Config) -> StepDefaults:
    """The values for fields that a step leaves empty."""
    return StepDefaults(purpose=config.purpose, credential=get_default_credential_id(core))
