"""The API routes for shares: `comity share`, a writer's file uploads, and the downloads of a reader's steps.

Rows pass through the reader's node, which does not store them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated, Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from comity.gossip.transport import RequestError, RequestFailureReason
from comity.node.api.context import (
    NodeContextParam,
    RecordId,
    RequestContext,
    Unsigned,
    build_json_response,
    create_role_routes,
    parse_record_id,
)
from comity.node.api.operations import BodyContent
from comity.node.api.outdated_shares import add_outdated_partitions, find_outdated_versions
from comity.node.api.request_coalition import require_single_core
from comity.node.client.coalition_choice import COALITION_HEADER
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.share_schemas import (
    NOT_SHARED,
    TRANSFER_BROKEN,
    WRITER_OFFLINE,
    FetchRangeRequest,
    FilePartResponse,
    PartitionShareRequest,
    PartnerFile,
    ServedAsset,
    ServedAssetsRequest,
    ShareRequest,
    ShareState,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.derived_state.assets import is_asset_governed, resolve_asset_id
from comity.node.intents.execution import fetches, partition_stops, shares
from comity.node.intents.execution.permitted_reads import collect_decision_records
from comity.node.messages.escaping import escape_invisible
from comity.node.views import shares as share_views
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.file_ranges import FileRangeRequest, parse_file_range_response
from comity.protocol.exchange.frames import ProblemFrame
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import get_member_id

IDLE_TIMEOUT_S: Final = 20.0
"""How long a writer may send nothing before the transfer is considered broken."""
BINARY_MEDIA_TYPE: Final = "application/octet-stream"
_FORWARDED_ERROR_CODES: Final = (
    NOT_SHARED, TRANSFER_BROKEN, "adverse_held", "permit_expired", "shared_file_missing", "version_replaced",
)  # fmt: skip
"""The error codes from a writer that are passed to the step unchanged. All other codes become `fetch_refused`."""
_NOT_READY_CODES: Final = ("governance_missing", "starting")

routes = create_role_routes("bridge")
reader_routes = create_role_routes("reader")
operator_routes = create_role_routes("operator")


@operator_routes.post("/shares", list[ShareState])
async def update_share(at: NodeContextParam, request: Request, body: ShareRequest) -> Response:
    """Start or stop sharing an asset. Stopping applies to all coalitions unless you specify one."""
    contexts = await _select_share_contexts(at, request, body)
    sharing = at.dependencies.sharing
    asset = await at.service.call(resolve_asset_id, at.core, body.asset)
    for coalition_context in contexts:
        await at.service.call(
            shares.update_share, coalition_context.core, coalition_context.dependencies.home, body
        )
    await sharing.remove_unshared_files(at.service)
    await sharing.reconcile_asset(at.service, asset)
    return build_json_response(
        [await _get_share_state(coalition_context, asset) for coalition_context in contexts]
    )


@operator_routes.post("/shared-partitions", list[ShareState])
async def update_shared_partitions(
    at: NodeContextParam, request: Request, body: PartitionShareRequest
) -> Response:
    """Stop or resume sharing partitions of an asset, in all coalitions unless you specify one."""
    contexts = await _select_share_contexts(at, request, ShareRequest(body.asset, stop=True))
    sharing = at.dependencies.sharing
    asset = await at.service.call(resolve_asset_id, at.core, body.asset)
    homes = {context.core: context.dependencies.home for context in contexts}
    await at.service.call(partition_stops.update_partitions, homes, sharing.files, body)
    await sharing.reconcile_partitions(at.service, asset, set(body.partitions))
    return build_json_response([await _get_share_state(context, asset) for context in contexts])


async def _select_share_contexts(
    at: RequestContext, request: Request, body: ShareRequest
) -> list[RequestContext]:
    if request.headers.get(COALITION_HEADER):
        return [await at.select_request_coalition(request)]
    await at.dependencies.open_joined_coalitions()
    return list(map(at.with_core, await at.service.call(_select_share_cores, at.core, body)))


def _select_share_cores(core: CoalitionCore, share_request: ShareRequest) -> list[CoalitionCore]:
    """Return the coalitions that a request to start or stop sharing an asset applies to.

    A new share goes to the single best-matching coalition, and coalitions that have partners are preferred. A request
    to stop sharing applies to every coalition in which the share exists.

    Raises:
        `RequestRefusedError`: with the code `coalition_missing` if several coalitions match equally well, or
            `governance_missing` if an unavailable coalition may have the share.
    """
    asset = resolve_asset_id(core, share_request.asset)
    active_cores = core.coalitions.list_active_cores()
    if share_request.stop:
        core.coalitions.require_coalitions_available([asset])
        sharing_cores = (other for other in core.coalitions if asset in other.shares)
        cores_to_stop = [
            other
            for other in sharing_cores
            if not share_request.to or not set(share_request.to).isdisjoint(other.shares[asset].to)
        ]
        if cores_to_stop:
            return cores_to_stop
    match_scores = {
        other: (
            not other.is_sole_member,
            set(share_request.to) <= other.record_set.epoch.members.keys(),
            is_asset_governed(other, asset),
        )
        for other in active_cores or [core]
    }
    best = [other for other in match_scores if match_scores[other] == max(match_scores.values())]
    return best[:1] if share_request.stop else [require_single_core(best)]


async def _get_share_state(at: RequestContext, asset: str) -> ShareState:
    files = at.dependencies.sharing.files
    peer_connections = at.dependencies.get_peer_connections()
    state = await at.service.call(share_views.get_share_state, at.core, files, asset, peer_connections)
    outdated = await find_outdated_versions(at.service, at.dependencies.home, asset)
    return add_outdated_partitions(state, outdated)


@reader_routes.get("/shares", list[ShareState])
async def list_shares(at: NodeContextParam) -> Response:
    """List the shares in all coalitions, with the version that each recipient last fetched."""
    cores = await at.service.call(at.core.coalitions.list_active_cores)
    return build_json_response(
        [await _get_share_state(at.with_core(core), asset) for core in cores for asset in sorted(core.shares)]
    )


@routes.post("/shared-files", FilePartResponse)
async def upload_file_part(
    at: NodeContextParam,
    request: Request,
    start: RecordId,
    *,
    partition: str = "",
    offset: Unsigned = 0,
    digest: Annotated[
        str, msgspec.Meta(description=("Digest to store in the record. Send it with the last part."))
    ] = "",
    salted: bool = False,
) -> Response:
    """Upload part of a shared output's file as the request body, before the version is recorded.

    With the last part, the node checks the file against its permit, which can take minutes.
    """
    core, start_record = await at.service.call(
        shares.require_own_start_record, at.core, parse_hex_id(start, "start")
    )
    await at.authorize_request(start_record.body.intent)
    upload = await at.service.call(shares.authorize_upload, core, start_record, partition)
    is_kept = upload is not None and await at.dependencies.sharing.uploads.receive_part(
        at.service,
        upload,
        offset,
        await request.body(),
        parse_hex_id(digest, "digest").hex() if digest else "",
        salted=salted,
    )
    return build_json_response(FilePartResponse(kept=is_kept))


@routes.get("/steps/{intent}/files", list[PartnerFile])
async def list_partner_files(at: NodeContextParam, intent: RecordId, asset: str) -> Response:
    """List the files of a partner's asset that a permitted step reads."""
    await at.authorize_request(parse_record_id(intent))
    return await at.call_and_respond(fetches.list_partner_files, at.core, parse_record_id(intent), asset)


@routes.post("/served-assets", list[ServedAsset])
async def list_served_assets(at: NodeContextParam, body: ServedAssetsRequest) -> Response:
    """List the shared partitions within the caller's scope. Repeated requests for a run return an empty list."""
    return build_json_response(
        await at.dependencies.sharing.served_assets.list_once(at.service, at.worker, body.run)
    )


@routes.post("/file-ranges", BodyContent(BINARY_MEDIA_TYPE, {"type": "string", "format": "binary"}))
async def fetch_file_range(at: NodeContextParam, body: FetchRangeRequest) -> Response:
    """Fetch a byte range of a step's input files, exactly as their writer sends it (docs/spec/sharing.md)."""
    await at.authorize_request(parse_hex_id(body.intent, "intent"))
    held_permit, writer, range_request = await at.service.call(
        fetches.build_file_request, at.core, at.dependencies.home, body
    )
    service = at.service.get_service_for_core(held_permit.core)
    store_terms = partial(_store_share_terms, at.with_core(held_permit.core), range_request.permit)
    response = await _fetch_range_from_writer(service, writer, range_request, store_terms)
    if isinstance(response, ProblemFrame) and response.code == "fetch_refused":
        # A large step's records are bigger than a byte range, so send them only to a writer that may be missing them.
        records = await at.service.call(collect_decision_records, held_permit.core, held_permit.permit)
        response = await _fetch_range_from_writer(
            service, writer, msgspec.structs.replace(range_request, records=records), store_terms
        )
    if isinstance(response, bytes):
        return Response(response, media_type=BINARY_MEDIA_TYPE)
    if response.code == "permit_expired":
        await at.service.call(fetches.renew_rejected_permit, held_permit)
    if response.code in _NOT_READY_CODES:
        raise RequestRefusedError(WRITER_OFFLINE, f"The node at {writer} is not ready.", 503)
    code = response.code if response.code in _FORWARDED_ERROR_CODES else "fetch_refused"
    text = f"{writer} returned an error: {escape_invisible(response.detail or response.code)}"
    raise RequestRefusedError(code, text, 503 if code == TRANSFER_BROKEN else 409)


async def _store_share_terms(at: RequestContext, permit: bytes, node: str) -> None:
    """Fetch and store the terms on which a partner shares its assets, such as the lists of allowed recipients.

    The terms must be stored before a step can use the shared rows.
    """
    if not await at.dependencies.sharing.partner_terms.refresh(
        at.service, at.dependencies.home, node, permit
    ):
        raise RequestRefusedError(
            TRANSFER_BROKEN, f"Could not fetch and store the share terms from {get_member_id(node)}.", 503
        )


async def _fetch_range_from_writer(
    service: CoalitionService,
    writer: str,
    range_request: FileRangeRequest,
    on_success: Callable[[str], Awaitable[None]] | None = None,
) -> bytes | ProblemFrame:
    """Download a byte range of a shared asset's files, trying each of the writer's nodes in turn.

    If every node that responds returns an error, one of those errors is returned instead of the bytes.

    Args:
        on_success: Called with the name of the node that sent the bytes.

    Raises:
        `RequestRefusedError`: if none of the writer's nodes responded.
    """
    problems: list[ProblemFrame] = []
    failure = RequestError(RequestFailureReason.UNREACHABLE, writer)
    for name in service.list_connected_member_nodes(writer):
        try:
            response = await service.send_file_request(name, encode(range_request), IDLE_TIMEOUT_S)
            problem = parse_file_range_response(response, range_request.offset)[0].problem
        except RequestError as exc:
            failure = exc
            continue
        except DecodeError as exc:
            raise RequestRefusedError(
                "fetch_refused", f"The response from {writer} is malformed: {exc}"
            ) from exc
        if problem is None:
            if on_success is not None:
                await on_success(name)
            return response
        problems.append(problem)
    if problems:
        # Only one of the writer's nodes has the share, so prefer any error other than "not shared".
        return min(problems, key=lambda problem: problem.code == NOT_SHARED)
    raise _build_transfer_error(writer, failure)


def _build_transfer_error(writer: str, failure: RequestError) -> RequestRefusedError:
    match failure.reason:
        case RequestFailureReason.UNREACHABLE | RequestFailureReason.NOT_A_MEMBER:
            return RequestRefusedError(WRITER_OFFLINE, f"The node at {writer} is not connected.", 503)
        case RequestFailureReason.UNSUPPORTED:
            return RequestRefusedError(
                NOT_SHARED, f"{writer} is running a version of Comity that does not support sharing tables."
            )
        case RequestFailureReason.RELAY_UNWILLING:
            return RequestRefusedError(
                "relay_unwilling",
                f"{share_views.format_relay_disabled_message(writer, get_member_id(failure.relay))}.",
            )
        case RequestFailureReason.TIMEOUT:
            return RequestRefusedError(
                TRANSFER_BROKEN, f"The node at {writer} sent no data for {IDLE_TIMEOUT_S:g} s.", 503
            )
        case _:
            return RequestRefusedError(
                TRANSFER_BROKEN, f"The connection to {writer} was interrupted ({failure.reason}).", 503
            )
