"""Defines the reason code and the suggested command for withdrawing a verification report or a check result."""

from __future__ import annotations

from typing import Final

WITHDRAWAL_REASON: Final = "verification_withdrawn"


def format_withdraw_command(record: str) -> str:
    """Return the command that withdraws a report which the node's current key didn't sign, given its hex ID."""
    return f"comity verification withdraw {record[:16]} --organization-key FILE"
