"""The API routes with which a dbt step or an export requests, renews, and releases its lease."""

from __future__ import annotations

from collections.abc import Iterable

from starlette.responses import Response

from comity.node.api.context import NodeContextParam, RequestContext, create_role_routes
from comity.node.api.delivery_routes import find_authorized_version
from comity.node.api.leases import Lease
from comity.node.client.lease_schemas import LeaseConflict, LeaseEndRequest, LeaseRequest, LeaseResponse
from comity.node.client.step_schemas import InputSpec, OutputSpec, StepRequest
from comity.node.client.stored_data_schemas import PartitionName
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.recipients import get_feed_asset, list_recipients
from comity.node.derived_state.table_digests import may_get_table_digest
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import RUN_ID_CHARS_MAX, is_covered_by_audit_mode, is_governed
from comity.node.intents.execution.delivery_observations import require_route
from comity.node.messages.escaping import escape_inline
from comity.protocol.serialization.identifiers import PRODUCTION, sha256

routes = create_role_routes("bridge")


@routes.post("/leases", LeaseResponse)
async def request_lease(at: NodeContextParam, body: LeaseRequest) -> Response:
    """Request or renew a step's lease on its assets, or an export's lease on its destination or recipient."""
    return await at.call_and_respond(_update_lease, at, body)


@routes.post("/leases/ended", LeaseEndRequest)
async def release_lease(at: NodeContextParam, body: LeaseEndRequest) -> Response:
    """Release one of the caller's leases, or stop waiting for it."""

    def release() -> LeaseEndRequest:
        at.dependencies.leases.remove(_build_key(at, body.id))
        return body

    return await at.call_and_respond(release)


def _get_caller(at: RequestContext) -> str:
    return at.worker.name if at.worker is not None else ""


def _build_key(at: RequestContext, lease_id: str) -> str:
    return f"{_get_caller(at)}/{lease_id}"


def _update_lease(at: RequestContext, request: LeaseRequest) -> LeaseResponse:
    queue = at.dependencies.leases
    key = _build_key(at, request.id)
    lease = queue.renew(key)
    if lease is None:
        if request.is_renewal:
            return LeaseResponse("lost")
        if request.version:
            lease = _build_destination_lease(at, request)
        elif request.recipient:
            lease = _build_recipient_lease(at, request)
        else:
            lease = _build_lease(at, request)
        if lease is None:
            return LeaseResponse("unneeded")
        queue.add(key, lease)
    blocker = queue.grant_or_find_blocker(lease)
    if blocker is None:
        return LeaseResponse("held")
    if lease.destination and lease.caller not in ("", blocker.caller):
        # A worker must not learn which other jobs write to a destination.
        return LeaseResponse("waiting", LeaseConflict("", "", blocker.is_held, []))
    assets = [format_local_asset_name(at.core, asset) for asset in lease.list_conflicts(blocker)]
    return LeaseResponse("waiting", LeaseConflict(blocker.run, blocker.step, blocker.is_held, assets))


def _build_lease(at: RequestContext, request: LeaseRequest) -> Lease | None:
    """Check a request as if it were the step's own, and return its lease, or `None` if no policy is enforced for it."""
    step = StepRequest(
        orchestrator="",
        run=request.run,
        step=request.step,
        job="",
        code="",
        outputs=[OutputSpec(asset) for asset in {name.asset for name in request.outputs}],
        inputs=[InputSpec(asset) for asset in {name.asset for name in request.inputs}],
        credential=request.credential,
        ticket=request.ticket,
    )
    at.require_authorized(step)
    cores = at.core.coalitions.list_active_cores()
    if not any(not is_covered_by_audit_mode(core, step) and is_governed(core, step) for core in cores):
        return None
    realm = predict_environment(at.core, request.credential, request.ticket)
    inputs = _group_partitions(at, request.inputs)
    # A worker can delay only the jobs that write the assets and the environment that its token covers.
    outside = [asset for asset in inputs if not at.is_asset_in_scope(asset, realm)]
    unreserved = {asset: inputs.pop(asset) for asset in outside}
    outputs = _group_partitions(at, request.outputs)
    for asset, partitions in outputs.items():
        # A table's digest describes all of its partitions, so they can't be built at the same time.
        if "" not in partitions and may_get_table_digest(at.core, asset, realm):
            partitions.add("")
    return Lease(
        caller=_get_caller(at),
        realm=realm,
        run=escape_inline(request.run[:RUN_ID_CHARS_MAX]),
        step=escape_inline(request.step[:RUN_ID_CHARS_MAX]),
        outputs=outputs,
        inputs=inputs,
        # Without a permit, a worker can't read those inputs at all.
        unreserved=unreserved if request.outputs else {},
        is_revocable=request.is_revocable,
    )


def _build_destination_lease(at: RequestContext, request: LeaseRequest) -> Lease:
    """Return a lease on the destination in a version's intent. A worker can't lease any other destination."""
    core, version = find_authorized_version(at, request.version)
    return Lease(
        caller=_get_caller(at),
        realm=version.header.realm,
        run=escape_inline(request.run[:RUN_ID_CHARS_MAX]),
        step=escape_inline(request.step[:RUN_ID_CHARS_MAX]),
        outputs={},
        inputs={},
        destination=sha256(require_route(core, version).destination.encode()).hex(),
        version=version.id.hex(),
        is_revocable=True,
    )


def _build_recipient_lease(at: RequestContext, request: LeaseRequest) -> Lease | None:
    """Return a lease on a recipient's deliveries, or `None` if the caller may send none of its files."""
    entries = (each.entry for each in list_recipients(at.core) if each.entry.key == request.recipient)
    assets = (get_feed_asset(at.core, feed) for entry in entries for feed in entry.files)
    if not any(at.is_asset_in_scope(asset, PRODUCTION) for asset in assets):
        return None
    return Lease(
        caller=_get_caller(at),
        realm=PRODUCTION,
        run=escape_inline(request.run[:RUN_ID_CHARS_MAX]),
        step=escape_inline(request.step[:RUN_ID_CHARS_MAX]),
        outputs={},
        inputs={},
        destination=f"recipient {request.recipient}",
        is_revocable=True,
    )


def _group_partitions(at: RequestContext, names: Iterable[PartitionName]) -> dict[str, set[str]]:
    partitions = dict[str, set[str]]()
    for name in names:
        partitions.setdefault(resolve_asset_id(at.core, name.asset), set()).add(name.partition)
    return partitions
