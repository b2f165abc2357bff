"""The `comity taxonomy` command, which validates the file that defines a coalition's authority classes."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import JsonOption, declare_argument
from comity.node.cli.terminal.output import show_rows

app = create_command_group(
    "taxonomy", "Validate the taxonomy, which defines the coalition's authority classes."
)


@register_command(app, "check", "comity taxonomy check site/taxonomy.toml")
def check(
    file: Annotated[Path, declare_argument("FILE", "The taxonomy file (TOML).")], as_json: JsonOption = False
) -> None:
    """Validate a taxonomy file and list the authority classes it defines.

    Each error message shows the file, line, and TOML key that caused it.
    """
    from comity.node.coalition.epoch_view import summarize_authority_classes
    from comity.node.coalition.governance_files import read_taxonomy

    show_rows(
        summarize_authority_classes(read_taxonomy(file)),
        as_json,
        ("CLASS", "WEIGHT (ppm)", "PARENT", "ISSUED BY"),
        lambda c: (c["name"], c["weight"], c["within"] or "-", ", ".join(c["issuers"]) or "all members"),
        "",
    )
