"""Registers all commands of `comity`, with its own help text, `--version` and `--help-all`.

A command imports what it needs when it runs. So help is quick, and `comity`
without the packages of a node has all commands that need none of them.
"""

from __future__ import annotations

from typing import Annotated

import typer

from comity import __version__
from comity.node.cli.authority import agent, credential, key, key_sealing, key_sharing, mcp
from comity.node.cli.decisions import approve, cause, code, decision, intent, ticket, waiting, why
from comity.node.cli.membership import coalition, coalition_changes, coalition_invite, coalition_proposals
from comity.node.cli.operating import (
    config,
    init,
    node,
    node_backup,
    node_doctor,
    node_prune,
    node_status,
    page,
    renew,
    worker,
)
from comity.node.cli.provenance import audit, invalidate, lineage, usage, uses, verification, verify, withheld
from comity.node.cli.rules import (
    audit_mode,
    evidence,
    owner_policy,
    policy,
    record,
    reference,
    release,
    taxonomy,
    transition,
    waive,
)
from comity.node.cli.running import adopt, dev, launch, offer, pool, preview, share
from comity.node.cli.running import exec as exec_command
from comity.node.cli.terminal.commands import HELP_ALL, Commands

app = typer.Typer(
    name="comity",
    cls=Commands,
    help="Govern data pipelines under signed rules, alone or with partners.",
    epilog="Start with [cyan]comity init clinic.example[/cyan] in your project: see docs/quickstart.md.\n\n"
    "To join or found a coalition instead, start with [cyan]comity node init[/cyan].\n\n"
    "[cyan]comity --help-all[/cyan] lists more commands.\n\n"
    "Every command has [cyan]--json[/cyan], and [cyan]--help[/cyan] with examples.",
    no_args_is_help=True,
    rich_markup_mode="rich",
    add_completion=False,
    pretty_exceptions_enable=False,
)
# The help of a group lists its commands in this order. `terminal/command_list.py` orders those of `comity` itself.
for module in (node_status, node_backup, node_doctor, node_prune):
    node.app.add_typer(module.app)
for module in (coalition_invite, coalition_changes, coalition_proposals):
    coalition.app.add_typer(module.app)
key.app.add_typer(key_sharing.app)
key.app.add_typer(key_sealing.app)
for module in (
    init,
    node,
    config,
    coalition,
    credential,
    key,
    agent,
    mcp,
    policy,
    taxonomy,
    preview,
    intent,
    decision,
    transition,
    owner_policy,
    reference,
    evidence,
    record,
    release,
    lineage,
    verification,
    adopt,
    waiting,
    approve,
    code,
    ticket,
    dev,
    exec_command,
    launch,
    offer,
    pool,
    share,
    audit,
    usage,
    verify,
    audit_mode,
    page,
    uses,
    cause,
    why,
    withheld,
    worker,
    waive,
    invalidate,
    renew,
):
    app.add_typer(module.app)
app.add_typer(audit_mode.app, name="observe")


def _print_all(context: typer.Context, value: bool) -> None:  # noqa: FBT001  Typer calls it so
    if value:
        context.meta[HELP_ALL] = True
        typer.echo(context.get_help())
        raise typer.Exit


def _print_version(value: bool) -> None:  # noqa: FBT001  Typer calls it so
    if value:
        typer.echo(__version__)
        raise typer.Exit


@app.callback()
def _options(
    *,
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version.")
    ] = False,
    help_all: Annotated[
        bool, typer.Option("--help-all", callback=_print_all, is_eager=True, help="List all commands.")
    ] = False,
) -> None:
    """Options of `comity` itself."""
    del version, help_all  # their callbacks have printed the answers
