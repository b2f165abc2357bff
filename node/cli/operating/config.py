"""`comity config`: check the files that a node needs to start."""

from __future__ import annotations

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import show_lines

app = new_app("config", "Check the settings of a node.")


@command(app, "check", "comity config check", "comity config check --home HOME")
def check(at: CommonOptions) -> None:
    """Check the files that a node needs to start: settings, keys, tokens, card and coalition file.

    Nothing is started. An error names file, line and key, and the nearest valid name. If the settings name a login
    provider, the command also asks that provider.
    """
    from comity.node.maintenance.config_check import check_home

    hand = at.hand()
    checked = check_home(hand.home)
    value = {
        "home": str(hand.home.path),
        "node": checked.config.node,
        "listen": checked.config.listen,
        "coalition": checked.coalition is not None,
        "warnings": list(checked.warnings),
    }
    lines = [f"warning: {warning}" for warning in checked.warnings]
    listen = checked.config.listen or "no port"
    lines.append(f"{hand.home.config} and the files beside it are sound: {checked.config.node}, {listen}")
    if checked.coalition is None:
        lines.append("It belongs to no coalition yet: comity coalition join FILE")
    show_lines(value, at.as_json, *lines)
