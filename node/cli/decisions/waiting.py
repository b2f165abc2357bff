"""Implements `comity waiting`, which lists pending intents, copies, and proposals.

`comity.node.cli.decisions.intent_output` prints the entries.
"""

from __future__ import annotations

from comity.node.cli.decisions.intent_output import print_waiting_intents
from comity.node.cli.membership.coalition_proposals import print_proposals
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.invocation import read_own_member
from comity.node.cli.terminal.listing import fetch_page, show_list
from comity.node.cli.terminal.options import ListOptions
from comity.node.cli.terminal.output import Console

app = create_command_group()


@register_command(
    app,
    "waiting",
    "comity waiting",
    "comity waiting --json",
    per_coalition=True,
    option_help={
        "outcome": (
            "Only show steps with this status: `asking` (votes are being collected), `deferred` (waiting for"
            " an approval or another requirement), `held` (too few members have voted), `unasked` (votes"
            " cannot be requested yet), or `seen` (a partner's request)."
        ),
    },
)
def waiting(at: ListOptions) -> None:
    """List pending intents and what each one is waiting for.

    The list includes this node's own pending intents. It includes a partner's intent if your node voted to
    defer it until someone in your organization approves it or reviews its code. Results that need approval
    before they are sent to partners are also listed, as are partners' shares of your data that need your
    consent. Finally, the command lists proposed configuration versions (epochs) that your organization has not
    signed yet.
    """
    signing = at.load_signing_context()
    page = fetch_page(at, "waiting")

    def print_pending(out: Console) -> None:
        proposed = [
            proposal for proposal in signing.create_reader_client().list_proposals() if proposal["yours"]
        ]
        if page.rows or not proposed:
            print_waiting_intents(out, page.rows, read_own_member(signing))
        print_proposals(out, signing, proposed)

    show_list(page, at, print_pending)
