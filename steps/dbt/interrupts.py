"""Stops dbt in a way that lets it cancel its queries. A warehouse keeps running the queries of a killed client."""

from __future__ import annotations

import signal
import subprocess
import threading
from contextlib import suppress
from typing import Final

STOP_TIMEOUT_S: Final = 25.0
"""How long dbt may take to cancel its queries before it is killed. `dagster-dbt` waits for the same time."""


def interrupt_once(*numbers: signal.Signals) -> None:
    """Treat the first of these signals like Ctrl+C, and ignore later ones, which would interrupt the cleanup.

    A process often gets two: one from its parent, and one that was sent to its whole process group.
    """
    is_interrupted = False

    def interrupt(*_: object) -> None:
        nonlocal is_interrupted
        if not is_interrupted:
            is_interrupted = True
            raise KeyboardInterrupt

    if threading.current_thread() is threading.main_thread():
        for number in numbers:
            signal.signal(number, interrupt)


def stop_dbt_process(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a dbt process if it is still running, and wait for it to exit."""

    def discard_output() -> None:
        with suppress(OSError, ValueError):
            for _ in process.stdout or ():
                pass

    if process.poll() is not None:
        return
    process.send_signal(signal.SIGINT)
    # dbt would block if its log filled the pipe.
    threading.Thread(target=discard_output, name="comity-dbt-output", daemon=True).start()
    try:
        process.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
