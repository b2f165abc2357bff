"""Makes a command stop before it weakens a protection, unless the user accepts the risk."""

from __future__ import annotations

from comity.node.cli.terminal.errors import require_confirmation
from comity.node.cli.terminal.options import CommonOptions
from comity.protocol.errors import ConfigError


def confirm_risk(at: CommonOptions, risk: str, question: str = "Accept this risk?") -> None:
    """Prompt in a terminal, and raise `ConfigError` anywhere else. Don't call this if the user passed `--yes`."""
    if not at.is_interactive:
        raise ConfigError(f"No changes were made. {risk} To accept this risk, add --yes.")
    require_confirmation(f"{risk} {question}")
