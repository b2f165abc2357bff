"""The progress of a command that takes more than a moment: one line on the error output, removed at the end.

It appears only on a terminal, and never with `--json`, so programs always read the same.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from comity.node.messages.escaping import escape_invisible

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress

DISPLAY_DELAY_S: Final = 0.5
"""Shorter work shows nothing, because a line that flashes cannot be read."""
RESERVED_WIDTH: Final = 24
"""Columns for the time and the rest of the line."""


class ProgressLine:
    """Work in progress. The thread that does the work may call `told` as often as it likes.

    Args:
        console: where to show the work; None shows nothing.
    """

    def __init__(self, text: str, console: Console | None) -> None:
        self._text = text
        self._console = console
        self._progress: Progress | None = None
        self._lock = threading.Lock()
        self._is_finished = False

    def update(self, text: str, done: int = 0, total: int = 0) -> None:
        """Set what is done now, and how many of how many if that is known."""
        if self._console is None:
            return
        count_text = f": {done} of {total}" if total else ""
        with self._lock:
            self._text = f"{text}{count_text}"
            if self._progress is not None:
                self._progress.update(self._progress.task_ids[0], description=self._format_description())

    def start(self) -> None:
        """Show the line, unless the work is over."""
        with self._lock:
            if self._console is None or self._is_finished:
                return
            from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

            self._progress = Progress(
                SpinnerColumn(),
                TextColumn("{task.description}", markup=False),
                TimeElapsedColumn(),
                console=self._console,
                transient=True,
                redirect_stdout=False,
                redirect_stderr=False,
            )
            self._progress.add_task(self._format_description(), total=None)
            self._progress.start()

    def stop(self) -> None:
        """Remove the line."""
        with self._lock:
            self._is_finished = True
            if self._progress is not None:
                self._progress.stop()

    def _format_description(self) -> str:
        width = self._console.width if self._console is not None else 0
        return escape_invisible(self._text)[: max(20, width - RESERVED_WIDTH)]


@contextmanager
def show_progress(
    text: str, *, as_json: bool, console: Console | None = None
) -> Generator[ProgressLine, None, None]:
    """Show the work inside, after half a second.

    Args:
        console: a terminal. Default: the error output, if it is a terminal.
    """
    progress_line = ProgressLine(text, None if as_json else console or _create_stderr_console())
    timer = threading.Timer(DISPLAY_DELAY_S, progress_line.start)
    timer.daemon = True
    timer.start()
    try:
        yield progress_line
    finally:
        timer.cancel()
        progress_line.stop()


def _create_stderr_console() -> Console | None:
    """Return a console if the error output is a terminal. Environment variables can make Rich take a file for one."""
    if not sys.stderr.isatty():
        return None
    from rich.console import Console

    console = Console(stderr=True, highlight=False, emoji=False)
    return None if console.is_dumb_terminal else console
