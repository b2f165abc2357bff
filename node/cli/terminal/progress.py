"""Shows a temporary progress line on stderr while a slow command runs.

The line appears only on a terminal and never with `--json`, so it doesn't affect output that programs read.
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
"""The delay before the line appears. Faster work shows no progress, because a line that only flashes is unreadable."""
RESERVED_WIDTH: Final = 24
"""The number of columns reserved for the elapsed time and the other parts of the line besides the description."""


class ProgressLine:
    """A one-line progress indicator. The thread doing the work can call `update` as often as it needs to.

    Args:
        console: the console to draw on, or `None` to show nothing.
    """

    def __init__(self, text: str, console: Console | None) -> None:
        self._text = text
        self._console = console
        self._progress: Progress | None = None
        self._lock = threading.Lock()
        self._is_finished = False

    def update(self, text: str, done: int = 0, total: int = 0) -> None:
        """Set the description of the current task and, if `total` is known, the number of items completed."""
        if self._console is None:
            return
        count_text = f": {done} of {total}" if total else ""
        with self._lock:
            self._text = f"{text}{count_text}"
            if self._progress is not None:
                self._progress.update(self._progress.task_ids[0], description=self._format_description())

    def print_above(self, text: str) -> None:
        """Print a line to stderr without overwriting the progress line."""
        with self._lock:
            if self._progress is not None and not self._is_finished:
                self._progress.console.print(escape_invisible(text), markup=False, soft_wrap=True)
            else:
                sys.stderr.write(f"{escape_invisible(text)}\n")

    def start(self) -> None:
        """Start displaying the progress line, unless the work has already finished."""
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
        """Remove the progress line and mark the work as finished."""
        with self._lock:
            self._is_finished = True
            if self._progress is not None:
                self._progress.stop()

    def _format_description(self) -> str:
        width = self._console.width if self._console is not None else 0
        return escape_invisible(self._text)[: max(20, width - RESERVED_WIDTH)]


@contextmanager
def show_progress(text: str, *, as_json: bool, console: Console | None = None) -> Generator[ProgressLine]:
    """Show a progress line while the `with` block runs, if the block takes longer than half a second.

    Args:
        console: the terminal to draw on. Defaults to stderr if stderr is a terminal.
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
    """Return a Rich console for stderr, or `None` if stderr is not a terminal or is a dumb terminal.

    This checks `isatty` directly, because environment variables can make Rich treat a file as a terminal.
    """
    if not sys.stderr.isatty():
        return None
    from rich.console import Console

    console = Console(stderr=True, highlight=False, emoji=False)
    return None if console.is_dumb_terminal else console
