"""Tests which signals stop a node and which signals the node ignores."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys

import pytest
import trio
from structlog.testing import capture_logs

from comity.node.telemetry.signals import watch_shutdown_signals

WAIT_S = 30.0
PROGRAM = """
import os, signal, sys, trio
from comity.node.telemetry.signals import watch_shutdown_signals, ignore_log_rotation_signals

async def run():
    async with trio.open_nursery() as nursery:
        ended = await nursery.start(watch_shutdown_signals)
        print("begun", flush=True)
        await ended.wait()
        nursery.cancel_scope.cancel()

if sys.argv[2:]:
    # Whoever runs the tests may have told them to outlast their terminal.
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
# The first terminal that the leader of a session opens becomes the terminal of the session.
os.open(sys.argv[1], os.O_RDWR)
ignore_log_rotation_signals()
trio.run(run)
print("ended", flush=True)
"""


async def test_log_rotation_signals_do_not_stop_node() -> None:
    with capture_logs() as lines, trio.fail_after(WAIT_S):
        async with trio.open_nursery() as nursery:
            shutdown_event = await nursery.start(watch_shutdown_signals)
            for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
                os.kill(os.getpid(), number)
            while len(lines) < 3:
                await trio.lowlevel.checkpoint()
            assert not shutdown_event.is_set()
            os.kill(os.getpid(), signal.SIGTERM)
            await shutdown_event.wait()
    logged_signals = {(line["event"], line["signal"]) for line in lines}
    assert logged_signals == {
        ("signal_outlasted", "SIGHUP"),
        ("signal_outlasted", "SIGUSR1"),
        ("signal_outlasted", "SIGUSR2"),
        ("signal", "SIGTERM"),
    }


@pytest.mark.slow
@pytest.mark.parametrize("nohup", [False, True])
def test_closing_terminal_stops_node_gracefully_unless_nohup(*, nohup: bool) -> None:
    controller, terminal = pty.openpty()
    arguments = [sys.executable, "-P", "-c", PROGRAM, os.ttyname(terminal)]
    with subprocess.Popen(
        ["nohup", *arguments] if nohup else [*arguments, "default"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        text=True,
    ) as node:
        assert node.stdout is not None
        os.close(terminal)
        assert node.stdout.readline() == "begun\n"
        node.send_signal(signal.SIGHUP)
        assert " signal_outlasted " in node.stdout.readline()
        os.close(controller)
        assert (" signal_outlasted " if nohup else " signal ") in node.stdout.readline()
        if nohup:
            node.terminate()
        assert node.stdout.read().endswith("ended\n")
        assert node.wait(WAIT_S) == 0
