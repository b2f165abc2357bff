"""The `comity node replace-state` command, which lets a node start again after it has lost its node-wide database."""

from __future__ import annotations

from typing import Annotated, Final

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import CommonOptions, declare_flag
from comity.node.cli.terminal.output import show_lines
from comity.node.cli.terminal.risks import confirm_risk

app = create_command_group()

_RISK: Final = (
    "The node will forget which assets are views, where tables are stored, and which writes went unrecorded, so it"
    " can't refuse the steps that those facts would have blocked."
)


@register_command(app, "replace-state", "comity node replace-state")
def replace_state(
    at: CommonOptions,
    yes: Annotated[bool, declare_flag("--yes", "Accept the loss of the state without prompting.")] = False,
) -> None:
    """Replace a lost or damaged node-wide database.

    A node doesn't start without the database in which it records the checks of shared files and the
    protections of tables and views. Use this command only if you have no backup to restore. It creates a new
    database and retains the signed records. Afterward, materialize your tables, views, and shared assets
    again.
    """
    from comity.node.maintenance.node_database import replace_node_database

    signing = at.load_signing_context()
    signing.require_node_directory()
    if not yes:
        confirm_risk(at, _RISK)
    configured = signing.read_config().store
    moved = replace_node_database(signing.home, configured)
    path = signing.home.resolve_node_database_path(configured)
    lines = [f"Created {path}."]
    if moved is not None:
        lines.append(f"The damaged file is now {moved}.")
    lines.append("Start the node, and then materialize your tables, views, and shared assets again.")
    show_lines({"file": str(path), "damaged": str(moved) if moved else None}, at.as_json, *lines)
