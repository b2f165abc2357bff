"""The output of commands: lines and tables for people, one JSON value for programs, and warnings."""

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
"""Columns if the output is not a terminal, so that `grep` finds each cell of a table whole."""
Json: TypeAlias = Any


class Console:
    """Prints lines for people. A record cannot begin another line or move the cursor, whatever it says.

    Commands in a line get the options that they need in this home.
    """

    def __init__(self) -> None:
        self.width = shutil.get_terminal_size().columns if sys.stdout.isatty() else NON_TERMINAL_WIDTH

    def print(self, *lines: str) -> None:
        """Print lines, or an empty one. If the reader of the output has gone, the command ends unfinished."""
        try:
            sys.stdout.write(
                "\n".join(escape_invisible(invocation.add_command_options(line)) for line in lines) + "\n"
            )
            sys.stdout.flush()
        except BrokenPipeError:
            # Python would try again at its exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            sys.exit(1)


def print_output(value: Json, as_json: bool, print_text: Callable[[Console], None]) -> None:  # noqa: FBT001  the switch
    """Print a value: as JSON in one line, or in words."""
    if as_json:
        print_json(value)
        return
    print_text(Console())


def show_lines(value: Json, as_json: bool, *lines: str) -> None:  # noqa: FBT001  the switch
    """Print a value: as JSON in one line, or as these lines for people."""
    print_output(value, as_json, lambda out: out.print(*lines))


def print_json(value: Json) -> None:
    """Print one JSON value for programs. Assets have the names that people gave them, which every command takes."""
    # Programs read JSON as UTF-8. Of the other encodings, only the part that is ASCII agrees with it.
    is_utf8 = codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8"
    encode = format_safe_json if is_utf8 else json.dumps
    sys.stdout.write(encode(restore_asset_names(value)) + "\n")
    sys.stdout.flush()


def print_to_stderr(text: str) -> None:
    """Print a line to the error output, if the output belongs to a program that the command runs."""
    sys.stderr.write(f"comity: {escape_invisible(text)}\n")
    sys.stderr.flush()


def join_messages(messages: Sequence[str]) -> str:
    """Join messages on one line, adding a semicolon after each one that does not end with a period."""
    separated = (message if message.endswith(".") else f"{message};" for message in messages[:-1])
    return " ".join([*separated, *messages[-1:]])


def print_warnings(warnings: Sequence[str], *, strict: bool) -> None:
    """Print warnings to the error output. With `strict`, any warning raises `ConfigError` instead."""
    if warnings and strict:
        raise ConfigError(
            f"Nothing was signed, because --strict treats warnings as errors: {join_messages(warnings)}"
        )
    for warning in warnings:
        sys.stderr.write(f"comity: warning: {escape_invisible(invocation.add_command_options(warning))}\n")


def print_table(
    out: Console, columns: Sequence[str], rows: Iterable[Sequence[object]], empty_message: str
) -> None:
    """Print a table with headings, or a sentence if there are no rows."""
    from comity.node.cli.terminal.table_layout import format_table

    cells = [[escape_invisible(str(cell)) for cell in row] for row in rows]
    if not cells:
        out.print(empty_message)
        return
    for line in format_table([columns, *cells], out.width):
        out.print(invocation.VerbatimText(line))


def show_rows(
    rows: Sequence[Json],
    as_json: bool,  # noqa: FBT001  the switch
    columns: Sequence[str],
    format_row: Callable[[Json], Sequence[object]],
    empty_message: str,
) -> None:
    """Print a list: as JSON, or as a table with a row for each entry."""
    print_output(rows, as_json, lambda out: print_table(out, columns, map(format_row, rows), empty_message))
