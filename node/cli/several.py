"""Commands that only look, in a home with several coalitions: people get the answer of each."""

from __future__ import annotations

from collections.abc import Callable

import typer

from comity.node.cli.terminal import OK, console
from comity.node.client import NotFoundError
from comity.node.client.coalition_choice import label, present
from comity.node.coalition.memberships import memberships
from comity.node.home.home import Home


def run_in_each(home: Home, command: Callable[[str], None]) -> None:
    """Run a command with the id of each coalition that the organization takes part in. The worst status counts.

    Raises:
        NotFoundError: no coalition knows what the command asks for.
    """
    every = [each.belonging for each in memberships(home)]
    chosen, out = present(every), console()
    status, unknown = OK, list[NotFoundError]()
    for each in chosen:
        out.print(f"== {label(each, every)} ==")
        try:
            command(each.coalition)
        except NotFoundError as exc:
            unknown.append(exc)
            out.print("Nothing is known of it in this coalition.")
        except typer.Exit as exc:
            status = max(status, exc.exit_code)
    if len(unknown) == len(chosen):
        raise unknown[0]
    if status != OK:
        raise typer.Exit(status)
