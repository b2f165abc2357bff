"""Tests nodes whose certificates have expired, and that each organization can renew its certificate on its own."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

from comity.attestation.authority.signing import SigningKey
from comity.node.clock import DAY_S, SystemClock
from comity.node.coalition.coalition_file import read_coalition_file, write_coalition_file
from comity.node.coalition.epoch_signing import sign_node_certificate
from comity.node.core.core import CoalitionCore
from comity.node.core.identity import NodeIdentity
from comity.node.core.peer_requests import handle_peer_request
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.exchange.frames import (
    FeedFrame,
    FetchFrame,
    PageFrame,
    PeerRequest,
    PeerResponse,
    ProblemFrame,
    decode_response,
    encode_frame,
)
from core_callbacks import DENY_ALL
from in_process_nodes import (
    create_coalition,
    create_signing_context,
    open_node_group,
    read_node_card,
    sign_coalition_file,
)
from manual_clock import ManualClock
from memory_coalition import ENGINES, NORTH, SOUTH, START, MemoryCoalition
from memory_store import MemoryStore
from metrics_scraper import scrape_metrics

YEARS_S = 2 * 365 * 86_400
EXPIRES = "comity_certificate_expires_timestamp_seconds"


class LaterClock(SystemClock):
    """A clock that is two years ahead, of a process that began a minute ago."""

    @property
    def started(self) -> int:
        return self.now() - 60

    def now(self) -> int:
        return super().now() + YEARS_S

    def get_precise_time(self) -> float:
        return super().get_precise_time() + YEARS_S


class MovedClock(SystemClock):
    """A clock that tests set ahead."""

    ahead_s = 0

    def now(self) -> int:
        return super().now() + self.ahead_s

    def get_precise_time(self) -> float:
        return super().get_precise_time() + self.ahead_s


def renew(home: NodeDirectory) -> None:
    """Renew a certificate as `comity coalition sign` and `join` do with a home's own coalition file."""
    write_coalition_file(
        home.coalition,
        sign_coalition_file(read_coalition_file(home.coalition), home, int(time.time()) + YEARS_S),
    )


@pytest.mark.slow
async def test_nodes_reconnect_automatically_after_independent_renewals(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    for home in node_dirs.values():
        renew(home)
    async with open_node_group() as node_group:
        north, south = [await node_group.start(home, clock=LaterClock()) for home in node_dirs.values()]
        for node in (north, south):
            status = await node.wait_for_status(lambda status: status["reachable"] == 2 and status["votes"])
            assert [member["problem"] for member in status["members"]] == ["", ""]


def test_peer_with_expired_certificate_gets_only_governance_records() -> None:
    coalition = MemoryCoalition()
    north = coalition[NORTH]
    identity = NodeIdentity(NORTH, f"spiffe://{NORTH}/node/n1", north.node)
    core = CoalitionCore(
        identity, MemoryStore(), ManualClock(START), ENGINES, (coalition.genesis,), callbacks=DENY_ALL
    )

    def send_request(request: PeerRequest) -> PeerResponse:
        data = handle_peer_request(core, encode_frame(request), only_feed=True)
        assert isinstance(data, bytes)
        return decode_response(data)

    assert isinstance(send_request(FeedFrame()), PageFrame)
    assert send_request(FetchFrame(ids=(coalition.genesis.id,))) == ProblemFrame(code="certificate_ended")


async def test_status_reports_expired_certificate_of_unreachable_member(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    renew(node_dirs[NORTH])
    async with open_node_group() as node_group:
        north = await node_group.start(node_dirs[NORTH], clock=LaterClock())
        status = await north.wait_for_status(lambda status: status["reachable"] == 1)
        (south,) = [member for member in status["members"] if member["member"] == SOUTH]
        assert south["problem"].startswith(
            "the latest certificate that this node has for the member expired on "
        )
        assert south["cure"] == "comity renew"


async def test_renewed_certificate_takes_effect_without_restart(temp_dir: Path, monkeypatch) -> None:
    monkeypatch.setattr("comity.node.telemetry.metrics_at_scrape.SCRAPE_CACHE_S", 0)
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    clock = MovedClock()
    clock.ahead_s = 340 * DAY_S
    async with open_node_group() as node_group:
        node = await node_group.start(home, clock=clock)

        async def read_problem_and_expiry() -> tuple[str, float]:
            status = await node.call_api(lambda client: client.get_status(), "reader")
            return status["members"][0]["problem"], (await scrape_metrics(home))[EXPIRES, ()] - clock.now()

        problem, left = await read_problem_and_expiry()
        assert problem == ""
        renewed_file = sign_coalition_file(read_coalition_file(home.coalition), home, clock.now())
        record = max(
            renewed_file.get_records_by_kind("node_certificate"), key=lambda record: record.header.number
        )
        await node.call_api(lambda client: client.submit_record(record.to_bytes()), "operator")
        problem, later = await read_problem_and_expiry()
        assert problem == ""
        assert left < 30 * DAY_S < later
        clock.ahead_s += 30 * DAY_S
        assert (await read_problem_and_expiry())[0] == ""


async def test_status_warns_when_newer_node_key_is_certified(temp_dir: Path) -> None:
    home = create_coalition(temp_dir, (NORTH,))[NORTH]
    author = create_signing_context(home).load_organization_identity(
        None, read_coalition_file(home.coalition).coalition
    )
    card = replace(read_node_card(home), node_key=SigningKey.from_seed(bytes(32)).public_key)
    async with open_node_group() as node_group:
        node = await node_group.start(home)
        record = sign_node_certificate(author, card, int(time.time()), days=365, number=9)
        await node.call_api(lambda client: client.submit_record(record.to_bytes()), "operator")
        status = await node.call_api(lambda client: client.get_status(), "reader")
        assert "has certified a newer key" in status["members"][0]["problem"]
