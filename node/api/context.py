"""Shared by all routes: a request's node and coalition, allowed roles, repeats, fetching lineage, JSON answers.

A process makes the routes once, however many nodes it runs. Each request brings its own node.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Annotated, Final, Literal, ParamSpec, TypeAlias, TypeVar
from urllib.parse import unquote

import msgspec
from starlette.requests import Request
from starlette.responses import Response

from comity.node.agents.runners import RunnerManager
from comity.node.api.operations import FromRequest, OperationGroup
from comity.node.api.request_coalition import select_core_by_name, select_core_by_subject
from comity.node.api.share_service import ShareService
from comity.node.api.unavailable_coalitions import require_coalitions_available
from comity.node.api.unpublished_rules import ProjectPolicyChecker
from comity.node.api.worker_scope import require_within_token_scope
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
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.identifiers import DIGEST_BYTES

T = TypeVar("T")
P = ParamSpec("P")
RecordId: TypeAlias = Annotated[
    str, msgspec.Meta(extra_json_schema={"pattern": f"^[0-9A-Fa-f]{{{2 * DIGEST_BYTES}}}$"})
]
"""The pattern is only for the OpenAPI document. `parse_record_id` checks ids, because its message says more."""
Unsigned: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=INT_MAX)]
Tier: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=3)]
RouteRole: TypeAlias = Literal["agent", "bridge", "reader", "operator"]
WebUiRole: TypeAlias = Literal["operator", "reader"]

SIGN_IN_LINK_LIFETIME_S: Final = 120.0
"""How long a link to the web page works."""
FETCH_TIMEOUT_S: Final = 20.0
"""How long a bundle or a lineage may wait for records of other members."""
RETRY_AGE_S_MAX: Final = 86_400.0
"""The bridge repeats a request for an hour at most."""
ALLOWED_TOKEN_ROLES: Final[Mapping[RouteRole, tuple[str, ...]]] = {
    "agent": ("agent", "bridge"),
    "bridge": ("bridge",),
    "reader": ("reader", "operator"),
    "operator": ("operator",),
}
"""By role of a route: the roles of the tokens that may use it. An operator may also look."""


@dataclass(frozen=True, slots=True)
class ApiDependencies:
    """Everything that the API needs beside the service.

    Attributes:
        addresses: node name to its known addresses.
        listens: the addresses on which this node listens for peers.
        seen: node name to whether it is connected, and since when.
        facts: the metrics.
        page_link: makes a link that lets one browser into the web page, once.
        desks: the context of each coalition of the node, by its id.
        open_joined: opens coalitions that the home has joined while the node runs.
        runners: run the queries of agents.
        witnessing: has the log of the coalition cosigned.
        site: answers the questions of pooled queries.
        sharing: keeps the files of shared assets.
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


@dataclass(frozen=True, slots=True)
class RequestContext:
    """The node that a request is for, in one of its coalitions.

    Attributes:
        repeats: recently refused work that nobody started by hand.
        observer: notes how steps under observation would have been decided.
        worker: the token of the worker that asks; None for programs beside the node.
        repeats_s: how many seconds ago the request was sent first; None if it is sent for the first time.
    """

    service: CoalitionService
    dependencies: ApiDependencies
    refused_repeats: RefusalBackoff = field(default_factory=RefusalBackoff)
    audit_mode_counter: AuditModeCounter = field(default_factory=AuditModeCounter)
    project_rules: ProjectPolicyChecker = field(default_factory=ProjectPolicyChecker)
    worker: WorkerToken | None = None
    retry_age_s: float | None = None

    @property
    def core(self) -> CoalitionCore:
        """The core. Only use it in the worker's thread, through `answer` or the service."""
        return self.service.core

    async def authorize_request(self, target: object) -> None:
        """Hold a worker to the bounds of its token. `asked` is the form of the request, or what a path names.

        Raises:
            Refused: `outside_of_token`; `governance_missing`: the request needs a coalition that is out.
        """
        if self.core.coalitions.unavailable:
            await self.service.call(require_coalitions_available, self.core, target)
        if self.worker is not None:
            for core in self.core.coalitions:
                await self.service.call(require_within_token_scope, core, self.worker, target)

    def with_core(self, core: CoalitionCore) -> RequestContext:
        """The same request, in another coalition. Refused with `starting` while the node opens that coalition."""
        if core is self.core:
            return self
        context = self.dependencies.coalition_contexts.get(core.coalition)
        if context is None:
            raise RequestRefusedError(
                "starting", f"The node is still loading the coalition {core.name}.", 503
            )
        return replace(context, worker=self.worker, retry_age_s=self.retry_age_s)

    async def select_coalition_by_name(self, coalition: str) -> RequestContext:
        """The same request, in the coalition with a name or an id. Raises as `select_core_by_name`."""
        await self.dependencies.open_joined_coalitions()
        return self.with_core(await self.service.call(select_core_by_name, self.core, coalition))

    async def select_coalition_by_subject(self, subject: str = "") -> RequestContext:
        """The same request, in the coalition that knows a record, an asset or a run. Raises as `select_core_by_subject`."""
        if not self.core.coalitions.has_multiple:
            return self
        return self.with_core(await self.service.call(select_core_by_subject, self.core, subject))

    async def select_request_coalition(self, request: Request, subject: str = "") -> RequestContext:
        """The same request, in the coalition that it names, or else as `about` finds it."""
        coalition_name = request.headers.get(COALITION_HEADER)
        return await (
            self.select_coalition_by_name(unquote(coalition_name))
            if coalition_name
            else self.select_coalition_by_subject(subject)
        )

    def compute_first_sent_time(self) -> int | None:
        """The time since which the same request may have been answered before; None if it is no repetition."""
        return None if self.retry_age_s is None else int(self.core.clock.now() - self.retry_age_s) - 1

    async def call_and_respond(
        self, function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs
    ) -> Response:
        """Call a function of the core in the worker's thread, and answer with its result."""
        return build_json_response(await self.service.call(function, *args, **kwargs))

    async def fetch_record_if_missing(self, record_id: bytes) -> bytes:
        """The same id. If the record is missing here, it is fetched from members that are online."""
        store = self.core.store
        await self.service.fetch_missing_records(
            lambda: () if store.find_existing_ids([record_id]) else (record_id,), FETCH_TIMEOUT_S
        )
        return record_id


async def run_generator_incrementally(service: CoalitionService, generator: Iterator[T | None]) -> T:
    """The answer of a generator of the core that yields None while it reads, so that other work gets its turn."""
    result: T | None = None
    while result is None:
        result = await service.call(partial(next, generator))
    return result


async def fetch_lineage(service: CoalitionService, name: str, partition: str | None = None) -> bytes:
    """The record that a name stands for. Its dependencies are fetched from members that are online."""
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
    worker, retry_header = request.scope["state"].get("worker"), request.headers.get(REPEATS_HEADER)
    if worker is None and retry_header is None:
        return context
    return replace(
        context,
        worker=worker,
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
"""The parameter by which a route gets the whole node. The context is that of the first coalition."""
CoalitionContextParam: TypeAlias = Annotated[RequestContext, FromRequest(_build_coalition_context)]
"""The parameter by which a route gets the coalition that the request names, or that knows what its path names."""


def create_role_routes(route_role: RouteRole, prefix: str = "/v1") -> OperationGroup:
    """Operations for a role. Another role is refused with `role_forbidden`."""
    roles = ALLOWED_TOKEN_ROLES[route_role]

    def require_allowed_role(request: Request) -> None:
        role = request.scope["state"]["role"]
        if role not in roles:
            raise RequestRefusedError(
                "role_forbidden",
                f"This endpoint requires the {' or '.join(roles)} role, but your token has the {role} role.",
                403,
            )

    return OperationGroup(prefix, require_allowed_role, route_role)


def build_json_response(value: object) -> Response:
    return Response(msgspec.json.encode(value), media_type="application/json")


def parse_record_id(text: str) -> bytes:
    """The record id in a path or a form. Other text is refused with `form_invalid`."""
    return parse_hex_id(text, "id")
