"""Tests that no child process outlives the demo, however the demo exits."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from comity.node.dev.lifeline import GRACE_PERIOD_S, build_lifeline_command, signal_process_group
from comity.node.dev.processes import ChildProcess, ChildProcessFailedError
from demo_main.accounts import Account, can_read, choose_accounts
from demo_main.processes import DemoError, Supervisor
from demo_main.runs import PRELOADED_WITH_LIFELINES, SINGLE_THREAD_ENV
from waiting import PollTimer

ENV = {"PATH": "/usr/bin:/bin"}
LINUX_ONLY = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
FAMILY = "trap '' TERM; sleep 600 & echo $!; wait"
"""A shell that starts another process, says which; neither ends when asked."""


@pytest.fixture
def supervisor(monkeypatch: pytest.MonkeyPatch) -> Iterator[Supervisor]:
    monkeypatch.setattr("comity.node.dev.processes.GRACE_PERIOD_S", 0.1)
    supervisor = Supervisor()
    yield supervisor
    supervisor.stop_all()


def start_shell(supervisor: Supervisor, folder: Path, script: str) -> ChildProcess:
    argv = ["/bin/sh", "-c", script]
    return supervisor.start("a shell", argv, Account(), ENV, folder, folder / "log", speaks=True)


def wait_for_end(pid: int, within_s: float = 3 * GRACE_PERIOD_S) -> None:
    """Wait until a process that is not ours has ended.

    A shell that is about to start another program can lose SIGINT. It is killed after `GRACE_PERIOD_S`.
    """
    timer = PollTimer(within_s)
    # A process that has ended is in state Z until its parent collects its status.
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        while Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z":
            timer.pause(f"process {pid} is still there")


@pytest.mark.slow
@LINUX_ONLY
def test_shutdown_kills_child_and_its_descendants(supervisor: Supervisor, tmp_path: Path) -> None:
    shell = start_shell(supervisor, tmp_path, FAMILY)
    child = int(shell.read_line(10))
    supervisor.stop_all()
    wait_for_end(child)
    assert shell.process.poll() == -signal.SIGKILL


@LINUX_ONLY
def test_killing_child_also_kills_its_descendants(supervisor: Supervisor, tmp_path: Path) -> None:
    shell = start_shell(supervisor, tmp_path, FAMILY)
    child = int(shell.read_line(10))
    supervisor.kill(shell)
    wait_for_end(child)


@pytest.mark.slow
@LINUX_ONLY
def test_child_processes_exit_when_demo_is_killed(tmp_path: Path) -> None:
    command = build_lifeline_command("/bin/sh", "-c", "echo $$; exec sleep 600")
    program = f"""
import pathlib, sys
from demo_main.accounts import Account
from demo_main.processes import Supervisor
folder = pathlib.Path({str(tmp_path)!r})
child = Supervisor().start("a shell", {command!r}, Account(), {ENV!r}, folder, folder / "log", speaks=True)
print(int(child.read_line(10)), flush=True)
sys.stdin.read()
"""
    with subprocess.Popen(
        [sys.executable, "-P", "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": "scripts:tests/support"},
        cwd=Path(__file__).parents[2],
    ) as process:
        assert process.stdout is not None
        pid = int(process.stdout.readline())
        process.kill()
        process.wait()
        wait_for_end(pid)


@LINUX_ONLY
def test_dagster_run_exits_when_demo_is_killed() -> None:
    program = """
import os, signal, sys, types
sys.modules["dagster"] = types.ModuleType("dagster")
from demo_main.dagster_worker import in_child
def run():
    print(os.getpid(), flush=True)
    signal.pause()
in_child(run)
"""
    with subprocess.Popen(
        [sys.executable, "-P", "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2] / "scripts")},
        start_new_session=True,
    ) as worker:
        assert worker.stdin is not None
        assert worker.stdout is not None
        pid = int(worker.stdout.readline())
        worker.stdin.close()
        try:
            wait_for_end(pid)
        finally:
            worker.kill()
            signal_process_group(worker.pid, signal.SIGKILL)


def test_early_exit_error_includes_process_name_and_log(supervisor: Supervisor, tmp_path: Path) -> None:
    child = start_shell(supervisor, tmp_path, "echo one; echo no such thing >&2; exit 3")
    assert child.read_line(10) == b"one"
    with pytest.raises(
        ChildProcessFailedError, match=r"a shell exited unexpectedly\. Last lines of .*/log:\n  no such thing"
    ):
        child.read_line(10)


def test_waiting_for_output_times_out(supervisor: Supervisor, tmp_path: Path) -> None:
    child = start_shell(supervisor, tmp_path, "exec sleep 600")
    with pytest.raises(ChildProcessFailedError, match="produced no output within"):
        child.read_line(0.05)


def test_hanging_program_times_out(supervisor: Supervisor, tmp_path: Path) -> None:
    with pytest.raises(DemoError, match="timed out after"):
        supervisor.run(["/bin/sleep", "600"], Account(), ENV, tmp_path, 0.05)


def test_running_program_is_dead_when_shutdown_returns(supervisor: Supervisor, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pid")
    argv = ["/bin/sh", "-c", "echo $$ >pid; exec sleep 600"]
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(supervisor.run, argv, Account(), ENV, tmp_path, 60)
        pid = int((tmp_path / "pid").read_text())
        supervisor.stop_all()
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
        assert future.result().status == -signal.SIGKILL


def test_no_process_starts_after_shutdown(tmp_path: Path) -> None:
    supervisor = Supervisor()
    supervisor.stop_all()
    with pytest.raises(DemoError, match="shutting down"):
        supervisor.run(["/bin/true"], Account(), ENV, tmp_path, 1)


@pytest.mark.slow
def test_accounts_cannot_read_each_others_directories(tmp_path: Path) -> None:
    for folder in (tmp_path, *tmp_path.parents):
        if not folder.stat().st_mode & 0o001 and os.geteuid() == 0 and folder != Path("/"):
            folder.chmod(0o711)
    accounts = choose_accounts(("one", "two"), tmp_path)
    folders = {name: account.create_folder(tmp_path / name) for name, account in accounts.by_name.items()}
    for name, account in accounts.by_name.items():
        account.write_file(folders[name] / "secret", b"of " + name.encode())
    first_account = accounts.by_name["one"]
    second_account = accounts.by_name["two"]
    assert can_read(first_account, folders["one"] / "secret")
    if accounts.separate:
        assert not can_read(second_account, folders["one"])
        assert not can_read(first_account, folders["two"] / "secret")
    else:
        assert folders["one"].stat().st_mode & 0o077 == 0
        assert "0700" in accounts.sentence


def test_worker_is_single_threaded_when_it_forks() -> None:
    # Asked for as an error, this warning is lost, because fork() cannot raise it: so it has to be printed.
    program = f"import os, {', '.join(PRELOADED_WITH_LIFELINES)}; os.fork() or os._exit(0)"
    result = subprocess.run(
        [sys.executable, "-P", "-W", "always:This process:DeprecationWarning", "-c", program],
        env=ENV | SINGLE_THREAD_ENV,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, "")


SIGNALLED_DURING_THE_START = """
import signal, subprocess, sys
from comity.node.dev import lifeline

start = subprocess.Popen

def signalled(*arguments, **options):
    process = start(*arguments, **options, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    print(process.pid, flush=True)
    signal.raise_signal(signal.SIGTERM)
    return process

subprocess.Popen, lifeline.GRACE_PERIOD_S = signalled, 0.1
lifeline.run_with_lifeline(["sleep", "5"])
"""


def test_lifeline_terminated_during_startup_leaves_no_orphan():
    command = [sys.executable, "-P", "-c", SIGNALLED_DURING_THE_START]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert not Path("/proc", result.stdout.strip()).exists()
