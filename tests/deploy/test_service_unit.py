"""Tests that the systemd unit is valid and grants few privileges, and that the node sends required notifications."""

from __future__ import annotations

import getpass
import json
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from comity.node.cli.terminal.background_node import get_logout_warnings
from comity.node.clock import SystemClock
from comity.node.maintenance.doctor_findings import DoctorContext
from comity.node.maintenance.doctor_machine import check_service_unit
from comity.node.maintenance.service_unit import write_service_unit
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.telemetry.systemd import SystemdNotifier
from comity.protocol.errors import ConfigError
from comity_process import PIPE, ComityProcess
from command_line import run_comity
from in_process_nodes import build_clean_environment, create_coalition, create_short_temp_dir
from memory_coalition import NORTH
from system_tools import ROOT, require_tool, run_tool

UNIT = ROOT / "deploy/comity-node.service"
EXPOSURE_MAX = 1.5
"""Of 10, as systemd-analyze counts it; a unit that says nothing has 9.6."""
READY_S = 60.0


@pytest.fixture
def directory() -> Iterator[Path]:
    with create_short_temp_dir() as folder:
        yield folder


@pytest.fixture
def notify_socket(directory: Path) -> Iterator[socket.socket]:
    """A service manager's socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(directory / "notify"))
        listener.settimeout(READY_S)
        yield listener


def receive_notification(notify_socket: socket.socket) -> str:
    return notify_socket.recv(4_096).decode()


def read_unit_settings() -> dict[str, list[str]]:
    """The settings of the unit; those that may be said more than once keep all that is said."""
    settings: dict[str, list[str]] = {}
    for name, value in re.findall(r"^(\w+)=(.*)$", UNIT.read_text(), re.MULTILINE):
        settings.setdefault(name, []).append(value)
    return settings


def create_unit_root(directory: Path) -> Path:
    """A tree in which systemd finds the unit, and the program that it starts."""
    units = directory / "root/etc/systemd/system"
    units.mkdir(parents=True)
    (units / UNIT.name).write_text(UNIT.read_text())
    program = directory / "root" / read_unit_settings()["ExecStart"][0].split()[0].lstrip("/")
    program.parent.mkdir(parents=True)
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    for target in ("network-online", "time-sync", "multi-user", "sysinit", "basic", "shutdown"):
        (units / f"{target}.target").write_text(f"[Unit]\nDescription={target}\n")
    for slice_ in ("system", "-"):
        (units / f"{slice_}.slice").write_text("[Slice]\n")
    return directory / "root"


def test_shipped_unit_passes_systemd_verify(directory: Path) -> None:
    root = create_unit_root(directory)
    analyze = require_tool("systemd-analyze", "systemd")
    # What it warns of goes to the error output with status 0: nothing may be said at all.
    assert run_tool(analyze, "verify", "--man=no", f"--root={root}", UNIT.name) == ""


def test_generated_unit_with_special_characters_passes_systemd_verify(directory: Path) -> None:
    """`comity init` writes it. Characters of a path are none of a unit."""
    home = NodeDirectory(directory / 'of $HOME, "100 %h"')
    home.path.mkdir()
    root = create_unit_root(directory)
    unit = root / "etc/systemd/system" / UNIT.name
    unit.write_text(write_service_unit(home).read_text())
    program = root / str(Path(sys.executable).with_name("comity")).lstrip("/")
    program.parent.mkdir(parents=True)
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    analyze = require_tool("systemd-analyze", "systemd")
    assert run_tool(analyze, "verify", "--man=no", f"--root={root}", UNIT.name) == ""
    assert "/var/lib" not in unit.read_text()


def test_init_and_doctor_recommend_copying_unit_out_of_node_directory(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(directory)
    home = NodeDirectory(directory / "a node")
    root = create_unit_root(directory)
    output = run_comity("init", "clinic.example", "--closed", "--home", home.path, "--verbose").output
    copy, enable = re.findall(r"sudo (.*)", output)
    assert enable == "systemctl enable --now comity-node"
    units = root / "etc/systemd/system"
    doctor_context = DoctorContext(home, SystemClock(), {})
    *install, target = shlex.split(copy)
    subprocess.run([*install, f"{root}{target}"], check=True)
    assert list(check_service_unit(doctor_context, units)) == []

    # `systemctl enable PATH` creates these links.
    (units / UNIT.name).unlink()
    for folder in (units, units / "multi-user.target.wants"):
        folder.mkdir(exist_ok=True)
        (folder / UNIT.name).symlink_to(home.path / UNIT.name)
    (finding,) = check_service_unit(doctor_context, units)
    repair = finding.command.replace("sudo ", "").replace("systemctl ", f"systemctl --root={root} ")
    subprocess.run(["sh", "-c", repair], check=True)
    assert not [path for path in units.rglob("*") if path.resolve().is_relative_to(home.path)]
    assert (units / UNIT.name).read_text() == (home.path / UNIT.name).read_text()


def test_systemd_verify_reports_misspelled_setting(directory: Path) -> None:
    root = create_unit_root(directory)
    copy = root / "etc/systemd/system" / UNIT.name
    copy.write_text(copy.read_text().replace("ProtectSystem=", "ProtectSytem="))
    analyze = require_tool("systemd-analyze", "systemd")
    assert "ProtectSytem" in run_tool(analyze, "verify", "--man=no", f"--root={root}", UNIT.name, status=None)


def test_unit_exposure_score_is_within_limit(directory: Path) -> None:
    root = create_unit_root(directory)
    analyze = require_tool("systemd-analyze", "systemd")
    arguments = ("security", "--offline=true", f"--root={root}", "--no-pager")
    report = run_tool(analyze, *arguments, f"--threshold={int(EXPOSURE_MAX * 10)}", UNIT.name)
    level = re.search(r"Overall exposure level for \S+: ([\d.]+)", report)
    assert level is not None, report
    assert float(level[1]) <= EXPOSURE_MAX
    assert subprocess.run(
        [analyze, *arguments, "--threshold=1", UNIT.name], capture_output=True, check=False
    ).returncode


def test_unit_limits_restarts_and_allows_graceful_shutdown() -> None:
    unit = {name: values[-1] for name, values in read_unit_settings().items()}
    assert unit["Type"] == "notify"
    assert unit["Restart"] == "on-failure"
    assert "2" in unit["RestartPreventExitStatus"].split()
    # All starts that are allowed fit into the interval, or the limit would never be reached.
    assert int(unit["StartLimitBurst"]) * int(unit["RestartSec"].rstrip("s")) < 600
    assert unit["StartLimitIntervalSec"] == "10min"
    assert unit["KillSignal"] == "SIGTERM"
    assert int(unit["TimeoutStopSec"].rstrip("s")) >= 30


def start(directory: Path, **more: str) -> ComityProcess:
    home = create_coalition(directory, (NORTH,))[NORTH]
    arguments = ["node", "start", "--json", "--home", str(home.path), "--log-file", str(directory / "log")]
    return ComityProcess(arguments, build_clean_environment(**more), stdout=PIPE, start_new_session=True)


@pytest.mark.slow
def test_node_sends_ready_watchdog_and_stopping_notifications(
    directory: Path, notify_socket: socket.socket
) -> None:
    process = start(directory, NOTIFY_SOCKET=str(directory / "notify"), WATCHDOG_USEC="2000000")
    try:
        first = receive_notification(notify_socket)
        assert first.splitlines()[0] == "READY=1"
        assert re.fullmatch(r"STATUS=\S+ is running on epoch 0", first.splitlines()[1])
        assert process.stdout is not None
        start_output = json.loads(process.stdout.readline())
        assert Path(start_output["socket"]).is_socket()
        assert [receive_notification(notify_socket) for _ in range(3)] == ["WATCHDOG=1"] * 3
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0
        notification = receive_notification(notify_socket)
        while notification == "WATCHDOG=1":
            notification = receive_notification(notify_socket)
        assert notification == "STOPPING=1"
        assert "node_stopped" in (directory / "log").read_text()
    finally:
        if process.poll() is None:
            process.kill()
            process.wait()
        if process.stdout is not None:
            process.stdout.close()


@pytest.mark.parametrize(
    ("main", "drop_in", "should_warn"),
    [
        ("#KillUserProcesses=no", "", False),
        ("#KillUserProcesses=yes", "", True),
        ("#KillUserProcesses=no", "KillUserProcesses = true", True),
        ("KillUserProcesses=yes", "KillUserProcesses=no", False),
        ("KillUserProcesses=yes", f"KillExcludeUsers=other {getpass.getuser()}", False),
        ("KillUserProcesses=yes", "KillOnlyUsers=other", False),
    ],
)
def test_detached_node_warns_if_logout_would_kill_it(
    tmp_path: Path, main: str, drop_in: str, *, should_warn: bool
) -> None:
    assert get_logout_warnings(tmp_path) == []
    (folder := tmp_path / "etc/systemd/logind.conf.d").mkdir(parents=True)
    folder.with_name("logind.conf").write_text(f"[Login]\nKillExcludeUsers=\n{main}\n")
    (folder / "site.conf").write_text(f"[Login]\n{drop_in}\n")
    assert bool(get_logout_warnings(tmp_path)) == should_warn


def test_notifies_abstract_socket() -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notification:
        notification.bind("")  # The system gives it an abstract name.
        notification.settimeout(10)
        name = notification.getsockname()[1:].decode()
        SystemdNotifier.from_environment({"NOTIFY_SOCKET": f"@{name}"}).notify_ready("well")
        assert receive_notification(notification) == "READY=1\nSTATUS=well"


async def test_watchdog_pings_twice_per_watchdog_interval(
    notify_socket: socket.socket, directory: Path, autojump_clock: MockClock
) -> None:
    notifier = SystemdNotifier.from_environment(
        {"NOTIFY_SOCKET": str(directory / "notify"), "WATCHDOG_USEC": "60000000"}
    )
    with trio.move_on_after(95):
        await notifier.send_watchdog_pings()
    notify_socket.setblocking(False)
    assert [receive_notification(notify_socket) for _ in range(4)] == ["WATCHDOG=1"] * 4
    with pytest.raises(BlockingIOError):
        receive_notification(notify_socket)


async def test_notifications_are_noop_without_notify_socket() -> None:
    notifier = SystemdNotifier.from_environment({"WATCHDOG_USEC": "60000000"})
    notifier.notify_ready("well")
    notifier.notify_stopping()
    with trio.fail_after(1):
        await notifier.send_watchdog_pings()


@pytest.mark.slow
def test_missing_or_full_notify_socket_does_not_block_or_raise(directory: Path) -> None:
    SystemdNotifier.from_environment({"NOTIFY_SOCKET": str(directory / "gone")}).notify_ready("well")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as unread_socket:
        unread_socket.bind(str(directory / "deaf"))
        notifier = SystemdNotifier.from_environment({"NOTIFY_SOCKET": str(directory / "deaf")})
        for _ in range(2_000):
            notifier.notify_stopping()


@pytest.mark.parametrize(
    "variables",
    [
        {"NOTIFY_SOCKET": "relative"},
        {"NOTIFY_SOCKET": "/" + "x" * 200},
        {"NOTIFY_SOCKET": "/run/x", "WATCHDOG_USEC": "soon"},
        {"NOTIFY_SOCKET": "/run/x", "WATCHDOG_USEC": "0"},
        {"NOTIFY_SOCKET": "/run/x", "WATCHDOG_USEC": "9" * 400},
        {"NOTIFY_SOCKET": "/run/x", "WATCHDOG_USEC": "-1"},
    ],
    ids=["relative", "long", "word", "none", "huge", "negative"],
)
def test_rejects_invalid_systemd_environment_variables(variables: dict[str, str]) -> None:
    with pytest.raises(ConfigError):
        SystemdNotifier.from_environment(variables)
