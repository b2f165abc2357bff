"""Submits steps and records their outputs directly on a node's core, for tests that don't need Dagster.

The helpers work with the `VirtualTimeNode` instances from `tests/support/virtual_time_nodes.py`.
"""

from __future__ import annotations

import dataclasses

from comity.node.client.step_schemas import (
    InputSpec,
    MaterializationRequest,
    OutputSpec,
    StartRequest,
    StepRequest,
    StepResponse,
)
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting import credentials_and_tickets
from comity.node.intents.execution import materializations, starts
from comity.protocol.serialization.identifiers import sha256
from memory_coalition import MemoryCoalition
from virtual_time_nodes import VirtualTimeNode

CODE = sha256(b"code").hex()


def build_step_defaults(coalition: MemoryCoalition, name: str) -> credentials_and_tickets.StepDefaults:
    return credentials_and_tickets.StepDefaults(
        purpose="care", credential=coalition[name].credentials["automation/main"][1].id
    )


def build_step_request(output: str, *inputs: str, run: str = "run-1", **changes: object) -> StepRequest:
    request = StepRequest(
        orchestrator="dagster",
        run=run,
        step=output,
        job="job",
        code=CODE,
        outputs=[OutputSpec(asset=output)],
        inputs=[InputSpec(asset=name) for name in inputs],
    )
    return dataclasses.replace(request, **changes)


async def submit_and_wait(
    node: VirtualTimeNode, coalition: MemoryCoalition, request: StepRequest
) -> StepResponse:
    for entry in request.inputs:
        if "/" in entry.asset:
            await node.service.fetch_head(entry.asset, entry.partition)
    response = await node.service.call(
        lambda: decisions.submit_step(node.core, request, build_step_defaults(coalition, node.name))
    )
    if response.outcome == "ungoverned":
        return response
    intent = bytes.fromhex(response.intent)
    await node.service.wait_for_intent(intent, lambda: is_decided(node, intent), 30)
    return await node.service.call(lambda: decisions.resolve_step_decision(node.core, intent))


def is_decided(node: VirtualTimeNode, intent: bytes) -> bool:
    tracked = node.core.requester.get_tracked_intent(intent)
    return tracked is not None and tracked.status != "asking"


async def record_first_output(
    node: VirtualTimeNode, response: StepResponse, content: bytes, columns: tuple[str, ...] = ()
) -> str:
    """Record the start and materialization of a permitted step's first output, and return the sidecar."""
    output = response.outputs[0]
    started = await node.service.call(
        lambda: starts.record_start(node.core, StartRequest(response.intent, output.asset, output.partition))
    )
    recorded = await node.service.call(
        lambda: materializations.record_materialization(
            node.core,
            MaterializationRequest(
                intent=response.intent,
                start=started.start,
                asset=output.asset,
                digest=sha256(content).hex(),
                size=len(content),
                media_type="text/csv",
                rows=3,
                columns=list(columns),
            ),
        )
    )
    return recorded.sidecar
