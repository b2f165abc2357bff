"""Commands that only look, in a home with several coalitions: people get the answer of each."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import typer

from comity.node.cli.terminal import OK, Here, console
from comity.node.client import NotFoundError
from comity.node.client.coalition_choice import label, present
from comity.node.coalition.memberships import memberships


def run_in_each(at: Here, command: Callable[[Here], None]) -> None:
    """Run a command for each coalition that the organization takes part in. The worst status counts.

    Raises:
        NotFoundError: no coalition knows what the command asks for.
    """
    every = [each.belonging for each in memberships(at.hand().home)]
    chosen, out = present(every), console()
    status, unknown = OK, list[NotFoundError]()
    for each in chosen:
        out.print(f"== {label(each, every)} ==")
        try:
            command(replace(at, coalition=each.coalition))
        except NotFoundError as exc:
            unknown.append(exc)
            out.print("Nothing is known of it in this coalition.")
        except typer.Exit as exc:
            status = max(status, exc.exit_code)
    if len(unknown) == len(chosen):
        raise unknown[0]
    if status != OK:
        raise typer.Exit(status)
