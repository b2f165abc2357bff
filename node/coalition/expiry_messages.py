"""Words an ending for the health, the doctor and a step's log, with the command that renews it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from comity.node.client.expiry_schemas import ExpiringItem, ExpiringItemKind, HealthProblem
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.node_directory import ORGANIZATION_KEY, NodeDirectory
from comity.protocol.serialization.toml_values import format_utc_timestamp

CHECK_OF: Final[Mapping[ExpiringItemKind, str]] = {
    "certificate": "certificate",
    "credential": "credentials",
    "token": "workers",
    "consent": "owner_policy",
}
"""The doctor's check for an ending. All other kinds belong to `ENDS`."""
ENDS: Final = "ends"
ENDING_CHECKS: Final = (*CHECK_OF.values(), ENDS)


def build_expiry_problem(ending: ExpiringItem, now: int, home: NodeDirectory | None) -> HealthProblem:
    sentence = format_expiry_message(ending, now) + (f": {ending.obstacle}" if ending.obstacle else "")
    is_wrong = ending.ends <= now and ending.is_default and ending.kind != "consent"
    check = CHECK_OF.get(ending.kind, ENDS)
    return {
        "check": check,
        "verdict": "wrong" if is_wrong else "warning",
        "about": ending.name,
        "sentence": sentence,
        "command": format_renewal_command(ending, home),
    }


def format_expiry_message(ending: ExpiringItem, now: int) -> str:
    return f"{ending.what} {'expired' if ending.ends <= now else 'expires'} on {format_utc_timestamp(ending.ends)}"


def format_renewal_command(ending: ExpiringItem, home: NodeDirectory | None) -> str:
    """The command that renews something, from any folder of the node's machine; empty if no command can."""
    if ending.obstacle:
        return ""
    command = "comity renew" if ending.is_default else f"comity renew {ending.id[:12]}"
    command += format_home_option(home)
    if ending.needs_key == "holder":
        return f"{command} --key FILE"
    has_key = home is None or home.get_key_path(ORGANIZATION_KEY).exists() or home.devices.exists()
    return f"{command} --organization-key FILE" if ending.needs_key and not has_key else command


def format_home_option(home: NodeDirectory | None) -> str:
    return f" --home {quote_for_shell(home.path.absolute())}" if home is not None else ""
