"""`comity`: the commands of a node, of the members of a coalition, and for verifying what they made.

A command imports what it needs when it runs. So help is quick, and `comity`
without the packages of a node has all commands that need none of them.
"""

from __future__ import annotations

from typing import Annotated

import typer

from comity import __version__
from comity.node.cli.authority import agent, credential, key, key_sharing, mcp
from comity.node.cli.decisions import approve, cause, decision, intent, ticket, waiting, why
from comity.node.cli.membership import coalition, coalition_changes, coalition_proposals
from comity.node.cli.operating import (
    config,
    init,
    node,
    node_backup,
    node_doctor,
    node_prune,
    node_status,
    page,
    worker,
)
from comity.node.cli.provenance import audit, lineage, usage, uses, verification, verify, withheld
from comity.node.cli.rules import (
    evidence,
    observe,
    owner_policy,
    policy,
    record,
    reference,
    release,
    taxonomy,
    transition,
)
from comity.node.cli.running import adopt, dev, launch, preview
from comity.node.cli.running import exec as exec_command
from comity.node.cli.terminal.commands import Commands
from comity.node.cli.terminal.errors import STATUSES

app = typer.Typer(
    name="comity",
    cls=Commands,
    help="A peer-to-peer attested execution network for data pipelines: organizations decide together what runs.",
    epilog="[bold]First steps[/bold]\n\n[cyan]comity init clinic-north.example[/cyan] makes your organization's own "
    "node, with rules for the Dagster project in the current folder.\n\n[bold]With partners[/bold]\n\n"
    "[cyan]comity node init --member clinic-north.example HOME[/cyan] makes a node's home and its public card.\n\n"
    "[cyan]comity policy template DIR[/cyan] writes a taxonomy, a policy "
    "and rules to start from.\n\n[cyan]comity coalition new[/cyan], [cyan]comity coalition sign[/cyan] and "
    "[cyan]comity coalition join[/cyan] found a coalition from the cards of its members; [cyan]comity coalition "
    "admit[/cyan] adds a member later.\n\n[cyan]comity node start --home HOME[/cyan] runs the node; "
    "[cyan]comity node status[/cyan] shows whom it reaches.\n\n[cyan]comity key new[/cyan] and [cyan]comity "
    "credential issue[/cyan] give people and programs authority; [cyan]comity intent explain[/cyan] tells how a "
    "step would be decided.\n\n[cyan]comity waiting[/cyan] lists what waits, and for whom; [cyan]comity "
    f"verify[/cyan] checks a bundle without any node.\n\n{STATUSES} Every command has [cyan]--json[/cyan] and "
    "[cyan]--help[/cyan] with examples.",
    no_args_is_help=True,
    rich_markup_mode="rich",
    add_completion=False,
    pretty_exceptions_enable=False,
)
# Help lists the commands in this order.
for module in (node_status, node_backup, node_doctor, node_prune):
    node.app.add_typer(module.app)
for module in (coalition_changes, coalition_proposals):
    coalition.app.add_typer(module.app)
key.app.add_typer(key_sharing.app)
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
    ticket,
    dev,
    exec_command,
    launch,
    audit,
    usage,
    verify,
    observe,
    page,
    uses,
    cause,
    why,
    withheld,
    worker,
):
    app.add_typer(module.app)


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
) -> None:
    """Options of `comity` itself."""
    del version  # its callback has printed it
