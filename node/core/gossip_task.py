"""Announces this organization's new records through gossip, and pulls the records that other nodes announce.

The node also works without gossip. However, gossip is faster than anti-entropy sync, reaches nodes that have no direct
connection, and informs consumers of a new version before they request it.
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
"""The number of other nodes to query when a notice's author is not connected."""
PULL_TIMEOUT_S: Final = 10.0
"""The time limit for all of the pulls that one notice triggers."""
FALLBACK_ROUNDS: Final = 2
"""The number of rounds of querying other nodes. If three of a dozen nodes are dishonest, they can't fill both rounds.
"""
RETRY_DELAY_S: Final = 1.0
"""The pause before the next round. A node that forwards a notice may still be pulling the records that it lists."""
NOTICES_WAITING_MAX: Final = 4
"""The number of notices per author that can be queued while one is processed. Beyond that, the oldest are dropped."""

log = structlog.get_logger("comity.node")
PENDING_MAX: Final = 1_024
"""The number of record IDs, and of heads, that can be queued for announcement.

Beyond that, the oldest are dropped, and peers get them by pulling.
"""


class GossipTask:
    """A background task that publishes and receives gossip notices about new records until `run` is canceled.

    The service calls `queue_announcement` when there are new records to announce.
    """

    def __init__(self, service: CoalitionService, gossip: Gossip) -> None:
        self._service = service
        self._gossip = gossip
        self._pending = AnnouncementQueue(service.core.coalition)
        self._news_available = trio.Event()
        self._queued_notices: dict[str, deque[bytes]] = {}
        service.on_announcement = self.queue_announcement

    def queue_announcement(self, news: Announcement) -> None:
        """Queue new records and asset versions to be announced in the next gossip notice."""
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
        """Queue a received gossip notice, so that each author's notices are processed one at a time.

        An author that announces nonexistent records therefore delays only its own notices.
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
        """Publish queued announcements as gossip notices, at a rate that depends on the number of connected nodes.

        Announcements that are queued in the meantime wait for the next notice.
        """
        while True:
            await self._news_available.wait()
            self._news_available = trio.Event()
            while self._pending:
                self._gossip.publish(self._pending.pop_notice())
                await trio.sleep(compute_publish_interval_s(1 + len(self._service.get_connected_nodes())))

    async def _pull_announced_records(self, author: str, payload: bytes) -> None:
        """Pull the records that a gossip notice lists and this node lacks, from its author or a few other nodes."""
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
                    # If a node responds with nothing or with an older version, query the next node.
                    still_missing = await self._service.call(
                        partial(find_missing_records, core, get_member_id(author), payload)
                    )
                    if (asset, partition) not in still_missing.heads:
                        break

    async def _fetch_records(self, author: str, records: tuple[bytes, ...]) -> None:
        """Fetch records from the node that announced them.

        If that node is not connected, other nodes are queried in up to `FALLBACK_ROUNDS` rounds.
        """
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
    """Choose other nodes from which to fetch records when the node that announced them is not connected.

    The choice is deterministic, but differs for each requesting node and each request. If all nodes queried the same
    few nodes, those few could withhold a record from everyone.

    Args:
        own_node: the name of the requesting node.
        subject: bytes that identify the requested records or asset partition.
        round_index: the number of earlier attempts that failed. Each attempt moves on to the next few connected nodes,
            and starts over after the last one.
    """
    ranked = sorted(connected, key=lambda name: sha256(encode([own_node, subject, name])))
    begin = round_index * FALLBACK_NODES_MAX
    return (ranked[begin:] + ranked[:begin])[:FALLBACK_NODES_MAX]


class AnnouncementQueue:
    """The new records and asset versions that this node has not yet announced in a gossip notice."""

    def __init__(self, coalition: bytes) -> None:
        self._coalition = coalition
        self._records: dict[bytes, None] = {}
        self._heads: dict[tuple[str, str], PartitionHead] = {}

    def __bool__(self) -> bool:
        return bool(self._records or self._heads)

    def add(self, news: Announcement) -> None:
        """Queue records and asset versions for announcement, keeping only the newest version of each partition."""
        self._records.update(dict.fromkeys(news.records))
        for head in news.heads:
            self._heads.pop((head.asset, head.partition), None)
            self._heads[head.asset, head.partition] = head
        for pending in (self._records, self._heads):
            while len(pending) > PENDING_MAX:
                del pending[next(iter(pending))]  # type: ignore[arg-type]

    def pop_notice(self) -> bytes:
        """Remove the oldest queued announcements that fit in one gossip notice, and return the encoded notice."""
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
    """The records to pull from peers, by ID, and the latest versions (heads) to pull, by asset and partition."""

    records: tuple[bytes, ...] = ()
    heads: tuple[tuple[str, str], ...] = ()


def find_missing_records(core: CoalitionCore, member: str, payload: bytes) -> PendingPulls:
    """Return the records and asset versions that this node should fetch after receiving a member's gossip notice.

    A record is fetched if this node lacks it. A partition's latest version is fetched if this node has only an older
    version of that partition, or has no version of the asset at all.

    Raises:
        `DecodeError`: if the payload is not a notice.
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
