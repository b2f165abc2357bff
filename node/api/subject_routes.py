"""The routes that store and list the indexes of people for `comity why --subject`.

The node never sees a subject: the bridge hashes, and the command searches.
"""

from __future__ import annotations

import trio
from starlette.responses import Response

from comity.node.api.context import CoalitionContextParam, NodeContextParam, Unsigned, json_answer, routes_for
from comity.node.client.problems import RequestRefusedError, id_in_form
from comity.node.client.subject_index_schemas import (
    IndexedPage,
    IndexKeyRequest,
    IndexKeyResponse,
    IndexPartRequest,
    IndexPartResponse,
)
from comity.node.core.core import CoalitionCore
from comity.node.intents.execution.withdrawal_periods import index_salts
from comity.node.node_dir import data_keys, subject_indexes
from comity.node.views.indexed_versions import indexed_page
from comity.protocol.bodies.execution import Start

routes = routes_for("bridge")
reader_routes = routes_for("reader")


@routes.post("/subject-keys", IndexKeyResponse)
async def key(at: NodeContextParam, form: IndexKeyRequest) -> Response:
    """Get the key for a version's data subject index."""
    await at.admit(await at.service.call(_intent_of, at.core, form.start))
    home = at.surroundings.home

    def derived() -> IndexKeyResponse:
        data_keys.make_secret(home)
        salt = index_salts(at.core, home, form.start, form.partition)[0]
        return IndexKeyResponse(salt, data_keys.derived_key(home, salt).hex())

    # The worker's thread runs one call at a time, so two steps never make two secrets.
    return await at.answer(derived)


@routes.post("/subject-indexes", IndexPartResponse)
async def part(at: NodeContextParam, form: IndexPartRequest) -> Response:
    """Upload part of a version's data subject index."""
    await at.admit(await at.service.call(_intent_of, at.core, form.start))
    complete = await trio.to_thread.run_sync(subject_indexes.keep_part, at.surroundings.home, form)
    return json_answer(IndexPartResponse(complete))


@reader_routes.get("/indexed-versions", IndexedPage)
async def versions(at: CoalitionContextParam, asset: str = "", after: Unsigned = 0) -> Response:
    """List your organization's versions that have a data subject index."""
    return await at.answer(indexed_page, at.core, asset, after)


def _intent_of(core: CoalitionCore, start: str) -> bytes:
    start_id = id_in_form(start, "start")
    started = core.coalitions.holder(start_id, core).holdings.get(start_id, Start)
    if started is None or started.member != core.identity.member:
        raise RequestRefusedError(
            "start_unknown",
            "Your organization has no start record with this ID. The node creates a start record when a"
            " step begins work on an output.",
            404,
        )
    return started.body.intent
