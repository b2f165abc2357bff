"""`comity waive`: an owner waives its consent right."""

from __future__ import annotations

from inspect import unwrap
from typing import Annotated

from comity.node.cli.rules.transition import publish_transition
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import (
    DaysOption,
    OutOption,
    SigningOptions,
    StrictOption,
    option,
)

app = new_app()


@command(app, "waive", "comity waive --asset institute.example/survival --purpose survival_study")
def waive(
    at: SigningOptions,
    asset: Annotated[
        str,
        option("PATTERN", "Outputs that the waiver applies to, prefixed with the member that writes them."),
    ],
    purpose: Annotated[
        str, option("NAME", "Only apply to outputs created for this purpose. Defaults to any purpose.")
    ] = "",
    days: DaysOption = 90,
    strict: StrictOption = False,
    out: OutOption = None,
) -> None:
    """Waive your consent right over outputs derived from your data.

    If all owners of an input waive their rights over an output, that output no longer inherits the input's
    column classes. To list or withdraw waivers, use `comity transition`.
    """
    unwrap(publish_transition)(at, asset, purpose=purpose, days=days, strict=strict, out=out)
