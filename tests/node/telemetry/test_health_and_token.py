"""Tests the metrics port's health check and bearer token, and how the doctor reports an unusable token."""

from __future__ import annotations

import socket
import threading
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from comity.node.api.metrics_routes import CONNECTIONS_MAX
from comity.node.clock import SystemClock
from comity.node.core.worker_thread import WorkerThread
from comity.node.maintenance.config_check import check_node_directory
from comity.node.maintenance.doctor_findings import DoctorContext
from comity.node.maintenance.doctor_machine import check_metrics_token
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.telemetry import heartbeat, metrics_at_scrape
from command_line import run_comity
from in_process_nodes import create_coalition, open_node_group
from memory_coalition import NORTH, SOUTH
from metrics_scraper import parse_metrics, send_raw_http_request
from ports import find_free_ports
from waiting import PollTimer

TOKEN = "0123456789abcdef"
HEALTHY = (200, "ok\n")
STALLED_REQUESTS = {
    "silent": b"",
    "partial headers": b"GET /healthz HTTP/1.1\r\n",
    "HTTP/2 preface": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    "waiting scrape": b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n",
}


def create_node(directory: Path, host: str = "127.0.0.1", token_file: str = "") -> tuple[NodeDirectory, int]:
    """Create a node that has a metrics port and can't form a quorum alone."""
    home = create_coalition(directory, (NORTH, SOUTH))[NORTH]
    (port,) = find_free_ports(1)
    config = replace(read_config(home.config), metrics_listen=f"{host}:{port}", metrics_token_file=token_file)
    write_config(home.config, config, replace=True)
    return home, port


async def fetch(port: int, path: str, token: str = "") -> tuple[int, str]:
    headers = "Host: localhost\r\nConnection: close\r\n" + (
        f"Authorization: Bearer {token}\r\n" if token else ""
    )
    request = f"GET {path} HTTP/1.1\r\n{headers}\r\n"
    return await trio.to_thread.run_sync(send_raw_http_request, ("127.0.0.1", port), request)


async def wait_for_health(port: int, expected: tuple[int, str]) -> None:
    timer = PollTimer(20)
    while (response := await fetch(port, "/healthz")) != expected:
        await timer.pause_async(response)


@pytest.fixture
def unblock(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Make scrapes block the worker thread until the returned event is set."""
    event = threading.Event()
    snapshot = metrics_at_scrape._snapshot_all_coalitions

    def wait_and_snapshot(*arguments):
        event.wait()
        return snapshot(*arguments)

    monkeypatch.setattr(metrics_at_scrape, "_snapshot_all_coalitions", wait_and_snapshot)
    return event


@pytest.fixture
def fast_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat, "INTERVAL_S", 0.01)
    monkeypatch.setattr(heartbeat, "HUNG_AFTER_S", 1.0)


@pytest.mark.usefixtures("fast_heartbeat")
async def test_health_ignores_quorum_and_fails_while_worker_is_hung(
    temp_dir: Path, unblock: threading.Event
) -> None:
    home, port = create_node(temp_dir)
    async with open_node_group() as group:
        await group.start(home)
        await wait_for_health(port, HEALTHY)
        try:
            group.nursery.start_soon(fetch, port, "/metrics")
            await wait_for_health(port, (503, "unhealthy\n"))
        finally:
            unblock.set()
        await wait_for_health(port, HEALTHY)
        assert parse_metrics((await fetch(port, "/metrics"))[1])["comity_quorum_reachable", ()] == 0


@pytest.mark.usefixtures("fast_heartbeat")
async def test_worker_with_long_backlog_is_healthy() -> None:
    with closing(WorkerThread("busy")) as worker:
        async with trio.open_nursery() as nursery:
            monitor = heartbeat.WorkerHeartbeat(worker)
            for _ in range(150):
                nursery.start_soon(worker.run, partial(time.sleep, 0.01))
            await trio.testing.wait_all_tasks_blocked()
            timer = PollTimer(60)
            nursery.start_soon(monitor.run)
            while worker.pending_count > 1:
                assert monitor.is_healthy()
                await timer.pause_async()
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("kind", STALLED_REQUESTS)
async def test_stalled_connections_do_not_block_health_check(
    temp_dir: Path, unblock: threading.Event, kind: str
) -> None:
    home, port = create_node(temp_dir)
    async with open_node_group() as group:
        await group.start(home)
        with ExitStack() as stack:
            stack.callback(unblock.set)
            for _ in range(2 * CONNECTIONS_MAX):
                connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                connection.sendall(STALLED_REQUESTS[kind])
                await trio.testing.wait_all_tasks_blocked()
            assert await fetch(port, "/healthz") == HEALTHY


async def test_configured_token_is_required_and_reread(temp_dir: Path) -> None:
    home, port = create_node(temp_dir, token_file="metrics.token")
    file = home.path / "metrics.token"
    async with open_node_group() as group:
        await group.start(home)
        status, body = await fetch(port, "/metrics")
        assert (status, file.name in body) == (403, False)
        assert await fetch(port, "/healthz") == HEALTHY
        for stored, sent, status in (
            (TOKEN, TOKEN, 200),
            (TOKEN, "", 401),
            (TOKEN, "é" * 16, 401),
            (f"{TOKEN}2", TOKEN, 401),
            (f"{TOKEN}2", f"{TOKEN}2", 200),
            ("", "", 403),
            (TOKEN[1:], TOKEN[1:], 403),
        ):
            file.write_text(f"{stored}\n")
            assert (await fetch(port, "/metrics", sent))[0] == status, (stored, sent)


@pytest.mark.parametrize(
    ("token_file", "verdicts"),
    [("", ["ok"]), ("missing", ["warning"]), ("node.toml", ["warning"]), ("valid", [])],
)
def test_checks_report_port_that_serves_only_health(
    temp_dir: Path, token_file: str, verdicts: list[str]
) -> None:
    home, _ = create_node(temp_dir, "192.0.2.7", token_file)
    (home.path / "valid").write_text(TOKEN)
    result = check_node_directory(home)
    findings = list(check_metrics_token(DoctorContext(home, SystemClock(), {}, config=result.config)))
    assert [finding.verdict for finding in findings] == verdicts
    assert sum("serves only /healthz" in warning for warning in result.warnings) == verdicts.count("warning")


@pytest.mark.slow
@pytest.mark.parametrize(("token_file", "restored"), [("scraper.token", "metrics.token"), ("", "")])
def test_backup_omits_token_and_restore_resets_its_path(
    temp_dir: Path, token_file: str, restored: str
) -> None:
    home, _ = create_node(temp_dir, token_file=token_file)
    (home.path / "scraper.token").write_text(TOKEN)
    backup = temp_dir / "backup"
    key = home.get_key_path("organization")
    run_comity("node", "backup", backup, "--home", home.path)
    assert TOKEN.encode() not in backup.read_bytes()
    run_comity("node", "restore", backup, temp_dir / "new", "--organization-key", key)
    assert read_config(NodeDirectory(temp_dir / "new").config).metrics_token_file == restored
