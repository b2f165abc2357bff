"""The `comity config` command, which validates the files that a node needs to start."""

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

    signing = at.load_signing_context()
    result = check_node_directory(signing.home)
    value = {
        "home": str(signing.home.path),
        "node": result.config.node,
        "listen": result.config.listen,
        "coalition": result.coalition is not None,
        "warnings": list(result.warnings),
    }
    lines = [f"warning: {warning}" for warning in result.warnings]
    listen = result.config.listen or "not listening for other nodes"
    lines.append(f"{signing.home.config} and the related files are valid: {result.config.node}, {listen}")
    if result.coalition is None:
        lines.append(
            "This node does not belong to a coalition yet. To join one, run: comity coalition join FILE"
        )
    show_lines(value, at.as_json, *lines)
