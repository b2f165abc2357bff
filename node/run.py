"""Runs a node: starts its tasks and servers, opens newly joined coalitions, and restarts if a coalition fails.

This is the composition root, the only place where a node's components are wired together. `run_node` accepts the clock,
store, and transport as arguments so that tests can substitute their own. All coalitions in a node directory share the
worker thread, the peer connections, and the servers.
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
from comity.gossip.gossip import build_coalition_topic
from comity.gossip.transport import RequestHandler
from comity.node.agents.runners import RunnerManager
from comity.node.agents.unreadable_tables import UnreadableTables
from comity.node.api.context import ApiDependencies, RequestContext
from comity.node.api.http_server import serve_on_socket
from comity.node.api.leases import LeaseQueue
from comity.node.api.share_service import ShareService
from comity.node.api.withdrawal_period_expiry import expire_withdrawal_periods
from comity.node.clock import Clock, RestartedClock, SystemClock
from comity.node.coalition.asset_coverage import load_coverage, write_coverage_file
from comity.node.coalition.invitations import InvitationServer, InvitingCoalition
from comity.node.core.core import CoalitionCore
from comity.node.core.covered_assets import CoalitionCoverage
from comity.node.core.evidence_fetching import run_evidence_fetching
from comity.node.core.gossip_task import GossipTask
from comity.node.core.outside_witness import OutsideWitness
from comity.node.core.peers import PeerTracker
from comity.node.core.service import CoalitionService
from comity.node.core.witnessing import WitnessTask
from comity.node.core.worker_thread import LANE, WorkerThread
from comity.node.intents.execution.list_indexes import cache_baseline_comparisons
from comity.node.maintenance.coalition_store_repair import repair_coalition_stores
from comity.node.maintenance.node_database import open_node_database
from comity.node.node_dir.data_keys import ensure_data_secret
from comity.node.node_dir.metrics_token import read_metrics_token
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.peer_proxy import build_peer_connector
from comity.node.notify.change_polling import ChangeWatcher
from comity.node.periodic_tasks import POLL_INTERVAL_S, PeriodicTasks
from comity.node.pooling.site import Site
from comity.node.startup import (
    NodeDirectoryContents,
    describe_coalition_error,
    open_core,
    open_cores,
    read_joined_coalition,
    read_node_directory,
    update_covered_assets_file,
)
from comity.node.store.agent_requests import AgentRequestStore
from comity.node.store.queries import Store
from comity.node.store.rows import DAY_S
from comity.node.telemetry.heartbeat import WorkerHeartbeat
from comity.node.telemetry.instrumented_transport import (
    InstrumentedTransport,
    RunnableTransport,
    instrument_handler,
)
from comity.node.telemetry.log_lines import reconnect_libp2p_logger
from comity.node.telemetry.metrics import Metrics
from comity.node.telemetry.metrics_at_scrape import MetricsExporter
from comity.node.telemetry.signals import watch_shutdown_signals
from comity.node.telemetry.systemd import SystemdNotifier
from comity.node.voucher_collector import run_voucher_collectors
from comity.protocol.errors import ComityError, ConfigError, StoreError

if TYPE_CHECKING:
    from comity.node.api.context import RequestContext
    from comity.node.notify.notifications import Notifier
    from comity.node.web_ui.app import WebUi, WebUiCoalition

__all__ = [
    "NodeDirectoryContents",
    "NodeReadyInfo",
    "TransportFactory",
    "create_libp2p_transport",
    "read_node_directory",
    "run_node",
]

log = structlog.get_logger("comity.node")


@dataclass(frozen=True, slots=True)
class NodeReadyInfo:
    """The names, epoch, and addresses that a node reports once it is ready to handle requests."""

    member: str
    node: str
    coalition: str
    epoch: int
    addresses: tuple[str, ...]
    socket: Path


TransportFactory = Callable[[NodeDirectoryContents, RequestHandler], RunnableTransport]
StoreFactory = Callable[[Path], Store]


def create_libp2p_transport(directory: NodeDirectoryContents, handler: RequestHandler) -> RunnableTransport:
    """Create the node's libp2p transport. libp2p is imported only here, because importing it takes seconds."""
    from comity.gossip.libp2p_gossip import GossipSettings
    from comity.gossip.libp2p_transport import Libp2pTransport

    reconnect_libp2p_logger(directory.config.log_level)
    # This generator only spreads out reconnection attempts, so it does not need to be secure.
    rng = Random()  # noqa: S311
    coalition = directory.file.coalition
    if coalition is None:
        raise ConfigError("The coalition file has no epoch.")
    gossip = None
    if directory.config.gossip:
        gossip = GossipSettings(build_coalition_topic(coalition), int(SystemClock().get_precise_time() * 1e9))
    return Libp2pTransport(
        directory.transport_seed,
        (directory.config.listen,) if directory.config.listen else (),
        handler,
        rng,
        security=directory.config.security,
        gossip=gossip,
        coalition=coalition,
        proxy=build_peer_connector(directory.home.path, directory.config),
        relays_files=directory.config.relay_tables,
    )


def open_sqlite_store(readiness: SystemdNotifier, path: Path) -> Store:
    def report_upgrade_progress(percent: int) -> None:
        log.info("store_upgrading", store=str(path), percent=percent)
        readiness.extend_startup_timeout(f"upgrading {path.name}: {percent}%")

    return Store(path, on_upgrade_progress=report_upgrade_progress)


async def run_node(
    directory: NodeDirectoryContents,
    *,
    ready: Callable[[NodeReadyInfo], None],
    clock: Clock | None = None,
    make_store: StoreFactory | None = None,
    make_transport: TransportFactory = create_libp2p_transport,
    stop: trio.Event | None = None,
    readiness: SystemdNotifier | None = None,
    idle_s: float = math.inf,
) -> None:
    """Run a node until `stop` is set or, if `stop` is `None`, until the process receives a termination signal.

    Args:
        idle_s: The node also stops after this many seconds without a request to its local API.
        readiness: Notifies the service manager that started the node. If it is `None`, no notifications are sent.

    Raises:
        `ConfigError`: if the node cannot start because the port or socket is in use, the clock is wrong, or a key does
            not match.
        `StoreError`: if the disk failed, another process has locked a store, or the node-wide database is unusable.
    """
    try:
        manager = readiness or SystemdNotifier()
        make_store = make_store or partial(open_sqlite_store, manager)
        await _run_with_restarts(
            directory, ready, clock or SystemClock(), make_store, make_transport, stop, manager, idle_s
        )
    except BaseExceptionGroup as group:
        comity_error = _extract_comity_error(group)
        if comity_error is None:
            raise
        raise comity_error from group


def _extract_comity_error(group: BaseExceptionGroup[Any]) -> ComityError | None:
    """Return the first `ComityError` in an exception group, or `None` if the group contains any other error.

    Cancellations in the group are ignored.
    """
    errors, other_errors = group.split(ComityError)
    if errors is None or (other_errors is not None and other_errors.split(trio.Cancelled)[1] is not None):
        return None
    return cast("ComityError", _unwrap_exception_group(errors))


def _unwrap_exception_group(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = cast("BaseExceptionGroup[BaseException]", error).exceptions[0]
    return error


async def _run_with_restarts(
    directory: NodeDirectoryContents,
    ready: Callable[[NodeReadyInfo], None],
    clock: Clock,
    make_store: StoreFactory,
    make_transport: TransportFactory,
    stop: trio.Event | None,
    readiness: SystemdNotifier,
    idle_s: float,
) -> None:
    metrics = Metrics()
    worker = WorkerThread(f"comity {directory.config.member}", metrics.call_seconds.observe)
    open_stores: list[Store] = []
    requests = AgentRequestStore(directory.home.agent_requests, directory.config.agents_days * DAY_S)
    failed: dict[NodeDirectory, str] = {}
    stop_requested: trio.Event | None = None

    def open_tracked_store(path: Path) -> Store:
        open_stores.append(make_store(path))
        return open_stores[-1]

    async def serve_until_stopped(node: _Node, signals: trio.Nursery) -> None:
        nonlocal stop_requested
        await node.start(make_transport)
        if stop_requested is None:
            # Install the signal handlers before calling `ready`, because the node can be told to stop as soon as it is
            # ready.
            stop_requested = (
                cast("trio.Event", await signals.start(watch_shutdown_signals)) if stop is None else stop
            )
            ready(report := node.report_ready())
            readiness.notify_ready(f"{report.node} is running on epoch {report.epoch}")
            signals.start_soon(readiness.send_watchdog_pings)
        await node.metrics_collector.wait_until_idle(idle_s, stop_requested)
        readiness.notify_stopping()
        log.info("node_stopping")
        await node.sign_final_checkpoints()
        signals.cancel_scope.cancel()

    try:
        async with trio.open_nursery() as signals:
            while True:
                # If one coalition fails, the node closes all coalitions and restarts without that one, as it would
                # after a crash.
                node: _Node | None = None
                try:
                    database = await worker.run(
                        partial(
                            open_node_database, open_tracked_store, directory.home, directory.config.store
                        )
                    )
                    database.on_commit = metrics.commit_seconds.observe
                    async with trio.open_nursery() as nursery:
                        node = _Node(
                            directory,
                            worker,
                            metrics,
                            nursery,
                            clock,
                            open_tracked_store,
                            database,
                            requests,
                            failed,
                        )
                        await serve_until_stopped(node, signals)
                except Exception:
                    if node is None or not node.is_restart_requested:
                        raise
                await trio.lowlevel.checkpoint()
                while open_stores:
                    with suppress(StoreError):
                        await worker.run(open_stores.pop().close)
                directory, clock = read_node_directory(directory.home), RestartedClock(clock)
    finally:
        for store in open_stores:
            await worker.run(store.close)
        await worker.run(requests.close)
        worker.close()
        if open_stores:
            log.info("node_stopped", node=directory.config.node)


def _get_coalition_file_mtime(home: NodeDirectory) -> int:
    """Return the modification time of a coalition's file in nanoseconds, or 0 if the file does not exist."""
    with suppress(OSError):
        return home.coalition.stat().st_mtime_ns
    return 0


@dataclass(frozen=True, slots=True)
class _CoalitionComponents:
    """The transport and background tasks that a node runs for one coalition."""

    periodic_tasks: PeriodicTasks
    transport: InstrumentedTransport
    peer_tracker: PeerTracker
    watch: ChangeWatcher
    witnessing: WitnessTask


@dataclass
class _Node:
    """A running node, which consists of the components for each coalition and the servers that they share.

    Attributes:
        failed: The coalitions that have failed since this process started, each with the reason.
        _unavailable: The unavailable coalitions, each with the modification time of its `coalition.toml`. The node
            tries to open a coalition again when that file changes.
    """

    directory: NodeDirectoryContents
    worker: WorkerThread
    metrics: Metrics
    nursery: trio.Nursery
    clock: Clock
    make_store: StoreFactory
    node_database: Store
    agent_requests: AgentRequestStore
    failed: dict[NodeDirectory, str]
    is_restart_requested: bool = False
    _unavailable: dict[NodeDirectory, tuple[CoalitionCoverage, int]] = field(
        default_factory=dict[NodeDirectory, tuple[CoalitionCoverage, int]]
    )
    _services: dict[NodeDirectory, CoalitionService] = field(
        default_factory=dict[NodeDirectory, CoalitionService]
    )
    _components: dict[CoalitionService, _CoalitionComponents] = field(
        default_factory=dict[CoalitionService, _CoalitionComponents]
    )
    _contexts: dict[bytes, RequestContext] = field(default_factory=dict[bytes, "RequestContext"])
    _web_ui_coalitions: dict[str, WebUiCoalition] = field(default_factory=dict[str, "WebUiCoalition"])
    _inviting: dict[str, InvitingCoalition] = field(default_factory=dict[str, InvitingCoalition])
    _is_opening_port: bool = False
    _servers_started: trio.Event = field(default_factory=trio.Event)
    _join_lock: trio.Lock = field(default_factory=trio.Lock)

    @property
    def first_service(self) -> CoalitionService:
        return next(iter(self._services.values()))

    @property
    def node_database_path(self) -> Path:
        return self.directory.home.resolve_node_database_path(self.directory.config.store)

    def open_coalition(self, directory: NodeDirectoryContents) -> CoalitionCore:
        return open_core(self.make_store, self.clock, self.metrics, directory, self.node_database)

    async def start(self, make_transport: TransportFactory) -> None:
        """Open every coalition and then start the servers, so that no step is decided until all policies are loaded."""
        cores, unavailable = await self.worker.run(
            partial(open_cores, self.open_coalition, self.directory, self.failed)
        )
        services = {
            await self.worker.run(partial(self._register_core, directory, core)): directory
            for directory, core in cores
        }
        for home, problem in unavailable.items():
            await self.worker.run(partial(self._mark_unavailable, home, problem))
        await self.worker.run(partial(repair_coalition_stores, self.first_service.core))
        # Create the secret now, so that even a backup that predates the first pseudonym contains it. If that fails, the
        # first step that needs the secret reports the error.
        with suppress(ConfigError):
            await self.worker.run(partial(ensure_data_secret, self.directory.home))
        await self.worker.run(
            partial(cache_baseline_comparisons, self.first_service.core, self.directory.home)
        )
        self.first_service.core.coalitions.agent_requests = self.agent_requests
        self.nursery.start_soon(self.runners.run)
        handler = instrument_handler(self.first_service.handle_request, self.metrics)
        transport = InstrumentedTransport(make_transport(services[self.first_service], handler), self.metrics)
        await self._start_coalition(services.pop(self.first_service), self.first_service, transport)
        for service, directory in services.items():
            await self._start_coalition(directory, service)
        self.invitations.resume()
        # A withdrawal period may have expired while the node was down.
        await expire_withdrawal_periods(self.first_service, self.directory.home)
        await self._start_servers()
        self._servers_started.set()
        self.nursery.start_soon(self._poll_for_joined_coalitions)
        self.nursery.start_soon(self.sharing.run_reconciliation_loop, self.first_service)
        self.nursery.start_soon(self.sharing.uploads.run)
        self.nursery.start_soon(self.sharing.partner_terms.poll, lambda: self._services)

    def _register_core(self, directory: NodeDirectoryContents, core: CoalitionCore) -> CoalitionService:
        """Add an opened coalition to the running node, and return the `CoalitionService` that serves it.

        The coalition is also linked to the node's other coalitions. This runs on the worker thread.
        """
        service = CoalitionService(core, self.worker)
        others = list(self._services.values())
        if others:
            self.first_service.core.coalitions.add(core)
        service.other_services = others
        for other in others:
            other.other_services = [*other.other_services, service]
        self._services = {**self._services, directory.home: service}
        self._unavailable.pop(directory.home, None)
        core.coalitions.unavailable = [coverage for coverage, _ in self._unavailable.values()]
        return service

    def _mark_unavailable(self, home: NodeDirectory, problem: str) -> None:
        """Mark a coalition as unavailable, which blocks every step that it governs, and log the reason.

        This runs on the worker thread.
        """
        coverage = msgspec.structs.replace(load_coverage(home), problem=problem)
        self._unavailable[home] = coverage, _get_coalition_file_mtime(home)
        self.first_service.core.coalitions.unavailable = [
            other_coverage for other_coverage, _ in self._unavailable.values()
        ]
        log.error("coalition_out", name=coverage.name, detail=problem)
        # Commands read the reason from this file. Ignore write errors, because the disk may be full.
        with suppress(ConfigError):
            write_coverage_file(home, coverage)

    def _restart_without(self, home: NodeDirectory, error: Exception) -> None:
        """Restart the node without a coalition that has failed, if the node has another working coalition.

        Normally, the failed coalition is the one whose task raised the error. A `StoreError` is an exception, because
        one coalition's task can use another coalition's store. In that case, the file path in the error message
        identifies the failed coalition.

        Raises:
            `StoreError`: if the node-wide database failed, because no coalition can continue without it.
        """
        cause = _unwrap_exception_group(error)
        if isinstance(cause, StoreError):
            if str(self.node_database_path) in str(cause):
                raise StoreError(
                    f"The node stopped because its node-wide database failed ({cause}). Run `comity node doctor`."
                ) from error
            files = (
                (
                    coalition_home,
                    (
                        coalition_home.resolve_store_path(self.directory.config.store),
                        coalition_home.governed_assets_file,
                    ),
                )
                for coalition_home in self._services
            )
            home = next(
                (
                    coalition_home
                    for coalition_home, paths in files
                    if any(str(p) in str(cause) for p in paths)
                ),
                home,
            )
        remaining_cores = [
            other.core
            for coalition_home, other in self._services.items()
            if coalition_home not in {home, *self.failed}
        ]
        if any(core.coalitions.get_membership_status(core) == "member" for core in remaining_cores):
            if not isinstance(cause, ComityError):
                log.exception("coalition_failed", name=self._services[home].core.name)  # noqa: LOG004  called from the caller's except block
            self.failed.setdefault(home, describe_coalition_error(cause))
            self.is_restart_requested = True
            self.nursery.cancel_scope.cancel()

    async def _start_coalition(
        self,
        directory: NodeDirectoryContents,
        service: CoalitionService,
        transport: InstrumentedTransport | None = None,
    ) -> None:
        """Start the background tasks for one coalition.

        If `transport` is `None`, the coalition shares the node's existing peer connections.
        """
        core = service.core
        if transport is None:
            handler = instrument_handler(service.handle_request, self.metrics)
            transport = next(iter(self._components.values())).transport.with_coalition(
                core.coalition, handler
            )
        external_witnesses = [
            OutsideWitness(core, it.key, it.url, it.monitor) for it in directory.config.witness_outside
        ]
        components = _CoalitionComponents(
            PeriodicTasks(directory, core, service, transport),
            transport,
            PeerTracker(core.clock),
            ChangeWatcher(service),
            WitnessTask(service, external_witnesses, by_partners=directory.config.witness_partners),
        )
        self._components[service] = components
        await self.nursery.start(self._run_coalition_tasks, directory, service)
        self._inviting[core.coalition.hex()] = InvitingCoalition(
            service, transport, components.periodic_tasks.resolve_node_addresses
        )
        self._contexts[core.coalition] = self._build_request_context(service)
        if directory.config.page_listen:
            from comity.node.web_ui.app import WebUiCoalition

            self._web_ui_coalitions[core.coalition.hex()] = WebUiCoalition(
                service,
                components.watch,
                components.periodic_tasks.get_listen_addresses,
                components.peer_tracker.get_connections,
                self.runners,
                self.site,
            )

    async def _run_coalition_tasks(
        self,
        directory: NodeDirectoryContents,
        service: CoalitionService,
        *,
        task_status: trio.TaskStatus[None],
    ) -> None:
        """Run one coalition's background tasks until any of them fails."""
        LANE.set(service)
        try:
            async with trio.open_nursery() as nursery:
                await self._start_tasks(nursery, directory, service)
                task_status.started()
        except Exception as exc:
            if not self._is_opening_port:
                self._restart_without(directory.home, exc)
            raise

    async def _start_tasks(
        self, nursery: trio.Nursery, directory: NodeDirectoryContents, service: CoalitionService
    ) -> None:
        components = self._components[service]
        config = directory.config
        transport = components.transport
        nursery.start_soon(components.peer_tracker.watch, transport, config.node)
        notifier = self._build_notifier(service) if config.notify_webhook else None
        if notifier is not None:
            await notifier.capture_baseline()
        if config.openlineage_url:
            from comity.node.notify.lineage_sender import LineageSender

            await nursery.start(
                LineageSender(service, config.openlineage_url, directory.openlineage_token).run
            )
        await components.periodic_tasks.refresh()
        # All coalitions share the port, so a failure to open it is not blamed on this coalition.
        self._is_opening_port = len(self._components) == 1
        await nursery.start(transport.run)
        self._is_opening_port = False
        await nursery.start(service.run, transport)
        transport.set_file_handler(partial(self.sharing.handle_file_request, service))
        if transport.gossip is not None and config.gossip:
            await nursery.start(GossipTask(service, transport.gossip).run)
        nursery.start_soon(components.watch.run)
        if notifier is not None:
            nursery.start_soon(self._send_webhook_notifications, notifier)
        nursery.start_soon(components.periodic_tasks.run_refresh_loop)
        nursery.start_soon(components.periodic_tasks.run_withdrawal_period_checks)
        nursery.start_soon(run_voucher_collectors, service)
        nursery.start_soon(service.run_and_log_errors, "this node", partial(run_evidence_fetching, service))
        nursery.start_soon(self._run_witness_task, components.witnessing)
        nursery.start_soon(self._serve_pooled_queries, service)

    async def _serve_pooled_queries(self, service: CoalitionService) -> None:
        # The runner process for pooled queries needs the local API.
        await self._servers_started.wait()
        service.handle_pooled_query = partial(self.site.handle_response_request, service)
        await self.site.run_background_tasks(service)

    async def _run_witness_task(self, witnessing: WitnessTask) -> None:
        # One coalition's witnesses may be members of another coalition.
        await self._servers_started.wait()
        await witnessing.run()

    async def sign_final_checkpoints(self) -> None:
        """Sign a final checkpoint for each coalition's log before the node stops."""
        async with trio.open_nursery() as nursery:
            for components in self._components.values():
                nursery.start_soon(components.witnessing.publish_final_checkpoint)

    async def open_joined_coalitions(self) -> None:
        """Open the coalitions joined since startup, and retry unavailable coalitions whose file has changed."""
        async with self._join_lock:
            for home in self.directory.home.list_coalitions():
                if home in self._services or (
                    home in self._unavailable
                    and self._unavailable[home][1] == _get_coalition_file_mtime(home)
                ):
                    continue
                self.failed.pop(home, None)
                # Shield this, so that a canceled request cannot leave a core without its tasks.
                with trio.CancelScope(shield=True):
                    opened = await self.worker.run(partial(self._open_additional_coalition, home))
                    if opened:
                        await self.worker.run(partial(repair_coalition_stores, self.first_service.core))
                        await self._start_coalition(*opened)
                        log.info("coalition_joined", coalition=opened[1].core.coalition.hex())

    def _open_additional_coalition(
        self, home: NodeDirectory
    ) -> tuple[NodeDirectoryContents, CoalitionService] | None:
        """Open another coalition while the node is running, or mark it as unavailable and return `None`.

        This runs on the worker thread.
        """
        try:
            for service in self._services.values():
                update_covered_assets_file(service.core)
            directory = read_joined_coalition(self.directory, home)
            service = self._register_core(directory, self.open_coalition(directory))
        except Exception as exc:  # noqa: BLE001  a corrupt store can raise any error
            log.error("coalition_not_opened", detail=describe_coalition_error(exc))  # noqa: TRY400  the message gives the reason
            self._mark_unavailable(home, describe_coalition_error(exc))
            return None
        return directory, service

    async def _poll_for_joined_coalitions(self) -> None:
        """Poll for newly joined coalitions, in case the command that joined one could not reach the running node."""
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            await self.open_joined_coalitions()

    def report_ready(self) -> NodeReadyInfo:
        """Log that the node is ready, and return its details for the program that started it."""
        config = self.directory.config
        home = self.directory.home
        core = self.first_service.core
        node = config.node
        coalition = core.coalition.hex()
        epoch = core.record_set.epoch.number
        log.info("node_ready", node=node, coalition=coalition, epoch=epoch, version=__version__)
        listen_addresses = self._components[self.first_service].periodic_tasks.get_listen_addresses()
        return NodeReadyInfo(config.member, node, coalition, epoch, listen_addresses, home.socket.absolute())

    @cached_property
    def metrics_collector(self) -> MetricsExporter:
        return MetricsExporter(
            self.metrics,
            self.first_service,
            stores=lambda: [
                self.node_database_path,
                *(home.resolve_store_path(self.directory.config.store) for home in self._services),
            ],
            queue=lambda: self.worker.pending_count,
            known_peers=lambda: sum(
                components.transport.known_peer_count for components in self._components.values()
            ),
            connections=lambda service: (
                components.peer_tracker.get_connections()
                if (components := self._components.get(service))
                else {}
            ),
        )

    @cached_property
    def runners(self) -> RunnerManager:
        return RunnerManager(self.directory.home, self.directory.config)

    @cached_property
    def unreadable_tables(self) -> UnreadableTables:
        return UnreadableTables(int(self.directory.home.config.stat().st_mtime))

    @cached_property
    def site(self) -> Site:
        return Site(self.runners, self.nursery)

    @cached_property
    def sharing(self) -> ShareService:
        return ShareService(self.directory.home, self.directory.config)

    @cached_property
    def leases(self) -> LeaseQueue:
        return LeaseQueue(self.directory.home.leases, self.first_service.core.clock)

    @cached_property
    def invitations(self) -> InvitationServer:
        return InvitationServer(self.directory.home, self._inviting, self.nursery)

    def _build_request_context(self, service: CoalitionService) -> RequestContext:
        """Build one coalition's API request context, which the Unix socket server and the worker server share."""
        components = self._components[service]
        dependencies = ApiDependencies(
            self.directory.config,
            self.directory.tokens,
            components.periodic_tasks.resolve_node_addresses,
            components.periodic_tasks.get_listen_addresses,
            components.peer_tracker.get_connections,
            self.metrics_collector,
            lambda role: self.web_ui.create_login_link(role),  # noqa: PLW0108  the web UI is created lazily
            components.periodic_tasks.directory.home,
            self._contexts,
            self.open_joined_coalitions,
            self.runners,
            components.witnessing,
            self.invitations,
            self.site,
            self.sharing,
            self.leases,
            self.unreadable_tables,
        )
        return RequestContext(service, dependencies)

    async def _start_servers(self) -> None:
        """Serve the local API on the Unix socket, plus the worker API (over TLS), metrics, and web UI if enabled."""
        from comity.node.api.app import create_app, create_worker_app
        from comity.node.api.transfer_routes import keep_transfers_cached

        config = self.directory.config
        context = self._contexts[self.first_service.core.coalition]
        await self.nursery.start(serve_on_socket, create_app(context), self.directory.home.socket)
        self.nursery.start_soon(keep_transfers_cached, context)
        if config.workers_listen:
            from comity.node.api.worker_port import WorkerApiServer

            workers = WorkerApiServer(self.directory.home, config, context.core.clock)
            host, port = await self.nursery.start(workers.serve, create_worker_app(context))
            log.info("workers_served", host=host, port=port)
        if config.metrics_listen:
            from comity.node.api.metrics_routes import MetricsApp, serve_metrics

            heartbeat = WorkerHeartbeat(self.worker)
            self.nursery.start_soon(heartbeat.run)
            read_token = partial(read_metrics_token, self.directory.home.path, config)
            app = MetricsApp(self.metrics_collector, read_token, heartbeat.is_healthy)
            host, port = await self.nursery.start(serve_metrics, app, config.metrics_listen)
            log.info("metrics_served", host=host, port=port)
        if config.page_listen:
            host, port = await self.nursery.start(self.web_ui.serve, config.page_listen)
            log.info("page_served", host=host, port=port)

    @cached_property
    def web_ui(self) -> WebUi:
        """The node's web UI. The object is available even if the settings disable the UI."""
        from comity.node.node_dir.oidc_client import OidcProvider
        from comity.node.web_ui.app import WebUi
        from comity.node.web_ui.reports import ReportGenerator
        from comity.node.web_ui.sessions import SessionStore

        config = self.directory.config
        sessions = SessionStore(trio.current_time, hours=config.page_session_hours)
        provider = OidcProvider(self.directory.home.path, config) if config.login_issuer else None
        reports = ReportGenerator(self.directory.home.path)
        return WebUi(
            self._web_ui_coalitions,
            self.metrics_collector.count_request,
            config.page_address,
            sessions,
            provider,
            reports,
        )

    def _build_notifier(self, service: CoalitionService) -> Notifier:
        from comity.node.notify.notifications import Notifier

        components = self._components[service]
        return Notifier(
            service,
            components.watch,
            self.directory.config,
            lambda: self.web_ui.address,
            components.peer_tracker.get_connections,
        )

    async def _send_webhook_notifications(self, notifier: Notifier) -> None:
        from comity.node.notify.webhook import Webhook

        # Notifications contain links to the web UI, so wait until it is being served.
        await self._servers_started.wait()
        url = self.directory.config.notify_webhook
        secret = self.directory.notify_secret
        await notifier.run(Webhook(url, secret, self.metrics_collector.count_notification))
