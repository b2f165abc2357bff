"""A node's part in gossip: it announces new records of its organization, and pulls records that others announce.

The node also works without gossip. Gossip is faster than anti-entropy, reaches nodes without a direct connection, and
informs consumers of a new version before they ask.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog
import trio

from comity.gossip.gossip import Gossip, GossipMessage, compute_publish_interval_s
from comity.node.core.core import CoalitionCore
from comity.node.core.outgoing import Announcement
from comity.node.core.service import CoalitionService
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.notices import GossipNotice, PartitionHead, decode_notice, encode_notice
from comity.protocol.limits import NOTICE_BYTES_MAX, NOTICE_HEADS_MAX, NOTICE_RECORDS_MAX
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.identifiers import get_member_id, sha256

FALLBACK_NODES_MAX: Final = 3
"""Nodes that are asked instead of an author that is not connected."""
PULL_TIMEOUT_S: Final = 10.0
"""Time limit for all pulls that one notice causes."""
FALLBACK_ROUNDS: Final = 2
"""Rounds in which others are asked. If three of a dozen nodes lie, they cannot fill both rounds."""
RETRY_DELAY_S: Final = 1.0
"""Pause before the next round. A node that forwards a notice may still be pulling the records that it names."""
NOTICES_WAITING_MAX: Final = 4
"""Notices of one author that wait while an earlier notice is processed. If there are more, the oldest are dropped."""

log = structlog.get_logger("comity.node")
PENDING_MAX: Final = 1_024
"""Ids, and heads, that wait for a notice. If there are more, the oldest are dropped, and peers get them by pulling."""


class GossipTask:
    """Publishes and receives notices until `run` is cancelled. The service calls `tell` when it has news."""

    def __init__(self, service: CoalitionService, gossip: Gossip) -> None:
        self._service = service
        self._gossip = gossip
        self._pending = AnnouncementQueue(service.core.coalition)
        self._news_available = trio.Event()
        self._queued_notices: dict[str, deque[bytes]] = {}
        service.on_news = self.queue_announcement

    def queue_announcement(self, news: Announcement) -> None:
        """Announce news with the next notice."""
        self._pending.add(news)
        self._news_available.set()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._publish_notices)
            messages = self._gossip.subscribe_to_messages()
            task_status.started()
            async with messages:
                async for message in messages:
                    self._queue_notice(message, nursery)

    def _queue_notice(self, message: GossipMessage, nursery: trio.Nursery) -> None:
        """Process one notice of each author at a time.

        An author that announces records that do not exist therefore delays only its own notices.
        """
        waiting = self._queued_notices.get(message.author)
        if waiting is not None:
            waiting.append(message.payload)
            return
        self._queued_notices[message.author] = deque([message.payload], NOTICES_WAITING_MAX)
        nursery.start_soon(self._process_author_notices, message.author)

    async def _process_author_notices(self, author: str) -> None:
        waiting = self._queued_notices[author]
        try:
            while waiting:
                await self._service.run_and_log_errors(
                    author, partial(self._pull_announced_records, author, waiting.popleft())
                )
        finally:
            del self._queued_notices[author]

    async def _publish_notices(self) -> None:
        """Publish notices at the pace that the number of connected nodes allows. Later news waits for the next one."""
        while True:
            await self._news_available.wait()
            self._news_available = trio.Event()
            while self._pending:
                self._gossip.publish(self._pending.pop_notice())
                await trio.sleep(compute_publish_interval_s(1 + len(self._service.get_connected_nodes())))

    async def _pull_announced_records(self, author: str, payload: bytes) -> None:
        """Pull the records that a notice names and this node lacks, from the author or from a few other nodes."""
        core = self._service.core
        try:
            missing = await self._service.call(
                partial(find_missing_records, core, get_member_id(author), payload)
            )
        except DecodeError as exc:
            log.debug("notice_unreadable", peer=author, detail=str(exc))
            return
        with trio.move_on_after(PULL_TIMEOUT_S):
            if missing.records:
                await self._fetch_records(author, missing.records)
            for asset, partition in missing.heads:
                subject = f"{asset} {partition}".encode()
                for name in self._choose_source_nodes(author, subject):
                    await self._service.fetch_head_from_nodes(asset, partition, [name])
                    # If a node answers with nothing or with an older version, the next node is asked.
                    still_missing = await self._service.call(
                        partial(find_missing_records, core, get_member_id(author), payload)
                    )
                    if (asset, partition) not in still_missing.heads:
                        break

    async def _fetch_records(self, author: str, records: tuple[bytes, ...]) -> None:
        """Ask for records. If the author is not connected, other nodes are asked in up to `TURNS` rounds."""
        subject = b"".join(records)
        for round_index in range(1 if author in self._service.get_connected_nodes() else FALLBACK_ROUNDS):
            if round_index:
                await trio.sleep(RETRY_DELAY_S)
            if await self._service.fetch_records(
                records, self._choose_source_nodes(author, subject, round_index)
            ):
                return

    def _choose_source_nodes(self, author: str, subject: bytes, round_index: int = 0) -> list[str]:
        connected = self._service.get_connected_nodes()
        if author in connected:
            return [author]
        return choose_fallback_nodes(self._service.core.identity.node, subject, connected, round_index)


def choose_fallback_nodes(
    own_node: str, subject: bytes, connected: Iterable[str], round_index: int = 0
) -> list[str]:
    """The nodes to ask for announced records if the author of the notice is not connected.

    The choice depends on the asking node and on the records. If all nodes asked the same few nodes, these few could
    withhold a record from everybody. Equal arguments give equal nodes.

    Args:
        own: the node that asks.
        about: the records or the slot that it asks for.
        turn: the number of earlier rounds without success. Each round asks the next nodes in the order, and continues
            with the first nodes after the last.
    """
    ranked = sorted(connected, key=lambda name: sha256(encode([own_node, subject, name])))
    begin = round_index * FALLBACK_NODES_MAX
    return (ranked[begin:] + ranked[:begin])[:FALLBACK_NODES_MAX]


class AnnouncementQueue:
    """The news that this node has not published in a notice yet."""

    def __init__(self, coalition: bytes) -> None:
        self._coalition = coalition
        self._records: dict[bytes, None] = {}
        self._heads: dict[tuple[str, str], PartitionHead] = {}

    def __bool__(self) -> bool:
        return bool(self._records or self._heads)

    def add(self, news: Announcement) -> None:
        """Add news. Only the newest head of each slot is kept."""
        self._records.update(dict.fromkeys(news.records))
        for head in news.heads:
            self._heads.pop((head.asset, head.partition), None)
            self._heads[head.asset, head.partition] = head
        for pending in (self._records, self._heads):
            while len(pending) > PENDING_MAX:
                del pending[next(iter(pending))]  # type: ignore[arg-type]

    def pop_notice(self) -> bytes:
        """The next notice, with the news that has waited longest, up to the size of a notice."""
        records = tuple(self._records)[:NOTICE_RECORDS_MAX]
        heads = tuple(self._heads.values())[:NOTICE_HEADS_MAX]
        for record in records:
            del self._records[record]
        while len(data := encode_notice(GossipNotice(self._coalition, records, heads))) > NOTICE_BYTES_MAX:
            heads = heads[: len(heads) // 2]
        for head in heads:
            del self._heads[head.asset, head.partition]
        return data


@dataclass(frozen=True, slots=True)
class PendingPulls:
    """The records and heads to pull: records by id, heads by asset and partition."""

    records: tuple[bytes, ...] = ()
    heads: tuple[tuple[str, str], ...] = ()


def find_missing_records(core: CoalitionCore, member: str, payload: bytes) -> PendingPulls:
    """The records and heads in a member's notice that this node lacks and can use.

    A head is useful if this node knows an older head of the slot, or no head of the asset at all.

    Raises:
        DecodeError: the payload is not a notice.
    """
    notice = decode_notice(payload)
    if notice.coalition != core.coalition or member not in core.record_set.epoch.members:
        return PendingPulls()
    records = tuple(r for r in notice.records if core.record_set.peek(r) is None)
    return PendingPulls(records, tuple(_iter_heads_to_pull(core, member, notice.heads)))


def _iter_heads_to_pull(
    core: CoalitionCore, member: str, heads: Iterable[PartitionHead]
) -> Iterable[tuple[str, str]]:
    for head in heads:
        if core.record_set.epoch.find_asset_writer(head.asset) != member:
            continue
        known = core.store.list_heads(head.asset, head.partition, coalition=core.coalition)
        older = bool(known) and known[0].generation < head.generation
        if older or not core.store.list_heads(head.asset, coalition=core.coalition, limit=1):
            yield head.asset, head.partition
