"""The API routes that publish and list recipients, and those with which an export job reads its feeds and attempts."""

from __future__ import annotations

from dataclasses import replace

from starlette.responses import Response

from comity.node.api.context import NodeContextParam, RequestContext, Unsigned, create_role_routes
from comity.node.api.delivery_routes import find_authorized_version
from comity.node.api.scope_targets import AssetAccess
from comity.node.client.recipient_schemas import (
    Attempt,
    AttemptFailureRequest,
    AttemptsResponse,
    PublishedRecipient,
    RecipientsRequest,
    RecipientsResponse,
)
from comity.node.core.core import CoalitionCore
from comity.node.derived_state import recipients
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.export_attempts import list_attempts, list_feed_statuses
from comity.node.derived_state.sequence_numbers import compute_next_sequences
from comity.node.intents.execution import recipient_publishing
from comity.node.intents.execution.attempt_reports import fail_attempt, find_version_of_run
from comity.protocol.serialization.identifiers import PRODUCTION

routes = create_role_routes("bridge")
reader_routes = create_role_routes("reader")
operator_routes = create_role_routes("operator")


@operator_routes.post("/recipients", RecipientsResponse)
async def publish_recipients(at: NodeContextParam, body: RecipientsRequest) -> Response:
    """Replace all recipients. Those that the request omits are removed, and get no more files."""

    def publish() -> RecipientsResponse:
        # Prefer a log that no partner can read.
        cores = at.core.coalitions.list_active_cores()
        core = next((each for each in cores if each.is_sole_member), at.core)
        recipient_publishing.publish_recipients(core, body.recipients)
        return _describe_recipients(core)

    return await at.call_and_respond(publish)


@reader_routes.get("/recipients", RecipientsResponse)
async def list_recipients(at: NodeContextParam) -> Response:
    """List all recipients, and the state of each feed."""
    return await at.call_and_respond(_describe_recipients, at.core)


@routes.get("/feeds", RecipientsResponse)
async def list_feeds(at: NodeContextParam) -> Response:
    """List the recipients that an export job may serve, with only the feeds in its scope."""
    return await at.call_and_respond(_describe_recipients_in_scope, at)


@routes.get("/attempts", AttemptsResponse)
async def list_export_attempts(at: NodeContextParam, asset: str, since: Unsigned = 0) -> Response:
    """List the attempts to send an export, oldest first."""

    def find() -> AttemptsResponse:
        at.require_authorized(AssetAccess([asset], PRODUCTION))
        attempts = list_attempts(at.core, resolve_asset_id(at.core, asset))
        return AttemptsResponse([attempt for attempt in attempts if attempt.at >= since])

    return await at.call_and_respond(find)


@routes.post("/attempt-failures", Attempt)
async def report_attempt_failure(at: NodeContextParam, body: AttemptFailureRequest) -> Response:
    """Record an export job's report that it didn't deliver a file."""

    def report() -> Attempt:
        at.require_authorized(AssetAccess([body.asset], PRODUCTION))
        hex_id = body.version or find_version_of_run(at.core, resolve_asset_id(at.core, body.asset), body.run)
        core, version = find_authorized_version(at, hex_id) if hex_id else (at.core, None)
        return fail_attempt(core, resolve_asset_id(core, body.asset), version, body)

    return await at.call_and_respond(report)


def _describe_recipients(core: CoalitionCore) -> RecipientsResponse:
    published = recipients.list_recipients(core)
    return RecipientsResponse(
        published,
        list_feed_statuses(core),
        recipients.list_unknown_periods(core),
        recipients.format_today(core),
        compute_next_sequences(core, published),
    )


def _describe_recipients_in_scope(at: RequestContext) -> RecipientsResponse:
    response = _describe_recipients(at.core)
    feeds = [feed for feed in response.feeds if at.is_asset_in_scope(feed.asset, PRODUCTION)]
    assets = {feed.asset for feed in feeds}
    visible: list[PublishedRecipient] = []
    for each in response.recipients:
        files = [feed for feed in each.entry.files if recipients.get_feed_asset(at.core, feed) in assets]
        if files:
            entry = replace(each.entry, files=files)
            visible.append(replace(each, entry=entry, has_hidden_files=entry != each.entry))
    keys = {each.entry.key for each in visible}
    numbers = {key: number for key, number in response.next_sequences.items() if key in keys}
    return replace(response, recipients=visible, feeds=feeds, next_sequences=numbers)
