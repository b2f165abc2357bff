"""The API routes that store and list data subject indexes, fill the person index, and report changes to opt-out lists.

The node never sees a person's identifier: the pipeline integration hashes the identifiers, and
`comity why --subject` does the search.
"""

from __future__ import annotations

import trio
from starlette.responses import Response

from comity.node.access_checks.list_losses import list_unconfirmed_losses
from comity.node.api.context import (
    CoalitionContextParam,
    NodeContextParam,
    Unsigned,
    build_json_response,
    create_role_routes,
)
from comity.node.client.list_loss_schemas import ListConfirmationRequest, ListExemption, ListLoss
from comity.node.client.person_index_schemas import PersonIndexRequest, PersonIndexResponse
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.subject_index_schemas import (
    IndexedPage,
    IndexKeyRequest,
    IndexKeyResponse,
    IndexPartRequest,
    IndexPartResponse,
)
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.filter_lists import is_filter_list
from comity.node.intents.execution import list_uses, person_indexing
from comity.node.intents.execution.first_deliveries import exempt_export
from comity.node.intents.execution.list_indexes import list_compared_indexes
from comity.node.intents.execution.withdrawal_periods import list_index_salts
from comity.node.node_dir import data_keys, subject_indexes
from comity.node.views.indexed_versions import list_indexed_versions_page
from comity.protocol.bodies.execution import Start
from comity.protocol.errors import StoreError
from comity.protocol.serialization.verified import VerifiedRecord

routes = create_role_routes("bridge")
reader_routes = create_role_routes("reader")
operator_routes = create_role_routes("operator")


@routes.post("/subject-keys", IndexKeyResponse)
async def get_subject_index_key(at: NodeContextParam, body: IndexKeyRequest) -> Response:
    """Get the key for a version's data subject index."""
    await at.authorize_request((await at.service.call(_get_own_start, at.core, body.start)).body.intent)
    home = at.dependencies.home

    def derive_index_key() -> IndexKeyResponse:
        data_keys.ensure_data_secret(home)
        salt = list_index_salts(at.core, home, body.start, body.partition)[0]
        return IndexKeyResponse(salt, data_keys.derive_data_key(home, salt).hex())

    # The worker thread runs one call at a time, so two steps can never create two different secrets.
    return await at.call_and_respond(derive_index_key)


@routes.post("/subject-indexes", IndexPartResponse)
async def upload_subject_index_part(at: NodeContextParam, body: IndexPartRequest) -> Response:
    """Upload part of a version's data subject index."""
    start = await at.service.call(_get_own_start, at.core, body.start)
    await at.authorize_request(start.body.intent)
    home = at.dependencies.home
    complete = await trio.to_thread.run_sync(subject_indexes.write_index_chunk, home, body)
    if complete and await at.service.call(is_filter_list, at.core, start.body.asset):
        # Otherwise, votes would wait for these comparisons when the list is recorded or used.
        others = await at.service.call(
            list_compared_indexes, at.core, home, start.body.asset, start.header.realm
        )
        digest = parse_hex_id(body.digest, "digest")
        await trio.to_thread.run_sync(subject_indexes.cache_index_comparisons, home, digest, others)
    return build_json_response(IndexPartResponse(complete))


@routes.post("/person-indexes", PersonIndexResponse)
async def upload_person_index_part(at: NodeContextParam, body: PersonIndexRequest) -> Response:
    """Upload part of the hashed IDs of the people in a recorded version of an export or a shared asset."""
    _, version = await at.service.call(person_indexing.find_own_version, at.core, body.actuation)
    await at.authorize_request(version.body.intent)
    home = at.dependencies.home
    plan = await at.service.call(person_indexing.plan_index, at.core, home, body)
    try:
        complete = await trio.to_thread.run_sync(person_indexing.save_index_part, home, plan, body)
    except StoreError as exc:
        raise RequestRefusedError("node_fault", str(exc), 500) from exc
    return build_json_response(PersonIndexResponse(complete))


@reader_routes.get("/indexed-versions", IndexedPage)
async def list_indexed_versions(at: CoalitionContextParam, asset: str = "", after: Unsigned = 0) -> Response:
    """List your organization's versions that have a data subject index."""
    return await at.call_and_respond(list_indexed_versions_page, at.core, asset, after)


@reader_routes.get("/list-losses", list[ListLoss])
async def list_opt_out_list_losses(at: NodeContextParam) -> Response:
    """List the opt-out lists that have lost entries without an operator's confirmation."""
    return await at.call_and_respond(list_unconfirmed_losses, at.core, at.dependencies.home)


@operator_routes.post("/list-confirmations", ListLoss)
async def confirm_opt_out_list_loss(at: NodeContextParam, body: ListConfirmationRequest) -> Response:
    """Confirm that entries were removed from an opt-out list intentionally."""
    return await at.call_and_respond(list_uses.confirm_list_loss, at.core, at.dependencies.home, body)


@operator_routes.post("/list-exemptions", ListExemption)
async def exempt_export_from_list(at: NodeContextParam, body: ListExemption) -> Response:
    """Confirm that an export is meant to be sent without being filtered with a list."""
    return await at.call_and_respond(exempt_export, at.core, at.dependencies.home, body)


def _get_own_start(core: CoalitionCore, start: str) -> VerifiedRecord[Start]:
    start_id = parse_hex_id(start, "start")
    start_record = core.coalitions.find_core_with_record(start_id, core).record_set.get(start_id, Start)
    if start_record is None or start_record.member != core.identity.member:
        raise RequestRefusedError(
            "start_unknown",
            "Your organization has no start record with this ID. The node creates a start record when a"
            " step begins work on an output.",
            404,
        )
    return start_record
