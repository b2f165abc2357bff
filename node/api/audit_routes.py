"""The API routes that `comity audit` uses to get votes, records, and cosignatures from other members.

`comity audit` reads the node's store directly, and needs these routes only to reach other nodes. It fetches another
member's votes in order to find intents that are missing from the store (docs/spec/peer.md section 3).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Final

import msgspec
import trio
from starlette.responses import Response

from comity.attestation.authority.verification import verify_record
from comity.node.api.context import (
    CoalitionContextParam,
    Unsigned,
    build_json_response,
    create_role_routes,
    parse_record_id,
)
from comity.node.client.audit_client import (
    FETCH_TIMEOUT_S,
    CheckpointResponse,
    FetchRecordsRequest,
    FetchRecordsResponse,
    MissingIntent,
    VoteComparisonResponse,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.protocol.bodies.execution import Intent
from comity.protocol.decision_inputs.record_dependencies import collect_with_dependencies
from comity.protocol.errors import DecodeError, VerificationError
from comity.protocol.exchange.frames import (
    FetchFrame,
    HistoryCursor,
    PeerRequest,
    PeerResponse,
    RecordsFrame,
    VoteHistoryFrame,
    VoteHistoryRequestFrame,
    decode_response,
    encode_frame,
)
from comity.protocol.limits import FETCH_IDS_MAX, INT_MAX
from comity.protocol.serialization.envelope import decode_record

routes = create_role_routes("reader")
PageCursor = Annotated[str, msgspec.Meta(pattern=r"^(?:[0-9]{1,15}-(?:[0-9a-f]{64})?)?\Z")]
FETCH_BATCH_SIZE = 128
"""The number of records whose dependencies are resolved in one batch. Other work has to wait during each batch."""
IN_TRANSIT_S: Final = 10
"""A partner's intent that is more recent than this may still be in transit, so it is not reported as missing."""
LISTED_ASSETS_MAX: Final = 5


@routes.get("/members/{member}/votes", VoteComparisonResponse)
async def list_missing_intents(
    at: CoalitionContextParam,
    member: str,
    since: Unsigned = 0,
    before: Unsigned = INT_MAX,
    place: PageCursor = "",
) -> Response:
    """List the intents that another member voted on but that are missing from this node."""
    until, _, last = place.partition("-")
    vote_range = HistoryCursor(int(until) if until else before, since, bytes.fromhex(last) or None)
    return build_json_response(await _find_missing_intents(at.service, member, vote_range))


@routes.post("/fetches", FetchRecordsResponse)
async def fetch_records(at: CoalitionContextParam, body: FetchRecordsRequest) -> Response:
    """Fetch records and their dependencies from other members."""
    ids = [parse_record_id(text) for text in body.ids]
    missing = 0
    deadline = trio.current_time() + FETCH_TIMEOUT_S
    for first in range(0, len(ids), FETCH_BATCH_SIZE):
        batch = ids[first : first + FETCH_BATCH_SIZE]
        remaining_s = max(0.0, deadline - trio.current_time())
        missing += len(
            await at.service.fetch_missing_records(
                partial(_find_missing_records, at.core, batch), remaining_s
            )
        )
    return build_json_response({"missing": missing})


@routes.post("/checkpoints", CheckpointResponse)
async def refresh_checkpoint(at: CoalitionContextParam) -> Response:
    """Sign a checkpoint if the node's log has grown, and ask all witnesses to cosign the latest one."""
    witness_results = await at.dependencies.witnessing.refresh_cosignatures()
    problems = {name: problem for name, problem in witness_results.items() if problem}
    return build_json_response({"cosigned": sorted(witness_results.keys() - problems), "problems": problems})


def _find_missing_records(core: CoalitionCore, ids: list[bytes]) -> tuple[bytes, ...]:
    return collect_with_dependencies(ids, core.record_set.get)[1]


async def _find_missing_intents(
    service: CoalitionService, member: str, vote_range: HistoryCursor
) -> VoteComparisonResponse:
    """Find intents that are missing from this node, by requesting one page of another member's votes.

    An intent that the member voted on is reported as missing only if the member also provides the intent's record,
    signed by the intent's author. Nothing that the member sends is stored.
    """
    core = service.core
    frame = await _send_member_request(service, member, VoteHistoryRequestFrame(vote_range))
    if not isinstance(frame, VoteHistoryFrame):
        problem = "its node runs a version of Comity that cannot list its votes"
        if frame is None:
            problem = "its node did not respond"
        return {"votes": 0, "missing": [], "next": "", "problem": problem}
    unknown_ids = set(frame.intents) - await service.call(core.store.find_existing_ids, frame.intents)
    missing: list[MissingIntent] = []
    while unknown_ids:
        response = await _send_member_request(
            service, member, FetchFrame(tuple(sorted(unknown_ids)[:FETCH_IDS_MAX]))
        )
        records = response.records if isinstance(response, RecordsFrame) else ()
        count = len(unknown_ids)
        missing += await service.call(_verify_missing_intents, core, records, unknown_ids)
        if len(unknown_ids) == count:
            break
    more = frame.more
    has_next_page = more is not None and (more.at, more.before or b"") < (
        vote_range.at,
        vote_range.before or b"",
    )
    return {
        "votes": len(frame.intents),
        "missing": missing,
        "next": f"{more.at}-{(more.before or b'').hex()}" if more is not None and has_next_page else "",
        "problem": "it listed intents but did not provide their records" if unknown_ids else "",
    }


async def _send_member_request(
    service: CoalitionService, member: str, request: PeerRequest
) -> PeerResponse | None:
    try:
        return decode_response(await service.request_from_member(member, encode_frame(request)))
    except DecodeError:
        return None


def _verify_missing_intents(
    core: CoalitionCore, encoded_records: Sequence[bytes], unknown_ids: set[bytes]
) -> list[MissingIntent]:
    """Verify the intent records that a member sent, and return a summary of each one that is missing from this node.

    `unknown_ids` is the set of intent IDs that this node was looking for. Each verified intent's ID is removed from it
    in place.
    """
    missing: list[MissingIntent] = []
    for data in encoded_records:
        try:
            record = verify_record(decode_record(data), core.record_set.directory)
        except (DecodeError, VerificationError):
            continue
        header = record.header
        body = record.body
        if record.id not in unknown_ids or not isinstance(body, Intent) or header.coalition != core.coalition:
            continue
        unknown_ids.remove(record.id)
        if header.member == core.identity.member or header.at < core.clock.now() - IN_TRANSIT_S:
            assets = [group.asset for group in body.classes[:LISTED_ASSETS_MAX]]
            summary = {"intent": record.id.hex(), "member": header.member, "purpose": body.purpose}
            missing.append({**summary, "at": header.at, "assets": assets})  # type: ignore[typeddict-item]
    return missing
