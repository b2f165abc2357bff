"""`comity config`: check the files that a node needs to start."""

from __future__ import annotations

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import show_lines

app = create_command_group("config", "Validate a node's configuration.")


@register_command(app, "check", "comity config check", "comity config check --home NODE_DIR")
def check(at: CommonOptions) -> None:
    """Validate the settings, keys, tokens, card.toml, and coalition file that a node needs to start.

    This command does not start the node. Each error shows the file, line, and setting, and suggests the
    closest valid name for a misspelled setting. If single sign-on is configured, the command also contacts
    the identity provider.
    """
    from comity.node.maintenance.config_check import check_node_directory

    hand = at.load_signing_context()
    checked = check_node_directory(hand.home)
    value = {
        "home": str(hand.home.path),
        "node": checked.config.node,
        "listen": checked.config.listen,
        "coalition": checked.coalition is not None,
        "warnings": list(checked.warnings),
    }
    lines = [f"warning: {warning}" for warning in checked.warnings]
    listen = checked.config.listen or "not listening on a port"
    lines.append(f"{hand.home.config} and the related files are valid: {checked.config.node}, {listen}")
    if checked.coalition is None:
        lines.append(
            "This node does not belong to a coalition yet. To join one, run: comity coalition join FILE"
        )
    show_lines(value, at.as_json, *lines)
