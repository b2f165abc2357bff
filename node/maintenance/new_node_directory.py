"""Creates a node directory, with keys, tokens, settings, and card, for `comity init` and `comity node init`."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass
from pathlib import Path

from comity.node.client.audit_mode_file import ALL_ASSETS_PATTERN, AuditModePatterns
from comity.node.coalition.cards import Card, read_card, write_card
from comity.node.maintenance.own_address import parse_card_addresses
from comity.node.node_dir.address import is_local, parse_listen_address
from comity.node.node_dir.config import Config, write_config
from comity.node.node_dir.keystore import (
    PassphraseCallback,
    create_key,
    get_public_key_path,
    is_encrypted,
    load_key,
    load_public_key,
    write_public_key_file,
)
from comity.node.node_dir.node_directory import (
    NODE_KEY,
    ORGANIZATION_KEY,
    TRANSPORT_KEY,
    NodeDirectory,
    write_audit_mode_file,
)
from comity.node.node_dir.remembered_devices import remember_device
from comity.node.node_dir.signing_devices import KeyReference, SigningDevice, resolve_key_reference
from comity.node.node_dir.stdin_key import STDIN_KEY
from comity.node.node_dir.tokens import create_missing_tokens
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.errors import ConfigError


@dataclass(frozen=True, slots=True)
class NodeDirectoryOptions:
    """The options for creating a node directory.

    Attributes:
        member: The organization's domain name.
        node: The node's name within the organization, such as `n1`, or its full SPIFFE ID.
        listen: The listen address, or an empty string for a node that opens no port.
        addresses: The addresses to list on the node's card (`--address`). If empty, the card lists the listen address,
            provided that this address has a specific host and port.
        namespaces: Any additional domains that the organization owns.
        organization_key: A key file outside the node directory, or a signing device.
        encrypt: Whether to encrypt a newly generated organization key.
        audit_mode: Whether all assets start in audit mode.
    """

    member: str
    node: str
    listen: str
    addresses: tuple[str, ...] = ()
    namespaces: tuple[str, ...] = ()
    purpose: str = ""
    organization_key: KeyReference | None = None
    encrypt: bool = False
    audit_mode: bool = False


def validate_new_node_directory(home: NodeDirectory, options: NodeDirectoryOptions) -> Config:
    """Check that a node directory can be created, without writing anything, and return its settings.

    Raises:
        `ConfigError`: if the directory already contains a node, or a value is invalid.
    """
    if home.config.exists():
        raise ConfigError(
            f"{home.config} already exists, so this directory already contains a node. Nothing was changed."
        )
    node = (
        options.node
        if options.node.startswith("spiffe://")
        else f"spiffe://{options.member}/node/{options.node}"
    )
    try:
        listen = options.listen and parse_listen_address(options.listen)
    except ValueError as exc:
        raise ConfigError(str(exc)) from exc
    parse_card_addresses(options.addresses)
    return Config(member=options.member, node=node, listen=listen, purpose=options.purpose)


def create_node_directory(
    home: NodeDirectory, options: NodeDirectoryOptions, passphrase: PassphraseCallback
) -> tuple[Card, list[str]]:
    """Create a node directory, and return its card and a list of notices for the user.

    Raises:
        `ConfigError`: for the same reasons as `validate_new_node_directory`.
    """
    config = validate_new_node_directory(home, options)
    notes = list[str]()
    addresses = (
        parse_card_addresses(options.addresses)
        if options.addresses
        else _derive_card_addresses(config.listen, notes)
    )
    if addresses and is_local(config.listen):
        notes.append(
            "The node is reachable only from this machine. To change that, run: comity node start --address"
            " HOST:PORT"
        )
    key_location = (
        resolve_key_reference(options.organization_key) if options.organization_key is not None else None
    )
    if isinstance(key_location, SigningDevice):
        if options.encrypt:
            raise ConfigError(
                "--encrypt applies only to key files, but this key is stored in a signing device. Omit"
                " --encrypt."
            )
        key_location.check_can_sign()
    home.create()
    organization = _load_or_create_organization_key(home, key_location, passphrase, encrypt=options.encrypt)
    node_key = create_key(home.get_key_path(NODE_KEY))
    transport = create_key(home.get_key_path(TRANSPORT_KEY))
    create_missing_tokens(home)
    card = Card(
        member=options.member,
        namespaces=tuple(sorted({options.member, *options.namespaces})),
        organization_key=organization,
        node=config.node,
        node_key=node_key.public_key,
        transport_key=transport.public_key.value,
        addresses=addresses,
    )
    write_card(home.card, card)
    if options.audit_mode:
        write_audit_mode_file(home, AuditModePatterns((ALL_ASSETS_PATTERN,)))
    # Write the settings last, so that a node directory with settings is always complete.
    write_config(home.config, config)
    return read_card(home.card), notes


def _derive_card_addresses(listen: str, notes: list[str]) -> tuple[str, ...]:
    """Return the addresses to list on a node's card, based on the address that the node listens on.

    The listen address is used if it has a fixed port and a specific host. Otherwise, the result is empty, and an
    explanation for the user is appended to the list `notes`.
    """
    _, kind, host, _, port = listen.split("/")
    if port == "0":
        notes.append(
            "The port changes on every start, so the node's card lists no address. This node must initiate"
            " connections to the other nodes."
        )
        return ()
    if kind.startswith("ip") and ipaddress.ip_address(host).is_unspecified:
        notes.append(
            "The node listens on all interfaces, so its card lists no address. To add one, run: comity node"
            " start --address HOST:PORT"
        )
        return ()
    return (listen,)


def _load_or_create_organization_key(
    home: NodeDirectory,
    key_location: Path | SigningDevice | None,
    passphrase: PassphraseCallback,
    *,
    encrypt: bool,
) -> PublicKey:
    """Return the organization's public key from the given file or device, generating a key if there is none."""
    if isinstance(key_location, SigningDevice):
        remember_device(home, key_location)
        write_public_key_file(home.get_key_path(ORGANIZATION_KEY), key_location.public_key)
        return key_location.public_key
    if key_location == STDIN_KEY:
        key = load_key(STDIN_KEY, passphrase=passphrase(STDIN_KEY) if is_encrypted(STDIN_KEY) else None)
        write_public_key_file(home.get_key_path(ORGANIZATION_KEY), key.public_key)
        return key.public_key
    path = key_location or home.get_key_path(ORGANIZATION_KEY)
    if (path.exists() or key_location is not None) and get_public_key_path(path).exists():
        # Reading the public key file needs no passphrase, and the private key may be offline.
        return load_public_key(get_public_key_path(path))
    if path.exists():
        return load_key(path, passphrase=passphrase(path) if is_encrypted(path) else None).public_key
    secret = passphrase(path) if encrypt else None
    return create_key(path, passphrase=secret).public_key
