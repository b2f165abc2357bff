"""Formats the command by which an owner allows its data to flow to a lower trust tier."""

from __future__ import annotations

from comity.node.messages.escaping import quote_for_shell


def format_trust_command(asset: str, tier: int, coalition: str = "") -> str:
    command = f"comity transition publish --type trust --asset {quote_for_shell(asset)} --min-tier {tier}"
    return f"{command} --coalition {quote_for_shell(coalition)}" if coalition else command
