"""Submits a step and waits for its decision, after first asking partners for the latest versions of its inputs."""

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
from comity.node.derived_state.step_responses import PENDING_OUTCOMES
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting import drafts
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, predict_environment
from comity.node.intents.drafting.input_hints import format_audit_mode_hint
from comity.node.intents.execution import reads
from comity.node.intents.execution.sidecars import import_sidecar
from comity.node.intents.runs.held_run_updates import withdraw_replaced_intents
from comity.node.node_dir.config import Config
from comity.protocol.errors import DecodeError
from comity.protocol.limits import INTENT_PARTITIONS_MAX
from comity.protocol.serialization.identifiers import get_member_id

KNOWN_HEAD_TIMEOUT_S: Final = 3.0
"""How long to wait for a newer version of an input when this node already has a version. An offline writer never
responds.
"""
UNKNOWN_HEAD_TIMEOUT_S: Final = 10.0
CONCURRENT_HEAD_REQUESTS_MAX: Final = 8
"""The maximum number of concurrent requests to one writer."""
PREFETCHED_ASSETS_MAX: Final = 256
"""The maximum number of partner assets whose latest version is fetched before the assets are listed."""
POLL_INTERVAL_S: Final = 1.0
STARTUP_WITNESS_WAIT_S: Final = 10.0
"""For this many seconds after the node starts, steps wait for a first partner to respond, because the partner may know
that this node's disk was reverted to an earlier state.
"""
WITNESS_POLL_INTERVAL_S: Final = 0.05


async def submit_and_wait(
    service: CoalitionService, config: Config, request: StepRequest, workload: str = ""
) -> StepResponse:
    """Submit a step's intent, and wait for the decision for as long as the request specifies."""
    if not 0 <= request.wait_s <= WAIT_S_MAX:
        raise RequestRefusedError(
            "form_invalid", f"`wait_s` must be between 0 and {WAIT_S_MAX:g} seconds.", 422
        )
    if len(request.outputs) > INTENT_PARTITIONS_MAX or len(request.inputs) > INTENT_PARTITIONS_MAX:
        raise RequestRefusedError(
            "form_invalid",
            f"A step can have at most {INTENT_PARTITIONS_MAX} outputs and {INTENT_PARTITIONS_MAX} inputs.",
            422,
        )
    await prefetch_step_inputs(service, request)
    core = service.core

    def submit_and_withdraw_replaced() -> StepResponse:
        submitted = decisions.submit_step(core, request, get_step_defaults(core, config, workload))
        withdraw_replaced_intents(core, request, submitted.intent)
        return submitted

    response = await service.call(submit_and_withdraw_replaced)
    if _has_final_outcome(response):
        return response
    return await wait_for_decision(
        service, bytes.fromhex(response.intent), min(request.wait_s, config.wait_max_s)
    )


async def wait_for_decision(service: CoalitionService, intent: bytes, wait_s: float) -> StepResponse:
    """Wait up to `wait_s` seconds for an intent to be decided, and return its status."""
    core = service.core
    get_response = partial(decisions.resolve_step_decision, core, intent)
    response = await service.call(get_response)
    if _has_final_outcome(response) or wait_s <= 0:
        return response
    core.require_can_sign()
    intents = await service.call(list_linked_intents, core, intent)
    with trio.move_on_after(wait_s):
        async with trio.open_nursery() as nursery:

            async def wait_in_coalition(coalition: CoalitionService, intent_id: bytes) -> None:
                # With several intents, the status can also change as time passes, so poll it.
                slice_s = wait_s if len(intents) == 1 else POLL_INTERVAL_S
                while not await coalition.wait_for_intent(
                    intent_id, lambda: _has_final_outcome(get_response()), slice_s
                ):
                    pass
                nursery.cancel_scope.cancel()

            for deciding_core, coalition_intent in intents:
                nursery.start_soon(
                    wait_in_coalition, service.get_service_for_core(deciding_core), coalition_intent
                )
    return await service.call(get_response, by_asset=True)


async def handle_read_request(service: CoalitionService, request: ReadRequest) -> ReadResponse:
    """Verify that an input's bytes match the version that the reading step should be using.

    If the step has an intent, the decision on that intent determines the version. Otherwise, the step must use the
    latest version. Signatures alone can't prove that a version is the latest, so the node asks the asset's writer.

    If the writer is not connected, the node relies on the latest version that it knows of, or on the file of signed
    records that is stored next to the data.
    """
    core = service.core
    if not request.intent:
        for coalition in service.list_all_services():
            await fetch_latest_versions(
                coalition, await service.call(_list_partitions_to_refresh, coalition.core, request)
            )
    response = await service.call(reads.verify_read, core, request)
    if response.admitted:
        return response
    hint = await service.call(lambda: format_audit_mode_hint(core, resolve_asset_id(core, request.asset)))
    if hint and response.causes:
        first, *others = response.causes
        first = replace(first, message=format_clause(first.message or first.code, hint))
        return replace(response, causes=[first, *others])
    return response


async def prefetch_step_inputs(service: CoalitionService, *requests: StepRequest) -> None:
    """Fetch what the given steps need from partners before the steps' intents are submitted.

    This includes the latest version of each input, and the challenges that prove that attestation evidence is fresh.

    Raises:
        `RequestRefusedError`: if an input comes with a file of signed records (a sidecar) that is invalid.
    """
    core = service.core
    await _await_witnesses_after_start(service)
    sidecars = [entry.sidecar for request in requests for entry in request.inputs if entry.sidecar]
    for sidecar in dict.fromkeys(sidecars):
        try:
            await service.call(import_sidecar, core, sidecar)
        except DecodeError as exc:
            raise RequestRefusedError("sidecar_unreadable", str(exc), 422) from exc
    services = service.list_all_services()
    prefetch_plan = await service.call(
        lambda: [
            (
                _list_partner_inputs(coalition_service.core, requests),
                _provides_evidence_to_coalition(coalition_service.core, requests),
            )
            for coalition_service in services
        ]
    )
    for coalition, (slots, needs_challenges) in zip(services, prefetch_plan, strict=True):
        if slots:
            await fetch_latest_versions(coalition, slots)
        if needs_challenges:
            await ensure_recent_challenges(coalition)


async def _await_witnesses_after_start(service: CoalitionService) -> None:
    """If the node has just started, wait for witnesses to check that its disk wasn't reverted to an older state.

    The wait ends after a timeout, or as soon as every coalition with witnesses has had a response from one partner.

    The wait matters if the node also has a single-member coalition. Such a coalition needs no partner's vote, so it
    could otherwise decide steps from outdated data on a reverted disk.
    """
    clock = service.core.clock
    if (remaining_s := min(clock.started - clock.get_precise_time(), 0) + STARTUP_WITNESS_WAIT_S) <= 0:
        return
    partner_cores = (
        core
        for core in await service.call(service.core.coalitions.list_active_cores)
        if not core.is_sole_member
    )
    witnessed = await service.call(
        lambda: [service.get_service_for_core(core) for core in partner_cores if core.log.list_cosignatures()]
    )
    with trio.move_on_after(remaining_s):
        # The node queries a partner as a witness before syncing its records, so a sync implies that query was made.
        while not service.core.is_disk_reverted and not all(  # noqa: ASYNC110
            coalition_service.last_synced_at for coalition_service in witnessed
        ):
            await trio.sleep(WITNESS_POLL_INTERVAL_S)


def _provides_evidence_to_coalition(core: CoalitionCore, requests: Iterable[StepRequest]) -> bool:
    """Check whether any of the given steps will submit attestation evidence to the partners in this coalition.

    Only then does the node ask those partners for challenges, which prove that evidence is fresh. Asking for every step
    would reveal to the partners when this organization's internal steps run.
    """
    governance = core.record_set.get_governance() if uses_challenges(core) else None
    measured_steps = [request for request in requests if request.context is not None and request.outputs]
    names = {output.asset for request in measured_steps for output in request.outputs}
    names.update(entry.asset for request in measured_steps for entry in request.inputs)
    return governance is not None and any(
        governance.is_governed(resolve_asset_id(core, name)) for name in names
    )


async def fetch_latest_partner_versions(service: CoalitionService) -> None:
    """Fetch the latest version of each partner asset that the policies mention by name, if its writer is connected."""
    core = service.core
    names = await service.call(list_partner_assets_in_policy, core)
    realm = await service.call(get_default_environment, core)
    slots = [InputPartition(name, "", realm, known=True) for name in names[:PREFETCHED_ASSETS_MAX]]
    await fetch_latest_versions(service, slots)


@dataclass(frozen=True, slots=True)
class InputPartition:
    """One partition of an input asset in an environment. `known` is true if this node already has a version of it."""

    asset: str
    partition: str
    realm: str
    known: bool


def _build_input_partition(core: CoalitionCore, name: str, partition: str, realm: str) -> InputPartition:
    asset = resolve_asset_id(core, name)
    known = bool(list_effective_heads(core, asset, partition, realm))
    return InputPartition(asset, partition, realm, known)


def _list_partitions_to_refresh(core: CoalitionCore, request: ReadRequest) -> list[InputPartition]:
    """Return the partition whose latest version should be fetched before a step reads it, as a one-item list.

    The list is empty if the node is in several coalitions and this coalition doesn't govern the asset. Asking this
    coalition's members about the asset would reveal that the asset exists.
    """
    is_known = not core.coalitions.has_multiple or is_asset_governed(core, request.asset)
    return (
        [
            _build_input_partition(
                core, request.asset, request.partition, reads.get_read_environment(core, request)
            )
        ]
        if is_known
        else []
    )


async def fetch_latest_versions(service: CoalitionService, slots: Iterable[InputPartition]) -> None:
    """Request the latest version of each partition from its writer, with a few concurrent requests per writer.

    After a request to a writer times out, no more requests are sent to that writer.
    """
    limiters: defaultdict[str, trio.CapacityLimiter] = defaultdict(
        lambda: trio.CapacityLimiter(CONCURRENT_HEAD_REQUESTS_MAX)
    )
    unresponsive_writers: set[str] = set()

    async def fetch_latest_version(slot: InputPartition) -> None:
        writer = get_member_id(slot.asset)
        async with limiters[writer]:
            if writer in unresponsive_writers:
                return
            with trio.move_on_after(
                KNOWN_HEAD_TIMEOUT_S if slot.known else UNKNOWN_HEAD_TIMEOUT_S
            ) as deadline:
                await service.fetch_head(slot.asset, slot.partition, slot.realm)
            if deadline.cancelled_caught:
                unresponsive_writers.add(writer)

    async with trio.open_nursery() as nursery:
        for slot in slots:
            nursery.start_soon(fetch_latest_version, slot)


def _list_partner_inputs(core: CoalitionCore, requests: Iterable[StepRequest]) -> list[InputPartition]:
    """Return the distinct governed inputs of the given steps that other members write."""
    governance = core.record_set.get_governance()
    slots: dict[tuple[str, str, str], InputPartition] = {}
    for request in requests:
        if not drafts.is_governed(core, request):
            continue
        realm = predict_environment(core, request.credential, request.ticket)
        for entry in request.inputs:
            asset = resolve_asset_id(core, entry.asset)
            slot = asset, entry.partition, realm
            if slot in slots or governance is None or not governance.is_governed(asset):
                continue
            if core.record_set.epoch.find_asset_writer(asset) not in (None, core.identity.member):
                slots[slot] = _build_input_partition(core, asset, entry.partition, realm)
    return [slots[slot] for slot in sorted(slots)]


def _has_final_outcome(response: StepResponse) -> bool:
    return response.outcome not in PENDING_OUTCOMES


def get_step_defaults(core: CoalitionCore, config: Config, workload: str = "") -> StepDefaults:
    """Return the default purpose and credential for steps that don't specify their own."""
    return StepDefaults(purpose=config.purpose, credential=get_default_credential_id(core), workload=workload)
