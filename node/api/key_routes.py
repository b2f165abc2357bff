"""The API routes that fetch the keys for sealed inputs from their writers, and report which versions must be sealed.

A key travels from the writer to the step that reads the input, by way of that step's node. The key stays wrapped
(encrypted) while it passes through that node.
"""

from __future__ import annotations

from typing import Final

from starlette.responses import Response

from comity.node.api.context import NodeContextParam, build_json_response, create_role_routes
from comity.node.api.scope_targets import VersionAccess
from comity.node.client.key_transport import KeysRequest, KeysResponse, SealedVersions
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.core.service import CoalitionService
from comity.node.derived_state.sealing import must_be_sealed
from comity.node.intents.execution import sealing_keys
from comity.node.messages.escaping import escape_invisible
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import (
    KeysFrame,
    KeysRequestFrame,
    ProblemFrame,
    decode_response,
    encode_frame,
)
from comity.protocol.serialization.identifiers import get_member_id

WRITER_TIMEOUT_S: Final = 20.0
"""The timeout for one key request to a writer, which has to check each version and sync a record to disk."""
_TRANSIENT_ERROR_CODES: Final = ("permit_expired", "governance_missing", "no_answer")
"""The errors that a writer may return temporarily, while either it or this node has not yet received the latest epoch.
"""

routes = create_role_routes("bridge")
reader_routes = create_role_routes("reader")


@routes.post("/keys", KeysResponse)
async def get_input_keys(at: NodeContextParam, body: KeysRequest) -> Response:
    """Get the keys for sealed inputs from the members that wrote them."""
    # A worker can get keys only under its own intents, and can check only versions that it could copy.
    await at.authorize_request(
        VersionAccess(body.to_check) if body.to_check else parse_hex_id(body.intent, "intent")
    )
    home = at.dependencies.home
    if body.to_check:
        worker = at.worker.name if at.worker is not None else ""
        return build_json_response(
            KeysResponse(
                [await at.service.call(sealing_keys.release_key_for_check, at.core, home, body, worker)]
            )
        )
    required_keys = await at.service.call(sealing_keys.prepare_input_keys, at.core, home, body)
    response = KeysResponse(required_keys.wrapped)
    for core, writer, request in required_keys.requests:
        if writer in response.waits_for:
            continue
        if wrapped := await _fetch_keys_from_writer(at.service.get_service_for_core(core), writer, request):
            response.wrapped.append(wrapped)
        else:
            response.waits_for.append(writer)
    return build_json_response(response)


async def _fetch_keys_from_writer(service: CoalitionService, writer: str, request: KeysRequestFrame) -> bytes:
    """Fetch wrapped keys from any of the writer's connected nodes. Return empty bytes if the caller should retry.

    Raises:
        `RequestRefusedError`: with the code `key_refused` and the writer's reason, if the writer refuses.
    """
    problem = ProblemFrame("no_answer")
    for name in sorted(node for node in service.get_connected_nodes() if get_member_id(node) == writer):
        try:
            frame = decode_response(
                await service.send_peer_request(name, encode_frame(request), WRITER_TIMEOUT_S) or b""
            )
        except DecodeError:
            continue
        if isinstance(frame, KeysFrame):
            return frame.wrapped
        problem = frame if isinstance(frame, ProblemFrame) else problem
    if problem.code in _TRANSIENT_ERROR_CODES:
        return b""
    raise RequestRefusedError(
        "key_refused",
        f"{writer} refused to provide the key: {escape_invisible(problem.detail or problem.code)}",
    )


@reader_routes.post("/sealed-versions", SealedVersions)
async def check_sealed_versions(at: NodeContextParam, body: SealedVersions) -> Response:
    """Check which of the given versions from your organization must be sealed."""

    def is_sealed(version: bytes) -> bool | None:
        core = at.core.coalitions.find_core_with_record(version, at.core)
        record = core.record_set.get(version, MaterializationRecord)
        if record is None:
            return None
        return record.member == core.identity.member and must_be_sealed(core, record)

    sealed = {id_: await at.service.call(is_sealed, parse_hex_id(id_, "versions")) for id_ in body.versions}
    unknown = [id_ for id_ in sealed if sealed[id_] is None]
    return build_json_response(SealedVersions([id_ for id_ in sealed if sealed[id_]], unknown))
