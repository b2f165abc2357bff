"""Submits a step, and waits for its decision. First it asks partners for the newest versions of the inputs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from comity.node.api.challenge_requests import recent_challenges
from comity.node.client.node_client import WAIT_S_MAX
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import ReadRequest, ReadResponse, StepRequest, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import together
from comity.node.core.heads import standing_heads
from comity.node.core.service import CoalitionService
from comity.node.derived_state.assets import asset_id, governs
from comity.node.derived_state.automation_credentials import automation_of, usual_realm
from comity.node.derived_state.evidence import is_challenged
from comity.node.derived_state.published_assets import published_names
from comity.node.derived_state.step_responses import UNSETTLED
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting import drafts
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, realm_foreseen
from comity.node.intents.drafting.input_hints import audit_mode_hint
from comity.node.intents.execution import reads
from comity.node.intents.execution.sidecars import admit_sidecar
from comity.node.intents.runs.held_run_updates import withdraw_replaced
from comity.node.node_dir.config import Config
from comity.protocol.errors import DecodeError
from comity.protocol.limits import ITEMS_MAX
from comity.protocol.serialization.identifiers import member_of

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


async def submit(service: CoalitionService, config: Config, form: StepRequest) -> StepResponse:
    """File a step's intent, and wait for a decision as long as the form says."""
    if not 0 <= form.wait_s <= WAIT_S_MAX:
        raise RequestRefusedError(
            "form_invalid", f"`wait_s` must be between 0 and {WAIT_S_MAX:g} seconds.", 422
        )
    if len(form.outputs) > ITEMS_MAX or len(form.inputs) > ITEMS_MAX:
        raise RequestRefusedError(
            "form_invalid", f"A step can have at most {ITEMS_MAX} outputs and {ITEMS_MAX} inputs.", 422
        )
    await prepare(service, form)
    core = service.core

    def filed() -> StepResponse:
        answer = decisions.submit(core, form, defaults_of(core, config))
        withdraw_replaced(core, form, answer.intent)
        return answer

    answered = await service.call(filed)
    if _is_final(answered):
        return answered
    return await wait(service, bytes.fromhex(answered.intent), min(form.wait_s, config.wait_max_s))


async def wait(service: CoalitionService, intent: bytes, wait_s: float) -> StepResponse:
    """The state of an intent, after it is decided or the time is over."""
    core = service.core
    answer = partial(decisions.answer, core, intent)
    answered = await service.call(answer)
    if _is_final(answered) or wait_s <= 0:
        return answered
    core.require_signing()
    intents = await service.call(together, core, intent)
    with trio.move_on_after(wait_s):
        async with trio.open_nursery() as nursery:

            async def follow(coalition: CoalitionService, part: bytes) -> None:
                # With several intents, time changes the answer, too.
                slice_s = wait_s if len(intents) == 1 else LOOK_EVERY_S
                while not await coalition.wait_for(part, lambda: _is_final(answer()), slice_s):
                    pass
                nursery.cancel_scope.cancel()

            for deciding, share in intents:
                nursery.start_soon(follow, service.of(deciding), share)
    return await service.call(answer, by_asset=True)


async def read(service: CoalitionService, form: ReadRequest) -> ReadResponse:
    """Verify an input's bytes.

    If they are read for an intent, the decision says which version is right. Otherwise it is the newest one, so the
    node asks the writer for it: an older version is genuine, too. If the writer is not connected, the newest known
    version counts, or the sidecar beside the bytes.
    """
    core = service.core
    if not form.intent:
        for coalition in service.all():
            await fetch_heads(coalition, await service.call(_read_slots, coalition.core, form))
    answer = await service.call(reads.read, core, form)
    hint = "" if answer.admitted else audit_mode_hint(core, asset_id(core, form.asset))
    if hint and answer.causes:
        first, *others = answer.causes
        first = replace(first, message=format_clause(first.message or first.code, hint))
        return replace(answer, causes=[first, *others])
    return answer


async def prepare(service: CoalitionService, *forms: StepRequest) -> None:
    """Fetch the newest versions of the partners' inputs of some steps, and challenges for their evidence.

    Raises:
        Refused: a sidecar is invalid.
    """
    core = service.core
    await _await_witnesses_after_start(service)
    sidecars = [entry.sidecar for form in forms for entry in form.inputs if entry.sidecar]
    for sidecar in dict.fromkeys(sidecars):
        try:
            await service.call(admit_sidecar, core, sidecar)
        except DecodeError as exc:
            raise RequestRefusedError("sidecar_unreadable", str(exc), 422) from exc
    services = service.all()
    wanted = await service.call(
        lambda: [(_partner_inputs(part.core, forms), _is_attested_in(part.core, forms)) for part in services]
    )
    for coalition, (slots, attests) in zip(services, wanted, strict=True):
        if slots:
            await fetch_heads(coalition, slots)
        if attests:
            await recent_challenges(coalition)


async def _await_witnesses_after_start(service: CoalitionService) -> None:
    """Wait until a partner has answered in each witnessed coalition. A coalition of one would decide at once."""
    clock = service.core.clock
    if (left := min(clock.started - clock.seconds(), 0) + WITNESSES_FIRST_S) <= 0:
        return
    shared = (core for core in await service.call(service.core.coalitions.present) if not core.is_alone)
    witnessed = await service.call(lambda: [service.of(core) for core in shared if core.log.witnessed()])
    with trio.move_on_after(left):
        # A node asks a witness before it reads its records.
        while not service.core.is_set_back and not all(part.read_to_end for part in witnessed):  # noqa: ASYNC110
            await trio.sleep(CONNECTED_EVERY_S)


def _is_attested_in(core: CoalitionCore, forms: Iterable[StepRequest]) -> bool:
    """Whether a step gives evidence to partners. Asking for a challenge would tell them when internal steps run."""
    governance = core.holdings.governance() if is_challenged(core) else None
    measured = [form for form in forms if form.context is not None and form.outputs]
    names = {output.asset for form in measured for output in form.outputs}
    names.update(entry.asset for form in measured for entry in form.inputs)
    return governance is not None and any(governance.governs(asset_id(core, name)) for name in names)


async def fetch_partner_heads(service: CoalitionService) -> None:
    """Ask the partners that are online for the assets that policies name."""
    core = service.core
    names = await service.call(published_names, core)
    realm = await service.call(usual_realm, core)
    slots = [InputPartition(name, "", realm, known=True) for name in names[:NAMES_LOOKED_AT_MAX]]
    await fetch_heads(service, slots)


@dataclass(frozen=True, slots=True)
class InputPartition:
    """One partition of an asset in a realm, and whether this node knows a version of it."""

    asset: str
    partition: str
    realm: str
    known: bool


def _slot(core: CoalitionCore, name: str, partition: str, realm: str) -> InputPartition:
    asset = asset_id(core, name)
    known = bool(standing_heads(core, asset, partition, realm))
    return InputPartition(asset, partition, realm, known)


def _read_slots(core: CoalitionCore, form: ReadRequest) -> list[InputPartition]:
    """The slot to ask a coalition for. Partners are not told of assets that only other coalitions cover."""
    is_known = not core.coalitions.are_several or governs(core, form.asset)
    return [_slot(core, form.asset, form.partition, reads.realm_of_read(core, form))] if is_known else []


async def fetch_heads(service: CoalitionService, slots: Iterable[InputPartition]) -> None:
    """Ask writers for the newest versions, a few at a time. A writer that does not answer in time is asked no more."""
    places: defaultdict[str, trio.CapacityLimiter] = defaultdict(lambda: trio.CapacityLimiter(HEADS_AT_ONCE))
    silent: set[str] = set()

    async def fetch(slot: InputPartition) -> None:
        writer = member_of(slot.asset)
        async with places[writer]:
            if writer in silent:
                return
            with trio.move_on_after(HEAD_KNOWN_S if slot.known else HEAD_UNKNOWN_S) as time:
                await service.fetch_head(slot.asset, slot.partition, slot.realm)
            if time.cancelled_caught:
                silent.add(writer)

    async with trio.open_nursery() as nursery:
        for slot in slots:
            nursery.start_soon(fetch, slot)


def _partner_inputs(core: CoalitionCore, forms: Iterable[StepRequest]) -> list[InputPartition]:
    """The governed inputs of some steps that other members write, each once."""
    governance = core.holdings.governance()
    slots: dict[tuple[str, str, str], InputPartition] = {}
    for form in forms:
        if not drafts.is_governed(core, form):
            continue
        realm = realm_foreseen(core, form.credential, form.ticket)
        for entry in form.inputs:
            asset = asset_id(core, entry.asset)
            slot = asset, entry.partition, realm
            if slot in slots or governance is None or not governance.governs(asset):
                continue
            if core.holdings.epoch.writer_of(asset) not in (None, core.identity.member):
                slots[slot] = _slot(core, asset, entry.partition, realm)
    return [slots[slot] for slot in sorted(slots)]


def _is_final(answered: StepResponse) -> bool:
    return answered.outcome not in UNSETTLED


def defaults_of(core: CoalitionCore, config: Config) -> StepDefaults:
    """The values for fields that a step leaves empty."""
    return StepDefaults(purpose=config.purpose, credential=automation_of(core))
