"""Tests the child process of `comity exec`: its output, signals, exit status, and background processes."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from comity.steps.exec import child_processes as process_command
from exec_runs import EXIT_TIMEOUT_S, PATIENTS, ExecWorkspace, wait_for_result
from fake_node import FakeNode

pytestmark = pytest.mark.xdist_group("exec")


@pytest.fixture(autouse=True)
def heard_signals() -> Iterator[None]:
    """What is started ignores what this process does, and a worker may ignore SIGTERM."""
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture
def end(tmp_path: Path) -> Path:
    os.mkfifo(tmp_path / "end")
    return tmp_path / "end"


@pytest.mark.slow
def test_command_stdout_passes_through_or_goes_to_stderr_with_json(
    node: FakeNode, bench: ExecWorkspace
) -> None:
    with bench.work.open("a") as work:
        work.write("print('its own words')\n")
    done = bench.run()
    assert done.output == "its own words\n"
    done = bench.run("--json")
    assert len(done.output.splitlines()) == 1
    assert "its own words" in done.errors


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1])
def test_forwards_signal_and_propagates_exit_status(
    node: FakeNode, bench: ExecWorkspace, number: signal.Signals
) -> None:
    bench.work.write_text(
        "import select, signal, sys\n"
        f"signal.signal({int(number)}, lambda *_: sys.exit(40))\n"
        "print('ready', flush=True)\n"
        # `signal.pause` would miss a signal that comes just before it.
        "while True:\n    select.select([], [], [], 0.1)\n"
    )
    process = bench.start()
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    process.send_signal(number)
    assert wait_for_result(process).status == 40


@pytest.mark.slow
def test_killed_command_exits_with_128_plus_signal_number(node: FakeNode, bench: ExecWorkspace) -> None:
    bench.work.write_text("import os\nos.kill(os.getpid(), 9)\n")
    assert bench.run().status == 128 + 9
    assert node.materializations == []


AFTER_ITS_END = "while kill -0 $$ 2>/dev/null; do :; done"
"""What a shell leaves running begins so: until the shell itself is gone."""


@pytest.mark.slow
def test_waits_for_background_process_to_finish_writing(node: FakeNode, bench: ExecWorkspace) -> None:
    late = f'({AFTER_ITS_END}; cat "$COMITY_INPUT_PATIENTS" > "$COMITY_OUTPUT_RELEASED") &'
    done = bench.run(command=("sh", "-c", late))
    assert (done.status, bench.released.read_text()) == (0, PATIENTS), done.errors


@pytest.mark.slow
def test_waits_for_background_process_in_another_process_group(end: Path) -> None:
    """As by what `timeout` starts."""
    apart = "import os, sys; os.setpgid(0, 0); os.execvp(sys.argv[1], sys.argv[1:])"
    stays = f"(read line < {end}) > /dev/null 2>&1 &"
    done = _output(sys.executable, "-c", ALONE, f"'{sys.executable}' -c '{apart}' sh -c '{stays}'")
    end.write_text("now\n")
    assert done.splitlines()[-1] == str(process_command.CommandExit(0, has_leftovers=True))


def test_output_is_discarded_if_background_process_is_still_running(
    node: FakeNode, bench: ExecWorkspace, end: Path
) -> None:
    """A signal ends the waiting for what the command leaves running."""
    copy = 'cp "$COMITY_INPUT_PATIENTS" "$COMITY_OUTPUT_RELEASED"'
    stays = f"({AFTER_ITS_END}; kill $PPID; read line < '{end}') > /dev/null 2>&1 &"
    done = bench.run("--json", command=("sh", "-c", f"{copy}\n{stays}"))
    end.write_text("now\n")
    made = done.json["outputs"]["released"]
    assert (done.status, made["became"], made["causes"][0]["code"]) == (1, "discarded", "file_unusable")
    assert "still running. Make the command wait for them" in made["causes"][0]["message"]
    assert (len(node.discards), bench.released.exists()) == (1, False)


@pytest.mark.parametrize("left", [False, True])
def test_detects_background_processes_without_subreaper_support(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, end: Path, *, left: bool
) -> None:
    """As on macOS."""
    monkeypatch.setattr(process_command, "_try_become_subreaper", lambda: False)
    monkeypatch.setattr(process_command, "LEFTOVER_WAIT_S", 0.0)
    monkeypatch.setattr(process_command, "_SILENT_WAIT_S", 0.0 if left else 60.0)
    written = tmp_path / "written"
    said: list[str] = []
    stays = f"read line < '{end}'" if left else f"{AFTER_ITS_END}; : > '{written}'"
    ended = process_command.run_command(("sh", "-c", f"({stays}) &"), {}, said.append)
    if left:
        end.write_text("now\n")
    assert (ended, len(said), written.exists()) == (process_command.CommandExit(0, left), int(left), not left)


ALONE = """
import sys
from comity.steps.exec import command as process_command
process_command.LEFTOVER_WAIT_S = 0.0
print(process_command.run_command(("sh", "-c", sys.argv[1]), {}, print))
"""
"""Runs a command in a process of its own."""


def test_ignores_preexisting_child_processes(end: Path) -> None:
    """As the `tee` of a script that begins with `exec > >(tee FILE)` and ends with `exec comity exec`."""
    script = f"""(read line < '{end}') > /dev/null 2>&1 &
        exec "$@" """
    done = _output("sh", "-c", script, "sh", sys.executable, "-c", ALONE, "true")
    end.write_text("now\n")
    assert done == f"{process_command.CommandExit(0)}\n"


def test_reaps_orphaned_process_while_command_runs(tmp_path: Path) -> None:
    name = tmp_path / "pid"
    lets_go = f"(sh -c 'echo $$ > {name}' &); while [ ! -s '{name}' ]; do :; done"
    waits = f"while kill -0 $(cat '{name}') 2>/dev/null; do :; done"
    done = _output(sys.executable, "-c", ALONE, f"{lets_go}; {waits}")
    assert done == f"{process_command.CommandExit(0)}\n"


def test_ignored_signal_remains_ignored() -> None:
    """As the hangup under `nohup`."""
    both = "trap 'exit 40' TERM; kill -HUP $PPID; kill -TERM $PPID; while :; do :; done"
    ignores = """trap '' HUP
        exec "$@" """
    done = _output("sh", "-c", ignores, "sh", sys.executable, "-c", ALONE, both)
    assert done == f"{process_command.CommandExit(40)}\n"


def test_signal_arriving_just_before_wait_is_not_lost() -> None:
    with process_command._forward_signals() as signals:
        os.kill(os.getpid(), signal.SIGUSR1)
        assert select.select([signals.wakeup_fd], [], [], EXIT_TIMEOUT_S)[0]
        signals.wait_for_signal()
        assert signals._pending_signals == [signal.SIGUSR1]


def test_waits_for_command_that_cannot_be_signaled(monkeypatch: pytest.MonkeyPatch) -> None:
    """As one that `sudo` runs."""

    def refused(_pid: int, _number: int) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "kill", refused)
    done = process_command.run_command(("sh", "-c", "kill -USR1 $PPID; exit 3"), {}, print)
    assert done == process_command.CommandExit(3)


def test_reports_exit_status_when_sigchld_is_ignored() -> None:
    ignores = (
        "import os, signal, sys; signal.signal(signal.SIGCHLD, signal.SIG_IGN); "
        "os.execv(sys.argv[1], sys.argv[1:])"
    )
    done = _output(sys.executable, "-c", ignores, sys.executable, "-c", ALONE, "exit 3")
    assert done == f"{process_command.CommandExit(3)}\n"


def _output(*command: str) -> str:
    return subprocess.run(
        command, stdout=subprocess.PIPE, text=True, timeout=EXIT_TIMEOUT_S, check=True
    ).stdout
