"""The API route that lists the versions that left the organization, which `comity why --subject` then searches."""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api.context import (
    NodeContextParam,
    build_json_response,
    create_role_routes,
    run_generator_incrementally,
)
from comity.node.client.transfer_schemas import TransfersResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.versions import Version
from comity.node.intents.execution.masking_lineage import MaskingTracer
from comity.protocol.decision_inputs.masked_columns import MaskedColumn

reader_routes = create_role_routes("reader")


@reader_routes.get("/transfers", TransfersResponse)
async def list_transfers(at: NodeContextParam) -> Response:
    """List the versions that left the organization, with their recipients, in all coalitions."""
    async with at.transfers.lock:
        batches = at.transfers.list_transfers(at.core, _trace_masks)
        return build_json_response(await run_generator_incrementally(at.service, batches))


def _trace_masks(core: CoalitionCore, version: Version) -> frozenset[MaskedColumn] | None:
    trace = MaskingTracer(core).trace(core, version)
    return trace.replaced if trace.is_complete else None
