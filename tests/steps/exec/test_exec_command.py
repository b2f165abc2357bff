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
def unignored_signals() -> Iterator[None]:
    """What is started ignores what this process does, and a worker may ignore SIGTERM."""
    before = signal.signal(signal.SIGTERM, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture
def exit_pipe(tmp_path: Path) -> Path:
    os.mkfifo(tmp_path / "end")
    return tmp_path / "end"


@pytest.mark.slow
def test_command_stdout_passes_through_or_goes_to_stderr_with_json(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    with exec_workspace.work.open("a") as work:
        work.write("print('its own words')\n")
    result = exec_workspace.run()
    assert result.output == "its own words\n"
    result = exec_workspace.run("--json")
    assert len(result.output.splitlines()) == 1
    assert "its own words" in result.errors


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1])
def test_forwards_signal_and_propagates_exit_status(
    node: FakeNode, exec_workspace: ExecWorkspace, number: signal.Signals
) -> None:
    exec_workspace.work.write_text(
        "import select, signal, sys\n"
        f"signal.signal({int(number)}, lambda *_: sys.exit(40))\n"
        "print('ready', flush=True)\n"
        # `signal.pause` would miss a signal that comes just before it.
        "while True:\n    select.select([], [], [], 0.1)\n"
    )
    process = exec_workspace.start()
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    process.send_signal(number)
    assert wait_for_result(process).status == 40


@pytest.mark.slow
def test_killed_command_exits_with_128_plus_signal_number(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    exec_workspace.work.write_text("import os\nos.kill(os.getpid(), 9)\n")
    assert exec_workspace.run().status == 128 + 9
    assert node.materializations == []


WAIT_FOR_PARENT_EXIT = "while kill -0 $$ 2>/dev/null; do :; done"
"""What a shell leaves running begins so: until the shell itself is gone."""


@pytest.mark.slow
def test_waits_for_background_process_to_finish_writing(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    late_write_script = (
        f'({WAIT_FOR_PARENT_EXIT}; cat "$COMITY_INPUT_PATIENTS" > "$COMITY_OUTPUT_RELEASED") &'
    )
    result = exec_workspace.run(command=("sh", "-c", late_write_script))
    assert (result.status, exec_workspace.released.read_text()) == (0, PATIENTS), result.errors


@pytest.mark.slow
def test_waits_for_background_process_in_another_process_group(exit_pipe: Path) -> None:
    """As by what `timeout` starts."""
    new_group_script = "import os, sys; os.setpgid(0, 0); os.execvp(sys.argv[1], sys.argv[1:])"
    background_script = f"(read line < {exit_pipe}) > /dev/null 2>&1 &"
    output = _capture_output(
        sys.executable,
        "-c",
        RUNNER_SCRIPT,
        f"'{sys.executable}' -c '{new_group_script}' sh -c '{background_script}'",
    )
    exit_pipe.write_text("now\n")
    assert output.splitlines()[-1] == str(process_command.CommandExit(0, has_leftovers=True))


def test_output_is_discarded_if_background_process_is_still_running(
    node: FakeNode, exec_workspace: ExecWorkspace, exit_pipe: Path
) -> None:
    """A signal ends the waiting for what the command leaves running."""
    copy = 'cp "$COMITY_INPUT_PATIENTS" "$COMITY_OUTPUT_RELEASED"'
    background_script = f"({WAIT_FOR_PARENT_EXIT}; kill $PPID; read line < '{exit_pipe}') > /dev/null 2>&1 &"
    result = exec_workspace.run("--json", command=("sh", "-c", f"{copy}\n{background_script}"))
    exit_pipe.write_text("now\n")
    output = result.json["outputs"]["released"]
    assert (result.status, output["became"], output["causes"][0]["code"]) == (1, "discarded", "file_unusable")
    assert "still running. Make the command wait for them" in output["causes"][0]["message"]
    assert (len(node.discards), exec_workspace.released.exists()) == (1, False)


@pytest.mark.parametrize("left", [False, True])
def test_detects_background_processes_without_subreaper_support(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, exit_pipe: Path, *, left: bool
) -> None:
    """As on macOS."""
    monkeypatch.setattr(process_command, "_try_become_subreaper", lambda: False)
    monkeypatch.setattr(process_command, "LEFTOVER_WAIT_S", 0.0)
    monkeypatch.setattr(process_command, "_SILENT_WAIT_S", 0.0 if left else 60.0)
    written = tmp_path / "written"
    messages: list[str] = []
    background_script = f"read line < '{exit_pipe}'" if left else f"{WAIT_FOR_PARENT_EXIT}; : > '{written}'"
    command_exit = process_command.run_command(("sh", "-c", f"({background_script}) &"), {}, messages.append)
    if left:
        exit_pipe.write_text("now\n")
    assert (command_exit, len(messages), written.exists()) == (
        process_command.CommandExit(0, left),
        int(left),
        not left,
    )


RUNNER_SCRIPT = """
import sys
from comity.steps.exec import child_processes as process_command
process_command.LEFTOVER_WAIT_S = 0.0
print(process_command.run_command(("sh", "-c", sys.argv[1]), {}, print))
"""
"""Runs a command in a process of its own."""


def test_ignores_preexisting_child_processes(exit_pipe: Path) -> None:
    """As the `tee` of a script that begins with `exec > >(tee FILE)` and ends with `exec comity exec`."""
    script = f"""(read line < '{exit_pipe}') > /dev/null 2>&1 &
        exec "$@" """
    output = _capture_output("sh", "-c", script, "sh", sys.executable, "-c", RUNNER_SCRIPT, "true")
    exit_pipe.write_text("now\n")
    assert output == f"{process_command.CommandExit(0)}\n"


def test_reaps_orphaned_process_while_command_runs(tmp_path: Path) -> None:
    name = tmp_path / "pid"
    detach_script = f"(sh -c 'echo $$ > {name}' &); while [ ! -s '{name}' ]; do :; done"
    wait_script = f"while kill -0 $(cat '{name}') 2>/dev/null; do :; done"
    output = _capture_output(sys.executable, "-c", RUNNER_SCRIPT, f"{detach_script}; {wait_script}")
    assert output == f"{process_command.CommandExit(0)}\n"


def test_ignored_signal_remains_ignored() -> None:
    """As the hangup under `nohup`."""
    signal_script = "trap 'exit 40' TERM; kill -HUP $PPID; kill -TERM $PPID; while :; do :; done"
    ignoring_script = """trap '' HUP
        exec "$@" """
    output = _capture_output(
        "sh", "-c", ignoring_script, "sh", sys.executable, "-c", RUNNER_SCRIPT, signal_script
    )
    assert output == f"{process_command.CommandExit(40)}\n"


def test_signal_arriving_just_before_wait_is_not_lost() -> None:
    with process_command._forward_signals() as signals:
        os.kill(os.getpid(), signal.SIGUSR1)
        assert select.select([signals.wakeup_fd], [], [], EXIT_TIMEOUT_S)[0]
        signals.wait_for_signal()
        assert signals._pending_signals == [signal.SIGUSR1]


def test_waits_for_command_that_cannot_be_signaled(monkeypatch: pytest.MonkeyPatch) -> None:
    """As one that `sudo` runs."""

    def deny_signal(_pid: int, _number: int) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "kill", deny_signal)
    command_exit = process_command.run_command(("sh", "-c", "kill -USR1 $PPID; exit 3"), {}, print)
    assert command_exit == process_command.CommandExit(3)


def test_reports_exit_status_when_sigchld_is_ignored() -> None:
    ignoring_script = (
        "import os, signal, sys; signal.signal(signal.SIGCHLD, signal.SIG_IGN); "
        "os.execv(sys.argv[1], sys.argv[1:])"
    )
    output = _capture_output(
        sys.executable, "-c", ignoring_script, sys.executable, "-c", RUNNER_SCRIPT, "exit 3"
    )
    assert output == f"{process_command.CommandExit(3)}\n"


def _capture_output(*command: str) -> str:
    return subprocess.run(
        command, stdout=subprocess.PIPE, text=True, timeout=EXIT_TIMEOUT_S, check=True
    ).stdout
