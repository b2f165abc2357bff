"""Prints command output: text and tables for people, a single JSON value for programs, and warnings."""

from __future__ import annotations

import codecs
import json
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, TypeAlias

from comity.node.cli.terminal import invocation
from comity.node.messages.escaping import escape_invisible, format_safe_json, restore_asset_names
from comity.protocol.errors import ConfigError

NON_TERMINAL_WIDTH: Final = 1_000
"""The line width when stdout is not a terminal. It is large so that table cells don't wrap and `grep` can match them.
"""
Json: TypeAlias = Any


class Console:
    """A printer for human-readable output that escapes control characters.

    Escaping prevents text from a record from starting a new line or moving the cursor. Suggested `comity` commands in
    the output get any `--home` or `--coalition` option that they need.
    """

    def __init__(self) -> None:
        self.width = shutil.get_terminal_size().columns if sys.stdout.isatty() else NON_TERMINAL_WIDTH
        self.is_brief = invocation.get_running_command().is_brief

    def print(self, *lines: str) -> None:
        """Print `lines`, or a blank line if there are none. Exit with status 1 if the output pipe has been closed."""
        texts = (invocation.add_command_options(line) + invocation.format_remote_note(line) for line in lines)
        try:
            sys.stdout.write("\n".join(map(escape_invisible, texts)) + "\n")
            sys.stdout.flush()
        except BrokenPipeError:
            # Redirect stdout, because Python would otherwise try to flush it again at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            sys.exit(1)

    def print_details(self, *lines: str) -> None:
        """Print `lines` only with `--verbose`, or if the running command has no such option.

        Never use this for a warning that could prevent a leak or a loss of data.
        """
        if not self.is_brief:
            self.print(*lines)


def is_terminal() -> bool:
    """Check whether a person both types the command's input and sees its output."""
    return sys.stdin.isatty() and sys.stdout.isatty()


def print_output(value: Json, as_json: bool, print_text: Callable[[Console], None]) -> None:  # noqa: FBT001  the value of --json
    """Print `value` as one line of JSON if `as_json` is set, and otherwise call `print_text` with a console."""
    if as_json:
        print_json(value)
        return
    print_text(Console())


def show_lines(value: Json, as_json: bool, *lines: str) -> None:  # noqa: FBT001  the value of --json
    """Print `value` as one line of JSON if `as_json` is set, and otherwise print the human-readable `lines`."""
    print_output(value, as_json, lambda out: out.print(*lines))


def print_json(value: Json) -> None:
    """Print `value` as one line of JSON, converting asset IDs to the user-facing names that all commands accept."""
    # Programs read JSON as UTF-8. Other encodings agree with UTF-8 only on ASCII, so escape everything else.
    is_utf8 = codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8"
    encode = format_safe_json if is_utf8 else json.dumps
    sys.stdout.write(encode(restore_asset_names(value)) + "\n")
    sys.stdout.flush()


def print_to_stderr(text: str) -> None:
    """Print a message to stderr, for commands whose stdout belongs to a child process."""
    sys.stderr.write(f"comity: {escape_invisible(text)}\n")
    sys.stderr.flush()


def join_messages(messages: Sequence[str]) -> str:
    """Join messages on one line, adding a semicolon after each one that does not end with a period."""
    separated = (message if message.endswith(".") else f"{message};" for message in messages[:-1])
    return " ".join([*separated, *messages[-1:]])


def print_warnings(warnings: Sequence[str], *, strict: bool) -> None:
    """Print warnings to stderr. With `strict`, raise `ConfigError` instead if there are any warnings."""
    if warnings and strict:
        raise ConfigError(
            f"Nothing was signed, because --strict treats warnings as errors: {join_messages(warnings)}"
        )
    for warning in warnings:
        sys.stderr.write(f"comity: warning: {escape_invisible(invocation.add_command_options(warning))}\n")


def print_table(
    out: Console,
    columns: Sequence[str],
    rows: Iterable[Sequence[object]],
    empty_message: str,
    *,
    width_max: int = NON_TERMINAL_WIDTH,
) -> None:
    """Print a table with column headings, or print `empty_message` if there are no rows."""
    from comity.node.cli.terminal.table_layout import format_table

    cells = [[escape_invisible(str(cell)) for cell in row] for row in rows]
    if not cells:
        out.print(empty_message)
        return
    for line in format_table([columns, *cells], min(out.width, width_max)):
        out.print(invocation.VerbatimText(line))


def show_rows(
    rows: Sequence[Json],
    as_json: bool,  # noqa: FBT001  the value of --json
    columns: Sequence[str],
    format_row: Callable[[Json], Sequence[object]],
    empty_message: str,
) -> None:
    """Print `rows` either as JSON or as a table with one row per entry."""
    print_output(rows, as_json, lambda out: print_table(out, columns, map(format_row, rows), empty_message))
