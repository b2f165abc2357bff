"""Handles Ctrl-C, SIGTERM, and SIGHUP for commands that have child processes to stop, such as `comity dev`."""

from __future__ import annotations

import signal
import threading
from collections.abc import Generator
from contextlib import contextmanager
from types import FrameType
from typing import Final

REPEAT_INTERVAL_S: Final = 1
_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_deferrals: Final[list[bool]] = []
"""One entry for each `defer_interrupts` block that the main thread is currently in."""


def install_interrupt_handlers() -> None:
    """Make Ctrl-C, SIGTERM, and SIGHUP (a closed terminal) all raise `KeyboardInterrupt`.

    After a signal, the exception is raised again every second until `ignore_interrupts` is called. This is necessary
    because Python discards exceptions that are raised inside some of its own calls, such as those around a fork.

    A process that was started with `nohup` still ignores SIGHUP.
    """
    signal.signal(signal.SIGALRM, _handle_interrupt)
    for number in _STOP_SIGNALS:
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, _handle_interrupt)


def ignore_interrupts() -> None:
    """Ignore Ctrl-C, SIGTERM, and SIGHUP while the command cleans up."""
    signal.alarm(0)
    for number in (*_STOP_SIGNALS, signal.SIGALRM):
        signal.signal(number, signal.SIG_IGN)


@contextmanager
def defer_interrupts() -> Generator[None]:
    """Postpone interrupts inside the block, so that a newly started process is registered before cleanup begins."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread:
        _deferrals.append(True)
    try:
        yield
    finally:
        if is_main_thread:
            _deferrals.pop()


def _handle_interrupt(_number: int, _frame: FrameType | None) -> None:
    signal.alarm(REPEAT_INTERVAL_S)
    if not _deferrals:
        raise KeyboardInterrupt
