"""Runs a core's network tasks: sends asks, takes peers' requests, fetches and pulls records, and fires timers.

The tasks connect the core with its peers and with local programs.
Every call that judges or writes runs in the worker's thread (`core`). The tasks here send the messages from the outbox
of the core, pull from peers every few seconds, and call `tick` at the times that the core asks for.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, ParamSpec, Protocol, TypeVar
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

T = TypeVar("T")
P = ParamSpec("P")

PULL_TIMEOUT_S: Final = 10.0
PULL_EVERY_S: Final = 3.0
"""Interval of anti-entropy. Gossip may be faster, but nothing may depend on gossip."""
MAINTAIN_EVERY_S: Final = 5.0
PAGES_PER_ROUND_MAX: Final = 256
"""Pages of one round with one peer. A peer that always has more leaves the worker's thread to others between rounds."""
FETCH_HEDGE_DELAY_S: Final = 1.0
"""If a node has not answered a fetch by then, the next node is asked as well."""
WAIT_S_MAX: Final = 600.0
CLOCK_READ_EVERY_S: Final = 60.0
"""Interval in which a waiting node reads its clock again. Somebody may have set it."""

log = structlog.get_logger("comity.node")


class CallRunner(Protocol):
    """Runs calls one after the other: in the worker's thread, or in tests in the thread of the caller."""

    async def run(self, function: Callable[[], T]) -> T: ...


class CoalitionService:
    """One coalition's core, running. From now on only the thread of `runner` uses the core."""

    def __init__(self, core: CoalitionCore, runner: CallRunner) -> None:
        self.core = core
        self._runner = runner
        self._transport: Transport | None = None
        # An event is kept while a task waits for it, and the lock of a peer while the peer has requests.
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
        """The services of the node's other coalitions. A call may concern their cores, too."""
        self.on_news: Callable[[Announcement], None] | None = None
        self.on_peer_connected: Callable[[PeerName], Awaitable[None]] | None = None
        """Called when a node has connected, before its records are read."""
        self.handle_pooled_query: Callable[[str, SiteQueryFrame], Awaitable[SiteResponseFrame]] | None = None
        """Replies to a member that asks for the answer to its question."""
        self.last_synced_at: dict[str, int] = {}
        """By member: the time when the records of one of its nodes were last read to the end, by this node's clock."""
        self.expired_peers: Mapping[PeerName, int] = {}
        """Peers whose certificate has ended, with its end. They get and bring governance records, and nothing else."""
        self.former_peers: frozenset[PeerName] = frozenset()
        """Nodes of organizations that have left the coalition. They get the epochs, and bring nothing."""

    # What the connections call

    async def handle_request(self, peer: PeerName, payload: bytes) -> bytes:
        """Answer one request of a peer (the transport's handler)."""
        # Each peer has one request at a time in the core. So a peer with many or expensive requests delays only itself.
        # The peer's name is used for this and proves nothing about the content of the request.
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
        # A site needs time for its answer. The asker's other requests, such as for votes, go on meanwhile.
        return encode_frame(
            await self.handle_pooled_query(get_member_id(peer), response)
            if self.handle_pooled_query
            else SiteResponseFrame("working")
        )

    # What programs beside the node call

    async def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function in the worker's thread, and send the messages that it leaves in the outbox.

        The records that it has signed are on the disk before its result, its error or a message leaves the thread.
        """

        def run_and_drain() -> tuple[T, list[tuple[CoalitionService, list[Outgoing]]]]:
            try:
                result, own_messages = function(*args, **kwargs), _drain_and_vote_if_sole_member(self.core)
                # Each core may leave work for those after it.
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

        try:
            result, outgoing = await self._runner.run(run_and_drain)
        except StoreError as exc:
            # The caller gets the error, and the node stops, because it could not store its next steps.
            if not self._failed.is_set():
                log.error("store_failed", detail=str(exc))  # noqa: TRY400  the sentence names the file and why
            self._failure = exc
            self._failed.set()
            raise
        for service, messages in outgoing:
            service._dispatch_outgoing(messages)  # noqa: SLF001  # an object of this class
        return result

    def list_all_services(self) -> list[CoalitionService]:
        """The services of all coalitions of this node."""
        return [self, *self.other_services]

    def get_service_for_core(self, core: CoalitionCore) -> CoalitionService:
        return next(service for service in self.list_all_services() if service.core is core)

    def get_reachable_members(self) -> frozenset[str]:
        """The members that could vote now in any coalition of this node, its own among them."""
        return frozenset({self.core.identity.member}).union(
            *(other.get_connected_members() for other in self.list_all_services())
        )

    async def wait_for_intent(self, intent: bytes, done: Callable[[], bool], wait_s: float) -> bool:
        """Wait until `done` is true, at most `wait_s` and `WAIT_S_MAX`. `done` runs in the worker's thread."""
        with trio.move_on_after(min(max(wait_s, 0.0), WAIT_S_MAX)):
            while True:
                event = self.get_intent_change_event(intent)
                if await self.call(done):
                    return True
                await event.wait()
        return False

    def get_intent_change_event(self, intent: bytes) -> trio.Event:
        """An event that is set when the intent's standing changes next."""
        return self._intent_events.setdefault(intent, trio.Event())

    async def fetch_head(self, asset: str, partition: str, realm: str = PRODUCTION) -> None:
        """Ask an asset's writer for its newest promoted actuation. Without an answer nothing changes.

        Args:
            realm: the realm of the work that reads the asset. A preview sees its own version beside production's.
        """
        writer = await self.call(lambda: self.core.record_set.epoch.find_asset_writer(asset))
        if writer is not None and writer != self.core.identity.member:
            await self.fetch_head_from_nodes(
                asset, partition, self.list_connected_member_nodes(writer), realm
            )

    async def fetch_head_from_nodes(
        self, asset: str, partition: str, nodes: Iterable[PeerName], realm: str = PRODUCTION
    ) -> None:
        """Ask nodes for a slot's newest promoted actuation, one after the other, until one of them answers."""
        preview = None if realm == PRODUCTION or realm in ISOLATED_ENVIRONMENTS else realm
        frame = HeadFrame(asset=asset, partition=partition, realm=preview)
        await self._fetch_from_first_responder(nodes, encode_frame(frame))

    async def fetch_records(self, ids: tuple[bytes, ...], nodes: Iterable[PeerName]) -> bool:
        """Ask nodes for records by their ids, one after the other, until all are held. Returns whether they are."""
        for node in nodes:
            name = await self._fetch_from_first_responder([node], encode_frame(FetchFrame(ids=ids)))
            if name is not None:
                await self._fetch_missing_authorities(name)
            if await self.call(lambda: all(self.core.record_set.peek(i) is not None for i in ids)):
                return True
        return False

    async def request_from_member(self, member: str, payload: bytes) -> bytes:
        """The answer of the first node of a member that gives one; empty if none does."""
        for name in self.list_connected_member_nodes(member):
            if (data := await self.send_peer_request(name, payload, PULL_TIMEOUT_S)) is not None:
                return data
        return b""

    async def _fetch_from_first_responder(self, nodes: Iterable[PeerName], payload: bytes) -> PeerName | None:
        """Admit the records of the first node that answers. Returns the name of that node; None if no node answers."""
        for name in nodes:
            data = await self.send_peer_request(name, payload, PULL_TIMEOUT_S)
            if data is not None:
                await self._admit_response_records(name, data)
                return name
        return None

    async def fetch_missing_records(
        self, missing: Callable[[], tuple[bytes, ...]], within_s: float
    ) -> tuple[bytes, ...]:
        """Fetch records from the connected nodes, until all are held, no node has more of them, or the time is over.

        Returns the ids that are still `missing`. That function runs in the worker's thread, after every answer.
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
                        # The next round does not wait for nodes that are slow.
                        nursery.cancel_scope.cancel()
                missing_ids = await self.call(missing)
        return missing_ids

    def get_governance_change_event(self) -> trio.Event:
        """An event that is set when an epoch, a certificate, an address, a policy or a revocation arrives next."""
        return self._governance_event

    def get_vouchers_needed_event(self) -> trio.Event:
        """An event that is set when the next intent waits for vouchers."""
        return self._vouchers_event

    def get_connected_members(self) -> frozenset[str]:
        """The members with at least one connected node."""
        return frozenset(get_member_id(name) for name in self.get_connected_nodes())

    def get_connected_nodes(self) -> frozenset[PeerName]:
        """The connected nodes whose certificate is in force."""
        return self._get_nodes_to_pull_from() - self.expired_peers.keys()

    def _get_nodes_to_pull_from(self) -> frozenset[PeerName]:
        """The nodes that governance records are pulled from: all that are connected, and of a member."""
        if self._transport is None:
            return frozenset()
        return self._transport.get_connected_peers() - self.former_peers

    async def set_expired_peers(self, expired: Mapping[PeerName, int]) -> None:
        """Set the peers whose certificate has ended. A peer that has a new one is asked again for what waits."""
        renewed = self._get_nodes_to_pull_from() & (self.expired_peers.keys() - expired.keys())
        for name in sorted(expired.keys() - self.expired_peers.keys()):
            log.warning("peer_certificate_ended", peer=name, ended=format_utc_timestamp(expired[name]))
        self.expired_peers = expired
        for name in sorted(renewed):
            await self._report_member_up(name)

    # Running

    async def run(
        self, transport: Transport, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Send messages, pull from peers and wake the core until cancelled.

        Raises:
            StoreError: the disk failed.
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
                # The services of other coalitions may run longer, and leave messages for this one.
                self._nursery = None
            if self._failure is not None:
                raise self._failure

    def _dispatch_outgoing(self, outgoing: Sequence[Outgoing]) -> None:
        for message in outgoing:
            match message:
                case ScheduledWakeup(at):
                    # All times are kept, because the core names each of them only once.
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
                    if self.on_news is not None:
                        self.on_news(message)
                case OutgoingVoteRequest():
                    self._start_task(self._send_vote_request, message)
                case OutgoingRecords():
                    # Nobody reads the answers.
                    for member in message.members:
                        self._start_task(self.request_from_member, member, message.frame)

    def _start_task(self, function: Callable[..., Awaitable[object]], *args: object) -> None:
        """Start a task whose calls are in the lane of this coalition."""
        if self._nursery is not None:
            lane = LANE.set(self)
            self._nursery.start_soon(function, *args)
            LANE.reset(lane)

    def list_connected_member_nodes(self, member: str) -> list[PeerName]:
        """The nodes of a member that are connected, in the order of their names."""
        return sorted(name for name in self.get_connected_nodes() if get_member_id(name) == member)

    async def wait_until_idle(self) -> None:
        """Wait until no ask waits for an answer."""
        if self._pending_vote_requests:
            await self._idle.wait()

    async def _send_vote_request(self, outgoing: OutgoingVoteRequest) -> None:
        self._pending_vote_requests += 1
        frame = outgoing.to_frame()
        try:
            async with trio.open_nursery() as nursery:
                # Other members are asked first, so that they judge at the same time as this node.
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
        """Process data from another member. If that raises an unexpected exception, log it and go on.

        Every parser and every judge handles bad input itself. This method is for defects that are still unknown.
        Without it a liar could use such a defect to stop all other nodes.

        Args:
            whose: the member or node that the data came from, for the log.

        Raises:
            StoreError: the disk failed, which no peer can cause.
        """
        try:
            await work()
        except StoreError:
            raise
        except Exception:
            log.exception("peer_unbearable", peer=source)

    async def send_peer_request(self, name: PeerName, payload: bytes, timeout_s: float) -> bytes | None:
        """The answer of a node; None if it gives none."""
        if self._transport is None:
            return None
        try:
            return await self._transport.request(name, payload, timeout_s=timeout_s)
        except RequestError as exc:
            log.debug("peer_silent", peer=name, reason=str(exc.reason))
            return None

    async def send_file_request(self, name: PeerName, payload: bytes, idle_timeout_s: float) -> bytes:
        """The answer of a node on the stream for files. Raises: RequestError: it gives none."""
        if self._transport is None:
            raise RequestError(RequestFailureReason.UNREACHABLE, name)
        return await self._transport.request_files(name, payload, timeout_s=idle_timeout_s)

    async def _admit_then_respond(
        self, request: RequestWithRecords, payload: bytes, peer: PeerName
    ) -> bytes | SiteQueryFrame:
        """Admit the many or expensive records of a request first, and then answer the request."""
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
        """Admit records a few at a time, so that an ask that arrives meanwhile does not wait for all of them.

        Raises:
            DecodeError: one of them is not a record. The portions before it are admitted.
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
        """Follow each node from the time when it becomes reachable until its connection ends."""
        while self._transport is not None:
            disconnected: dict[PeerName, trio.Event] = {}
            async with self._transport.subscribe() as events:
                async for event in events:
                    log.info("peer_up" if event.up else "peer_down", peer=event.peer)
                    if event.up:
                        disconnected[event.peer] = trio.Event()
                        self._start_task(self._sync_with_peer, event.peer, disconnected[event.peer])
                    elif event.peer in disconnected:
                        disconnected.pop(event.peer).set()
            for departure in disconnected.values():
                departure.set()

    async def _sync_with_peer(self, name: PeerName, disconnected: trio.Event) -> None:
        """Pull from a node at once and then every few seconds. A slow node delays only its own records."""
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
        """Look at deferred intents again, because a node of a member has become reachable."""
        notify_core = partial(self.core.on_members_connected, (get_member_id(name),))
        await self.run_and_log_errors(name, partial(self.call, notify_core))

    async def _run_pull_round(self, name: PeerName) -> None:
        """One round of anti-entropy with one peer."""
        await self.run_and_log_errors(name, lambda: self._pull_pages(name))

    async def _pull_pages(self, name: PeerName) -> None:
        """Pull the governance records of a peer page by page, to the end or up to `PAGES_PER_ROUND_MAX` pages."""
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
        """Fetch records of this organization that the store has lost, in the time between two pulls."""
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
        """Ask a peer for the authorities that parked records wait for."""
        missing_ids = await self.call(lambda: self.core.record_set.list_missing_authorities()[:64])
        if missing_ids:
            await self._fetch_from_first_responder([name], encode_frame(FetchFrame(ids=missing_ids)))

    async def _run_maintenance_loop(self) -> None:
        """Let the store do its maintenance between writes. Otherwise one of the writes would have to wait for it."""
        while True:
            await trio.sleep(MAINTAIN_EVERY_S)
            await self.call(self.core.run_maintenance)

    async def _run_timer_loop(self) -> None:
        """Call `tick` at the times that the core asks for, and never earlier: an early tick would change nothing."""
        while True:
            self._wake_scheduled = trio.Event()
            now = self.core.clock.get_precise_time()
            delay = (self._wake_times[0] if self._wake_times else math.inf) - now
            if delay <= 0:
                while self._wake_times and self._wake_times[0] <= now:
                    heapq.heappop(self._wake_times)
                await self.run_and_log_errors("this node", lambda: self.call(self.core.process_timers))
                continue
            # The wall clock and the clock of the deadlines differ. If time is left after this wait, the loop waits
            # again.
            with trio.move_on_after(min(delay, CLOCK_READ_EVERY_S)):
                await self._wake_scheduled.wait()


def _drain_and_vote_if_sole_member(core: CoalitionCore) -> list[Outgoing]:
    """The messages of a core. If they have one ask, and it is for this member alone, the core votes on it at once."""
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
