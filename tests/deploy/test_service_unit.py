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

from comity.node.cli.operating.node_detach_and_stop import get_logout_warnings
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
def place() -> Iterator[Path]:
    with create_short_temp_dir() as folder:
        yield folder


@pytest.fixture
def ear(place: Path) -> Iterator[socket.socket]:
    """A service manager's socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as heard:
        heard.bind(str(place / "notify"))
        heard.settimeout(READY_S)
        yield heard


def said(ear: socket.socket) -> str:
    return ear.recv(4_096).decode()


def settings() -> dict[str, list[str]]:
    """The settings of the unit; those that may be said more than once keep all that is said."""
    found: dict[str, list[str]] = {}
    for name, value in re.findall(r"^(\w+)=(.*)$", UNIT.read_text(), re.MULTILINE):
        found.setdefault(name, []).append(value)
    return found


def root_with_the_unit(place: Path) -> Path:
    """A tree in which systemd finds the unit, and the program that it starts."""
    units = place / "root/etc/systemd/system"
    units.mkdir(parents=True)
    (units / UNIT.name).write_text(UNIT.read_text())
    program = place / "root" / settings()["ExecStart"][0].split()[0].lstrip("/")
    program.parent.mkdir(parents=True)
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    for target in ("network-online", "time-sync", "multi-user", "sysinit", "basic", "shutdown"):
        (units / f"{target}.target").write_text(f"[Unit]\nDescription={target}\n")
    for slice_ in ("system", "-"):
        (units / f"{slice_}.slice").write_text("[Slice]\n")
    return place / "root"


def test_shipped_unit_passes_systemd_verify(place: Path) -> None:
    root = root_with_the_unit(place)
    analyze = require_tool("systemd-analyze", "systemd")
    # What it warns of goes to the error output with status 0: nothing may be said at all.
    assert run_tool(analyze, "verify", "--man=no", f"--root={root}", UNIT.name) == ""


def test_generated_unit_with_special_characters_passes_systemd_verify(place: Path) -> None:
    """`comity init` writes it. Characters of a path are none of a unit."""
    home = NodeDirectory(place / 'of $HOME, "100 %h"')
    home.path.mkdir()
    root = root_with_the_unit(place)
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
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(place)
    home = NodeDirectory(place / "a node")
    root = root_with_the_unit(place)
    printed = run_comity("init", "clinic.example", "--closed", "--home", home.path).output
    copy, enable = re.findall(r"sudo (.*)", printed)
    assert enable == "systemctl enable --now comity-node"
    units = root / "etc/systemd/system"
    examined = DoctorContext(home, SystemClock(), {})
    *install, target = shlex.split(copy)
    subprocess.run([*install, f"{root}{target}"], check=True)
    assert list(check_service_unit(examined, units)) == []

    # `systemctl enable PATH` creates these links.
    (units / UNIT.name).unlink()
    for folder in (units, units / "multi-user.target.wants"):
        folder.mkdir(exist_ok=True)
        (folder / UNIT.name).symlink_to(home.path / UNIT.name)
    (finding,) = check_service_unit(examined, units)
    repair = finding.command.replace("sudo ", "").replace("systemctl ", f"systemctl --root={root} ")
    subprocess.run(["sh", "-c", repair], check=True)
    assert not [path for path in units.rglob("*") if path.resolve().is_relative_to(home.path)]
    assert (units / UNIT.name).read_text() == (home.path / UNIT.name).read_text()


def test_systemd_verify_reports_misspelled_setting(place: Path) -> None:
    root = root_with_the_unit(place)
    copy = root / "etc/systemd/system" / UNIT.name
    copy.write_text(copy.read_text().replace("ProtectSystem=", "ProtectSytem="))
    analyze = require_tool("systemd-analyze", "systemd")
    assert "ProtectSytem" in run_tool(analyze, "verify", "--man=no", f"--root={root}", UNIT.name, status=None)


def test_unit_exposure_score_is_within_limit(place: Path) -> None:
    root = root_with_the_unit(place)
    analyze = require_tool("systemd-analyze", "systemd")
    words = ("security", "--offline=true", f"--root={root}", "--no-pager")
    report = run_tool(analyze, *words, f"--threshold={int(EXPOSURE_MAX * 10)}", UNIT.name)
    level = re.search(r"Overall exposure level for \S+: ([\d.]+)", report)
    assert level is not None, report
    assert float(level[1]) <= EXPOSURE_MAX
    assert subprocess.run(
        [analyze, *words, "--threshold=1", UNIT.name], capture_output=True, check=False
    ).returncode


def test_unit_limits_restarts_and_allows_graceful_shutdown() -> None:
    unit = {name: values[-1] for name, values in settings().items()}
    assert unit["Type"] == "notify"
    assert unit["Restart"] == "on-failure"
    assert "2" in unit["RestartPreventExitStatus"].split()
    # All starts that are allowed fit into the interval, or the limit would never be reached.
    assert int(unit["StartLimitBurst"]) * int(unit["RestartSec"].rstrip("s")) < 600
    assert unit["StartLimitIntervalSec"] == "10min"
    assert unit["KillSignal"] == "SIGTERM"
    assert int(unit["TimeoutStopSec"].rstrip("s")) >= 30


def start(place: Path, **more: str) -> ComityProcess:
    home = create_coalition(place, (NORTH,))[NORTH]
    words = ["node", "start", "--json", "--home", str(home.path), "--log-file", str(place / "log")]
    return ComityProcess(words, build_clean_environment(**more), stdout=PIPE, alone=True)


@pytest.mark.slow
def test_node_sends_ready_watchdog_and_stopping_notifications(place: Path, ear: socket.socket) -> None:
    process = start(place, NOTIFY_SOCKET=str(place / "notify"), WATCHDOG_USEC="2000000")
    try:
        first = said(ear)
        assert first.splitlines()[0] == "READY=1"
        assert re.fullmatch(r"STATUS=\S+ is running on epoch 0", first.splitlines()[1])
        assert process.stdout is not None
        answered = json.loads(process.stdout.readline())
        assert Path(answered["socket"]).is_socket()
        assert [said(ear) for _ in range(3)] == ["WATCHDOG=1"] * 3
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0
        heard = said(ear)
        while heard == "WATCHDOG=1":
            heard = said(ear)
        assert heard == "STOPPING=1"
        assert "node_stopped" in (place / "log").read_text()
    finally:
        if process.poll() is None:
            process.kill()
            process.wait()
        if process.stdout is not None:
            process.stdout.close()


@pytest.mark.parametrize(
    ("main", "drop_in", "warns"),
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
    tmp_path: Path, main: str, drop_in: str, *, warns: bool
) -> None:
    assert get_logout_warnings(tmp_path) == []
    (folder := tmp_path / "etc/systemd/logind.conf.d").mkdir(parents=True)
    folder.with_name("logind.conf").write_text(f"[Login]\nKillExcludeUsers=\n{main}\n")
    (folder / "site.conf").write_text(f"[Login]\n{drop_in}\n")
    assert bool(get_logout_warnings(tmp_path)) == warns


def test_notifies_abstract_socket() -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as heard:
        heard.bind("")  # The system gives it an abstract name.
        heard.settimeout(10)
        name = heard.getsockname()[1:].decode()
        SystemdNotifier.from_environment({"NOTIFY_SOCKET": f"@{name}"}).notify_ready("well")
        assert said(heard) == "READY=1\nSTATUS=well"


async def test_watchdog_pings_twice_per_watchdog_interval(
    ear: socket.socket, place: Path, autojump_clock: MockClock
) -> None:
    readiness = SystemdNotifier.from_environment(
        {"NOTIFY_SOCKET": str(place / "notify"), "WATCHDOG_USEC": "60000000"}
    )
    with trio.move_on_after(95):
        await readiness.send_watchdog_pings()
    ear.setblocking(False)
    assert [said(ear) for _ in range(4)] == ["WATCHDOG=1"] * 4
    with pytest.raises(BlockingIOError):
        said(ear)


async def test_notifications_are_noop_without_notify_socket() -> None:
    readiness = SystemdNotifier.from_environment({"WATCHDOG_USEC": "60000000"})
    readiness.notify_ready("well")
    readiness.notify_stopping()
    with trio.fail_after(1):
        await readiness.send_watchdog_pings()


@pytest.mark.slow
def test_missing_or_full_notify_socket_does_not_block_or_raise(place: Path) -> None:
    SystemdNotifier.from_environment({"NOTIFY_SOCKET": str(place / "gone")}).notify_ready("well")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as deaf:
        deaf.bind(str(place / "deaf"))
        readiness = SystemdNotifier.from_environment({"NOTIFY_SOCKET": str(place / "deaf")})
        for _ in range(2_000):
            readiness.notify_stopping()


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
