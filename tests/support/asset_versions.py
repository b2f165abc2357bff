"""Requests permits and records asset versions on running nodes, as an orchestrator's step would."""

from __future__ import annotations

from typing import Any

from comity.node.client.step_schemas import (
    InputSpec,
    MaterializationRequest,
    OutputSpec,
    StartRequest,
    StepRequest,
    StepResponse,
)
from comity.node.derived_state.automation_credentials import get_credential_environment
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting import credentials_and_tickets
from comity.node.intents.execution import materializations, starts
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import MemoryCoalition
from virtual_time_nodes import VirtualTimeNode


async def request_permit(
    node: VirtualTimeNode,
    coalition: MemoryCoalition,
    output: str,
    *inputs: str,
    run: str = "1",
    reversible: bool = True,
    who: str = "automation/main",
) -> StepResponse:
    credential = coalition[node.name].credentials[who][1]
    body: Any = decode_body(credential)
    realm = get_credential_environment(body)
    for name in inputs:
        await node.service.fetch_head(name, "", realm)
    request = StepRequest(
        orchestrator="dagster",
        run=f"run-{run}",
        step=output,
        job="job",
        code=sha256(b"code").hex(),
        outputs=[OutputSpec(asset=output, reversible=reversible)],
        inputs=[InputSpec(name) for name in inputs],
    )
    defaults = credentials_and_tickets.StepDefaults(purpose="care", credential=credential.id)
    response = await node.service.call(lambda: decisions.submit_step(node.core, request, defaults))
    intent = bytes.fromhex(response.intent)

    def is_decided() -> bool:
        tracked = node.core.requester.get_tracked_intent(intent)
        return tracked is not None and tracked.status != "asking"

    await node.service.wait_for_intent(intent, is_decided, 30)
    return await node.service.call(lambda: decisions.resolve_step_decision(node.core, intent))


async def record_permitted_output(node: VirtualTimeNode, response: StepResponse, content: bytes) -> bytes:
    """Record the start and materialization of a permitted step's only output, and return the new version's ID."""
    assert response.outcome == "execute", response
    (output,) = response.outputs
    started = await node.service.call(
        lambda: starts.record_start(node.core, StartRequest(response.intent, output.asset))
    )
    request = MaterializationRequest(
        intent=response.intent,
        start=started.start,
        asset=output.asset,
        digest=sha256(content).hex(),
        size=len(content),
        media_type="text/csv",
    )
    result = await node.service.call(lambda: materializations.record_materialization(node.core, request))
    return bytes.fromhex(result.actuation)


async def materialize_version(
    node: VirtualTimeNode, coalition: MemoryCoalition, output: str, *inputs: str, run: str = "1", **more: Any
) -> bytes:
    response = await request_permit(node, coalition, output, *inputs, run=run, **more)
    return await record_permitted_output(node, response, f"{output} {run}".encode())
