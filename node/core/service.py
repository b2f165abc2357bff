"""Runs the network tasks for one coalition: requesting votes, serving peers, pulling records, and firing timers.

These tasks connect a `CoalitionCore`, which contains the voting logic but never uses the network, to other nodes and to
local programs. They send the messages that the core has queued, pull records from peers every few seconds, and call
`CoalitionCore.process_timers` at the times that the core requests.

Every call that evaluates an intent or writes to the store runs in the worker thread (see `node/core/core.py`).
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol
from weakref import WeakValueDictionary

import structlog
import trio

from comity.attestation.state_machines.vote_request_records import compute_vote_timeout_s
from comity.gossip.transport import PeerName, RequestError, RequestFailureReason, Transport
from comity.node.core.batches import RequestWithRecords
from comity.node.core.core import CoalitionCore
from comity.node.core.feed_cursors import (
    admit_next_batch,
    advance_feed_cursor,
    build_feed_request,
    finish_pull_round,
)
from comity.node.core.lost_records import (
    build_lost_records_request,
    determine_loss_start_time,
    find_lost_intents,
    save_recovery_progress,
)
from comity.node.core.outgoing import (
    Announcement,
    GovernanceChanged,
    IntentChanged,
    Outgoing,
    OutgoingRecords,
    OutgoingVoteRequest,
    ScheduledWakeup,
    VouchersNeeded,
)
from comity.node.core.peer_requests import handle_peer_request
from comity.node.core.worker_thread import LANE
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.errors import DecodeError, StoreError
from comity.protocol.exchange.frames import (
    FeedFrame,
    FetchFrame,
    HeadFrame,
    ProblemFrame,
    RecordsFrame,
    SiteQueryFrame,
    SiteResponseFrame,
    decode_response,
    encode_frame,
)
from comity.protocol.limits import FETCH_IDS_MAX
from comity.protocol.serialization.identifiers import PRODUCTION, get_member_id
from comity.protocol.serialization.toml_values import format_utc_timestamp

PULL_TIMEOUT_S: Final = 10.0
PULL_EVERY_S: Final = 3.0
"""The interval between anti-entropy pulls. Gossip may be faster, but nothing may depend on it."""
MAINTAIN_EVERY_S: Final = 5.0
PAGES_PER_ROUND_MAX: Final = 256
"""The maximum number of pages to pull from one peer in one round.

This keeps a peer that always has more pages from monopolizing the worker thread.
"""
FETCH_HEDGE_DELAY_S: Final = 1.0
"""If a node has not responded to a fetch after this long, the next node is queried in parallel."""
WAIT_S_MAX: Final = 600.0
CLOCK_READ_EVERY_S: Final = 60.0
"""How often a waiting node reads its clock again, in case someone has changed the time."""

log = structlog.get_logger("comity.node")


class CallRunner(Protocol):
    """An executor that runs calls one at a time, in the worker thread or, in tests, in the caller's thread."""

    async def run[T](self, function: Callable[[], T]) -> T: ...


class CoalitionService:
    """The async service that connects a `CoalitionCore`, one coalition's voting logic, to the network.

    Once the service is created, the core may be used only in the thread of the `CallRunner` that was passed to the
    constructor.
    """

    def __init__(self, core: CoalitionCore, runner: CallRunner) -> None:
        self.core = core
        self._runner = runner
        self.call_count = 0
        """The number of calls so far, from which background work can tell whether the node is busy."""
        self._transport: Transport | None = None
        # Weak references keep an event only while a task waits on it, and a peer's lock only while that peer has
        # requests.
        self._intent_events: WeakValueDictionary[bytes, trio.Event] = WeakValueDictionary()
        self._peer_locks: WeakValueDictionary[PeerName, trio.Lock] = WeakValueDictionary()
        self._wake_times: list[float] = []
        self._wake_scheduled = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._pending_vote_requests = 0
        self._idle = trio.Event()
        self._governance_event = trio.Event()
        self._vouchers_event = trio.Event()
        self._failure: StoreError | None = None
        self._failed = trio.Event()
        self.other_services: Sequence[CoalitionService] = ()
        """The services of the node's other coalitions. A call may affect their cores too."""
        self.on_announcement: Callable[[Announcement], None] | None = None
        self.on_peer_connected: Callable[[PeerName], Awaitable[None]] | None = None
        """A callback that runs when a node has connected, before its records are pulled."""
        self.handle_pooled_query: Callable[[str, SiteQueryFrame], Awaitable[SiteResponseFrame]] | None = None
        """A callback that replies to a member that requests this site's response to a pooled query."""
        self.last_synced_at: dict[str, int] = {}
        """When this node last finished reading all records from one of each member's nodes, by this node's clock."""
        self.expired_peers: Mapping[PeerName, int] = {}
        """The peers whose certificate has expired, each with its expiry time. They may exchange only governance
        records.
        """
        self._connected_at: dict[PeerName, int] = {}
        self.former_peers: frozenset[PeerName] = frozenset()
        """The nodes of organizations that have left the coalition. They receive only epochs, and nothing is pulled from
        them.
        """

    # Called by the transport

    async def handle_request(self, peer: PeerName, payload: bytes) -> bytes:
        """Handle one request from a peer and return the encoded response. This is the transport's request handler."""
        # Each peer has only one request in the core at a time, so a peer with many or expensive requests delays only
        # itself. The peer's name is used for this purpose, and proves nothing about the content of the request.
        peer_lock = self._peer_locks.setdefault(peer, trio.Lock())
        try:
            peer_lock.acquire_nowait()
        except trio.WouldBlock:
            await peer_lock.acquire()
        lane = LANE.set(self)
        try:
            restrictions = {"only_feed": peer in self.expired_peers, "only_epochs": peer in self.former_peers}
            response = await self.call(lambda: handle_peer_request(self.core, payload, peer, **restrictions))
            if isinstance(response, RequestWithRecords):
                response = await self._admit_then_respond(response, payload, peer)
        finally:
            LANE.reset(lane)
            peer_lock.release()
        if isinstance(response, bytes):
            return response
        # A site needs time to compute its response to a pooled query. The lock has been released, so that the
        # requester's other requests, such as vote requests, can proceed in the meantime.
        return encode_frame(
            await self.handle_pooled_query(get_member_id(peer), response)
            if self.handle_pooled_query
            else SiteResponseFrame("working")
        )

    # Called on behalf of local programs

    async def call[T, **P](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function in the worker thread, and then send any messages that the function queued for peers.

        Any records that the function signed are written to disk first. Only then is its result returned, its exception
        raised, or a message sent.
        """

        def run_and_drain() -> tuple[T, list[tuple[CoalitionService, list[Outgoing]]]]:
            try:
                result = function(*args, **kwargs)
                own_messages = _drain_and_vote_if_sole_member(self.core)
                # Draining one core may create work for the cores after it.
                others = (
                    other
                    for other in (*self.other_services, self)
                    if self.other_services and other.core.has_work
                )
                return result, [
                    (self, own_messages),
                    *((other, _drain_and_vote_if_sole_member(other.core)) for other in others),
                ]
            finally:
                for service in self.list_all_services():
                    service.core.store.sync()

        self.call_count += 1
        try:
            result, outgoing = await self._runner.run(run_and_drain)
        except StoreError as exc:
            # The caller gets the error, and the node stops, because it could no longer store its work.
            if not self._failed.is_set():
                log.error("store_failed", detail=str(exc))  # noqa: TRY400  the message has the file and the reason
            self._failure = exc
            self._failed.set()
            raise
        for service, messages in outgoing:
            service._dispatch_outgoing(messages)  # noqa: SLF001  # same class
        return result

    def list_all_services(self) -> list[CoalitionService]:
        """List the services of all of this node's coalitions, starting with this service."""
        return [self, *self.other_services]

    def get_service_for_core(self, core: CoalitionCore) -> CoalitionService:
        return next(service for service in self.list_all_services() if service.core is core)

    def get_reachable_members(self) -> frozenset[str]:
        """Return the members, including this one, that could currently vote in any of this node's coalitions."""
        return frozenset({self.core.identity.member}).union(
            *(other.get_connected_members() for other in self.list_all_services())
        )

    async def wait_for_intent(self, intent: bytes, done: Callable[[], bool], wait_s: float) -> bool:
        """Wait until `done` returns true, rechecking whenever the intent's status changes. Return `False` on timeout.

        The timeout is `wait_s`, capped at `WAIT_S_MAX`. `done` runs in the worker thread.
        """
        with trio.move_on_after(min(max(wait_s, 0.0), WAIT_S_MAX)):
            while True:
                event = self.get_intent_change_event(intent)
                if await self.call(done):
                    return True
                await event.wait()
        return False

    def get_intent_change_event(self, intent: bytes) -> trio.Event:
        """Return an event that is set the next time that the intent's status changes."""
        return self._intent_events.setdefault(intent, trio.Event())

    async def fetch_head(self, asset: str, partition: str, realm: str = PRODUCTION) -> None:
        """Fetch the record of a partition's latest committed version from the asset's writer.

        Nothing changes if the writer doesn't respond.

        Args:
            realm: the environment of the step that reads the asset. A preview sees its own version as well as
                production's.
        """
        writer = await self.call(lambda: self.core.record_set.epoch.find_asset_writer(asset))
        if writer is not None and writer != self.core.identity.member:
            await self.fetch_head_from_nodes(
                asset, partition, self.list_connected_member_nodes(writer), realm
            )

    async def fetch_head_from_nodes(
        self, asset: str, partition: str, nodes: Iterable[PeerName], realm: str = PRODUCTION
    ) -> None:
        """Fetch the record of a partition's latest committed version, trying each of `nodes` until one responds."""
        preview = None if realm == PRODUCTION or realm in ISOLATED_ENVIRONMENTS else realm
        frame = HeadFrame(asset=asset, partition=partition, realm=preview)
        await self._fetch_from_first_responder(nodes, encode_frame(frame))

    async def fetch_records(self, ids: tuple[bytes, ...], nodes: Iterable[PeerName]) -> bool:
        """Fetch records by ID, trying each of `nodes` until all have arrived, and return whether they have."""
        for node in nodes:
            name = await self._fetch_from_first_responder([node], encode_frame(FetchFrame(ids=ids)))
            if name is not None:
                await self._fetch_missing_authorities(name)
            if await self.call(lambda: all(self.core.record_set.peek(i) is not None for i in ids)):
                return True
        return False

    async def request_from_member(self, member: str, payload: bytes) -> bytes:
        """Send a request to a member's nodes in turn, and return the first response, or empty bytes if none."""
        for name in self.list_connected_member_nodes(member):
            if (data := await self.send_peer_request(name, payload, PULL_TIMEOUT_S)) is not None:
                return data
        return b""

    async def _fetch_from_first_responder(self, nodes: Iterable[PeerName], payload: bytes) -> PeerName | None:
        """Send a request to each node in turn, and verify and store the records in the first response.

        Returns the name of the node that responded, or `None` if none did.
        """
        for name in nodes:
            data = await self.send_peer_request(name, payload, PULL_TIMEOUT_S)
            if data is not None:
                await self._admit_response_records(name, data)
                return name
        return None

    async def fetch_missing_records(
        self, missing: Callable[[], tuple[bytes, ...]], within_s: float
    ) -> tuple[bytes, ...]:
        """Fetch missing records from the connected nodes, and return the IDs of those that are still missing.

        `missing` is a callback that returns the IDs to fetch. It is called in the worker thread, and again after every
        response. Fetching stops when all records have arrived, when no node has any of the remaining ones, or after
        `within_s` seconds.
        """

        async def fetch_from_node(name: PeerName, responded: trio.Event) -> None:
            await self._fetch_from_first_responder(
                [name], encode_frame(FetchFrame(ids=missing_ids[:FETCH_IDS_MAX]))
            )
            responded.set()

        missing_ids = await self.call(missing)
        before: tuple[bytes, ...] = ()
        with trio.move_on_after(within_s):
            while missing_ids and missing_ids != before:
                before = missing_ids
                async with trio.open_nursery() as nursery:
                    for name in sorted(self.get_connected_nodes()):
                        responded = trio.Event()
                        nursery.start_soon(fetch_from_node, name, responded)
                        with trio.move_on_after(FETCH_HEDGE_DELAY_S):
                            await responded.wait()
                        missing_ids = await self.call(missing)
                        if not missing_ids:
                            break
                    if missing_ids != before:
                        # Don't make the next round wait for slow nodes.
                        nursery.cancel_scope.cancel()
                missing_ids = await self.call(missing)
        return missing_ids

    def get_governance_change_event(self) -> trio.Event:
        """Return an event that is set when the next epoch, certificate, address, policy, or revocation arrives."""
        return self._governance_event

    def get_vouchers_needed_event(self) -> trio.Event:
        """Return an event that is set the next time that an intent starts waiting for vouchers."""
        return self._vouchers_event

    def get_connected_members(self) -> frozenset[str]:
        """Return the members that have at least one connected node."""
        return frozenset(get_member_id(name) for name in self.get_connected_nodes())

    def get_members_connected_before(self, time: int) -> frozenset[str]:
        """Return the members that have a node whose current connection began at or before `time`."""
        nodes = self.get_connected_nodes()
        return frozenset(
            get_member_id(name) for name in nodes if self._connected_at.get(name, time + 1) <= time
        )

    def get_connected_nodes(self) -> frozenset[PeerName]:
        """Return the connected nodes that belong to current members and have a valid certificate."""
        return self._get_nodes_to_pull_from() - self.expired_peers.keys()

    def _get_nodes_to_pull_from(self) -> frozenset[PeerName]:
        """Return the nodes to pull governance records from, which are all connected nodes of current members."""
        if self._transport is None:
            return frozenset()
        return self._transport.get_connected_peers() - self.former_peers

    async def set_expired_peers(self, expired: Mapping[PeerName, int]) -> None:
        """Set the peers whose certificate has expired, and recheck deferred intents for any peer that has renewed."""
        renewed = self._get_nodes_to_pull_from() & (self.expired_peers.keys() - expired.keys())
        for name in sorted(expired.keys() - self.expired_peers.keys()):
            log.warning("peer_certificate_ended", peer=name, ended=format_utc_timestamp(expired[name]))
        self.expired_peers = expired
        for name in sorted(renewed):
            await self._report_member_up(name)

    # Main loop

    async def run(
        self, transport: Transport, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Send queued messages, pull records from peers, and fire the coalition's timers until canceled.

        Raises:
            `StoreError`: if the disk fails.
        """
        self._transport = transport
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for task in (self._run_timer_loop, self._watch_peers, self._run_maintenance_loop):
                self._start_task(task)
            try:
                await self.call(determine_loss_start_time, self.core)
                task_status.started()
                await self._failed.wait()
            finally:
                # Other coalitions' services may outlive this one, and still leave messages for it.
                self._nursery = None
            if self._failure is not None:
                raise self._failure

    def _dispatch_outgoing(self, outgoing: Sequence[Outgoing]) -> None:
        for message in outgoing:
            match message:
                case ScheduledWakeup(at):
                    # Keep every wakeup time, because the core requests each one only once.
                    heapq.heappush(self._wake_times, at)
                    self._wake_scheduled.set()
                case IntentChanged(intent):
                    event = self._intent_events.pop(intent, None)
                    if event is not None:
                        event.set()
                case GovernanceChanged():
                    self._governance_event.set()
                    self._governance_event = trio.Event()
                case VouchersNeeded():
                    self._vouchers_event.set()
                    self._vouchers_event = trio.Event()
                case Announcement():
                    if self.on_announcement is not None:
                        self.on_announcement(message)
                case OutgoingVoteRequest():
                    self._start_task(self._send_vote_request, message)
                case OutgoingRecords():
                    # The responses are ignored.
                    for member in message.members:
                        self._start_task(self.request_from_member, member, message.frame)

    def _start_task(self, function: Callable[..., Awaitable[object]], *args: object) -> None:
        """Start a background task on behalf of this coalition.

        The node's worker thread has one call queue per coalition. Any calls that the task makes go into this
        coalition's queue.
        """
        if self._nursery is not None:
            lane = LANE.set(self)
            self._nursery.start_soon(function, *args)
            LANE.reset(lane)

    def list_connected_member_nodes(self, member: str) -> list[PeerName]:
        """List a member's connected nodes, sorted by name."""
        return sorted(name for name in self.get_connected_nodes() if get_member_id(name) == member)

    async def wait_until_idle(self) -> None:
        """Wait until no vote request is waiting for a response."""
        if self._pending_vote_requests:
            await self._idle.wait()

    async def _send_vote_request(self, outgoing: OutgoingVoteRequest) -> None:
        self._pending_vote_requests += 1
        frame = outgoing.to_frame()
        try:
            async with trio.open_nursery() as nursery:
                # Send to the other members first, so that they evaluate the request in parallel with this node.
                within_s = compute_vote_timeout_s(outgoing.attached)
                for member in outgoing.members:
                    if member != self.core.identity.member:
                        nursery.start_soon(
                            self._request_member_vote, member, outgoing.vote_request.id, frame, within_s
                        )
                if self.core.identity.member in outgoing.members:
                    nursery.start_soon(self._request_own_vote, outgoing)
        finally:
            self._pending_vote_requests -= 1
            if not self._pending_vote_requests:
                self._idle.set()
                self._idle = trio.Event()

    async def _request_own_vote(self, outgoing: OutgoingVoteRequest) -> None:
        await self.run_and_log_errors(
            self.core.identity.node, lambda: self.call(self.core.vote_on_own_request, outgoing)
        )

    async def _request_member_vote(
        self, member: str, vote_request_id: bytes, frame: bytes, within_s: float
    ) -> None:
        for name in self.list_connected_member_nodes(member):
            data = await self.send_peer_request(name, frame, within_s)
            if data is not None:
                receive = partial(self.core.receive_vote_response, member, vote_request_id, data)
                await self.run_and_log_errors(name, partial(self.call, receive))
                return
        await self.run_and_log_errors(member, lambda: self.call(self.core.process_timers))

    async def run_and_log_errors(self, source: str, work: Callable[[], Awaitable[object]]) -> None:
        """Run `work`, which processes another member's data, and log any unexpected exception instead of raising it.

        Every parser and evaluator handles bad input itself, so this method guards only against unknown bugs. Without
        it, a malicious member could exploit such a bug to stop all other nodes.

        Args:
            source: the member or node that the data came from, for the log.

        Raises:
            `StoreError`: if the disk fails, which no peer can cause.
        """
        try:
            await work()
        except StoreError:
            raise
        except Exception:
            log.exception("peer_unbearable", peer=source)

    async def send_peer_request(self, name: PeerName, payload: bytes, timeout_s: float) -> bytes | None:
        """Send a request to a peer node and return its response, or `None` if it doesn't respond."""
        if self._transport is None:
            return None
        try:
            return await self._transport.request(name, payload, timeout_s=timeout_s)
        except RequestError as exc:
            log.debug("peer_silent", peer=name, reason=str(exc.reason))
            return None

    async def send_file_request(self, name: PeerName, payload: bytes, idle_timeout_s: float) -> bytes:
        """Send a request to a peer node on the file transfer stream, and return its response.

        Raises:
            `RequestError`: if the node doesn't respond.
        """
        if self._transport is None:
            raise RequestError(RequestFailureReason.UNREACHABLE, name)
        return await self._transport.request_files(name, payload, timeout_s=idle_timeout_s)

    async def _admit_then_respond(
        self, request: RequestWithRecords, payload: bytes, peer: PeerName
    ) -> bytes | SiteQueryFrame:
        """Verify and store the records attached to a peer's request in batches, and then respond to the request.

        This is used if the records are numerous or slow to verify.
        """
        try:
            await self.admit_in_batches(peer, request.records)
        except DecodeError as exc:
            return encode_frame(ProblemFrame(code="frame_wrong", detail=str(exc)[:200]))
        if request.response is not None:
            return request.response
        response = await self.call(lambda: handle_peer_request(self.core, payload, peer, admitted=True))
        return (
            encode_frame(ProblemFrame(code="no_answer"))
            if isinstance(response, RequestWithRecords)
            else response
        )

    async def admit_in_batches(self, name: PeerName, records: Sequence[bytes]) -> None:
        """Verify and store a peer's records in small batches, so that an incoming vote request need not wait for all.

        Raises:
            `DecodeError`: if an item is not a valid record. The earlier batches remain stored.
        """
        if not records:
            return
        position = 0
        try:
            while position < len(records):
                position = await self.call(admit_next_batch, self.core, records, position, name)
        finally:
            await self.call(self.core.notify_requester_of_new_records)

    async def _admit_response_records(self, name: PeerName, data: bytes) -> None:
        async def decode_and_admit() -> None:
            try:
                response = await self.call(decode_response, data)
                if isinstance(response, RecordsFrame):
                    await self.admit_in_batches(name, response.records)
            except DecodeError as exc:
                log.warning("records_unreadable", peer=name, detail=str(exc))

        await self.run_and_log_errors(name, decode_and_admit)

    # Anti-entropy

    async def _watch_peers(self) -> None:
        """Start a sync task for each node when it becomes reachable, and stop the task when its connection ends."""
        while self._transport is not None:
            disconnected: dict[PeerName, trio.Event] = {}
            async with self._transport.subscribe() as events:
                async for event in events:
                    log.info("peer_up" if event.up else "peer_down", peer=event.peer)
                    if event.up:
                        self._connected_at[event.peer] = self.core.clock.now()
                        disconnected[event.peer] = trio.Event()
                        self._start_task(self._sync_with_peer, event.peer, disconnected[event.peer])
                    elif event.peer in disconnected:
                        disconnected.pop(event.peer).set()
            for departure in disconnected.values():
                departure.set()

    async def _sync_with_peer(self, name: PeerName, disconnected: trio.Event) -> None:
        """Pull records from a peer immediately, and then every few seconds until it disconnects.

        Each peer has its own task, so a slow peer delays only its own records.
        """
        if self.on_peer_connected is not None:
            await self.on_peer_connected(name)
        if name not in self.former_peers:
            await self._run_pull_round(name)
            if name not in self.expired_peers:
                await self._report_member_up(name)
        while not disconnected.is_set():
            next_pull_at = trio.current_time() + PULL_EVERY_S
            if name in self.get_connected_nodes():
                await self.run_and_log_errors(name, partial(self._recover_lost_records, name, next_pull_at))
            with trio.move_on_at(next_pull_at):
                await disconnected.wait()
            if name in self._get_nodes_to_pull_from():
                await self._run_pull_round(name)

    async def _report_member_up(self, name: PeerName) -> None:
        """Tell the voting logic that a member's node has become reachable, so that it rechecks deferred intents."""
        notify_core = partial(self.core.on_members_connected, (get_member_id(name),))
        await self.run_and_log_errors(name, partial(self.call, notify_core))

    async def _run_pull_round(self, name: PeerName) -> None:
        """Run one round of the periodic sync that pulls new records from a peer, logging any unexpected error."""
        await self.run_and_log_errors(name, lambda: self._pull_pages(name))

    async def _pull_pages(self, name: PeerName) -> None:
        """Pull a peer's governance records page by page, until the end or up to `PAGES_PER_ROUND_MAX` pages."""
        for _ in range(PAGES_PER_ROUND_MAX):
            payload = await self.call(build_feed_request, self.core, name)
            data = await self.send_peer_request(name, payload, PULL_TIMEOUT_S)
            if data is None:
                return
            try:
                page = await self.call(self.core.decode_page_and_accept_epochs, data)
                await self.admit_in_batches(name, page.records)
                if not await self.call(advance_feed_cursor, self.core, name, page):
                    await self._fetch_missing_authorities(name)
                    await self.call(finish_pull_round, self.core, get_member_id(name), page)
                    self.last_synced_at[get_member_id(name)] = self.core.clock.now()
                    return
            except DecodeError as exc:
                log.warning("page_unreadable", peer=name, detail=str(exc))
                return
        await self._fetch_missing_authorities(name)

    async def _recover_lost_records(self, name: PeerName, until: float) -> None:
        """Fetch this organization's lost records from a peer, for example after a restore from backup.

        Fetching stops at the time `until`, when the next regular sync with the peer is due.
        """
        while trio.current_time() < until:
            lost = await self.call(build_lost_records_request, self.core, name)
            if lost is None:
                return
            data = await self.send_peer_request(name, encode_frame(FeedFrame(lost=lost)), PULL_TIMEOUT_S)
            try:
                response = await self.call(decode_response, data) if data is not None else None
                if not isinstance(response, RecordsFrame):
                    return
                await self.admit_in_batches(name, response.records)
                if intents := await self.call(find_lost_intents, self.core, response.records):
                    await self._fetch_from_first_responder([name], encode_frame(FetchFrame(ids=intents)))
                await self.call(save_recovery_progress, self.core, name, lost, response.records)
            except DecodeError as exc:
                log.warning("records_unreadable", peer=name, detail=str(exc))
                return

    async def _fetch_missing_authorities(self, name: PeerName) -> None:
        """Fetch from a peer the certificates and credentials that are needed to verify already received records."""
        missing_ids = await self.call(lambda: self.core.record_set.list_missing_authorities()[:64])
        if missing_ids:
            await self._fetch_from_first_responder([name], encode_frame(FetchFrame(ids=missing_ids)))

    async def _run_maintenance_loop(self) -> None:
        """Run store maintenance periodically between writes, so that no write has to wait for it."""
        while True:
            await trio.sleep(MAINTAIN_EVERY_S)
            await self.call(self.core.run_maintenance)

    async def _run_timer_loop(self) -> None:
        """Call `CoalitionCore.process_timers` at each of the wakeup times that `CoalitionCore` has scheduled.

        The call is never made early, because it would then have no effect.
        """
        while True:
            self._wake_scheduled = trio.Event()
            now = self.core.clock.get_precise_time()
            delay = (self._wake_times[0] if self._wake_times else math.inf) - now
            if delay <= 0:
                while self._wake_times and self._wake_times[0] <= now:
                    heapq.heappop(self._wake_times)
                await self.run_and_log_errors("this node", lambda: self.call(self.core.process_timers))
                continue
            # The wall clock and trio's deadline clock can differ. If time remains after this wait, the loop waits
            # again.
            with trio.move_on_after(min(delay, CLOCK_READ_EVERY_S)):
                await self._wake_scheduled.wait()


def _drain_and_vote_if_sole_member(core: CoalitionCore) -> list[Outgoing]:
    """Remove and return a coalition's queued outgoing messages, with a shortcut for single-member coalitions.

    If this organization is the only member, the node can answer its own vote request immediately instead of returning
    it. The shortcut is taken only if the queue contains exactly one vote request, addressed to this member alone.
    """
    messages = core.drain_outbox()
    vote_requests = [message for message in messages if isinstance(message, OutgoingVoteRequest)]
    if (
        len(vote_requests) != 1
        or vote_requests[0].members != (core.identity.member,)
        or not core.is_sole_member
    ):
        return messages
    core.vote_on_own_request(vote_requests[0])
    return [*(message for message in messages if message is not vote_requests[0]), *core.drain_outbox()]
