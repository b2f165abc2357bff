"""Tests what `comity node doctor` and `comity config check` report about workers.

Also covers the warning about processes that could read the node's keys.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from api_calls import SOLO
from comity.node.clock import SystemClock
from comity.node.maintenance.config_check import check_node_directory
from comity.node.maintenance.doctor import run_doctor
from comity.node.maintenance.doctor_findings import DoctorContext, DoctorFinding
from comity.node.maintenance.doctor_workers import PROC_DIRECTORY, check_user_separation, check_workers
from comity.node.node_dir.address import split_host_port
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_certificates import ensure_server_certificate_files
from comity.node.node_dir.worker_tokens import issue_worker_token, list_tokens
from comity.protocol.errors import ConfigError
from command_line import run_comity
from in_process_nodes import create_coalition
from memory_coalition import NORTH
from ports import find_free_ports

DAY_S = 86_400


@pytest.fixture
def home(temp_dir: Path) -> NodeDirectory:
    home = create_coalition(temp_dir, SOLO)[NORTH]
    update_config(home, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}", workers_names=("localhost",))
    return home


def update_config(home: NodeDirectory, **settings: Any) -> None:
    write_config(home.config, replace(read_config(home.config), **settings), replace=True)


def collect_findings(home: NodeDirectory) -> dict[str, DoctorFinding]:
    context = DoctorContext(home, SystemClock(), {}, is_home_readable=True, config=read_config(home.config))
    return {finding.about: finding for finding in check_workers(context)}


def test_reports_expiring_tokens_and_certificate_and_unusable_port(home: NodeDirectory) -> None:
    assert collect_findings(home)[""].verdict == "ok"
    now = int(time.time())
    issue_worker_token(home, "soon", ("*/**",), "production", now - 30 * DAY_S, now + DAY_S)
    issue_worker_token(home, "errand", ("*/**",), "production", now - 2 * DAY_S, now - DAY_S)
    issue_worker_token(home, "over", ("*/**",), "production", now - 30 * DAY_S, now - DAY_S)
    issue_worker_token(home, "later", ("*/**",), "production", now, now + 90 * DAY_S)
    findings = {row.about: row for row in run_doctor(home, SystemClock(), {}) if row.check == "workers"}
    assert findings.keys() == {"over", "soon"}
    assert findings["over"].sentence.startswith("The token for worker over expired on")
    assert findings["soon"].command.startswith("comity renew ")
    # A certificate that the node had made long ago, and a port that somebody else has.
    ensure_server_certificate_files(home, read_config(home.config), now - 80 * DAY_S)
    assert "The node renews it automatically" in collect_findings(home)["certificate"].sentence
    ensure_server_certificate_files(home, read_config(home.config), now)
    assert "certificate" not in collect_findings(home)
    update_config(home, workers_listen="192.0.2.1:8411")
    assert collect_findings(home)["port"].verdict == "wrong"


def test_validates_organization_supplied_certificate(home: NodeDirectory) -> None:
    certificate, key = ensure_server_certificate_files(home, read_config(home.config), int(time.time()))
    certificate_settings = {"workers_certificate_file": str(certificate), "workers_key_file": str(key)}
    with pytest.raises(ConfigError, match="must be set together"):
        update_config(home, **certificate_settings)
    update_config(
        home,
        **certificate_settings,
        workers_ca_file=str(home.worker_authority),
        workers_names=("node.example", "localhost"),
    )
    assert "is not valid for node.example" in check_node_directory(home).warnings[0]
    assert collect_findings(home)["certificate"].verdict == "wrong"
    update_config(home, workers_key_file=str(home.config))
    with pytest.raises(ConfigError, match="as a PEM certificate and its private key"):
        check_node_directory(home)


@pytest.fixture
def dagster() -> Iterator[int]:
    """A process whose command line is that of Dagster."""
    arguments = [sys.executable, "-c", "print(flush=True); input()", "dagster-daemon"]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process.pid
        process.communicate(b"\n")


@pytest.mark.skipif(not (PROC_DIRECTORY / "self").exists(), reason="it needs /proc")
def test_warns_when_dagster_runs_as_node_user(
    home: NodeDirectory, dagster: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.maintenance.doctor_workers.PIDS_SHOWN_MAX", 1_000)
    (finding,) = check_user_separation(DoctorContext(home, SystemClock(), {}, is_home_readable=True))
    assert finding.verdict == "warning"
    assert str(dagster) in finding.sentence
    assert os.getuid() == home.path.stat().st_uid


def test_worker_issue_warns_when_node_is_not_listening(home: NodeDirectory) -> None:
    output = run_comity("worker", "issue", "etl", "--asset", "**", "--home", home.path).output
    names = [line.split("=")[0] for line in output.splitlines()]
    assert names[1:-1] == ["COMITY_NODE", "COMITY_TOKEN", "COMITY_CA"]
    assert names[-1].startswith("# The node is not listening on 127.0.0.1:")
    output = run_comity("worker", "issue", "typo", "--asset", "relased", "--home", home.path)
    assert "asset relased was not found in any active policy; did you mean released?" in output.errors
    with socket.create_server(split_host_port(read_config(home.config).workers_listen)):
        assert (
            "not listening"
            not in run_comity("worker", "issue", "b", "--asset", "**", "--home", home.path).output
        )


def test_token_file_with_invalid_utf8_raises_config_error(home: NodeDirectory) -> None:
    issue_worker_token(home, "etl", (), "production", 1, 2)
    home.get_worker_token_path("etl").write_bytes(b'{"name": "\xff"}')
    with pytest.raises(ConfigError, match="Delete it"):
        list_tokens(home)
