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

_ENDING: Final = (signal.SIGINT, signal.SIGTERM)
_OTHERS: Final = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
CLOSING_S: Final = 0.2
"""Seconds from the signal of a terminal that closes until the system no longer opens it."""


def ignore_log_rotation_signals() -> None:
    """Let this process outlast the signals of other programs from now on. A node takes seconds to start."""
    others = _OTHERS[1:] if _has_terminal() else _OTHERS
    for number in others:
        if signal.getsignal(number) is signal.SIG_DFL:
            # Unlike SIG_IGN, this does not apply to programs that the process starts.
            signal.signal(number, lambda _number, _frame: None)


async def watch_shutdown_signals(*, task_status: trio.TaskStatus[trio.Event]) -> None:
    """Report an event, and set it at the first signal that ends the node."""
    ended = trio.Event()
    ends_with_terminal = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN and _has_terminal()
    with trio.open_signal_receiver(*_ENDING, *_OTHERS) as signals:
        task_status.started(ended)
        async for number in signals:
            name = signal.Signals(number).name
            if number in _ENDING:
                log.info("signal", signal=name)
                ended.set()
                # The next one ends the process at once.
                return
            if number == signal.SIGHUP and ends_with_terminal:
                await trio.sleep(CLOSING_S)
                if not _has_terminal():
                    log.info("signal", signal=name)
                    ended.set()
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
