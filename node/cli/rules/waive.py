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
    asset: Annotated[str, option("PATTERN", "The outputs, with the member that writes them.")],
    purpose: Annotated[str, option("NAME", "The purpose of these outputs. Default: any purpose.")] = "",
    days: DaysOption = 90,
    strict: StrictOption = False,
    out: OutOption = None,
) -> None:
    """Waive your consent right over outputs that are made from your data.

    If all owners of an input waive their right, the classes of its columns end there, too. `comity transition` lists
    and withdraws waivers.
    """
    unwrap(publish_transition)(at, asset, purpose=purpose, days=days, strict=strict, out=out)
