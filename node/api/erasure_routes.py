"""The API routes with which `comity export` plans, checks, and reports an erasure notice."""

from __future__ import annotations

import trio
from starlette.responses import Response

from comity.node.api.context import NodeContextParam, RequestContext, build_json_response, create_role_routes
from comity.node.api.delivery_routes import find_authorized_version
from comity.node.api.scope_targets import AssetAccess
from comity.node.client.erasure_schemas import (
    DeliveredNoticesResponse,
    ErasureKeysResponse,
    ErasureListRequest,
    ErasureListResponse,
    ErasureRecipientRequest,
    NoticeFileRequest,
    NoticeFileResponse,
)
from comity.node.derived_state.erasure_notices import list_delivered_notices
from comity.node.derived_state.recipients import get_feed_asset
from comity.node.intents.execution import erasure_reports
from comity.node.intents.execution.erasure_searches import ErasureSearch, RecipientHistory, load_history
from comity.protocol.serialization.identifiers import PRODUCTION

routes = create_role_routes("bridge")
reader_routes = create_role_routes("reader")
operator_routes = create_role_routes("operator")


@routes.post("/erasure-keys", ErasureKeysResponse)
async def list_erasure_keys(at: NodeContextParam, body: ErasureListRequest) -> Response:
    """List the keys with which a job must hash a recipient's list of erasures. The request needs no hashes."""
    search = await _open_search(at, body)
    return build_json_response(ErasureKeysResponse(search.keys, search.formats))


@routes.post("/erasure-lists", ErasureListResponse)
async def report_erasure_list(at: NodeContextParam, body: ErasureListRequest) -> Response:
    """Compare a recipient's list of erasures with the people whom it received, and plan a notice."""
    search = await _open_search(at, body)
    comparison = await trio.to_thread.run_sync(erasure_reports.compare_list, search, body)
    return await at.call_and_respond(erasure_reports.save_comparison, at.core, body.recipient, comparison)


@routes.post("/notice-checks", NoticeFileResponse)
async def check_notice(at: NodeContextParam, body: NoticeFileRequest) -> Response:
    """Check whether an export job may upload an erasure notice now, or commit that upload."""

    def check() -> NoticeFileResponse:
        notice = erasure_reports.require_notice(at.core, body)
        core, version = find_authorized_version(at, notice.version)
        return NoticeFileResponse(erasure_reports.begin_notice(core, body.recipient, notice, version))

    return await at.call_and_respond(check)


@routes.post("/notice-deliveries", NoticeFileResponse)
async def confirm_notice(at: NodeContextParam, body: NoticeFileRequest) -> Response:
    """Record an export job's report that it uploaded an erasure notice, and the rest of its delivery."""

    def confirm() -> NoticeFileResponse:
        notice = erasure_reports.require_notice(at.core, body)
        core, version = find_authorized_version(at, notice.version)
        return NoticeFileResponse(erasure_reports.finish_notice(core, body.recipient, notice, version))

    return await at.call_and_respond(confirm)


@reader_routes.get("/erasure-notices", DeliveredNoticesResponse)
async def list_erasure_notices(at: NodeContextParam) -> Response:
    """List the confirmed erasure notices, with the keyed hashes of their people."""
    return await at.call_and_respond(lambda: DeliveredNoticesResponse(list_delivered_notices(at.core)))


@operator_routes.post("/erasures-told", ErasureRecipientRequest)
async def record_told_by_hand(at: NodeContextParam, body: ErasureRecipientRequest) -> Response:
    """Record that someone has told a recipient about the erased people whom no notice can list."""
    await at.service.call(erasure_reports.record_told_by_hand, at.core, body.recipient)
    return build_json_response(body)


async def _open_search(at: RequestContext, body: ErasureListRequest) -> ErasureSearch:
    """Refuse a caller that may not send all of the recipient's files, and search those files."""

    def load() -> RecipientHistory:
        entry = erasure_reports.require_recipient(at.core, body.recipient).entry
        at.require_authorized(
            AssetAccess([get_feed_asset(at.core, feed) for feed in entry.files], PRODUCTION)
        )
        upcoming: list[bytes] = []
        for record in body.target.versions if body.target else ():
            core, version = find_authorized_version(at, record)
            erasure_reports.require_target(
                core, entry.key, body.target.destination if body.target else "", version
            )
            upcoming.append(version.id)
        return load_history(at.core, entry, upcoming)

    return await trio.to_thread.run_sync(ErasureSearch, at.dependencies.home, await at.service.call(load))
