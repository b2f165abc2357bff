"""Tests that gossip delivers records from unconnected authors and announces new versions before they are requested."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from itertools import pairwise

import pytest
import trio

from comity.gossip.gossip import compute_publish_interval_s
from comity.node.core import service as service_module
from comity.node.core.gossip_task import PENDING_MAX, AnnouncementQueue, find_missing_records
from comity.node.core.outgoing import Announcement
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.notices import GossipNotice, PartitionHead, decode_notice, encode_notice
from comity.protocol.limits import NOTICE_BYTES_MAX, NOTICE_HEADS_MAX, NOTICE_RECORDS_MAX
from comity.protocol.serialization.identifiers import sha256
from core_steps import build_step_request, record_first_output, submit_and_wait
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH, MemoryCoalition
from virtual_time_nodes import VirtualTimeNode, advance_time_until, run_virtual_nodes

FAR_S = 10_000.0
"""Longer than any test: the pull of every few seconds does not come."""


@pytest.fixture
def no_pull(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_module, "PULL_EVERY_S", FAR_S)


@asynccontextmanager
async def run_four_nodes() -> AsyncGenerator[tuple[MemoryCoalition, dict[str, VirtualTimeNode]]]:
    coalition = MemoryCoalition()
    async with run_virtual_nodes(coalition) as nodes:
        await advance_time_until(
            lambda: all(len(node.service.get_connected_members()) == 3 for node in nodes.values())
        )
        yield coalition, nodes


async def disconnect(nodes: dict[str, VirtualTimeNode], left: str, *rights: str) -> None:
    """Take the connections of one node to some others."""
    network = nodes[left].network
    for right in rights:
        network.disconnect_pair(nodes[left].peer, nodes[right].peer)
    await advance_time_until(lambda: not nodes[left].service.get_connected_members() & set(rights))


def revoke_credential(coalition: MemoryCoalition, nodes: dict[str, VirtualTimeNode], name: str) -> bytes:
    """A member takes back a credential of its own. Returns the revocation's id."""
    revocation = coalition[name].revoke(coalition[name].credentials["automation/main"][1].id)
    nodes[name].core.publish([revocation])
    return revocation.id


async def assert_gossip_reaches_all(
    coalition: MemoryCoalition, nodes: dict[str, VirtualTimeNode], within_s: float = 120.0
) -> None:
    revocation = revoke_credential(coalition, nodes, NORTH)
    await nodes[NORTH].service.call(lambda: None)
    await advance_time_until(lambda: all(has_record(node, revocation) for node in nodes.values()), within_s)


def has_record(node: VirtualTimeNode, record: bytes) -> bool:
    return node.core.record_set.peek(record) is not None


@pytest.mark.slow
async def test_records_reach_node_without_connection_to_author(autojump_clock, no_pull: None) -> None:
    async with run_four_nodes() as (coalition, nodes):
        await disconnect(nodes, NORTH, SOUTH, INSTITUTE)
        await assert_gossip_reaches_all(coalition, nodes, 5)


async def test_gossip_triggers_pull_of_records_that_were_not_offered(autojump_clock, no_pull: None) -> None:
    async with run_four_nodes() as (coalition, nodes):
        revocation = coalition[NORTH].revoke(coalition[NORTH].credentials["automation/main"][1].id)
        # As `publish` does it, without the offer: of a lost one nobody hears again.
        nodes[NORTH].core.admit_records([revocation], own=True)
        await nodes[NORTH].service.call(lambda: None)
        await advance_time_until(lambda: all(has_record(node, revocation.id) for node in nodes.values()), 5)


@pytest.mark.slow
async def test_periodic_pull_delivers_records_without_gossip(
    autojump_clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("virtual_time_nodes.GOSSIP", False)
    async with run_four_nodes() as (coalition, nodes):
        await disconnect(nodes, NORTH, SOUTH, INSTITUTE)
        await assert_gossip_reaches_all(coalition, nodes, 30)


@pytest.mark.slow
async def test_consumer_learns_of_new_version_without_requesting_it(autojump_clock, no_pull: None) -> None:
    async with run_four_nodes() as (coalition, nodes):
        asset = "clinic-north.example/plain/a"

        def get_generation(node: VirtualTimeNode) -> int:
            heads = node.store.list_heads(asset, "", coalition=node.core.coalition)
            return heads[0].generation if heads else 0

        # Of an asset that it knows nothing of it pulls the first that it hears of; of one that it knows, each newer.
        for number in (1, 2):
            response = await submit_and_wait(
                nodes[NORTH], coalition, build_step_request("plain/a", run=f"run-{number}")
            )
            await record_first_output(nodes[NORTH], response, b"version %d" % number)
            await advance_time_until(lambda number=number: get_generation(nodes[BOARD]) == number, 5)


@pytest.mark.slow
async def test_only_missing_records_in_notice_are_requested(autojump_clock, no_pull: None) -> None:
    async with run_four_nodes() as (coalition, nodes):
        revocation = revoke_credential(coalition, nodes, NORTH)
        south = nodes[SOUTH]
        south.core.admit_records([nodes[NORTH].core.record_set.peek(revocation).record])
        notice = encode_notice(GossipNotice(south.core.coalition, (revocation,)))
        assert find_missing_records(south.core, NORTH, notice).records == ()
        other = encode_notice(GossipNotice(south.core.coalition, (revocation, sha256(b"other"))))
        assert find_missing_records(south.core, NORTH, other).records == (sha256(b"other"),)


async def test_notice_from_other_coalition_or_nonmember_is_ignored(autojump_clock) -> None:
    async with run_four_nodes() as (_, nodes):
        core = nodes[SOUTH].core
        head = PartitionHead("clinic-north.example/patients", 0, sha256(b"it"))
        assert find_missing_records(
            core, NORTH, encode_notice(GossipNotice(core.coalition, heads=(head,)))
        ).heads
        foreign_notice = encode_notice(GossipNotice(sha256(b"other"), (sha256(b"it"),), (head,)))
        assert find_missing_records(core, NORTH, foreign_notice) == find_missing_records(
            core, NORTH, encode_notice(GossipNotice(core.coalition))
        )
        stranger_notice = encode_notice(GossipNotice(core.coalition, (sha256(b"it"),), (head,)))
        assert find_missing_records(core, "stranger.example", stranger_notice).records == ()


async def test_head_announcement_is_accepted_only_from_its_writer(autojump_clock) -> None:
    async with run_four_nodes() as (_, nodes):
        core = nodes[BOARD].core
        head = PartitionHead("clinic-north.example/patients", 7, sha256(b"it"))
        notice = encode_notice(GossipNotice(core.coalition, heads=(head,)))
        assert find_missing_records(core, NORTH, notice).heads == (("clinic-north.example/patients", ""),)
        assert find_missing_records(core, SOUTH, notice).heads == ()


@pytest.mark.mostly_slow(5)
@pytest.mark.parametrize("data", [b"", b"\x80", b"\xc0", b"\x81\xa6notice\xa5heads", b"x" * 20_000])
async def test_malformed_notice_is_rejected_without_disrupting_gossip(autojump_clock, data: bytes) -> None:
    with pytest.raises(DecodeError):
        decode_notice(data)
    async with run_four_nodes() as (coalition, nodes):
        if len(data) <= NOTICE_BYTES_MAX:
            nodes[SOUTH].transport.gossip.publish(data)
        await assert_gossip_reaches_all(coalition, nodes)


@pytest.mark.slow
async def test_notice_with_nonexistent_record_ids_does_not_block_gossip(
    autojump_clock, no_pull: None
) -> None:
    async with run_four_nodes() as (coalition, nodes):
        unknown_ids = tuple(sha256(bytes([i])) for i in range(NOTICE_RECORDS_MAX))
        nodes[SOUTH].transport.gossip.publish(
            encode_notice(GossipNotice(nodes[SOUTH].core.coalition, unknown_ids))
        )
        await assert_gossip_reaches_all(coalition, nodes, 20)


def test_queued_records_are_announced_in_fifo_order() -> None:
    pending = AnnouncementQueue(sha256(b"genesis"))
    ids = tuple(sha256(i.to_bytes(2, "big")) for i in range(3 * NOTICE_RECORDS_MAX // 2))
    pending.add(Announcement(ids, ()))
    first = decode_notice(pending.pop_notice())
    second = decode_notice(pending.pop_notice())
    assert first.records + second.records == ids
    assert not pending


def test_only_newest_head_of_slot_is_announced() -> None:
    pending = AnnouncementQueue(sha256(b"genesis"))
    old, new = (PartitionHead("north.example/a", number, sha256(bytes([number]))) for number in (1, 2))
    pending.add(Announcement((), (old,)))
    pending.add(Announcement((), (new,)))
    assert decode_notice(pending.pop_notice()).heads == (new,)


def test_notice_stays_within_size_limit_with_long_names() -> None:
    pending = AnnouncementQueue(sha256(b"genesis"))
    name = "north.example/" + "a" * 120 + "/" + "b" * 120
    heads = [PartitionHead(name, 0, sha256(bytes([i])), f"{i:0255}") for i in range(4 * NOTICE_HEADS_MAX)]
    pending.add(Announcement(tuple(sha256(bytes([i])) for i in range(NOTICE_RECORDS_MAX)), tuple(heads)))
    announced_heads: list[PartitionHead] = []
    while pending:
        data = pending.pop_notice()
        assert len(data) <= NOTICE_BYTES_MAX
        announced_heads += decode_notice(data).heads
    assert announced_heads == heads


def test_full_announcement_queue_drops_oldest_records() -> None:
    pending = AnnouncementQueue(sha256(b"genesis"))
    ids = tuple(sha256(i.to_bytes(2, "big")) for i in range(PENDING_MAX + 5))
    pending.add(Announcement(ids, ()))
    announced_ids: list[bytes] = []
    while pending:
        announced_ids += decode_notice(pending.pop_notice()).records
    assert tuple(announced_ids) == ids[5:]


@pytest.mark.slow
async def test_notices_are_rate_limited(autojump_clock, no_pull: None) -> None:
    async with run_four_nodes() as (_, nodes):
        times: list[float] = []
        original_publish = nodes[NORTH].transport.gossip.publish

        def count_and_publish(payload: bytes) -> None:
            times.append(trio.current_time())
            original_publish(payload)

        nodes[NORTH].transport.gossip.publish = count_and_publish
        for index in range(5):
            with trio.move_on_after(0.001):
                await trio.sleep_forever()
            nodes[NORTH].core.outbox.append(Announcement((sha256(bytes([index])),), ()))
            await nodes[NORTH].service.call(lambda: None)
        await advance_time_until(lambda: len(times) >= 2)
        with trio.move_on_after(2):
            await trio.sleep_forever()
        gaps = [after - before for before, after in pairwise(times)]
        assert 2 <= len(times) < 5
        assert min(gaps) >= compute_publish_interval_s(4) - 1e-9
