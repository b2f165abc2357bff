"""Stops a node on SIGINT, SIGTERM or a closed terminal, and keeps it running on the signals of log rotation.

Programs that rotate logs send SIGHUP, SIGUSR1 or SIGUSR2, each of which ends a process that does not expect it. A node
logs them and goes on. A terminal that closes sends SIGHUP, too, and ends the node that was started in it. `nohup`
prevents that, as for any other program.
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
"""Seconds from the signal of a terminal that closes until the system no longer opens it."""


def ignore_log_rotation_signals() -> None:
    """Let this process outlast the signals of other programs from now on. A node takes seconds to start."""
    ignored = _LOG_ROTATION_SIGNALS[1:] if _has_terminal() else _LOG_ROTATION_SIGNALS
    for number in ignored:
        if signal.getsignal(number) is signal.SIG_DFL:
            # Unlike SIG_IGN, this does not apply to programs that the process starts.
            signal.signal(number, lambda _number, _frame: None)


async def watch_shutdown_signals(*, task_status: trio.TaskStatus[trio.Event]) -> None:
    """Report an event, and set it at the first signal that ends the node."""
    shutdown = trio.Event()
    stops_with_terminal = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN and _has_terminal()
    with trio.open_signal_receiver(*_SHUTDOWN_SIGNALS, *_LOG_ROTATION_SIGNALS) as signals:
        task_status.started(shutdown)
        async for number in signals:
            name = signal.Signals(number).name
            if number in _SHUTDOWN_SIGNALS:
                log.info("signal", signal=name)
                shutdown.set()
                # The next one ends the process at once.
                return
            if number == signal.SIGHUP and stops_with_terminal:
                await trio.sleep(TERMINAL_CLOSE_DELAY_S)
                if not _has_terminal():
                    log.info("signal", signal=name)
                    shutdown.set()
                    # The shell and the system may each send one.
                    continue
            log.info("signal_outlasted", signal=name)


def _has_terminal() -> bool:
    """Whether this process belongs to a terminal that is open."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True
