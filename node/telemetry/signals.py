"""Stops a node on SIGINT, SIGTERM, or a closed terminal, but keeps it running on log rotation signals.

Log rotation tools send SIGHUP, SIGUSR1, or SIGUSR2, each of which terminates a process by default. The node logs these
signals and continues. A closing terminal also sends SIGHUP, which does stop a node that was started in that terminal.
As with any other program, `nohup` prevents this.
"""

from __future__ import annotations

import os
import signal
from typing import Final

import structlog
import trio

log = structlog.get_logger("comity.node")

_SHUTDOWN_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
_LOG_ROTATION_SIGNALS: Final = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
TERMINAL_CLOSE_DELAY_S: Final = 0.2
"""The delay between a closing terminal's SIGHUP and the point at which the terminal can no longer be opened."""


def ignore_log_rotation_signals() -> None:
    """Prevent log rotation signals from terminating this process, including during the seconds that startup takes."""
    ignored = _LOG_ROTATION_SIGNALS[1:] if _has_terminal() else _LOG_ROTATION_SIGNALS
    for number in ignored:
        if signal.getsignal(number) is signal.SIG_DFL:
            # Unlike SIG_IGN, a no-op handler is not inherited by child programs.
            signal.signal(number, lambda _number, _frame: None)


async def watch_shutdown_signals(*, task_status: trio.TaskStatus[trio.Event]) -> None:
    """Listen for signals, and set an event on the first one that should stop the node.

    The event is passed to the caller through `task_status`.
    """
    shutdown = trio.Event()
    stops_with_terminal = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN and _has_terminal()
    with trio.open_signal_receiver(*_SHUTDOWN_SIGNALS, *_LOG_ROTATION_SIGNALS) as signals:
        task_status.started(shutdown)
        async for number in signals:
            name = signal.Signals(number).name
            if number in _SHUTDOWN_SIGNALS:
                log.info("signal", signal=name)
                shutdown.set()
                # Stop listening, so that a second signal terminates the process immediately.
                return
            if number == signal.SIGHUP and stops_with_terminal:
                await trio.sleep(TERMINAL_CLOSE_DELAY_S)
                if not _has_terminal():
                    log.info("signal", signal=name)
                    shutdown.set()
                    # The shell and the operating system may each send a SIGHUP.
                    continue
            log.info("signal_outlasted", signal=name)


def _has_terminal() -> bool:
    """Check whether this process has a controlling terminal that is still open."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True
