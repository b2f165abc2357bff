"""Tests that a real systemd starts the node's unit with minimal privileges, restarts it, and stops it.

A governed step runs against the node under those restrictions.

systemd boots as PID 1 of its own container. The container uses this machine's file system, but its writes are stored
separately and discarded, and its only network interface is the loopback.
"""

from __future__ import annotations

import os
import re
import select
import shutil
import socket
import subprocess
import sys
import sysconfig
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path

import pytest

from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.telemetry.metrics_catalog import METRICS, PROCESS_METRICS
from in_process_nodes import create_short_temp_dir
from memory_coalition import NORTH
from metrics_scraper import send_raw_http_request
from system_tools import ROOT, require_tool, skip_or_fail_in_ci

pytestmark = pytest.mark.slow

UNIT = "comity-node.service"
CONTROL = Path("/sys/fs/cgroup")
BOOT_S = 60.0
START_S = 180.0
HOME = "/var/lib/comity"
BOOT = """
set -eu
mount --make-rprivate /
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" "$1/root"
for group in $2; do
    echo $$ >"$group/cgroup.procs"
done
shift 2
exec "$@"
"""
"""Its mounts end with the process that made them."""
PYTHON = f"/opt/python/bin/python{sys.version_info.major}.{sys.version_info.minor}"
PROGRAM = f"""#!/bin/sh
LD_LIBRARY_PATH=/opt/python/lib PYTHONPATH=/opt/source/src:/opt/packages exec {PYTHON} -P -m comity.node.cli "$@"
"""
"""What is tested, at the place where the unit has it: this Python's own places are hidden from services."""

PROJECT = "/srv/project"
PROJECT_FILES = {
    "source.csv": "email,ward\nanna@clinic.example,north\n",
    "export.toml": """step = "export"
[outputs.export]
asset = "partner_export"
file = "export.csv"
format = "csv"
""",
}
EXPORT_RULE = '[[assets]]\npattern = "*/partner_export"\ndata_class = "outgoing"\nkeep = ["ward"]\n\n'

INCARNATION = f"""
import sqlite3
store = sqlite3.connect("file:{HOME}/store.sqlite3?mode=ro", uri=True)
print(*store.execute("SELECT value FROM facts WHERE name = 'incarnation'").fetchone())
"""


@dataclass(frozen=True)
class Machine:
    """A systemd that has booted."""

    first: int
    """Its process, as it is numbered here."""

    def build_command(self, *arguments: str) -> list[str]:
        env_prefix = ["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
        return [
            require_tool("nsenter", "util-linux"),
            "--target",
            str(self.first),
            "--all",
            *env_prefix,
            *arguments,
        ]

    def run(self, *arguments: str, status: int = 0) -> str:
        result = subprocess.run(
            self.build_command(*arguments), capture_output=True, text=True, timeout=START_S, check=False
        )
        assert result.returncode == status, result.stdout + result.stderr + self.read_journal()
        return result.stdout

    def run_comity(self, *arguments: str) -> str:
        """Run a command in the project directory as the node's user."""
        environment = ["env", f"--chdir={PROJECT}", f"COMITY_HOME={HOME}"]
        return self.run("runuser", "-u", "comity", "--", *environment, "/opt/comity/bin/comity", *arguments)

    def read_journal(self) -> str:
        line = self.build_command("journalctl", "--no-pager", "--unit", UNIT)
        return subprocess.run(line, capture_output=True, text=True, timeout=START_S, check=False).stdout[
            -4_000:
        ]

    def service(self, *names: str) -> dict[str, str]:
        """What systemd says of the service."""
        output = self.run("systemctl", "show", UNIT, f"--property={','.join(names)}")
        return dict(line.split("=", 1) for line in output.splitlines())

    def metrics(self) -> set[str]:
        """The series that the node serves, as their catalogue names them."""
        home = NodeDirectory(Path(f"/proc/{self.first}/root{HOME}"))
        token = home.get_token_path("reader").read_text().strip()
        lines = ["GET /metrics HTTP/1.1", "Host: node", "Connection: close", f"Authorization: Bearer {token}"]
        status, text = send_raw_http_request(str(home.socket), "\r\n".join([*lines, "", ""]))
        assert status == HTTPStatus.OK
        return set(re.findall(r"^# TYPE (\w+) ", text, re.MULTILINE))

    def incarnation(self) -> str:
        """What the store calls itself. While that stays, peers go on reading where they were."""
        return self.run("env", "LD_LIBRARY_PATH=/opt/python/lib", PYTHON, "-c", INCARNATION)

    def wait_for_log(self, text: str, times: int) -> None:
        """Wait until the service's journal has said these words so many times."""
        deadline = time.monotonic() + START_S
        follow_command = self.build_command(
            "journalctl", "--follow", "--lines=all", "--output=cat", "--unit", UNIT
        )
        with subprocess.Popen(follow_command, stdout=subprocess.PIPE, bufsize=0) as process:
            assert process.stdout is not None
            output = b""
            while output.count(text.encode()) < times:
                left = deadline - time.monotonic()
                assert select.select([process.stdout], [], [], max(left, 0))[0], self.read_journal()
                output += os.read(process.stdout.fileno(), 65_536)
            process.kill()


def install_service_files(upper_dir: Path) -> None:
    """What the page on operating a node has a person install."""
    project = upper_dir / PROJECT.lstrip("/")
    project.mkdir(parents=True)
    for name, text in PROJECT_FILES.items():
        (project / name).write_text(text)
    program = upper_dir / "opt/comity/bin/comity"
    program.parent.mkdir(parents=True)
    program.write_text(PROGRAM)
    program.chmod(0o755)
    units = upper_dir / "etc/systemd/system"
    units.mkdir(parents=True)
    shutil.copy(ROOT / "deploy" / UNIT, units)
    # Ten seconds are for an operator's peace, not for a test's.
    (units / f"{UNIT}.d").mkdir()
    (units / f"{UNIT}.d/test.conf").write_text("[Service]\nRestartSec=100ms\n")


@contextmanager
def create_control_groups() -> Generator[list[Path]]:
    """Control groups of its own, under which the machine's systemd has its services."""
    trees = [tree for tree in (CONTROL / "unified", CONTROL / "systemd") if tree.is_dir()] or [CONTROL]
    groups = [tree / f"comity-test-{os.getpid()}" for tree in trees]
    try:
        for group in groups:
            group.mkdir()
    except OSError as error:
        skip_or_fail_in_ci(f"cannot create a control group: {error}")
    else:
        yield groups
    finally:
        for group in groups:
            for folder, _, _ in os.walk(group, topdown=False):
                Path(folder).rmdir()


def wait_for_boot(process: subprocess.Popen[bytes], notify_socket: socket.socket, console: Path) -> Machine:
    """The machine, once its systemd says that it has started everything."""
    first = 0
    deadline = time.monotonic() + BOOT_S
    while time.monotonic() < deadline and process.poll() is None:
        if not select.select([notify_socket], [], [], 0.5)[0]:
            continue
        notification = notify_socket.recv(4_096).decode()
        leader = re.search(r"^X_NSPAWN_LEADER_PID=(\d+)$", notification, re.MULTILINE)
        first = int(leader[1]) if leader else first
        if "READY=1" in notification.splitlines():
            return Machine(first)
    process.terminate()
    process.wait(BOOT_S)
    return skip_or_fail_in_ci(f"systemd does not boot in a container here: {console.read_text()[-500:]}")


@pytest.fixture
def machine() -> Iterator[Machine]:
    if os.geteuid() != 0:
        skip_or_fail_in_ci("a container with a systemd of its own needs root")
    nspawn = require_tool("systemd-nspawn", "systemd-container")
    unshare = require_tool("unshare", "util-linux")
    with (
        create_short_temp_dir() as directory,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket,
        create_control_groups() as groups,
        (directory / "console").open("wb") as console,
    ):
        directory.chmod(0o755)
        for name in ("upper", "work", "root"):
            (directory / name).mkdir()
        install_service_files(directory / "upper")
        notify_socket.bind(str(directory / "notify"))
        binds = {"python": sys.base_prefix, "packages": sysconfig.get_path("purelib"), "source": str(ROOT)}
        options = ["--boot", "--quiet", "--register=no", "--keep-unit", "--link-journal=no", "--console=pipe"]
        options += [
            "--private-network",
            "--notify-ready=yes",
            f"--directory={directory}/root",
            "--machine=comity-test",
        ]
        options += [f"--bind-ro={source}:/opt/{name}" for name, source in binds.items()]
        with subprocess.Popen(
            [
                unshare,
                "-m",
                "sh",
                "-c",
                BOOT,
                "sh",
                str(directory),
                " ".join(map(str, groups)),
                nspawn,
                *options,
                "--",
                "--unit=basic.target",
            ],
            env={**os.environ, "NOTIFY_SOCKET": str(directory / "notify")},
            stdin=subprocess.DEVNULL,
            stdout=console,
            stderr=subprocess.STDOUT,
        ) as process:
            try:
                booted_machine = wait_for_boot(process, notify_socket, directory / "console")
                # Its systemd goes on telling what it does, and would wait for a listener that does not read.
                notify_socket.close()
                yield booted_machine
            finally:
                # It asks the machine to end, and would leave it behind if it were killed.
                process.terminate()
                process.wait(BOOT_S)


def run_governed_export(machine: Machine) -> str:
    """Allow one column to be exported, run a step that writes two columns, and return the exported file."""
    policy = Path(f"/proc/{machine.first}/root{PROJECT}/comity/policy.toml")
    policy.write_text(policy.read_text().replace("\n[[assets]]", f"\n{EXPORT_RULE}[[assets]]", 1))
    machine.run_comity("policy", "publish", "--yes")
    machine.run_comity(
        "exec", "--intent", "export.toml", "--", "sh", "-c", 'cp source.csv "$COMITY_OUTPUT_EXPORT"'
    )
    return machine.run("cat", f"{PROJECT}/export.csv")


def test_systemd_sandboxes_node_and_restarts_after_crash_but_not_config_error(
    machine: Machine,
) -> None:
    machine.run("useradd", "--system", "--home-dir", HOME, "--shell", "/usr/sbin/nologin", "comity")
    machine.run("install", "-d", "-m", "0700", "-o", "comity", "-g", "comity", HOME, PROJECT)
    machine.run_comity("init", NORTH, "--closed")

    machine.run("systemctl", "start", UNIT)
    started = machine.service("StatusText", "MainPID", "User")
    assert started["StatusText"].endswith("is running on epoch 0")
    rights = machine.run("cat", f"/proc/{started['MainPID']}/status").splitlines()
    assert {"NoNewPrivs:\t1", "Seccomp:\t2", f"CapEff:\t{0:016x}", f"CapBnd:\t{0:016x}"} <= set(rights)
    limits = machine.run("cat", f"/proc/{started['MainPID']}/limits")
    assert re.search(r"^Max core file size +0 +0 ", limits, re.MULTILINE)
    assert "(1 required for a quorum): quorum available" in machine.run_comity("node", "status", "--verbose")
    assert run_governed_export(machine).replace('"', "").split() == ["ward", "north"]

    listed = {*METRICS, *PROCESS_METRICS}
    assert len(listed) > 40
    assert listed - machine.metrics() == set()

    before = machine.incarnation()
    machine.run("systemctl", "kill", "--signal=KILL", UNIT)
    machine.wait_for_log("is ready", times=2)
    assert machine.service("NRestarts") == {"NRestarts": "1"}
    assert machine.incarnation() == before
    assert "was written without 1 column" in machine.run_comity("why", "partner_export")

    machine.run("systemctl", "stop", UNIT)
    stopped_state = {"ActiveState": "inactive", "Result": "success", "ExecMainStatus": "0"}
    assert machine.service(*stopped_state) == stopped_state
    machine.wait_for_log("node_stopped", times=1)

    machine.run("sh", "-c", f"echo nonsense >> {HOME}/node.toml")
    machine.run("systemctl", "start", UNIT, status=1)
    failed_state = {"ActiveState": "failed", "Result": "exit-code", "ExecMainStatus": "2", "NRestarts": "0"}
    assert machine.service(*failed_state) == failed_state
