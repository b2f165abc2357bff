"""Repeats a read-only command for each coalition of the node, and combines the errors and exit statuses."""

from __future__ import annotations

from collections.abc import Callable

import typer

from comity.node.cli.terminal.errors import OK, describe_error
from comity.node.cli.terminal.invocation import find_coalition_problems, list_all_coalitions
from comity.node.cli.terminal.output import Console
from comity.node.client import NotFoundError
from comity.node.client.coalition_choice import filter_active_coalitions, get_coalition_label
from comity.node.core.covered_assets import GOVERNANCE_MISSING
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ComityError, ConfigError, StoreError


def run_for_each_coalition(home: NodeDirectory, command: Callable[[str], None]) -> None:
    """Run a CLI command once for each of the organization's active coalitions, and exit with the worst status.

    The callback `command` receives the coalition's ID. If a coalition is unavailable, or lacks the record that the
    command looks up, the failure is reported and the next coalition is tried.

    Raises:
        `ComityError`: if every coalition fails in one of those two ways.
    """
    by_directory = list_all_coalitions(home)
    memberships = list(by_directory.values())
    active = filter_active_coalitions(memberships)
    out = Console()
    status = OK
    errors = list[ComityError]()
    for directory, membership in by_directory.items():
        if membership not in active:
            continue
        out.print(f"== {get_coalition_label(membership, memberships)} ==")
        try:
            command(membership.coalition or membership.name)
        except NotFoundError as exc:
            errors.append(exc)
            out.print("No matching record in this coalition.")
        except ComityError as exc:
            code, message, _ = describe_error(exc)
            if code != GOVERNANCE_MISSING and not (
                isinstance(exc, ConfigError | StoreError) and directory in find_coalition_problems(home)
            ):
                raise
            errors.insert(0, exc)
            out.print(f"Could not query this coalition: {message}")
        except typer.Exit as exc:
            status = max(status, exc.exit_code)
    if len(errors) == len(active):
        raise errors[0]
    if status != OK:
        raise typer.Exit(status)
