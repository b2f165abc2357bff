"""The routes for shares: `comity share`, a writer's files, and the fetches of a reader's steps.

Rows pass through the node of a reader, which keeps none.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Annotated, Final

import msgspec
import trio
from starlette.requests import Request
from starlette.responses import Response

from comity.gossip.transport import RequestError, RequestFailureReason
from comity.node.api.context import (
    NodeContextParam,
    RecordId,
    RequestContext,
    Unsigned,
    id_of,
    json_answer,
    routes_for,
)
from comity.node.api.operations import BodyContent
from comity.node.api.request_coalition import only_core
from comity.node.client.coalition_choice import COALITION
from comity.node.client.problems import RequestRefusedError, id_in_form
from comity.node.client.share_schemas import (
    NOT_SHARED,
    TRANSFER_BROKEN,
    WRITER_OFFLINE,
    FetchRangeRequest,
    FilePartResponse,
    PartnerFile,
    ShareRequest,
    ShareState,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.derived_state.assets import asset_id, governs
from comity.node.intents.execution import fetches, shares
from comity.node.intents.execution.permitted_reads import decision_records
from comity.node.messages.escaping import visible
from comity.node.views import shares as share_views
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.file_ranges import FileRangeRequest, split_answer
from comity.protocol.exchange.frames import ProblemFrame
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import member_of

SILENT_S: Final = 20.0
"""How long a writer may send nothing before the transfer counts as broken."""
BYTES: Final = "application/octet-stream"
_WRITERS_CODES: Final = (
    NOT_SHARED, TRANSFER_BROKEN, "adverse_held", "permit_expired", "shared_file_missing", "version_replaced",
)  # fmt: skip
"""The codes of a writer that a step gets unchanged. Others become `fetch_refused`."""
_NOT_READY: Final = ("governance_missing", "starting")

routes = routes_for("bridge")
reader_routes = routes_for("reader")
operator_routes = routes_for("operator")


@operator_routes.post("/shares", list[ShareState])
async def change_share(at: NodeContextParam, request: Request, form: ShareRequest) -> Response:
    """Start or stop sharing an asset. Stopping applies to all coalitions unless you specify one."""
    if request.headers.get(COALITION):
        changed = [await at.meant(request)]
    else:
        await at.surroundings.open_joined()
        changed = list(map(at.of, await at.service.call(_cores_meant, at.core, form)))
    sharing, asset = at.surroundings.sharing, asset_id(at.core, form.asset)
    for there in changed:
        await at.service.call(shares.change, there.core, there.surroundings.home, form)
    await sharing.remove_unshared(at.service)
    await sharing.settle_asset(at.service, asset)
    return json_answer([await _state_in(there, asset) for there in changed])


def _cores_meant(core: CoalitionCore, form: ShareRequest) -> list[CoalitionCore]:
    """The coalition with partners that fits a share best, or all coalitions that have the share which is to stop.

    Raises:
        Refused: `coalition_missing`: several fit alike; `governance_missing`: one that is out may have the share.
    """
    asset, present = asset_id(core, form.asset), core.coalitions.present()
    if form.stop:
        core.coalitions.require_open([asset])
        sharing = (other for other in core.coalitions if asset in other.shares)
        stopped = [
            other for other in sharing if not form.to or not set(form.to).isdisjoint(other.shares[asset].to)
        ]
        if stopped:
            return stopped
    fits = {
        other: (
            not other.is_alone,
            set(form.to) <= other.holdings.epoch.members.keys(),
            governs(other, asset),
        )
        for other in present or [core]
    }
    best = [other for other in fits if fits[other] == max(fits.values())]
    return best[:1] if form.stop else [only_core(best)]


async def _state_in(at: RequestContext, asset: str) -> ShareState:
    files, seen = at.surroundings.sharing.files, at.surroundings.seen()
    return await at.service.call(share_views.state_of, at.core, files, asset, seen)


@reader_routes.get("/shares", list[ShareState])
async def list_shares(at: NodeContextParam) -> Response:
    """List the shares in all coalitions, with the version that each recipient last fetched."""
    cores = await at.service.call(at.core.coalitions.present)
    return json_answer(
        [await _state_in(at.of(core), asset) for core in cores for asset in sorted(core.shares)]
    )


@routes.post("/shared-files", FilePartResponse)
async def file_part(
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
    """Upload part of a shared output's file as the request body, before the version is recorded."""
    core, started = await at.service.call(shares.start_of, at.core, id_in_form(start, "start"))
    await at.admit(started.body.intent)
    upload = await at.service.call(shares.upload_under, core, started, partition)
    if upload is not None:
        checked = id_in_form(digest, "digest").hex() if digest else ""
        add = partial(at.surroundings.sharing.files.add_part, upload, offset, await request.body(), checked)
        await trio.to_thread.run_sync(partial(add, salted=salted))
    return json_answer(FilePartResponse(kept=upload is not None))


@routes.get("/steps/{intent}/files", list[PartnerFile])
async def partner_files(at: NodeContextParam, intent: RecordId, asset: str) -> Response:
    """List the files of a partner's asset that a permitted step reads."""
    await at.admit(id_of(intent))
    return await at.answer(fetches.partner_files, at.core, id_of(intent), asset)


@routes.post("/file-ranges", BodyContent(BYTES, {"type": "string", "format": "binary"}))
async def fetch(at: NodeContextParam, form: FetchRangeRequest) -> Response:
    """Fetch a byte range of a step's input files, exactly as their writer sends it (docs/spec/sharing.md)."""
    await at.admit(id_in_form(form.intent, "intent"))
    held, writer, ask = await at.service.call(fetches.file_request, at.core, form)
    service, store_terms = at.service.of(held.core), partial(_store_terms, at.of(held.core), ask.permit)
    answer = await _from_writer(service, writer, ask, store_terms)
    if isinstance(answer, ProblemFrame) and answer.code == "fetch_refused":
        # The records of a large step are larger than a range, so they are sent only to a writer that may lack them.
        records = await at.service.call(decision_records, held.core, held.permit)
        answer = await _from_writer(
            service, writer, msgspec.structs.replace(ask, records=records), store_terms
        )
    if isinstance(answer, bytes):
        return Response(answer, media_type=BYTES)
    if answer.code == "permit_expired":
        await at.service.call(fetches.ask_again, held)
    if answer.code in _NOT_READY:
        raise RequestRefusedError(WRITER_OFFLINE, f"The node at {writer} is not ready.", 503)
    code = answer.code if answer.code in _WRITERS_CODES else "fetch_refused"
    text = f"{writer} returned an error: {visible(answer.detail or answer.code)}"
    raise RequestRefusedError(code, text, 503 if code == TRANSFER_BROKEN else 409)


async def _store_terms(at: RequestContext, permit: bytes, node: str) -> None:
    """Put a writer's recipient lists on disk before a step can derive anything from its rows."""
    if not await at.surroundings.sharing.partner_terms.refresh(
        at.service, at.surroundings.home, node, permit
    ):
        raise RequestRefusedError(
            TRANSFER_BROKEN, f"Could not fetch and store the share terms from {member_of(node)}.", 503
        )


async def _from_writer(
    service: CoalitionService,
    writer: str,
    ask: FileRangeRequest,
    on_success: Callable[[str], Awaitable[None]] | None = None,
) -> bytes | ProblemFrame:
    """The range from the first node of a writer that gives it, or else a node's problem.

    Args:
        on_success: called with the name of the node that sent the range.

    Raises:
        Refused: no node of the writer has answered.
    """
    problems: list[ProblemFrame] = []
    failure = RequestError(RequestFailureReason.UNREACHABLE, writer)
    for name in service.connected_nodes_of(writer):
        try:
            answer = await service.ask_for_files(name, encode(ask), SILENT_S)
            problem = split_answer(answer, ask.offset)[0].problem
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
            return answer
        problems.append(problem)
    if problems:
        # Only one node of the writer has the share.
        return min(problems, key=lambda problem: problem.code == NOT_SHARED)
    raise _unreached(writer, failure)


def _unreached(writer: str, failure: RequestError) -> RequestRefusedError:
    match failure.reason:
        case RequestFailureReason.UNREACHABLE | RequestFailureReason.NOT_A_MEMBER:
            return RequestRefusedError(WRITER_OFFLINE, f"The node at {writer} is not connected.", 503)
        case RequestFailureReason.UNSUPPORTED:
            return RequestRefusedError(
                NOT_SHARED, f"{writer} is running a version of Comity that does not support sharing tables."
            )
        case RequestFailureReason.RELAY_UNWILLING:
            return RequestRefusedError(
                "relay_unwilling", f"{share_views.relay_words(writer, member_of(failure.relay))}."
            )
        case RequestFailureReason.TIMEOUT:
            return RequestRefusedError(
                TRANSFER_BROKEN, f"The node at {writer} sent no data for {SILENT_S:g} s.", 503
            )
        case _:
            return RequestRefusedError(
                TRANSFER_BROKEN, f"The connection to {writer} was interrupted ({failure.reason}).", 503
            )
