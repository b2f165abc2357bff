"""The `comity waive` command, with which an owner waives its right to consent to uses of derived data."""

from __future__ import annotations

from inspect import unwrap
from typing import Annotated

from comity.node.cli.rules.transition import AcceptLossOption, ColumnClassesOption, publish_transition
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import (
    DaysOption,
    OutOption,
    SigningOptions,
    StrictOption,
    declare_option,
)

app = create_command_group()


@register_command(app, "waive", "comity waive --asset institute.example/survival --purpose survival_study")
def waive(
    at: SigningOptions,
    asset: Annotated[
        str,
        declare_option(
            "PATTERN",
            "Output assets that the waiver applies to. Start the pattern with the domain of the member that"
            " writes them, as in institute.example/report.",
        ),
    ],
    purpose: Annotated[
        str,
        declare_option("NAME", "Only apply to outputs created for this purpose. Defaults to any purpose."),
    ] = "",
    waives_classes: ColumnClassesOption = False,
    accept_loss: AcceptLossOption = False,
    days: DaysOption = 90,
    strict: StrictOption = False,
    out: OutOption = None,
) -> None:
    """Waive your consent right over outputs derived from your data.

    Your owner policy and your consent no longer apply to these outputs, or to anything derived from them. Their
    writer can export them under its own policy, including personal columns, unless they are sealed.

    The outputs stay sealed until the coalition's policy unseals them. They still inherit column classes, such as
    `personal`, from an input, unless all of the input's owners pass --column-classes.

    To list or withdraw waivers, use `comity transition`.
    """
    unwrap(publish_transition)(
        at,
        asset,
        purpose=purpose,
        waives_classes=waives_classes,
        accept_loss=accept_loss,
        days=days,
        strict=strict,
        out=out,
    )
