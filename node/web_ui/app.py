"""The web page for people: its routes, its files, and the loopback port where a browser finds it.

This module has only routes. They show views of the core, and take records that a person has signed with their own key.
A session can have the node sign a report. It signs nothing else, and its role grants no authority over decisions.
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
from comity.node.api.app import application
from comity.node.api.context import WebUiRole, fetch_lineage, id_of, in_turns, json_answer
from comity.node.api.http_server import open_port, serve
from comity.node.api.operations import OperationGroup
from comity.node.api.request_coalition import cores_knowing
from comity.node.client.coalition_choice import COALITION
from comity.node.client.problems import RequestRefusedError
from comity.node.core.agent_sql import statement_shown
from comity.node.core.peers import PeerConnection
from comity.node.core.service import CoalitionService
from comity.node.derived_state.approvers import approvals_by, credential_rows
from comity.node.intents.submitted_records import submit_record
from comity.node.node_dir.oidc_client import RETURN_PATH, OidcProvider
from comity.node.notify.change_polling import ChangeWatcher
from comity.node.pooling.site import Site
from comity.node.store.rows import DAY_S
from comity.node.views import agents as agent_views
from comity.node.views import node_state as views
from comity.node.views import uses as asset_uses
from comity.node.views.uses import Period
from comity.node.web_ui import views as page_views
from comity.node.web_ui.access import LOGIN, WebUiAccessMiddleware, WebUiOrigin
from comity.node.web_ui.ancestors import ancestors
from comity.node.web_ui.daily_decisions import DailyDecisionCounter
from comity.node.web_ui.events import EventStream
from comity.node.web_ui.login_flow import OidcLoginFlow
from comity.node.web_ui.overview import OverviewBuilder
from comity.node.web_ui.pooled_queries import question_routes
from comity.node.web_ui.reports import ReportGenerator
from comity.node.web_ui.results import result_routes
from comity.node.web_ui.sessions import Session, SessionStore
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.envelope import SignedRecord, decode_record

CONNECTIONS_MAX: Final = 128
"""Browsers keep up to six connections each: one for the stream of events, and the others for requests."""
FETCH_S: Final = 10.0
"""Seconds that a request may wait for a record that another member holds."""
TAKEN: Final = frozenset({"launch_ticket", "observation", "revocation"})
"""The kinds of records that the page submits: an approval, its withdrawal, and the ticket of a held run. Commands
submit all other kinds."""
_FOLDER: Final = Path(__file__).parent / "static"
_TYPES: Final = {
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
    """The ticket that a browser has kept, and the state and code that it brings from the provider."""

    ticket: str
    state: str
    code: str


@dataclass(frozen=True, slots=True)
class SubmitSignedRecordRequest:
    """A record that a person signed in the browser, in base64."""

    record: str


@dataclass(frozen=True, slots=True)
class WebUiCoalition:
    """One coalition of a node, as the page shows it."""

    service: CoalitionService
    watch: ChangeWatcher
    listens: Callable[[], tuple[str, ...]]
    seen: Callable[[], Mapping[str, PeerConnection]]
    runners: RunnerManager
    site: Site
    days: DailyDecisionCounter = field(default_factory=DailyDecisionCounter)


@dataclass
class WebUi:
    """The page of one node. It shows one coalition at a time.

    Attributes:
        coalitions: by their ids in hex. The node adds those that it joins.
        public: the origin at which a proxy offers the page; empty if only this machine reaches it.
        provider: the organization's OpenID Connect provider; None if only links log in.
        reports: writes audit reports; None if the page offers none.
        address: the URL of the page while it is served; else empty.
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

    def link(self, role: WebUiRole) -> str:
        """Make a link that logs in one browser, once.

        Raises:
            Refused: `page_off`.
        """
        if not self.address:
            raise RequestRefusedError(
                "page_off",
                "The web UI is not enabled on this node.",
                409,
                'Set listen = "127.0.0.1:8410" under [page] in node.toml and restart the node.',
            )
        return f"{self.address}#code={self.sessions.code(role)}"

    async def serve(self, where: str, *, task_status: trio.TaskStatus[tuple[str, int]]) -> None:
        """Serve the page on a loopback port until cancelled. Report the address as soon as it listens.

        Raises:
            ConfigError: the port is taken.
        """
        with open_port(where, "page.listen") as listener:
            bound: tuple[str, int] = listener.getsockname()[:2]
            host = f"[{bound[0]}]" if ":" in bound[0] else bound[0]
            door = WebUiAccessMiddleware(self._answer, self.sessions, bound[1], self.count, self.public)
            self.address = f"{self.public or f'http://{host}:{bound[1]}'}/"
            task_status.started(bound)
            try:
                async with trio.open_nursery() as nursery:
                    self._logins = (
                        OidcLoginFlow(self.provider, self.sessions, nursery) if self.provider else None
                    )
                    await serve(door, listener, connections_max=CONNECTIONS_MAX)
                    nursery.cancel_scope.cancel()
            finally:
                self.address = ""

    def _overview_routes(self) -> OperationGroup:
        """Return the route of the first page, which is the same in all coalitions."""
        router = OperationGroup(prefix="/api")

        @router.get("/overview")
        async def overview() -> Response:
            coalitions = [(shown.service, shown.seen()) for shown in self.coalitions.values()]
            return json_answer(await self._overview.shown(coalitions))

        return router

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to the routes of the coalition that it names, or else to those of the first one."""
        named = dict(scope["headers"]).get(COALITION.lower().encode(), b"").decode("latin-1")
        if named not in self.coalitions:
            first = next(iter(self.coalitions.values())).service.core
            present = (core.coalition.hex() for core in first.coalitions.present())
            named = next(coalition for coalition in present if coalition in self.coalitions)
        if named not in self._applications:
            shown = self.coalitions[named]
            require_here = partial(_require_here, shown.service)
            groups = (
                _login_routes(self.sessions, self._logins),
                self._overview_routes(),
                _shown(shown),
                _person_routes(shown, self.coalitions, self.sessions),
                result_routes(shown.service, shown.runners, require_here),
                question_routes(shown.service, shown.site, require_here),
                self.reports.routes(named) if self.reports else OperationGroup(),
                _file_routes(has_provider=self._logins is not None),
            )
            self._applications[named] = application([route for group in groups for route in group.listed])
        await self._applications[named](scope, receive, send)


def _session(request: Request) -> Session:
    session = request.scope["state"]["session"]
    if not isinstance(session, Session):
        raise RequestRefusedError("session_ended", "You are not signed in, or your session has expired.", 401)
    return session


def _login_routes(sessions: SessionStore, logins: OidcLoginFlow | None) -> OperationGroup:
    router = OperationGroup()

    def opened(session: Session, request: Request) -> Response:
        origin: WebUiOrigin = request.scope["state"]["origin"]
        answer = json_answer({"key": session.key, "role": session.role, "seconds": round(sessions.lasts_s)})
        answer.headers["set-cookie"] = origin.keep(session, sessions.lasts_s)
        return answer

    if logins is not None:

        @router.post(f"{LOGIN}/begin")
        async def begin(request: Request, *, silent: bool = False) -> Response:
            return json_answer(await logins.begin(request.scope["state"]["origin"].url, silent=silent))

        @router.post(f"{LOGIN}/finish")
        async def finish(form: FinishLoginRequest, request: Request) -> Response:
            origin: WebUiOrigin = request.scope["state"]["origin"]
            return opened(await logins.finish(origin.url, form.ticket, form.state, form.code), request)

    @router.post(LOGIN)
    async def enter(form: LinkLoginRequest, request: Request) -> Response:
        session = sessions.enter(form.code)
        if session is None:
            raise RequestRefusedError(
                "login_wrong",
                "This link has expired or was already used.",
                403,
                "Run `comity page` to get a new link.",
            )
        log.info("page_entered", role=session.role)
        return opened(session, request)

    @router.post("/api/logout")
    async def leave(request: Request) -> Response:
        sessions.leave(_session(request))
        origin: WebUiOrigin = request.scope["state"]["origin"]
        answer = json_answer({})
        answer.headers["set-cookie"] = origin.drop()
        return answer

    return router


async def _require_here(service: CoalitionService, name: str) -> None:
    """Send the browser to the coalition that knows a record, an asset or a run, if this one does not."""
    knowing = await service.call(cores_knowing, service.core, name) if service.beside else []
    if knowing and service.core not in knowing:
        there = knowing[0]
        raise RequestRefusedError(
            "coalition_other", f"This item belongs to the coalition {there.name}.", 409, there.coalition.hex()
        )


def _shown(page: WebUiCoalition) -> OperationGroup:
    """Return the routes that show the node's state, waiting and decided intents, and explanations."""
    router = OperationGroup(prefix="/api")
    service, core = page.service, page.service.core
    require_here = partial(_require_here, service)

    @router.get("/coalitions")
    async def coalitions() -> Response:
        return json_answer(await service.call(page_views.coalitions, core))

    @router.get("/people")
    async def people(request: Request) -> Response:
        role = _session(request).role
        connected, seen = service.connected(), page.seen()
        shown = await service.call(views.status, core, connected, page.listens(), seen)
        return json_answer(shown | {"role": role, "coalitions": 1 + len(service.beside)})

    @router.get("/waiting")
    async def waiting(key: PublicKeyText = "") -> Response:
        return json_answer(await service.call(page_views.waiting, core, key))

    @router.get("/decided")
    async def decided() -> Response:
        reading = page.days.read(core)
        while await service.call(partial(next, reading, "end")) is None:
            pass
        shown = await service.call(page_views.decided, core)
        return json_answer(shown | await service.call(page.days.shown, core))

    @router.get("/why")
    async def why(name: Name) -> Response:
        await require_here(name)
        await service.bring(partial(page_views.votes_missing, core, name), FETCH_S)
        return json_answer(await service.call(page_views.told, core, name))

    @router.get("/lineage")
    async def lineage(name: Name) -> Response:
        await require_here(name)
        target = await fetch_lineage(service, name)
        return json_answer(await service.call(ancestors, core, target))

    @router.get("/uses")
    async def uses(name: Name, days: Days = 0) -> Response:
        await require_here(name)
        period = Period(core.clock.now() - days * DAY_S if days else 0)
        used = await in_turns(service, asset_uses.uses(core, name, period))
        later = await in_turns(service, asset_uses.made_from(core, name, period))
        unknown = list(dict.fromkeys([*used["unknown"], *later["unknown"]]))
        return json_answer(
            {**used, "made": later["made"], "unknown": unknown, "member": core.identity.member}
        )

    @router.get("/intents/{intent}")
    async def intent(intent: str, request: Request, key: PublicKeyText = "") -> Response:
        wanted = id_of(intent)
        await require_here(intent)
        await service.bring(lambda: () if core.store.holds([wanted]) else (wanted,), FETCH_S)
        shown = await service.call(page_views.intent, core, wanted, key)
        return json_answer(shown | await statement_shown(service, wanted) | {"role": _session(request).role})

    @router.get("/agents")
    async def agents(name: Name = "", before: Name = "") -> Response:
        if not name:
            return json_answer(await service.call(agent_views.agents, core))
        return json_answer(await service.call(agent_views.details, core, name, before))

    return router


def _person_routes(
    page: WebUiCoalition, by_id: Mapping[str, WebUiCoalition], sessions: SessionStore
) -> OperationGroup:
    """Return the routes for one person: credentials and approvals of a key, records that it signs, and events."""
    router = OperationGroup(prefix="/api")
    service, core = page.service, page.service.core

    @router.get("/key")
    async def key(key: PublicKeyText) -> Response:
        def shown() -> Any:
            return {
                "credentials": credential_rows(core, key),
                **approvals_by(core, key),
                "elsewhere": page_views.credentials_elsewhere(core, key),
                "member": core.identity.member,
                "coalition": core.coalition.hex(),
            }

        return json_answer(await service.call(shown))

    @router.post("/records")
    async def submit(form: SubmitSignedRecordRequest, request: Request) -> Response:
        if _session(request).role != "operator":
            raise RequestRefusedError(
                "role_forbidden",
                "This session is read-only.",
                403,
                "To get a link that lets you submit signed records, run `comity page` without --read-only.",
            )
        record = _record_of(form)
        return json_answer(await service.call(submit_record, core, record.encoded()))

    @router.get("/events")
    async def events(request: Request) -> Response:
        session = _session(request)
        page.watch.require_place()
        return EventStream(lambda: [other.watch for other in by_id.values()], partial(sessions.left, session))

    return router


def _record_of(form: SubmitSignedRecordRequest) -> SignedRecord:
    try:
        record = decode_record(base64.b64decode(form.record, validate=True))
    except (ValueError, DecodeError) as exc:
        raise RequestRefusedError("record_unreadable", f"Invalid record: {exc}", 422) from exc
    if record.header.kind not in TAKEN:
        raise RequestRefusedError(
            "kind_not_taken",
            f"Records of kind {record.header.kind} cannot be submitted through the web UI.",
            422,
        )
    return record


def _file_routes(*, has_provider: bool) -> OperationGroup:
    """Return the routes of the page's own files. The files are read once, hold no secret and need no session."""
    router = OperationGroup()
    files = {path.name: path.read_bytes() for path in sorted(_FOLDER.iterdir()) if path.suffix in _TYPES}
    if has_provider:
        files["index.html"] = files["index.html"].replace(b"<body>", b"<body data-provider>")

    @router.get("/")
    @router.get(RETURN_PATH)
    async def index() -> Response:
        return Response(files["index.html"], media_type=_TYPES[".html"])

    @router.get("/files/{name}")
    async def file(name: str) -> Response:
        data = files.get(name)
        if data is None:
            raise RequestRefusedError("not_found", "File not found.", 404)
        return Response(data, media_type=_TYPES[Path(name).suffix])

    return router
