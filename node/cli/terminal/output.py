"""What commands print: lines and tables for people, one JSON value for programs, and warnings."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from comity.node.cli.terminal import invocation
from comity.node.messages.escaping import json_line, names_as_written, visible
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from rich.console import Console


WIDTH: Final = 1_000
"""Columns if the output is not a terminal, so that `grep` finds each cell of a table whole."""
Json: TypeAlias = Any


def show(value: Json, as_json: bool, people: Callable[[Console], None]) -> None:  # noqa: FBT001  the switch
    """Print a value: as JSON in one line, or in words."""
    if as_json:
        print_json(value)
        return
    people(console())


def print_json(value: Json) -> None:
    """Print one JSON value for programs. Assets have the names that people gave them, which every command takes."""
    sys.stdout.write(json_line(names_as_written(value)) + "\n")
    sys.stdout.flush()


def console() -> Console:
    """The console for lines. A record cannot begin another line or move the cursor, whatever it says.

    Commands in a line get the options that they need in this home.
    """
    from rich.console import Console

    class Lines(Console):
        def print(self, *objects: Any, **options: Any) -> None:
            super().print(
                *(visible(invocation.as_typed(o)) if isinstance(o, str) else o for o in objects), **options
            )

    width = None if sys.stdout.isatty() else WIDTH
    return Lines(file=sys.stdout, width=width, highlight=False, markup=False, emoji=False, soft_wrap=True)


def warn(warnings: Sequence[str], *, strict: bool) -> None:
    """Print warnings to the error output.

    Raises:
        ConfigError: `strict` is set, and there are warnings.
    """
    if warnings and strict:
        raise ConfigError(f"nothing was signed, because of --strict: {'; '.join(warnings)}")
    for warning in warnings:
        sys.stderr.write(f"comity: warning: {visible(invocation.as_typed(warning))}\n")


def table(out: Console, columns: Sequence[str], rows: Iterable[Sequence[object]], empty: str) -> None:
    """Print a table with headings, or a sentence if there are no rows."""
    from comity.node.cli.terminal.columns import table_lines

    cells = [[visible(str(cell)) for cell in row] for row in rows]
    if not cells:
        out.print(empty)
        return
    for line in table_lines([columns, *cells], out.width):
        out.print(invocation.Verbatim(line))


def show_rows(
    rows: Sequence[Json],
    as_json: bool,  # noqa: FBT001  the switch
    columns: Sequence[str],
    cells: Callable[[Json], Sequence[object]],
    empty: str,
) -> None:
    """Print a list: as JSON, or as a table with a row for each entry."""
    show(rows, as_json, lambda out: table(out, columns, map(cells, rows), empty))
