"""The `comity policy confirm-list` command, which confirms a list's lost entries, or exempts an export from it."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.options import CommonOptions, declare_argument
from comity.node.cli.terminal.output import show_lines
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

app = create_command_group()


@register_command(
    app,
    "confirm-list",
    "comity policy confirm-list",
    "comity policy confirm-list withdrawals 5d41402a",
    "comity policy confirm-list withdrawals --exempt exports/billing",
)
def confirm_list(
    at: CommonOptions,
    name: Annotated[str, declare_argument("LIST", "The opt-out list. Defaults to all lists.")] = "",
    change: Annotated[
        str, declare_argument("CHANGE", "The ID of the change to confirm, as printed in the error.")
    ] = "",
    exempt: Annotated[
        str,
        typer.Option("--exempt", metavar="EXPORT", help="Confirm that LIST doesn't apply to this export."),
    ] = "",
) -> None:
    """Confirm that entries were removed from an opt-out list intentionally.

    If a list that is used with `without_listed` becomes empty, or loses more than a tenth of its entries and
    at least two, the steps that are filtered with it fail until you confirm the change or the entries are
    back. To allow a different share, set `max_loss` in the list's policy entry.

    Without CHANGE, the command confirms nothing. It shows the changes that need confirmation, and exits with
    status 1 if there are any. It also exits with status 1 if CHANGE is not the list's current change, for
    example because the list has lost more entries since the error was printed.

    A new export isn't sent if it lacks a list that filters another export of the same source. If the list
    doesn't apply to the new export, confirm that with --exempt. This never disables a filter in the policy.
    """
    from comity.node.client.list_loss_schemas import ListConfirmationRequest, ListExemption
    from comity.node.client.subject_client import confirm_list_loss, exempt_export, fetch_list_losses

    if exempt and (change or not name):
        raise ConfigError("--exempt requires the name of a list, without a CHANGE.")
    signing = at.load_signing_context()
    if exempt:
        exemption = exempt_export(signing.create_operator_client(), ListExemption(name, exempt))
        show_lines(
            {"confirmed": [], "unconfirmed": [], "exempt": [asdict(exemption)]},
            at.as_json,
            f"Confirmed that {exempt} may be sent without the list {name}, unless the policy requires it.",
        )
        return
    if change:
        loss = confirm_list_loss(signing.create_operator_client(), ListConfirmationRequest(name, change))
        show_lines(
            {"confirmed": [asdict(loss)], "unconfirmed": []},
            at.as_json,
            f"Confirmed the change in generation {loss.generation} of {name}.",
        )
        return
    losses = fetch_list_losses(signing.create_reader_client())
    if name:
        asset = qualify_asset_pattern(name, member=signing.read_config().member)
        losses = [loss for loss in losses if loss.asset == asset]
    lines = [
        line
        for loss in losses
        for line in (f"{loss.message} If the change is intended, run:", f"  {loss.command}")
    ]
    show_lines(
        {"confirmed": [], "unconfirmed": [asdict(loss) for loss in losses]},
        at.as_json,
        *lines or [f"No change to {name or 'an opt-out list'} is waiting for confirmation."],
    )
    if losses:
        raise typer.Exit(NEGATIVE)
