"""Builds the `comity` app from its command modules, and adds its help text, `--version`, and `--help-all`.

An invocation loads only the command that it specifies. A command imports the node's packages only when it runs.
"""

from __future__ import annotations

import functools
import importlib
from collections.abc import Collection
from typing import Annotated, Final

import typer

from comity import __version__
from comity.node.cli.terminal.commands import HELP_ALL, RootCommandGroup

_COMMANDS_BY_FOLDER: Final = {
    "authority": "agent credential key mcp",
    "decisions": "approve cause code decision intent ticket waiting why",
    "membership": "coalition",
    "operating": "config init node page renew worker",
    "provenance": "audit invalidate lineage usage uses verification verify withheld",
    "rules": "audit-mode evidence owner-policy policy record reference release taxonomy transition waive",
    "running": "adopt dbt dev exec export inspect launch offer pool preview share",
}
COMMAND_FOLDERS: Final = {
    name: folder for folder, names in _COMMANDS_BY_FOLDER.items() for name in names.split()
}
"""The folder that contains each command. The command's module is named after the command."""
_EXTRA_MODULES: Final = {
    "node": ("node_status", "node_backup", "node_doctor", "node_prune", "node_replace_state"),
    "coalition": ("coalition_invite", "coalition_changes", "coalition_proposals"),
    "credential": ("credential_certify",),
    "policy": ("policy_confirm_list",),
    "key": ("key_sharing", "key_sealing"),
}
"""The modules that add more subcommands to a command group, in the order in which its help lists them."""


def build_app(names: Collection[str]) -> typer.Typer:
    """Build the `comity` Typer app, loading only the commands in `names`."""
    app = typer.Typer(
        name="comity",
        cls=RootCommandGroup,
        help="Enforce data-sharing policies in your pipelines, alone or with partners.",
        epilog=(
            "To get started, send a table to a vendor (see docs/quickstart.md):\n\n"
            "[cyan]comity init shop.example[/cyan]\n\n"
            "[cyan]comity export exports/vendor --from customers.csv --to vendor.csv[/cyan]\n\n"
            "Run [cyan]comity --help-all[/cyan] to list all commands. Every command supports [cyan]--json[/cyan],"
            " and its [cyan]--help[/cyan] includes examples."
        ),
        no_args_is_help=True,
        rich_markup_mode="rich",
        add_completion=False,
        pretty_exceptions_enable=False,
    )
    app.callback()(_declare_global_options)
    for name in names:
        app.add_typer(_load_command(name))
    return app


@functools.cache
def _load_command(name: str) -> typer.Typer:
    modules = (name.replace("-", "_"), *_EXTRA_MODULES.get(name, ()))
    apps: list[typer.Typer] = [
        importlib.import_module(f"comity.node.cli.{COMMAND_FOLDERS[name]}.{module}").app for module in modules
    ]
    for extra_app in apps[1:]:
        apps[0].add_typer(extra_app)
    return apps[0]


def _print_all_commands(context: typer.Context, value: bool) -> None:  # noqa: FBT001  Typer passes it positionally
    if value:
        context.meta[HELP_ALL] = True
        typer.echo(context.get_help())
        raise typer.Exit


def _print_version(value: bool) -> None:  # noqa: FBT001  Typer passes it positionally
    if value:
        typer.echo(__version__)
        raise typer.Exit


def _declare_global_options(
    *,
    version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help=("Show the Comity version.")),
    ] = False,
    help_all: Annotated[
        bool,
        typer.Option("--help-all", callback=_print_all_commands, is_eager=True, help="List all commands."),
    ] = False,
) -> None:
    """Declare the top-level options of `comity`: `--version` and `--help-all`."""
    del version, help_all  # their callbacks have already handled them
