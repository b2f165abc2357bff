"""The request context and helpers that all API routes share.

This module selects a request's node and coalition, checks roles, detects retries, fetches lineage, and builds JSON
responses.

One process can run several nodes, and those nodes share a single set of routes. A route therefore has to look up which
node each request is for.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Annotated, Final, Literal, TypeAlias
from urllib.parse import unquote

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from comity.node.agents.runners import RunnerManager
from comity.node.agents.unreadable_tables import UnreadableTables
from comity.node.api.leases import LeaseQueue
from comity.node.api.operations import FromRequest, OperationGroup
from comity.node.api.request_coalition import select_core_by_name, select_core_by_subject
from comity.node.api.scope_targets import AssetAccess
from comity.node.api.share_service import ShareService
from comity.node.api.unavailable_coalitions import require_coalitions_available
from comity.node.api.unpublished_rules import ProjectPolicyChecker
from comity.node.api.worker_scope import require_within_token_scope
from comity.node.api.workload_scope import require_launcher_path, require_workload_access
from comity.node.client.coalition_choice import COALITION_HEADER
from comity.node.client.node_client import REPEATS_HEADER
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.coalition.invitations import InvitationServer
from comity.node.core.core import CoalitionCore
from comity.node.core.peers import PeerConnection
from comity.node.core.service import CoalitionService
from comity.node.core.witnessing import WitnessTask
from comity.node.derived_state import record_lookup
from comity.node.intents.runs.audit_mode_counting import AuditModeCounter
from comity.node.intents.runs.launches import RefusalBackoff
from comity.node.node_dir.config import Config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_tokens import WorkerToken
from comity.node.pooling.site import Site
from comity.node.telemetry.metrics_at_scrape import MetricsExporter
from comity.node.views import lineage as ancestry
from comity.node.views.transfers import TransferLister
from comity.protocol.bodies.workloads import Workload
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.identifiers import DIGEST_BYTES

RecordId: TypeAlias = Annotated[
    str, msgspec.Meta(extra_json_schema={"pattern": f"^[0-9A-Fa-f]{{{2 * DIGEST_BYTES}}}$"})
]
"""A record ID in hex. The pattern is used only in the OpenAPI document. `parse_record_id` does the validation, because
its error message is more helpful.
"""
Unsigned: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=INT_MAX)]
Tier: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=3)]
RouteRole: TypeAlias = Literal["agent", "bridge", "reader", "operator"]
WebUiRole: TypeAlias = Literal["operator", "reader"]

SIGN_IN_LINK_LIFETIME_S: Final = 120.0
"""How long a sign-in link for the web UI is valid."""
FETCH_TIMEOUT_S: Final = 20.0
"""How long a bundle or lineage request may wait for records from other members."""
RETRY_AGE_S_MAX: Final = 86_400.0
"""The upper bound for the age of a retried request. Pipeline integrations retry a request for at most an hour."""
ALLOWED_TOKEN_ROLES: Final[Mapping[RouteRole, tuple[str, ...]]] = {
    "agent": ("agent", "bridge"),
    "bridge": ("bridge",),
    "reader": ("reader", "operator"),
    "operator": ("operator",),
}
"""Maps each route's role to the token roles that may use the route. An operator may also use the read-only routes."""


@dataclass(frozen=True, slots=True)
class ApiDependencies:
    """Everything that the API routes need in addition to the coalition's `CoalitionService`.

    Attributes:
        get_node_addresses: Returns the known addresses of each node, by node name.
        get_listen_addresses: Returns the addresses on which this node listens for peers.
        get_peer_connections: Returns whether each node is connected and since when, by node name.
        metrics_collector: The source of the node's metrics.
        create_web_ui_link: Creates a single-use link that signs one browser in to the web UI.
        coalition_contexts: The request context for each of the node's coalitions, by coalition ID.
        open_joined_coalitions: Opens any coalitions that were joined while the node was running.
        runners: The subprocesses that run agents' queries.
        witnessing: The task that gets the coalition's log cosigned.
        site: The component that responds to pooled queries.
        sharing: The service that stores the files of shared assets.
        leases: The leases that dbt steps hold or wait for.
        unreadable_tables: The tables that agents are known to be unable to read.
    """

    config: Config
    tokens: Mapping[str, bytes]
    get_node_addresses: Callable[[], dict[str, tuple[str, ...]]]
    get_listen_addresses: Callable[[], tuple[str, ...]]
    get_peer_connections: Callable[[], Mapping[str, PeerConnection]]
    metrics_collector: MetricsExporter
    create_web_ui_link: Callable[[WebUiRole], str]
    home: NodeDirectory
    coalition_contexts: Mapping[bytes, RequestContext]
    open_joined_coalitions: Callable[[], Awaitable[None]]
    runners: RunnerManager
    witnessing: WitnessTask
    invitations: InvitationServer
    site: Site
    sharing: ShareService
    leases: LeaseQueue
    unreadable_tables: UnreadableTables


@dataclass(frozen=True, slots=True)
class RequestContext:
    """The context in which an API request is handled: the node, one of its coalitions, and details about the caller.

    Attributes:
        refused_repeats: Automatically started steps that were recently refused, cached to delay submitting them again.
        audit_mode_counter: Records how steps in audit mode would have been decided.
        transfers: Lists the versions that left the organization, and caches what it has read.
        worker: The calling worker's token, or `None` if the caller is a local program and not a worker.
        workload: What the node verified about the caller, if it is a trusted workload and not merely its launcher.
        retry_age_s: How many seconds ago a retried request was first sent, or `None` if this is the first attempt.
    """

    service: CoalitionService
    dependencies: ApiDependencies
    refused_repeats: RefusalBackoff = field(default_factory=RefusalBackoff)
    audit_mode_counter: AuditModeCounter = field(default_factory=AuditModeCounter)
    project_rules: ProjectPolicyChecker = field(default_factory=ProjectPolicyChecker)
    transfers: TransferLister = field(default_factory=TransferLister)
    worker: WorkerToken | None = None
    workload: Workload | None = None
    retry_age_s: float | None = None

    @property
    def workload_name(self) -> str:
        """The name of the trusted workload that the caller is or launches, or an empty string for other callers."""
        return self.worker.name if self.worker is not None and self.worker.trust is not None else ""

    @property
    def core(self) -> CoalitionCore:
        """The `CoalitionCore`, which votes and stores records for this request's coalition.

        Use it only on the node's worker thread, by passing a function to `call_and_respond` or `service.call`.
        """
        return self.service.core

    async def authorize_request(self, target: object) -> None:
        """Refuse an API request that the caller may not make, or that needs an unavailable coalition.

        `target` is the request body, or the ID from the request's path.

        Raises:
            `RequestRefusedError`: with the code `outside_of_token` if the worker's token doesn't cover the request, or
                `governance_missing` if a coalition is unavailable.
        """
        await self.service.call(self.require_authorized, target)

    async def authorize_assets(self, *assets: str) -> None:
        """Refuse an API request unless the caller may access all of `assets`.

        Without assets, this checks only that a calling workload still has valid credentials.
        """
        await self.authorize_request(AssetAccess(assets))

    def is_asset_in_scope(self, asset: str, environment: str = "") -> bool:
        """Check whether the caller may access an asset, by default in its own environment, on the worker thread."""
        return self.is_in_scope(AssetAccess([asset], environment))

    def require_authorized(self, target: object) -> None:
        """Make the checks of `authorize_request` in a call that is already on the worker thread."""
        if self.core.coalitions.unavailable:
            require_coalitions_available(self.core, target)
        self._require_in_scope(target)

    def is_in_scope(self, target: object) -> bool:
        """Check whether the caller may access a request's assets and intents. Call this on the worker thread."""
        try:
            self._require_in_scope(target)
        except RequestRefusedError:
            return False
        return True

    def _require_in_scope(self, target: object) -> None:
        if self.worker is not None:
            for core in self.core.coalitions:
                require_within_token_scope(core, self.worker, target)
        require_workload_access(self.core, self.workload_name, target)

    def with_core(self, core: CoalitionCore) -> RequestContext:
        """Return this request's context, switched to the coalition of the given `CoalitionCore`.

        Raises:
            `RequestRefusedError`: with the code `starting` if the node is still loading that coalition.
        """
        if core is self.core:
            return self
        context = self.dependencies.coalition_contexts.get(core.coalition)
        if context is None:
            raise RequestRefusedError(
                "starting", f"The node is still loading the coalition {core.name}.", 503
            )
        return replace(context, worker=self.worker, workload=self.workload, retry_age_s=self.retry_age_s)

    async def select_coalition_by_name(self, coalition: str) -> RequestContext:
        """Return this request's context for the coalition with the given name or ID.

        Raises:
            `RequestRefusedError`: if the coalition is unknown, ambiguous, or unavailable (see `select_core_by_name`).
        """
        await self.dependencies.open_joined_coalitions()
        return self.with_core(await self.service.call(select_core_by_name, self.core, coalition))

    async def select_coalition_by_subject(self, subject: str = "") -> RequestContext:
        """Return this request's context, switched to the coalition that contains a given record, asset, or run.

        Raises:
            `RequestRefusedError`: if no single coalition can be chosen (see `select_core_by_subject`).
        """
        if not self.core.coalitions.has_multiple:
            return self
        return self.with_core(await self.service.call(select_core_by_subject, self.core, subject))

    async def select_request_coalition(self, request: Request, subject: str = "") -> RequestContext:
        """Return this request's context, switched to the coalition that the request's HTTP header specifies.

        Without that header, use the coalition that contains the record, asset, or run given as `subject`.
        """
        coalition_name = request.headers.get(COALITION_HEADER)
        return await (
            self.select_coalition_by_name(unquote(coalition_name))
            if coalition_name
            else self.select_coalition_by_subject(subject)
        )

    def compute_first_sent_time(self) -> int | None:
        """Return the earliest time at which a retried request may already have been handled.

        Return `None` if the request is not a retry.
        """
        return None if self.retry_age_s is None else int(self.core.clock.now() - self.retry_age_s) - 1

    async def call_and_respond[**P](
        self, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs
    ) -> Response:
        """Call `function` on the worker thread, and return its result as a JSON response."""
        return build_json_response(await self.service.call(function, *args, **kwargs))

    async def fetch_record_if_missing(self, record_id: bytes) -> bytes:
        """Fetch a record from the connected members if this node lacks it, and return `record_id` unchanged."""
        store = self.core.store
        await self.service.fetch_missing_records(
            lambda: () if store.find_existing_ids([record_id]) else (record_id,), FETCH_TIMEOUT_S
        )
        return record_id


async def run_generator_incrementally[T](service: CoalitionService, generator: Iterator[T | None]) -> T:
    """Advance a generator on the worker thread until it yields a value other than `None`, and return that value.

    The generator yields `None` between batches of reading, which lets other work use the thread.
    """
    result: T | None = None
    while result is None:
        result = await service.call(partial(next, generator))
    return result


async def fetch_lineage(service: CoalitionService, name: str, partition: str | None = None) -> bytes:
    """Resolve `name` to a record, fetch its missing ancestors from connected members, and return the record's ID."""
    core = service.core
    target = await service.call(record_lookup.resolve_record_id, core, name, partition)
    generator = ancestry.prefetch_dependencies(core, target)
    while await service.call(partial(next, generator, "end")) is None:
        pass
    await service.fetch_missing_records(
        partial(ancestry.find_missing_ancestors, core, target), FETCH_TIMEOUT_S
    )
    return target


async def _build_node_context(request: Request) -> RequestContext:
    context: RequestContext = request.app.state.desk
    worker = request.scope["state"].get("worker")
    retry_header = request.headers.get(REPEATS_HEADER)
    if worker is None and retry_header is None:
        return context
    return replace(
        context,
        worker=worker,
        workload=request.scope["state"].get("workload"),
        retry_age_s=None if retry_header is None else _parse_retry_age_header(retry_header),
    )


def _parse_retry_age_header(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0.0 <= value <= RETRY_AGE_S_MAX:
        raise RequestRefusedError(
            "form_invalid",
            f"The HTTP header {REPEATS_HEADER} must be between 0 and {RETRY_AGE_S_MAX:g} seconds.",
            422,
        )
    return value


async def _build_coalition_context(request: Request) -> RequestContext:
    subject = next(iter(request.path_params.values()), "")
    return await (await _build_node_context(request)).select_request_coalition(request, subject)


NodeContextParam: TypeAlias = Annotated[RequestContext, FromRequest(_build_node_context)]
"""The type of a route parameter that receives the context for the whole node, which is the first coalition's context.
"""
CoalitionContextParam: TypeAlias = Annotated[RequestContext, FromRequest(_build_coalition_context)]
"""The type of a route parameter that receives the context for one coalition: the one in the request's header, or the
one that has the object in the request's path.
"""


def create_role_routes(route_role: RouteRole, prefix: str = "/v1") -> OperationGroup:
    """Create a group of routes for one API role. Tokens that lack the role are refused with `role_forbidden`."""
    roles = ALLOWED_TOKEN_ROLES[route_role]

    def require_allowed_role(request: Request) -> None:
        role = request.scope["state"]["role"]
        if role == "launcher":
            require_launcher_path(request.scope["path"])
        elif role not in roles:
            raise RequestRefusedError(
                "role_forbidden",
                f"This endpoint requires the {' or '.join(roles)} role, but your token has the {role} role.",
                403,
            )

    return OperationGroup(prefix, require_allowed_role, route_role)


def build_json_response(value: object) -> Response:
    return Response(msgspec.json.encode(value), media_type="application/json")


def parse_record_id(text: str) -> bytes:
    """Parse a hex record ID from a path or request body, or refuse the request with `form_invalid`."""
    return parse_hex_id(text, "id")
