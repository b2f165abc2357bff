"""The API route that lists the versions that left the organization, which `comity why --subject` then searches."""

from __future__ import annotations

from functools import partial
from typing import Final

import trio
from starlette.responses import Response

from comity.node.api.context import (
    NodeContextParam,
    RequestContext,
    build_json_response,
    create_role_routes,
    run_generator_incrementally,
)
from comity.node.client.transfer_schemas import TransfersResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.versions import Version
from comity.node.intents.execution.masking_lineage import MaskingTracer
from comity.protocol.decision_inputs.masked_columns import MaskedColumn

_CACHE_INTERVAL_S: Final = 3_600

reader_routes = create_role_routes("reader")


@reader_routes.get("/transfers", TransfersResponse)
async def list_transfers(at: NodeContextParam) -> Response:
    """List the versions that left the organization, with their recipients, in all coalitions."""
    return build_json_response(await _list_transfers(at))


async def keep_transfers_cached(context: RequestContext) -> None:
    """Read the records of new transfers in the background, because a year of feeds would delay a lookup by seconds."""
    while True:
        if context.dependencies.home.person_index.exists():
            await context.service.run_and_log_errors("this node", partial(_list_transfers, context))
        await trio.sleep(_CACHE_INTERVAL_S)


async def _list_transfers(context: RequestContext) -> TransfersResponse:
    async with context.transfers.lock:
        batches = context.transfers.list_transfers(context.core, _trace_masks)
        return await run_generator_incrementally(context.service, batches)


def _trace_masks(core: CoalitionCore, version: Version) -> frozenset[MaskedColumn] | None:
    trace = MaskingTracer(core).trace(core, version)
    return trace.replaced if trace.is_complete else None
