"""Tests the progress indicator, which appears only on a terminal's stderr and is erased when the work ends."""

from __future__ import annotations

import io
import os
import pty
import re
import threading
from pathlib import Path

import pytest
import trio
from rich.console import Console

from comity.node.cli.terminal import progress as cli_progress
from comity.node.cli.terminal.progress import show_progress
from comity_process import DEVNULL, PIPE, ComityProcess
from in_process_nodes import build_clean_environment, create_coalition, run_connected_nodes
from memory_coalition import NORTH, SOUTH

WITHIN = "1.5"


class FakeTerminal(io.StringIO):
    """A terminal that says when something stands on it."""

    def __init__(self) -> None:
        super().__init__()
        self.written = threading.Event()

    def write(self, text: str, /) -> int:
        if "judging" in text:
            self.written.set()
        return super().write(text)


@pytest.fixture
def no_display_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cli_progress, "DISPLAY_DELAY_S", 0.0)


def create_console(screen: io.StringIO) -> Console:
    return Console(file=screen, force_terminal=True, width=80)


@pytest.mark.usefixtures("no_display_delay")
def test_progress_is_shown_and_then_erased() -> None:
    screen = FakeTerminal()
    with show_progress("reading", as_json=False, console=create_console(screen)) as progress:
        progress.update("judging\x1b[2J[red]votes", 3, 12)
        assert screen.written.wait(20)
    text = screen.getvalue()
    assert r"judging\x1b[2J[red]votes: 3 of 12" in text
    # The cursor is back, and the line is erased.
    assert text.endswith("\x1b[2K")
    assert "\x1b[?25h" in text


@pytest.mark.usefixtures("no_display_delay")
def test_progress_is_hidden_in_json_mode() -> None:
    screen = io.StringIO()
    with show_progress("judging", as_json=True, console=create_console(screen)) as progress:
        progress.update("judging votes again", 1, 2)
    assert screen.getvalue() == ""


def test_progress_is_hidden_for_quick_work() -> None:
    screen = io.StringIO()
    with show_progress("judging", as_json=False, console=create_console(screen)) as progress:
        progress.update("judging votes again", 1, 2)
    assert screen.getvalue() == ""


@pytest.mark.usefixtures("no_display_delay")
def test_progress_is_erased_on_error() -> None:
    screen = FakeTerminal()

    def fail() -> None:
        with show_progress("judging", as_json=False, console=create_console(screen)):
            assert screen.written.wait(20)
            raise ValueError("wrong")

    with pytest.raises(ValueError, match="wrong"):
        fail()
    assert screen.getvalue().endswith("\x1b[2K")


@pytest.mark.usefixtures("no_display_delay")
def test_progress_is_hidden_when_redirected_despite_force_color(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    with show_progress("judging", as_json=False):
        pass
    assert capsys.readouterr() == ("", "")


def run_status_wait(home: Path, *options: str, stderr: int = PIPE) -> tuple[int, str, str]:
    """Wait for all members by the command. Returns its status, its output and its errors."""
    arguments = ["node", "status", "--home", str(home), "--until", "all", "--within", WITHIN, *options]
    with ComityProcess(
        arguments, build_clean_environment(TERM="xterm"), stdin=DEVNULL, stdout=PIPE, stderr=stderr
    ) as process:
        output, errors = process.communicate(timeout=60)
        return process.wait(), output, errors


def run_on_terminal(home: Path, *options: str) -> tuple[int, str, str]:
    """The command with a terminal for its errors: its status, its output, and what stood on the terminal."""
    pty_master, pty_slave = pty.openpty()
    chunks: list[bytes] = []

    def read_terminal() -> None:
        # Where the other end was closed, Linux answers with an error.
        try:
            while data := os.read(pty_master, 4_096):
                chunks.append(data)
        except OSError:
            return

    reader = threading.Thread(target=read_terminal)
    reader.start()
    status, output, _ = run_status_wait(home, *options, stderr=pty_slave)
    os.close(pty_slave)
    reader.join(20)
    os.close(pty_master)
    return status, output, b"".join(chunks).decode()


@pytest.mark.slow
async def test_waiting_command_shows_progress_only_on_terminal(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, SOUTH))
    async with run_connected_nodes(node_dirs) as nodes:
        await nodes[SOUTH].shut_down()
        await nodes[NORTH].wait_for_status(lambda status: status["reachable"] == 1)
        home = node_dirs[NORTH].path
        status, output, terminal = await trio.to_thread.run_sync(run_on_terminal, home)
        assert status == 1
        assert "waiting: 1 member reachable, 2 required" in terminal
        assert "waiting:" not in output
        plain = await trio.to_thread.run_sync(run_status_wait, home)
        assert (plain[0], plain[2]) == (1, "")
        assert re.sub(r"\d", "", plain[1]) == re.sub(r"\d", "", output)
        status, output, terminal = await trio.to_thread.run_sync(lambda: run_on_terminal(home, "--json"))
        assert (status, terminal) == (1, "")
        assert output.startswith("{")
