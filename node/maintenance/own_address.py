"""Sets the address that partners use to reach this node (`--address`) and its listen address (`--listen`)."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from comity.libraries.os_utils.process_lock import is_node_process_running
from comity.node.coalition.cards import CARD_BYTES_MAX, read_card
from comity.node.node_dir.address import (
    find_bind_problem,
    is_local,
    parse_dial_addresses,
    parse_listen_address,
)
from comity.node.node_dir.config import CONFIG_BYTES_MAX, Config, read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_toml
from comity.node.node_dir.toml_edits import overwrite_toml_file, set_toml_value
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_values import format_toml_value

NO_ADDRESS: Final = "none"
"""The value of `--address` for a node that makes only outbound connections."""
_WILDCARD_HOSTS: Final = ("0.0.0.0", "::")  # noqa: S104  the operator has published an address


def parse_card_addresses(values: Sequence[str]) -> tuple[str, ...]:
    """Parse the values of `--address` into the addresses to list on the node's card.

    Raises:
        `ConfigError`: if a value is not a valid address.
    """
    try:
        return () if tuple(values) == (NO_ADDRESS,) else parse_dial_addresses(values)
    except ValueError as exc:
        raise ConfigError(
            f"Invalid --address (for a node that makes only outbound connections, pass `{NO_ADDRESS}` on its own):"
            f" {exc}"
        ) from exc


def derive_listen_address(values: Sequence[str]) -> str:
    """Derive the `listen` setting from the values of `--address`.

    The node listens on all interfaces, at the port of the first address. For a loopback address it listens only on that
    address, and for `none` it opens no port.

    Raises:
        `ConfigError`: if a value is not an address that partners can connect to.
    """
    addresses = parse_card_addresses(values)
    if any(address.split("/")[2] in _WILDCARD_HOSTS for address in addresses):
        raise ConfigError(
            "--address: partners can't connect to 0.0.0.0 or [::]. Specify this machine's hostname instead."
        )
    if not addresses:
        return ""
    first = min(addresses, key=is_local)
    _, kind, _, _, port = first.split("/")
    if is_local(first):
        return first if kind.startswith("ip") else f"/ip4/127.0.0.1/tcp/{port}"
    return f"/ip6/::/tcp/{port}" if kind.endswith("6") else f"/ip4/0.0.0.0/tcp/{port}"


def set_address(home: NodeDirectory, values: Sequence[str], listen: str | None) -> None:
    """Save `--address` and `--listen` in a stopped node's card and settings, preserving comments in both files.

    Raises:
        `ConfigError`: if a value is invalid, the port can't be opened, or the node is running. Nothing is changed in
            these cases.
    """
    config = read_config(home.config)
    card = read_card(home.card)
    try:
        default_listen = derive_listen_address(values) if values else config.listen
        new_listen = Config(
            config.member, config.node, parse_listen_address(listen) if listen else default_listen
        ).listen
    except ValueError as exc:
        raise ConfigError(f"--listen: {exc}") from exc
    addresses = parse_card_addresses(values) if values else card.addresses
    if (new_listen, addresses) == (config.listen, card.addresses):
        return
    if not values and addresses == (config.listen,):
        raise ConfigError(
            f"The node's card advertises the current address, {config.listen}, to partners. Specify the new"
            " address with --address as well."
        )
    if is_node_process_running(home.path):
        raise ConfigError("Can't change the address while the node is running. Stop the node first.")
    if new_listen and (problem := find_bind_problem(new_listen.split("/")[2], int(new_listen.split("/")[4]))):
        raise ConfigError(
            f"The node can't listen on {new_listen} ({problem}). Nothing was changed. Choose a different address"
            " with --listen."
        )
    if new_listen != config.listen:
        _update_toml_value(home.config, CONFIG_BYTES_MAX, "listen", format_toml_value(new_listen))
    if addresses != card.addresses:
        _update_toml_value(home.card, CARD_BYTES_MAX, "addresses", format_toml_value(addresses))


def _update_toml_value(path: Path, bytes_max: int, key: str, value: str) -> None:
    text = set_toml_value(read_toml(path, bytes_max), key, value)
    overwrite_toml_file(path, text)
