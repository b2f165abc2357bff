"""Tests that a peer's records are admitted in small batches, so that other requests don't wait for all of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import pytest
import trio
import trio.testing

from comity.attestation.authority.authoring import NO_SALT
from comity.node.core.batches import BATCH_RECORDS_MAX
from comity.node.core.core import CoalitionCore
from comity.node.core.feed_cursors import advance_feed_cursor, get_feed_cursor
from comity.node.core.identity import NodeIdentity
from comity.node.core.peer_requests import handle_peer_request
from comity.node.core.service import CoalitionService
from comity.node.store.rows import FeedCursor
from comity.protocol.bodies.execution import Observation
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import FeedFrame, OfferFrame, PageFrame, VoteRequestFrame, encode_frame
from comity.protocol.serialization.envelope import SignedRecord
from core_callbacks import DENY_ALL
from manual_clock import ManualClock
from memory_coalition import BOARD, ENGINES, NORTH, SOUTH, START, MemoryCoalition
from memory_store import MemoryStore

LIAR = f"spiffe://{SOUTH}/node/n1"
HONEST = f"spiffe://{BOARD}/node/n1"


class OneAtATime:
    """A runner that takes a second for each call, one after the other."""

    def __init__(self) -> None:
        self._lock = trio.Lock()

    async def run[T](self, function: Callable[[], T]) -> T:
        async with self._lock:
            with trio.move_on_after(1):
                await trio.sleep_forever()
            return function()


class CountingStore(MemoryStore):
    """Counts what a disk would flush."""

    flushes = 0

    def open_batch(self, *, durable: bool = False) -> Any:
        self.flushes += durable
        return super().open_batch(durable=durable)


class CountingCore(CoalitionCore):
    """North's machines; they remember how many records were admitted in each call."""

    def __init__(self, coalition: MemoryCoalition) -> None:
        self.store: CountingStore
        self.calls: list[int] = []
        identity = NodeIdentity(NORTH, f"spiffe://{NORTH}/node/n1", coalition[NORTH].node)
        super().__init__(
            identity, CountingStore(), ManualClock(START), ENGINES, (coalition.genesis,), callbacks=DENY_ALL
        )
        self.admit_records(coalition.common)
        self.calls.clear()
        self.store.flushes = 0

    def admit_records(self, records: Iterable[SignedRecord], **options: Any) -> Any:
        offered = list(records)
        self.calls.append(len(offered))
        return super().admit_records(offered, **options)


def create_policies(coalition: MemoryCoalition, count: int) -> list[SignedRecord]:
    return [coalition[SOUTH].owner_policy(n + 1) for n in range(count)]


def create_observations(coalition: MemoryCoalition, count: int) -> list[SignedRecord]:
    return [
        coalition[SOUTH].node.create_record(
            "observation",
            Observation(salt=NO_SALT, claim="check", parameters={"n": n}),
            START,
            subject=(bytes(32),),
            outcome="failed",
        )
        for n in range(count)
    ]


def encode_records(records: Iterable[SignedRecord]) -> tuple[bytes, ...]:
    return tuple(record.to_bytes() for record in records)


async def test_page_of_expensive_records_does_not_block_voting(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """A peer's page, offer, or ask with forty policies: another's ask has its vote after one or two of them."""
    coalition = MemoryCoalition()
    encoded_records = encode_records(create_policies(coalition, 40))
    page = encode_frame(PageFrame(incarnation=b"i" * 16, position=40, records=encoded_records))
    vote_request = encode_frame(VoteRequestFrame(ask=encoded_records[0], records=encoded_records))

    async def flood_with_pages(service: CoalitionService) -> None:
        opened = await service.call(lambda: service.core.decode_page_and_accept_epochs(page))
        await service.admit_in_batches(LIAR, opened.records)
        assert get_feed_cursor(service.core, LIAR) is None
        await service.call(lambda: advance_feed_cursor(service.core, LIAR, opened))

    async def flood_with_offers(service: CoalitionService) -> None:
        await service.handle_request(LIAR, encode_frame(OfferFrame(records=encoded_records)))

    async def flood_with_vote_requests(service: CoalitionService) -> None:
        await service.handle_request(LIAR, vote_request)

    for flood in (flood_with_pages, flood_with_offers, flood_with_vote_requests):
        core = CountingCore(coalition)
        service = CoalitionService(core, OneAtATime())
        wait_s = 0.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(flood, service)
            with trio.move_on_after(5):
                await trio.sleep_forever()
            start_time = trio.current_time()
            await service.handle_request(HONEST, encode_frame(FeedFrame()))
            wait_s = trio.current_time() - start_time
        assert wait_s <= 3, flood.__name__
        assert len(core.record_set.state.list_by_kind("owner_policy")) == 40
        assert max(core.calls) == 1, "a record with rules is the last of its portion"


async def test_report_flood_is_flushed_once_per_batch(autojump_clock: trio.testing.MockClock) -> None:
    coalition = MemoryCoalition()
    core = CountingCore(coalition)
    service = CoalitionService(core, OneAtATime())
    count = 4 * BATCH_RECORDS_MAX
    await service.admit_in_batches(LIAR, encode_records(create_observations(coalition, count)))
    assert core.calls == [BATCH_RECORDS_MAX] * 4
    assert core.store.flushes == 4
    assert len(core.record_set.state.list_by_kind("observation")) == count


async def test_revocations_in_one_page_share_one_acknowledgment(
    autojump_clock: trio.testing.MockClock,
) -> None:
    coalition = MemoryCoalition()
    core = CountingCore(coalition)
    south = coalition[SOUTH]
    issued = [south.credential(f"operator/{n}") for n in range(BATCH_RECORDS_MAX)]
    revoked = [south.revoke(record.id) for record in issued]
    await CoalitionService(core, OneAtATime()).admit_in_batches(HONEST, encode_records((*issued, *revoked)))
    (acknowledgement,) = core.record_set.state.list_by_kind("acknowledgement")
    assert set(acknowledgement.header.subject) == {record.id for record in revoked}


async def test_corrupt_page_keeps_admitted_records_and_can_be_retried(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """What came before is kept, the position is not, and whoever waits for what came hears of it."""
    coalition = MemoryCoalition()
    core = CountingCore(coalition)
    service = CoalitionService(core, OneAtATime())
    batch_sizes: list[int] = []
    original_dispatch = core.dispatch_requester_event

    def record_event(event: Any) -> None:
        batch_sizes.append(len(core.calls))
        original_dispatch(event)

    core.dispatch_requester_event = record_event
    encoded_records = encode_records(create_observations(coalition, 3 * BATCH_RECORDS_MAX))
    with pytest.raises(DecodeError):
        await service.admit_in_batches(LIAR, (*encoded_records[: 2 * BATCH_RECORDS_MAX], b"no record"))
    assert len(core.record_set.state.list_by_kind("observation")) == 2 * BATCH_RECORDS_MAX
    assert batch_sizes == [2], "once for all"
    page = PageFrame(incarnation=b"i" * 16, position=9, records=encoded_records)
    await service.admit_in_batches(LIAR, page.records)
    assert batch_sizes == [2, 3], "the records that are held are not admitted again"
    assert not advance_feed_cursor(core, LIAR, page)
    assert get_feed_cursor(core, LIAR) == FeedCursor(b"i" * 16, 9)


def test_vote_request_with_known_records_is_answered_immediately() -> None:
    coalition = MemoryCoalition()
    core = CountingCore(coalition)
    intent = coalition[NORTH].intent("plain/a")
    tracked = coalition.decide(intent)
    frame = VoteRequestFrame(ask=tracked.ask.record.to_bytes(), records=encode_records(tracked.attached))
    assert isinstance(handle_peer_request(core, encode_frame(frame), HONEST), bytes)
    assert core.calls == []
