"""`comity`: the commands of a node, of the members of a coalition, and for verifying what they made.

Each group of commands has a module. A command imports what it needs when it runs. So help is quick, and `comity`
without the packages of a node has all commands that need none of them.
"""

from __future__ import annotations

from typing import Annotated

import typer

from comity import __version__
from comity.node.cli.authority import agent, credential, shared_keys
from comity.node.cli.decisions import approve, cause, intent, why, withheld
from comity.node.cli.membership import coalition, memberships, proposals, successors
from comity.node.cli.operating import custody, doctor, init, node, page, prune, worker
from comity.node.cli.output.terminal import STATUSES, Commands
from comity.node.cli.provenance import audit, lineage, uses, verification
from comity.node.cli.rules import evidence, observe, policy, publish, release
from comity.node.cli.running import adopt, dev, launch, preview
from comity.node.cli.running import exec as exec_command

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
node.app.add_typer(custody.nodes)
coalition.app.add_typer(memberships.app)
coalition.app.add_typer(successors.app)
coalition.app.add_typer(proposals.app)
node.app.add_typer(doctor.app)
node.app.add_typer(prune.app)
credential.keys.add_typer(custody.keys)
credential.keys.add_typer(shared_keys.keys)
for group in (
    init.app,
    node.app,
    node.config,
    coalition.app,
    credential.app,
    credential.keys,
    agent.app,
    agent.top,
    policy.app,
    policy.taxonomy,
    preview.app,
    intent.app,
    intent.decision,
    publish.transition,
    publish.owner_policy,
    publish.reference,
    evidence.app,
    publish.record,
    release.app,
    lineage.app,
    verification.app,
    adopt.app,
    approve.app,
    dev.app,
    exec_command.app,
    launch.app,
    audit.app,
    lineage.top,
    observe.app,
    page.app,
    uses.app,
    cause.app,
    why.app,
    withheld.app,
    worker.app,
):
    app.add_typer(group)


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


def main() -> None:
    """The entry point."""
    app()


if __name__ == "__main__":
    main()
