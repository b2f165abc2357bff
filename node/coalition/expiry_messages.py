"""Formats expiry messages and renewal commands for health checks, `comity node doctor`, and step logs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from comity.node.client.expiry_schemas import ExpiringItem, ExpiringItemKind, HealthProblem
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.node_directory import ORGANIZATION_KEY, NodeDirectory
from comity.protocol.serialization.toml_values import format_utc_timestamp

DOCTOR_CHECK_BY_KIND: Final[Mapping[ExpiringItemKind, str]] = {
    "certificate": "certificate",
    "credential": "credentials",
    "token": "workers",
    "consent": "owner_policy",
}
"""The `comity node doctor` check for each kind of expiring item. All other kinds belong to `DEFAULT_EXPIRY_CHECK`."""
DEFAULT_EXPIRY_CHECK: Final = "ends"
EXPIRY_CHECKS: Final = (*DOCTOR_CHECK_BY_KIND.values(), DEFAULT_EXPIRY_CHECK)


def build_expiry_problem(item: ExpiringItem, now: int, home: NodeDirectory | None) -> HealthProblem:
    message = format_expiry_message(item, now) + (f": {item.obstacle}" if item.obstacle else "")
    is_error = item.ends <= now and item.is_default and item.kind != "consent"
    check = DOCTOR_CHECK_BY_KIND.get(item.kind, DEFAULT_EXPIRY_CHECK)
    return {
        "check": check,
        "verdict": "wrong" if is_error else "warning",
        "about": item.name,
        "sentence": message,
        "command": format_renewal_command(item, home),
    }


def format_expiry_message(item: ExpiringItem, now: int) -> str:
    return f"{item.what} {'expired' if item.ends <= now else 'expires'} on {format_utc_timestamp(item.ends)}"


def format_renewal_command(item: ExpiringItem, home: NodeDirectory | None) -> str:
    """Return the command that renews `item`, or an empty string if no command can renew it.

    The command works from any directory on the node's machine.
    """
    if item.obstacle:
        return ""
    command = "comity renew" if item.is_default else f"comity renew {item.id[:12]}"
    command += format_home_option(home)
    if item.needs_key == "holder":
        return f"{command} --key FILE"
    has_key = home is None or home.get_key_path(ORGANIZATION_KEY).exists() or home.devices.exists()
    return f"{command} --organization-key FILE" if item.needs_key and not has_key else command


def format_home_option(home: NodeDirectory | None) -> str:
    return f" --home {quote_for_shell(home.path.absolute())}" if home is not None else ""
