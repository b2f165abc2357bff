"""Runs a node: starts its tasks and servers, opens newly joined coalitions, and restarts without a failed one.

This is the composition root.
All parts of a node are put together here and nowhere else. `run_node` takes clock, store and transport as arguments, so
that tests can pass their own. The coalitions of a home share the worker's thread, the connections and the servers.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, cast

import msgspec
import structlog
import trio

from comity import __version__
from comity.gossip.gossip import topic_of
from comity.gossip.transport import RequestHandler
from comity.node.agents.runners import RunnerManager
from comity.node.api.context import ApiDependencies, RequestContext
from comity.node.api.http_server import serve_on_socket
from comity.node.api.share_service import ShareService
from comity.node.api.withdrawal_period_expiry import end_periods_within
from comity.node.clock import Clock, RestartedClock, SystemClock
from comity.node.coalition.asset_coverage import reach_of, write_note
from comity.node.coalition.invitations import InvitationServer, InvitingCoalition
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import CoalitionCoverage
from comity.node.core.gossip_task import GossipTask
from comity.node.core.outside_witness import OutsideWitness
from comity.node.core.peers import PeerTracker
from comity.node.core.service import CoalitionService
from comity.node.core.witnessing import WitnessTask
from comity.node.core.worker_thread import LANE, WorkerThread
from comity.node.maintenance.coalition_store_repair import repair_twins
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.peer_proxy import connector
from comity.node.node_dir.shared_files import SharedFileStore
from comity.node.notify.change_polling import ChangeWatcher
from comity.node.periodic_tasks import LOOK_EVERY_S, PeriodicTasks
from comity.node.pooling.site import Site
from comity.node.startup import (
    NodeDirectoryContents,
    note_reach,
    open_core,
    open_cores,
    problem_in,
    read_home_contents,
    read_membership,
)
from comity.node.store.agent_requests import AgentRequestStore
from comity.node.store.queries import Store
from comity.node.store.rows import DAY_S
from comity.node.telemetry.instrumented_transport import (
    InstrumentedTransport,
    RunnableTransport,
    watched_handler,
)
from comity.node.telemetry.log_lines import rejoin_libp2p
from comity.node.telemetry.metrics import Metrics
from comity.node.telemetry.metrics_at_scrape import MetricsExporter
from comity.node.telemetry.signals import ended_by_signal
from comity.node.telemetry.systemd import SystemdNotifier
from comity.node.voucher_collector import carry
from comity.protocol.errors import ComityError, ConfigError, StoreError

if TYPE_CHECKING:
    from comity.node.api.context import RequestContext
    from comity.node.notify.notifications import Notifier
    from comity.node.web_ui.app import WebUi, WebUiCoalition

__all__ = [
    "NodeDirectoryContents",
    "NodeReadyInfo",
    "TransportFactory",
    "libp2p_transport",
    "read_home_contents",
    "run_node",
]

log = structlog.get_logger("comity.node")


@dataclass(frozen=True, slots=True)
class NodeReadyInfo:
    """The names, epoch and addresses that a node reports once it answers."""

    member: str
    node: str
    coalition: str
    epoch: int
    addresses: tuple[str, ...]
    socket: Path


TransportFactory = Callable[[NodeDirectoryContents, RequestHandler], RunnableTransport]
StoreFactory = Callable[[Path], Store]


def libp2p_transport(house: NodeDirectoryContents, handler: RequestHandler) -> RunnableTransport:
    """Make the libp2p transport. It imports libp2p only here, because that takes seconds."""
    from comity.gossip.libp2p_gossip import GossipSettings
    from comity.gossip.libp2p_transport import Libp2pTransport

    rejoin_libp2p(house.config.log_level)
    # The generator only spreads redialling over time.
    rng = Random()  # noqa: S311
    gossip = None
    if house.config.gossip and house.file.coalition is not None:
        gossip = GossipSettings(topic_of(house.file.coalition), int(SystemClock().seconds() * 1e9))
    return Libp2pTransport(
        house.transport_seed,
        (house.config.listen,) if house.config.listen else (),
        handler,
        rng,
        security=house.config.security,
        gossip=gossip,
        coalition=house.file.coalition,
        proxy=connector(house.home.path, house.config),
        relays_files=house.config.relay_tables,
    )


def sqlite_store(readiness: SystemdNotifier, path: Path) -> Store:
    def upgrading(percent: int) -> None:
        log.info("store_upgrading", store=str(path), percent=percent)
        readiness.still_starting(f"upgrading {path.name}: {percent}%")

    return Store(path, upgrading=upgrading)


async def run_node(
    house: NodeDirectoryContents,
    *,
    ready: Callable[[NodeReadyInfo], None],
    clock: Clock | None = None,
    make_store: StoreFactory | None = None,
    make_transport: TransportFactory = libp2p_transport,
    stop: trio.Event | None = None,
    readiness: SystemdNotifier | None = None,
    idle_s: float = math.inf,
) -> None:
    """Run a node until `stop` is set, or until a signal ends it if `stop` is None.

    Args:
        idle_s: the node also ends after so many seconds without a request to its local API.
        readiness: tells the service manager that started the node. Without it, nobody is told.

    Raises:
        ConfigError: the node cannot start: the port or the socket is in use, the clock is wrong, or a key does not
            match.
        StoreError: the disk failed, or another process holds the store.
    """
    try:
        manager = readiness or SystemdNotifier()
        make_store = make_store or partial(sqlite_store, manager)
        await _run(house, ready, clock or SystemClock(), make_store, make_transport, stop, manager, idle_s)
    except BaseExceptionGroup as group:
        ours = _comity_error(group)
        if ours is None:
            raise
        raise ours from group


def _comity_error(group: BaseExceptionGroup[Any]) -> ComityError | None:
    """Return the Comity error that ended a node; None if an error of another kind is among the errors."""
    errors, rest = group.split(ComityError)
    if errors is None or (rest is not None and rest.split(trio.Cancelled)[1] is not None):
        return None
    return cast("ComityError", _first_error(errors))


def _first_error(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseExceptionGroup[BaseException]", error).exceptions[0]
    return error


async def _run(
    house: NodeDirectoryContents,
    ready: Callable[[NodeReadyInfo], None],
    clock: Clock,
    make_store: StoreFactory,
    make_transport: TransportFactory,
    stop: trio.Event | None,
    readiness: SystemdNotifier,
    idle_s: float,
) -> None:
    metrics = Metrics()
    worker = WorkerThread(f"comity {house.config.member}", metrics.call_seconds.observe)
    opened: list[Store] = []
    requests = AgentRequestStore(house.home.agent_requests, house.config.agents_days * DAY_S)
    failed: dict[NodeDirectory, str] = {}
    ended: trio.Event | None = None

    def store_at(path: Path) -> Store:
        opened.append(make_store(path))
        return opened[-1]

    async def serve(node: _Node, signals: trio.Nursery) -> None:
        nonlocal ended
        await node.begin(make_transport)
        if ended is None:
            # This comes before `ready`: from then on, somebody may end the node.
            ended = cast("trio.Event", await signals.start(ended_by_signal)) if stop is None else stop
            ready(report := node.ready())
            readiness.ready(f"{report.node} is running on epoch {report.epoch}")
            signals.start_soon(readiness.watch)
        await node.facts.until_idle(idle_s, ended)
        readiness.stopping()
        log.info("node_stopping")
        await node.finish()
        signals.cancel_scope.cancel()

    try:
        async with trio.open_nursery() as signals:
            while True:
                # If one coalition fails, the node closes all of them and starts again without it, as after a crash.
                node: _Node | None = None
                try:
                    async with trio.open_nursery() as nursery:
                        open_one = partial(open_core, store_at, clock, metrics)
                        node = _Node(house, worker, metrics, nursery, open_one, requests, failed)
                        await serve(node, signals)
                except Exception:
                    if node is None or not node.has_given_up:
                        raise
                await trio.lowlevel.checkpoint()
                while opened:
                    with suppress(StoreError):
                        await worker.run(opened.pop().close)
                house, clock = read_home_contents(house.home), RestartedClock(clock)
    finally:
        for store in opened:
            await worker.run(store.close)
        await worker.run(requests.close)
        worker.close()
        if opened:
            log.info("node_stopped", node=house.config.node)


def _written_at(home: NodeDirectory) -> int:
    """When the file of a coalition was last written; 0 if there is none."""
    with suppress(OSError):
        return home.coalition.stat().st_mtime_ns
    return 0


@dataclass(frozen=True, slots=True)
class _CoalitionComponents:
    """The node's part in one coalition."""

    upkeep: PeriodicTasks
    transport: InstrumentedTransport
    attendance: PeerTracker
    watch: ChangeWatcher
    witnessing: WitnessTask


@dataclass
class _Node:
    """The parts of a running node: one for each coalition, and the servers that they share.

    Attributes:
        open: builds the core of a coalition. Runs in the worker's thread.
        failed: the coalitions that have failed while this process ran, each with the reason.
        _out: the coalitions that are out, each with the time of its file. A new file is tried again.
    """

    house: NodeDirectoryContents
    worker: WorkerThread
    metrics: Metrics
    nursery: trio.Nursery
    open: Callable[[NodeDirectoryContents], CoalitionCore]
    agent_requests: AgentRequestStore
    failed: dict[NodeDirectory, str]
    has_given_up: bool = False
    _out: dict[NodeDirectory, tuple[CoalitionCoverage, int]] = field(
        default_factory=dict[NodeDirectory, tuple[CoalitionCoverage, int]]
    )
    _services: dict[NodeDirectory, CoalitionService] = field(
        default_factory=dict[NodeDirectory, CoalitionService]
    )
    _parts: dict[CoalitionService, _CoalitionComponents] = field(
        default_factory=dict[CoalitionService, _CoalitionComponents]
    )
    _contexts: dict[bytes, RequestContext] = field(default_factory=dict[bytes, "RequestContext"])
    _shown: dict[str, WebUiCoalition] = field(default_factory=dict[str, "WebUiCoalition"])
    _inviting: dict[str, InvitingCoalition] = field(default_factory=dict[str, InvitingCoalition])
    _has_no_port: bool = False
    _served: trio.Event = field(default_factory=trio.Event)
    _joining: trio.Lock = field(default_factory=trio.Lock)

    @property
    def first(self) -> CoalitionService:
        return next(iter(self._services.values()))

    async def begin(self, make_transport: TransportFactory) -> None:
        """Open every coalition, and start the servers. No step is decided before all policies are known."""
        cores, out = await self.worker.run(partial(open_cores, self.open, self.house, self.failed))
        services = {await self.worker.run(partial(self._add, house, core)): house for house, core in cores}
        for home, problem in out.items():
            await self.worker.run(partial(self._mark_unavailable, home, problem))
        await self.worker.run(partial(repair_twins, self.first.core))
        self.first.core.coalitions.agent_requests = self.agent_requests
        self.nursery.start_soon(self.runners.run)
        # Only in this coalition does the node gossip with nodes of earlier releases.
        leading = next(
            (other for other in services if not (other.core.is_alone or services[other].is_past)), self.first
        )
        handler = watched_handler(leading.handle_request, self.metrics)
        transport = InstrumentedTransport(make_transport(services[leading], handler), self.metrics)
        await self._take_part(services.pop(leading), leading, transport)
        for service, house in services.items():
            await self._take_part(house, service)
        self.invitations.resume()
        # A period may have ended while the node was down.
        await end_periods_within(leading, self.house.home)
        await self._start_servers()
        self._served.set()
        self.nursery.start_soon(self._follow_joins)
        self.nursery.start_soon(self.sharing.follow, self.first)
        self.nursery.start_soon(self.sharing.partner_terms.poll, lambda: self._services)

    def _add(self, house: NodeDirectoryContents, core: CoalitionCore) -> CoalitionService:
        """Put a core beside the others. Runs in the worker's thread."""
        service, others = CoalitionService(core, self.worker), list(self._services.values())
        if others:
            self.first.core.coalitions.add(core)
        service.beside = others
        for other in others:
            other.beside = [*other.beside, service]
        self._services = {**self._services, house.home: service}
        self._out.pop(house.home, None)
        core.coalitions.out = [reach for reach, _ in self._out.values()]
        return service

    def _mark_unavailable(self, home: NodeDirectory, problem: str) -> None:
        """Hold back all steps that a coalition has a say on, and say why. Runs in the worker's thread."""
        reach = msgspec.structs.replace(reach_of(home), problem=problem)
        self._out[home] = reach, _written_at(home)
        self.first.core.coalitions.out = [note for note, _ in self._out.values()]
        log.error("coalition_out", name=reach.name, detail=problem)
        # Commands read the reason there. The disk may be full.
        with suppress(ConfigError):
            write_note(home, reach)

    def _restart_without(self, home: NodeDirectory, error: Exception) -> None:
        """Have the node restart without the failed coalition, if it is a member of another that has not failed.

        A call of one coalition may use the store of another. So the file in a `StoreError` decides which failed.
        """
        cause = _first_error(error)
        if isinstance(cause, StoreError):
            files = ((part, (part.store_at(self.house.config.store), part.reach)) for part in self._services)
            home = next((part for part, paths in files if any(str(p) in str(cause) for p in paths)), home)
        left = [other.core for part, other in self._services.items() if part not in {home, *self.failed}]
        if any(core.coalitions.part_in(core) == "member" for core in left):
            if not isinstance(cause, ComityError):
                log.exception("coalition_failed", name=self._services[home].core.name)  # noqa: LOG004  the caller handles it
            self.failed.setdefault(home, problem_in(cause))
            self.has_given_up = True
            self.nursery.cancel_scope.cancel()

    async def _take_part(
        self,
        house: NodeDirectoryContents,
        service: CoalitionService,
        transport: InstrumentedTransport | None = None,
    ) -> None:
        """Start the tasks of one coalition. Without a transport, it uses the connections that the node has."""
        core = service.core
        if transport is None:
            handler = watched_handler(service.handle_request, self.metrics)
            transport = next(iter(self._parts.values())).transport.for_coalition(core.coalition, handler)
        outside = [OutsideWitness(core, it.key, it.url, it.monitor) for it in house.config.witness_outside]
        part = _CoalitionComponents(
            PeriodicTasks(house, core, service, transport),
            transport,
            PeerTracker(core.clock),
            ChangeWatcher(service),
            WitnessTask(service, outside, by_partners=house.config.witness_partners),
        )
        self._parts[service] = part
        await self.nursery.start(self._run_part, house, service)
        self._inviting[core.coalition.hex()] = InvitingCoalition(service, transport, part.upkeep.addresses)
        self._contexts[core.coalition] = self._request_context(service)
        if house.config.page_listen:
            from comity.node.web_ui.app import WebUiCoalition

            self._shown[core.coalition.hex()] = WebUiCoalition(
                service, part.watch, part.upkeep.listens, part.attendance.seen, self.runners, self.site
            )

    async def _run_part(
        self, house: NodeDirectoryContents, service: CoalitionService, *, task_status: trio.TaskStatus[None]
    ) -> None:
        """Run the tasks of one coalition, until one of them fails."""
        LANE.set(service)
        try:
            async with trio.open_nursery() as nursery:
                await self._start_tasks(nursery, house, service)
                task_status.started()
        except Exception as exc:
            if not self._has_no_port:
                self._restart_without(house.home, exc)
            raise

    async def _start_tasks(
        self, nursery: trio.Nursery, house: NodeDirectoryContents, service: CoalitionService
    ) -> None:
        part, config = self._parts[service], house.config
        transport = part.transport
        nursery.start_soon(part.attendance.watch, transport, config.node)
        notifier = self._notifier(service) if config.notify_webhook else None
        if notifier is not None:
            await notifier.begin()
        if config.openlineage_url:
            from comity.node.notify.lineage_sender import LineageSender

            await nursery.start(LineageSender(service, config.openlineage_url, house.openlineage_token).run)
        await part.upkeep.refresh()
        # All coalitions share the port. A failure to open it does not count against this coalition.
        self._has_no_port = len(self._parts) == 1
        await nursery.start(transport.run)
        self._has_no_port = False
        await nursery.start(service.run, transport)
        transport.serve_files(partial(self.sharing.answer, service))
        if transport.gossip is not None and config.gossip:
            await nursery.start(GossipTask(service, transport.gossip).run)
        nursery.start_soon(part.watch.run)
        if notifier is not None:
            nursery.start_soon(self._notify, notifier)
        nursery.start_soon(part.upkeep.follow)
        nursery.start_soon(part.upkeep.follow_periods)
        nursery.start_soon(carry, service)
        nursery.start_soon(self._witness, part.witnessing)
        nursery.start_soon(self._answer_questions, service)

    async def _answer_questions(self, service: CoalitionService) -> None:
        # The runner of a site needs the local API.
        await self._served.wait()
        service.replying = partial(self.site.reply, service)
        await self.site.follow(service)

    async def _witness(self, witnessing: WitnessTask) -> None:
        # The witnesses of one coalition may be the members of another.
        await self._served.wait()
        await witnessing.run()

    async def finish(self) -> None:
        """Sign the last checkpoint of each log."""
        async with trio.open_nursery() as nursery:
            for part in self._parts.values():
                nursery.start_soon(part.witnessing.finish)

    async def open_joined(self) -> None:
        """Open the coalitions that the home has joined meanwhile, and those that are out and have a new file."""
        async with self._joining:
            for home in self.house.home.coalitions():
                if home in self._services or (home in self._out and self._out[home][1] == _written_at(home)):
                    continue
                self.failed.pop(home, None)
                # A request that ends meanwhile must not leave a core without its tasks.
                with trio.CancelScope(shield=True):
                    if opened := await self.worker.run(partial(self._open_later, home)):
                        await self.worker.run(partial(repair_twins, self.first.core))
                        await self._take_part(*opened)
                        log.info("coalition_joined", coalition=opened[1].core.coalition.hex())

    def _open_later(self, home: NodeDirectory) -> tuple[NodeDirectoryContents, CoalitionService] | None:
        """Open a coalition beside those that run; None if it is out. Runs in the worker's thread."""
        try:
            for service in self._services.values():
                note_reach(service.core)
            house = read_membership(self.house, home)
            return house, self._add(house, self.open(house))
        except Exception as exc:  # noqa: BLE001  a damaged store can cause any error
            log.error("coalition_not_opened", detail=problem_in(exc))  # noqa: TRY400  it says why
            self._mark_unavailable(home, problem_in(exc))
            return None

    async def _follow_joins(self) -> None:
        """Notice a coalition even if the command that joined it has not reached the node."""
        while True:
            await trio.sleep(LOOK_EVERY_S)
            await self.open_joined()

    def ready(self) -> NodeReadyInfo:
        """Log that the node is ready, and return the facts for the program that has started it."""
        config, home, core = self.house.config, self.house.home, self.first.core
        node, coalition, epoch = config.node, core.coalition.hex(), core.holdings.epoch.number
        log.info("node_ready", node=node, coalition=coalition, epoch=epoch, version=__version__)
        listens = self._parts[self.first].upkeep.listens()
        return NodeReadyInfo(config.member, node, coalition, epoch, listens, home.socket.absolute())

    @cached_property
    def facts(self) -> MetricsExporter:
        return MetricsExporter(
            self.metrics,
            self.first,
            stores=lambda: [home.store_at(self.house.config.store) for home in self._services],
            queue=lambda: self.worker.waiting,
            known=lambda: sum(part.transport.known for part in self._parts.values()),
            seen=lambda service: part.attendance.seen() if (part := self._parts.get(service)) else {},
        )

    @cached_property
    def runners(self) -> RunnerManager:
        return RunnerManager(self.house.home, self.house.config)

    @cached_property
    def site(self) -> Site:
        return Site(self.runners, self.nursery)

    @cached_property
    def sharing(self) -> ShareService:
        return ShareService(SharedFileStore(self.house.home.shared_files, self.house.config.shares_bytes_max))

    @cached_property
    def invitations(self) -> InvitationServer:
        return InvitationServer(self.house.home, self._inviting, self.nursery)

    def _request_context(self, service: CoalitionService) -> RequestContext:
        """The values that both servers of the API share, for one coalition."""
        part = self._parts[service]
        dependencies = ApiDependencies(
            self.house.config,
            self.house.tokens,
            part.upkeep.addresses,
            part.upkeep.listens,
            part.attendance.seen,
            self.facts,
            lambda role: self.page.link(role),  # noqa: PLW0108  the page is made when it is needed
            part.upkeep.house.home,
            self._contexts,
            self.open_joined,
            self.runners,
            part.witnessing,
            self.invitations,
            self.site,
            self.sharing,
        )
        return RequestContext(service, dependencies)

    async def _start_servers(self) -> None:
        """Serve the API on the home's socket. Serve workers (over TLS), metrics and the page if the settings say so."""
        from comity.node.api.app import create_app, create_worker_app

        config, context = self.house.config, self._contexts[self.first.core.coalition]
        await self.nursery.start(serve_on_socket, create_app(context), self.house.home.socket)
        if config.workers_listen:
            from comity.node.api.worker_port import WorkerApiServer

            workers = WorkerApiServer(self.house.home, config, context.core.clock)
            host, port = await self.nursery.start(workers.serve, create_worker_app(context))
            log.info("workers_served", host=host, port=port)
        if config.metrics_listen:
            from comity.node.api.metrics_routes import serve_metrics

            host, port = await self.nursery.start(serve_metrics, self.facts, config.metrics_listen)
            log.info("metrics_served", host=host, port=port)
        if config.page_listen:
            host, port = await self.nursery.start(self.page.serve, config.page_listen)
            log.info("page_served", host=host, port=port)

    @cached_property
    def page(self) -> WebUi:
        """The web page for people. It exists even if the settings turn the page off."""
        from comity.node.node_dir.oidc_client import OidcProvider
        from comity.node.web_ui.app import WebUi
        from comity.node.web_ui.reports import ReportGenerator
        from comity.node.web_ui.sessions import SessionStore

        config = self.house.config
        sessions = SessionStore(trio.current_time, hours=config.page_session_hours)
        provider = OidcProvider(self.house.home.path, config) if config.login_issuer else None
        reports = ReportGenerator(self.house.home.path)
        return WebUi(self._shown, self.facts.count_request, config.page_address, sessions, provider, reports)

    def _notifier(self, service: CoalitionService) -> Notifier:
        from comity.node.notify.notifications import Notifier

        part = self._parts[service]
        return Notifier(
            service, part.watch, self.house.config, lambda: self.page.address, part.attendance.seen
        )

    async def _notify(self, notifier: Notifier) -> None:
        from comity.node.notify.webhook import Webhook

        # Its messages have links to the page.
        await self._served.wait()
        url, secret = self.house.config.notify_webhook, self.house.notify_secret
        await notifier.run(Webhook(url, secret, self.facts.count_notification))
