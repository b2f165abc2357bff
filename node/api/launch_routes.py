"""The API routes for the launch gate, which holds a Dagster run in the queue until the run is permitted.

Dagster uses these routes to request decisions on a run, to poll a held run's status, and to end a held run.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import islice
from typing import Final

import trio
from starlette.responses import Response

from comity.node.api.context import NodeContextParam, RequestContext, build_json_response, create_role_routes
from comity.node.api.scope_targets import RunAccess
from comity.node.api.step_requests import get_step_defaults, prefetch_step_inputs, wait_for_decision
from comity.node.client.launch_schemas import (
    RUNS_PER_REQUEST_MAX,
    AbandonRunRequest,
    AbandonRunResponse,
    HeldRunStatus,
    LaunchRequest,
    LaunchResponse,
    LaunchStepSpec,
    RunStatusRequest,
)
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason, StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.derived_state import held_run_lookup
from comity.node.derived_state.evidence import has_device_evidence
from comity.node.derived_state.step_responses import PENDING_OUTCOMES
from comity.node.intents.execution.missed_list_updates import note_refused_lists
from comity.node.intents.execution.stop_list import note_refused_steps
from comity.node.intents.runs import held_run_updates, launches
from comity.protocol.limits import START_MARGIN_S

PARTNER_STARTUP_S: Final = START_MARGIN_S + 1
"""How long a partner must have been connected before a held run is released. A restarted node doesn't vote sooner."""

routes = create_role_routes("bridge")


@routes.post("/launches", LaunchResponse)
async def request_launch_decisions(at: NodeContextParam, body: LaunchRequest) -> Response:
    """Request decisions on a run's steps before the run is launched."""
    await at.authorize_request(body)
    launches.validate_launch_size(body)
    service = at.service
    core = at.core
    config = at.dependencies.config
    repeats = at.refused_repeats
    try:
        await prefetch_step_inputs(
            service, *(launches.build_step_request(body, unit) for unit in (*body.steps, *body.later))
        )
    except RequestRefusedError as exc:
        if exc.code != "governance_missing":
            raise
    defaults = await service.call(get_step_defaults, core, config, at.workload_name)
    responses = [
        await service.call(launches.submit_launched_step, core, body, unit, defaults, repeats)
        for unit in body.steps
    ]
    settled = await _wait_for_decisions(service, responses, min(body.wait_s, config.wait_max_s))
    decided = await service.call(
        lambda: [
            held_run_updates.adjust_response_for_launch(
                core, response, has_device=any(has_device_evidence(c, body.context) for c in core.coalitions)
            )
            for response in settled
        ]
    )
    pairs = list(zip(body.steps, decided, strict=True))
    await service.call(launches.record_recurring_refusals, core, body, pairs, defaults, repeats)
    waiting = await _find_step_without_quorum(at, body, decided)
    pairs += waiting
    held_already = await service.call(held_run_updates.update_held_run, core, body, pairs, at.workload_name)
    reachable = service.get_reachable_members()
    later = [
        await service.call(launches.explain_launched_step, core, body, unit, defaults, reachable)
        for unit in body.later
    ]
    for unit, response in pairs:
        if response.left_out or response.outcome in ("refuse", *PENDING_OUTCOMES):
            request = launches.build_step_request(body, unit)
            await service.call(note_refused_lists, core, at.dependencies.home, request, response)
    missing_quorums = [cause for _, response in waiting for cause in response.causes]
    launch = LaunchResponse(decided, later, held_already, missing_quorums)
    await service.call(note_refused_steps, core, body, launch)
    return build_json_response(launch)


@routes.post("/launches/standings", list[HeldRunStatus])
async def get_run_statuses(at: NodeContextParam, body: RunStatusRequest) -> Response:
    """Get the status of held runs."""
    if len(body.runs) > RUNS_PER_REQUEST_MAX:
        raise RequestRefusedError(
            "form_invalid", f"The request field `runs` can have at most {RUNS_PER_REQUEST_MAX} entries.", 422
        )
    without_quorum = {core.name for core in _find_coalitions_without_quorum(at.service, is_held=True)}
    return build_json_response(
        [await at.service.call(_get_run_status, at, run, without_quorum) for run in body.runs]
    )


@routes.get("/launches/held", list[str])
async def list_held_runs(at: NodeContextParam) -> Response:
    """List the runs that the node is tracking as held."""
    return await at.call_and_respond(_list_held_runs_by_last_poll, at)


@routes.post("/launches/ended", AbandonRunResponse)
async def abandon_held_run(at: NodeContextParam, body: AbandonRunRequest) -> Response:
    """End a held run, and withdraw any of its intents that no other run is waiting for."""
    await at.authorize_request(body)
    return await at.call_and_respond(held_run_updates.cancel_held_run, at.core, body.run)


def _find_coalitions_without_quorum(
    service: CoalitionService, *, is_held: bool
) -> dict[CoalitionCore, CodedReason]:
    """Map each of the node's coalitions that has too few connected members to a cause that says so."""
    causes: dict[CoalitionCore, CodedReason] = {}
    for other in service.list_all_services():
        core = other.core
        epoch = other.core.record_set.epoch
        connected = other.get_connected_members()
        if is_held:
            connected = other.get_members_connected_before(core.clock.now() - PARTNER_STARTUP_S)
        votes = len((connected | {core.identity.member}) & epoch.members.keys())
        if votes < epoch.quorum:
            message = (
                f"a quorum in {core.name} ({votes} of the {epoch.quorum} required members can be reached)"
            )
            causes[core] = CodedReason(
                "no_quorum", {"votes": votes, "quorum": epoch.quorum, "coalition": core.name}, message=message
            )
    return causes


async def _find_step_without_quorum(
    at: RequestContext, request: LaunchRequest, decided: list[StepResponse]
) -> list[tuple[LaunchStepSpec, StepResponse]]:
    """Return the first unsubmitted step that needs a coalition without a quorum, if any, with a response to hold it.

    A run with a refused step isn't held, because it won't start. Any runs that replace it are checked separately.
    """
    held_run = await at.service.call(held_run_lookup.find_held_run, at.core, request.run)
    is_held = held_run is not None and any(step.outcome == "held" for step in held_run.steps)
    without_quorum = _find_coalitions_without_quorum(at.service, is_held=is_held)
    if not without_quorum or not request.holds or any(step.outcome == "refuse" for step in decided):
        return []
    for unit in request.unsubmitted:
        step = launches.build_step_request(request, unit)
        causes = await at.service.call(launches.list_missing_quorums, at.core, step, without_quorum)
        if not causes:
            continue
        if await at.service.call(at.is_in_scope, step):
            return [(unit, StepResponse(intent="", outcome="held", causes=causes))]
    return []


def _get_run_status(at: RequestContext, run: str, without_quorum: Collection[str]) -> HeldRunStatus:
    """Return the status of a Dagster run that the launch gate is holding in the queue.

    The status is `unknown` if the caller may not access the run.
    """
    if not at.is_in_scope(RunAccess(run)):
        return HeldRunStatus(run, "unknown")
    return launches.get_run_status(at.core, run, without_quorum)


def _list_held_runs_by_last_poll(at: RequestContext) -> list[str]:
    """Return the IDs of the Dagster runs that are on hold, starting with the least recently polled.

    Dagster's queue polls the node about each run that it is holding, so the runs at the start of the list are the most
    likely to have ended.
    """
    oldest_first = reversed(held_run_lookup.list_held_runs(at.core))
    runs = (held_run.run for held_run in oldest_first if at.is_in_scope(held_run))
    return list(islice(runs, RUNS_PER_REQUEST_MAX))


async def _wait_for_decisions(
    service: CoalitionService, responses: list[StepResponse], wait_s: float
) -> list[StepResponse]:
    """Wait up to `wait_s` seconds for the undecided steps, and return the updated responses in the same order."""
    decided = list(responses)

    async def await_one_decision(index: int, intent: bytes) -> None:
        decided[index] = await wait_for_decision(service, intent, wait_s)

    async with trio.open_nursery() as nursery:
        for index, response in enumerate(responses):
            if response.intent and response.outcome in PENDING_OUTCOMES:
                nursery.start_soon(await_one_decision, index, bytes.fromhex(response.intent))
    return decided
