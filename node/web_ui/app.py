"""The web UI's routes, its static files, and the server that browsers connect to.

The routes display the node's state, and accept records that a person has signed with their own key. The only thing that
a logged-in browser can make the node sign is an audit report. Logging in grants no authority over decisions, whatever
the session's role.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final, TypeAlias

import msgspec
import structlog
import trio
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from comity.node.agents.runners import RunnerManager
from comity.node.api.app import build_starlette_app
from comity.node.api.context import (
    WebUiRole,
    build_json_response,
    fetch_lineage,
    parse_record_id,
    run_generator_incrementally,
)
from comity.node.api.http_server import open_port, serve
from comity.node.api.operations import OperationGroup
from comity.node.api.request_coalition import find_cores_with_subject
from comity.node.client.coalition_choice import COALITION_HEADER
from comity.node.client.problems import RequestRefusedError
from comity.node.core.agent_sql import fetch_statement_field
from comity.node.core.peers import PeerConnection
from comity.node.core.service import CoalitionService
from comity.node.derived_state.approvers import list_approvals_by_key, list_credential_summaries
from comity.node.intents.submitted_records import submit_record
from comity.node.node_dir.address import is_network_address
from comity.node.node_dir.oidc_client import REDIRECT_PATH, OidcProvider
from comity.node.notify.change_polling import ChangeWatcher
from comity.node.pooling.site import Site
from comity.node.store.rows import DAY_S
from comity.node.views import agents as agent_views
from comity.node.views import node_state as views
from comity.node.views.uses import Period
from comity.node.web_ui import views as page_views
from comity.node.web_ui.access import LOGIN_PATH, WebUiAccessMiddleware, WebUiOrigin
from comity.node.web_ui.ancestors import build_lineage_view
from comity.node.web_ui.asset_uses import build_uses_view
from comity.node.web_ui.column_path import build_column_view
from comity.node.web_ui.daily_decisions import DailyDecisionCounter
from comity.node.web_ui.events import EventStream
from comity.node.web_ui.export_columns import build_column_rows
from comity.node.web_ui.login_flow import OidcLoginFlow
from comity.node.web_ui.overview import PERIODS, OverviewBuilder
from comity.node.web_ui.pooled_queries import build_pooled_query_routes
from comity.node.web_ui.recipient_page import build_recipient_view
from comity.node.web_ui.reports import ReportGenerator
from comity.node.web_ui.results import build_result_routes
from comity.node.web_ui.sessions import Session, SessionStore
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.envelope import SignedRecord, decode_record

CONNECTIONS_MAX: Final = 128
"""Maximum number of open connections. Each browser keeps up to six: one for the event stream and the rest for requests.
"""
FETCH_S: Final = 10.0
"""How long a request may wait to fetch a record from another member."""
ACCEPTED_RECORD_KINDS: Final = frozenset({"launch_ticket", "observation", "revocation"})
"""The kinds of records that the web UI can submit: an approval, its withdrawal, and the launch ticket for a held run.
All other kinds are submitted by commands.
"""
_STATIC_FOLDER: Final = Path(__file__).parent / "static"
_MEDIA_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}

PublicKeyText: TypeAlias = Annotated[str, msgspec.Meta(max_length=64)]
Name: TypeAlias = Annotated[str, msgspec.Meta(max_length=1_024)]
Days: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=36_500)]

log = structlog.get_logger("comity.node.page")


@dataclass(frozen=True, slots=True)
class LinkLoginRequest:
    code: str


@dataclass(frozen=True, slots=True)
class FinishLoginRequest:
    """The login ticket that the browser stored, and the state and code that the login provider returned."""

    ticket: str
    state: str
    code: str


@dataclass(frozen=True, slots=True)
class SubmitSignedRecordRequest:
    """A request to submit a base64-encoded record that a person signed in the browser."""

    record: str


@dataclass(frozen=True, slots=True)
class WebUiCoalition:
    """The services that the web UI uses to display one of a node's coalitions."""

    service: CoalitionService
    watch: ChangeWatcher
    get_listen_addresses: Callable[[], tuple[str, ...]]
    get_peer_connections: Callable[[], Mapping[str, PeerConnection]]
    runners: RunnerManager
    site: Site
    days: DailyDecisionCounter = field(default_factory=DailyDecisionCounter)


@dataclass
class WebUi:
    """A node's web UI, which shows one coalition at a time.

    Attributes:
        coalitions: The coalitions by hex ID. The node adds to this when it joins a coalition.
        public: The origin at which a proxy serves the web UI, or an empty string if it is reachable only from this
            machine.
        provider: The organization's OpenID Connect provider, or `None` if users can log in only with links.
        reports: The audit report generator, or `None` if the web UI doesn't offer reports.
        address: The web UI's URL while it is being served, and otherwise an empty string.
    """

    coalitions: Mapping[str, WebUiCoalition]
    count: Callable[[str, int], None]
    public: str = ""
    sessions: SessionStore = field(default_factory=lambda: SessionStore(trio.current_time))
    provider: OidcProvider | None = None
    reports: ReportGenerator | None = None
    address: str = ""
    _logins: OidcLoginFlow | None = None
    _overview: OverviewBuilder = field(default_factory=OverviewBuilder)
    _applications: dict[str, Starlette] = field(default_factory=dict[str, Starlette])

    def create_login_link(self, role: WebUiRole) -> str:
        """Create a single-use link that logs in one browser.

        Raises:
            `RequestRefusedError`: `page_off`.
        """
        if not self.address:
            raise RequestRefusedError(
                "page_off",
                "The web UI is not enabled on this node.",
                409,
                'Set listen = "127.0.0.1:8410" under [page] in node.toml and restart the node.',
            )
        return f"{self.address}#code={self.sessions.create_login_code(role)}"

    async def serve(self, listen_address: str, *, task_status: trio.TaskStatus[tuple[str, int]]) -> None:
        """Serve the web UI until canceled, reporting the bound address as soon as it is listening.

        Raises:
            `ConfigError`: if the port is in use.
        """
        with open_port(listen_address, "page.listen") as listener:
            bound: tuple[str, int] = listener.getsockname()[:2]
            host = f"[{bound[0]}]" if ":" in bound[0] else bound[0]
            middleware = WebUiAccessMiddleware(
                self._dispatch_request,
                self.sessions,
                bound[1],
                self.count,
                self.public,
                is_public_only=is_network_address(listen_address),
            )
            self.address = f"{self.public or f'http://{host}:{bound[1]}'}/"
            task_status.started(bound)
            try:
                async with trio.open_nursery() as nursery:
                    self._overview.nursery = nursery
                    self._logins = (
                        OidcLoginFlow(self.provider, self.sessions, nursery) if self.provider else None
                    )
                    await serve(middleware, listener, connections_max=CONNECTIONS_MAX)
                    nursery.cancel_scope.cancel()
            finally:
                self.address = ""

    def _build_overview_routes(self) -> OperationGroup:
        """Return the route for the overview page, which is the same for all coalitions."""
        router = OperationGroup(prefix="/api")

        @router.get("/overview")
        async def get_overview(days: Days = PERIODS[0]) -> Response:
            coalitions = [
                (coalition.service, coalition.get_peer_connections())
                for coalition in self.coalitions.values()
            ]
            return build_json_response(await self._overview.get_overview(coalitions, days))

        return router

    async def _dispatch_request(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to the routes of the coalition named in its header, defaulting to the first coalition."""
        coalition_id = dict(scope["headers"]).get(COALITION_HEADER.lower().encode(), b"").decode("latin-1")
        if coalition_id not in self.coalitions:
            first = next(iter(self.coalitions.values())).service.core
            active_ids = (core.coalition.hex() for core in first.coalitions.list_active_cores())
            coalition_id = next(coalition for coalition in active_ids if coalition in self.coalitions)
        if coalition_id not in self._applications:
            selected = self.coalitions[coalition_id]
            require_in_coalition = partial(_require_item_in_coalition, selected.service)
            groups = (
                _build_login_routes(self.sessions, self._logins),
                self._build_overview_routes(),
                _build_view_routes(selected),
                _build_agent_routes(selected),
                _build_user_routes(selected, self.coalitions, self.sessions),
                build_result_routes(selected.service, selected.runners, require_in_coalition),
                build_pooled_query_routes(selected.service, selected.site, require_in_coalition),
                self.reports.build_routes(coalition_id) if self.reports else OperationGroup(),
                _build_static_routes(has_provider=self._logins is not None),
            )
            self._applications[coalition_id] = build_starlette_app(
                [route for group in groups for route in group.operations]
            )
        await self._applications[coalition_id](scope, receive, send)


def _require_session(request: Request) -> Session:
    session = request.scope["state"]["session"]
    if not isinstance(session, Session):
        raise RequestRefusedError("session_ended", "You are not signed in, or your session has expired.", 401)
    return session


def _build_login_routes(sessions: SessionStore, logins: OidcLoginFlow | None) -> OperationGroup:
    router = OperationGroup()

    def build_session_response(session: Session, request: Request) -> Response:
        origin: WebUiOrigin = request.scope["state"]["origin"]
        response = build_json_response(
            {"key": session.key, "role": session.role, "seconds": round(sessions.lifetime_s)}
        )
        response.headers["set-cookie"] = origin.format_session_cookie(session, sessions.lifetime_s)
        return response

    if logins is not None:

        @router.post(f"{LOGIN_PATH}/begin")
        async def begin_provider_login(request: Request, *, silent: bool = False) -> Response:
            return build_json_response(
                await logins.begin(request.scope["state"]["origin"].url, silent=silent)
            )

        @router.post(f"{LOGIN_PATH}/finish")
        async def finish_provider_login(body: FinishLoginRequest, request: Request) -> Response:
            origin: WebUiOrigin = request.scope["state"]["origin"]
            return build_session_response(
                await logins.finish(origin.url, body.ticket, body.state, body.code), request
            )

    @router.post(LOGIN_PATH)
    async def log_in_with_link(body: LinkLoginRequest, request: Request) -> Response:
        session = sessions.redeem_login_code(body.code)
        if session is None:
            raise RequestRefusedError(
                "login_wrong",
                "This link has expired or was already used.",
                403,
                "Run `comity page` to get a new link.",
            )
        log.info("page_entered", role=session.role)
        return build_session_response(session, request)

    @router.post("/api/logout")
    async def log_out(request: Request) -> Response:
        sessions.close_session(_require_session(request))
        origin: WebUiOrigin = request.scope["state"]["origin"]
        response = build_json_response({})
        response.headers["set-cookie"] = origin.format_expired_cookie()
        return response

    return router


async def _require_item_in_coalition(service: CoalitionService, name: str) -> None:
    """Reject a web UI request if the record, asset, or run that it asks for exists only in another coalition.

    The error has the code `coalition_other`, and tells the browser which coalition to switch to.
    """
    matching_cores = (
        await service.call(find_cores_with_subject, service.core, name) if service.other_services else []
    )
    if matching_cores and service.core not in matching_cores:
        other_core = matching_cores[0]
        raise RequestRefusedError(
            "coalition_other",
            f"This item belongs to the coalition {other_core.name}.",
            409,
            other_core.coalition.hex(),
        )


def _build_view_routes(coalition: WebUiCoalition) -> OperationGroup:
    """Return the routes that show the node's status, waiting and decided intents, and explanations."""
    router = OperationGroup(prefix="/api")
    service = coalition.service
    core = coalition.service.core
    require_in_coalition = partial(_require_item_in_coalition, service)

    @router.get("/coalitions")
    async def list_coalitions() -> Response:
        return build_json_response(await service.call(page_views.list_coalition_choices, core))

    @router.get("/people")
    async def get_status(request: Request) -> Response:
        role = _require_session(request).role
        connected = service.get_connected_members()
        peer_connections = coalition.get_peer_connections()
        view = await service.call(
            views.build_node_status, core, connected, coalition.get_listen_addresses(), peer_connections
        )
        return build_json_response(view | {"role": role, "coalitions": 1 + len(service.other_services)})

    @router.get("/waiting")
    async def list_waiting_intents(key: PublicKeyText = "") -> Response:
        return build_json_response(await service.call(page_views.build_waiting_view, core, key))

    @router.get("/decided")
    async def list_decided_intents() -> Response:
        reader = coalition.days.read_new_permits(core)
        while await service.call(partial(next, reader, "end")) is None:
            pass
        view = await service.call(page_views.build_decided_view, core)
        return build_json_response(view | await service.call(coalition.days.build_chart_data, core))

    @router.get("/why")
    async def get_explanation(name: Name) -> Response:
        if column_view := await build_column_view(service, name):
            return build_json_response(column_view)
        await require_in_coalition(name)
        await service.fetch_missing_records(partial(page_views.find_missing_votes, core, name), FETCH_S)
        return build_json_response(await service.call(page_views.build_explanation_view, core, name))

    @router.get("/export")
    async def list_export_columns(name: Name, partition: Name = "") -> Response:
        rows = build_column_rows(core, name, partition)
        return build_json_response(await run_generator_incrementally(service, rows))

    @router.get("/recipient")
    async def get_recipient(name: Name) -> Response:
        return build_json_response(
            await run_generator_incrementally(service, build_recipient_view(core, name))
        )

    @router.get("/lineage")
    async def get_lineage(name: Name) -> Response:
        await require_in_coalition(name)
        target = await fetch_lineage(service, name)
        return build_json_response(await service.call(build_lineage_view, core, target))

    @router.get("/uses")
    async def get_asset_uses(name: Name, days: Days = 0) -> Response:
        period = Period(core.clock.now() - days * DAY_S if days else 0)
        return build_json_response(await build_uses_view(service, name, period))

    @router.get("/intents/{intent}")
    async def get_intent(intent: str, request: Request, key: PublicKeyText = "") -> Response:
        intent_id = parse_record_id(intent)
        await require_in_coalition(intent)
        await service.fetch_missing_records(
            lambda: () if core.store.find_existing_ids([intent_id]) else (intent_id,), FETCH_S
        )
        view = await service.call(page_views.build_intent_view, core, intent_id, key)
        return build_json_response(
            view | await fetch_statement_field(service, intent_id) | {"role": _require_session(request).role}
        )

    return router


def _build_agent_routes(coalition: WebUiCoalition) -> OperationGroup:
    """Return the route that lists the agents or shows one agent's details."""
    router = OperationGroup(prefix="/api")
    service = coalition.service
    core = coalition.service.core

    @router.get("/agents")
    async def get_agents(name: Name = "", before: Name = "") -> Response:
        if not name:
            return build_json_response(await service.call(agent_views.list_agents, core))
        return build_json_response(await service.call(agent_views.get_agent_details, core, name, before))

    return router


def _build_user_routes(
    coalition: WebUiCoalition, by_id: Mapping[str, WebUiCoalition], sessions: SessionStore
) -> OperationGroup:
    """Return the three web UI routes that serve the logged-in user.

    One lists the credentials and approvals for the user's key, one accepts a record that the user signed, and one
    streams change events.
    """
    router = OperationGroup(prefix="/api")
    service = coalition.service
    core = coalition.service.core

    @router.get("/key")
    async def get_key_details(key: PublicKeyText) -> Response:
        def build_key_view() -> Any:
            return {
                "credentials": list_credential_summaries(core, key),
                **list_approvals_by_key(core, key),
                "elsewhere": page_views.list_other_coalitions_with_credential(core, key),
                "member": core.identity.member,
                "coalition": core.coalition.hex(),
            }

        return build_json_response(await service.call(build_key_view))

    @router.post("/records")
    async def submit_signed_record(body: SubmitSignedRecordRequest, request: Request) -> Response:
        if _require_session(request).role != "operator":
            raise RequestRefusedError(
                "role_forbidden",
                "This session is read-only.",
                403,
                "To get a link that lets you submit signed records, run `comity page` without --read-only.",
            )
        record = _decode_submitted_record(body)
        return build_json_response(await service.call(submit_record, core, record.to_bytes()))

    @router.get("/events")
    async def stream_events(request: Request) -> Response:
        session = _require_session(request)
        coalition.watch.require_stream_capacity()
        return EventStream(
            lambda: [other.watch for other in by_id.values()], partial(sessions.get_seconds_left, session)
        )

    return router


def _decode_submitted_record(body: SubmitSignedRecordRequest) -> SignedRecord:
    try:
        record = decode_record(base64.b64decode(body.record, validate=True))
    except (ValueError, DecodeError) as exc:
        raise RequestRefusedError("record_unreadable", f"Invalid record: {exc}", 422) from exc
    if record.header.kind not in ACCEPTED_RECORD_KINDS:
        raise RequestRefusedError(
            "kind_not_taken",
            f"Records of kind {record.header.kind} cannot be submitted through the web UI.",
            422,
        )
    return record


def _build_static_routes(*, has_provider: bool) -> OperationGroup:
    """Return the routes for the web UI's static files, which are read once, hold no secrets, and need no session."""
    router = OperationGroup()
    files = {
        path.name: path.read_bytes()
        for path in sorted(_STATIC_FOLDER.iterdir())
        if path.suffix in _MEDIA_TYPES
    }
    if has_provider:
        files["index.html"] = files["index.html"].replace(b"<body>", b"<body data-provider>")

    @router.get("/")
    @router.get(REDIRECT_PATH)
    async def serve_index() -> Response:
        return Response(files["index.html"], media_type=_MEDIA_TYPES[".html"])

    @router.get("/files/{name}")
    async def serve_static_file(name: str) -> Response:
        data = files.get(name)
        if data is None:
            raise RequestRefusedError("not_found", "File not found.", 404)
        return Response(data, media_type=_MEDIA_TYPES[Path(name).suffix])

    return router
