"""`comity`: the commands of a node, of the members of a coalition, and for verifying what they made.

Each group of commands has a module. A command imports what it needs when it runs. So help is quick, and `comity`
without the packages of a node has all commands that need none of them.
"""

from __future__ import annotations

from typing import Annotated

import typer

from comity import __version__
from comity.node.cli import adopt as cli_adopt
from comity.node.cli import agent as cli_agent
from comity.node.cli import approve as cli_approve
from comity.node.cli import audit as cli_audit
from comity.node.cli import cause as cli_cause
from comity.node.cli import coalition as cli_coalition
from comity.node.cli import credential as cli_credential
from comity.node.cli import custody as cli_custody
from comity.node.cli import dev as cli_dev
from comity.node.cli import doctor as cli_doctor
from comity.node.cli import evidence as cli_evidence
from comity.node.cli import exec as cli_exec
from comity.node.cli import init as cli_init
from comity.node.cli import intent as cli_intent
from comity.node.cli import launch as cli_launch
from comity.node.cli import lineage as cli_lineage
from comity.node.cli import memberships as cli_memberships
from comity.node.cli import node as cli_node
from comity.node.cli import observe as cli_observe
from comity.node.cli import page as cli_page
from comity.node.cli import policy as cli_policy
from comity.node.cli import preview as cli_preview
from comity.node.cli import proposals as cli_proposals
from comity.node.cli import prune as cli_prune
from comity.node.cli import publish as cli_publish
from comity.node.cli import release as cli_release
from comity.node.cli import shared_keys as cli_shared_keys
from comity.node.cli import successors as cli_successors
from comity.node.cli import uses as cli_uses
from comity.node.cli import verification as cli_verification
from comity.node.cli import why as cli_why
from comity.node.cli import withheld as cli_withheld
from comity.node.cli import worker as cli_worker
from comity.node.cli.terminal import STATUSES, Commands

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
cli_node.app.add_typer(cli_custody.nodes)
cli_coalition.app.add_typer(cli_memberships.app)
cli_coalition.app.add_typer(cli_successors.app)
cli_coalition.app.add_typer(cli_proposals.app)
cli_node.app.add_typer(cli_doctor.app)
cli_node.app.add_typer(cli_prune.app)
cli_credential.keys.add_typer(cli_custody.keys)
cli_credential.keys.add_typer(cli_shared_keys.keys)
for group in (
    cli_init.app,
    cli_node.app,
    cli_node.config,
    cli_coalition.app,
    cli_credential.app,
    cli_credential.keys,
    cli_agent.app,
    cli_agent.top,
    cli_policy.app,
    cli_policy.taxonomy,
    cli_preview.app,
    cli_intent.app,
    cli_intent.decision,
    cli_publish.transition,
    cli_publish.owner_policy,
    cli_publish.reference,
    cli_evidence.app,
    cli_publish.record,
    cli_release.app,
    cli_lineage.app,
    cli_verification.app,
    cli_adopt.app,
    cli_approve.app,
    cli_dev.app,
    cli_exec.app,
    cli_launch.app,
    cli_audit.app,
    cli_lineage.top,
    cli_observe.app,
    cli_page.app,
    cli_uses.app,
    cli_cause.app,
    cli_why.app,
    cli_withheld.app,
    cli_worker.app,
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
