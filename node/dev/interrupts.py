"""Handles Ctrl-C, SIGTERM and SIGHUP for a command that has processes to end, such as `comity dev`."""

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
"""One entry for each `uninterrupted` that the main thread is in."""


def install_interrupt_handlers() -> None:
    """Raise `KeyboardInterrupt` when somebody ends this process, and again each second until `ignore_interrupts`.

    Python drops exceptions that are raised within some of its own calls, such as those around a fork. So the exception
    is raised again.

    SIGTERM and a closed terminal mean the same as Ctrl-C. A process that `nohup` started ignores a closed terminal.
    """
    signal.signal(signal.SIGALRM, _handle_interrupt)
    for number in _STOP_SIGNALS:
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, _handle_interrupt)


def ignore_interrupts() -> None:
    """Ignore these signals while the command cleans up."""
    signal.alarm(0)
    for number in (*_STOP_SIGNALS, signal.SIGALRM):
        signal.signal(number, signal.SIG_IGN)


@contextmanager
def defer_interrupts() -> Generator[None, None, None]:
    """Put off an interrupt, so that a process that is being started is known before everything has to end."""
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
