"""Implements `comity config check`, which validates the files that a node needs in order to start.

These are the settings, keys, tokens, card, and coalition file. The check also compares the files with each other,
because a name in the settings that appears in no other file is probably misspelled.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.coalition.file_verification import verify_coalition_file
from comity.node.coalition.memberships import find_unreadable_coalitions, list_active_memberships
from comity.node.node_dir.config import (
    CONFIG_BYTES_MAX,
    DELETED_SETTINGS,
    Config,
    find_deleted_settings,
    parse_config,
)
from comity.node.node_dir.keystore import load_key
from comity.node.node_dir.metrics_token import find_metrics_token_problem
from comity.node.node_dir.node_directory import NODE_KEY, ROLES, TRANSPORT_KEY, NodeDirectory
from comity.node.node_dir.oidc_client import OidcProvider, ProviderError
from comity.node.node_dir.private_files import read_toml
from comity.node.node_dir.secret_files import read_bearer_token, read_secret
from comity.node.node_dir.tokens import read_tokens
from comity.node.node_dir.worker_certificates import (
    encode_worker_ca_certificate,
    get_certificate_hosts,
    load_certificate_into_context,
    load_server_certificate,
)
from comity.node.signing.known_names import extract_names_from_coalition_file
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.toml_document import TomlDocument, suggest_closest_name


@dataclass(frozen=True, slots=True)
class ConfigCheckResult:
    """The result of checking a node directory whose node is able to start.

    Attributes:
        coalition: The coalition file, or `None` if the node hasn't joined a coalition yet.
        warnings: Probable mistakes that don't prevent startup, each with its file, line, and key.
    """

    config: Config
    coalition: CoalitionFile | None
    warnings: tuple[str, ...] = ()


def check_node_directory(home: NodeDirectory) -> ConfigCheckResult:
    """Validate the files in a node directory.

    Raises:
        `ConfigError`: if anything is invalid. The message says what to do, and gives the file, line, and key where
            applicable.
    """
    home.require_private()
    _require_node_directory_files(home)
    document = read_toml(home.config, CONFIG_BYTES_MAX)
    config = parse_config(document)
    for name in (NODE_KEY, TRANSPORT_KEY):
        load_key(home.get_key_path(name))
    read_tokens(home)
    read_secret(home.path, config.notify_secret_file)
    read_bearer_token(home.path, config.openlineage_token_file)
    warnings = (
        *map(partial(_describe_deleted_setting, document), find_deleted_settings(document)),
        *_check_worker_certificate(home, config, document),
        *_check_login_provider(home, config, document),
        *_check_metrics_token(home, config, document),
    )
    folder = config.get_store_path(home.path).parent
    if not folder.is_dir():
        raise document.build_error(("store",), f"the directory {folder} does not exist")
    _validate_card(home, config, document)
    if not home.list_coalitions():
        return ConfigCheckResult(config, None, warnings)
    if errors := find_unreadable_coalitions(home):
        raise next(iter(errors.values()))
    files: list[CoalitionFile] = []
    for membership in list_active_memberships(home):
        try:
            verify_coalition_file(membership.file)
        except ConfigError as exc:
            raise ConfigError(f"{membership.home.coalition}: {exc}") from exc
        files.append(membership.file)
    _validate_members(files, config, document)
    # The settings apply to all coalitions, so a name only needs to be known to one of them.
    purposes = [tuple(_check_purpose(file, config, document)) for file in files]
    return ConfigCheckResult(
        config, files[0], (*min(purposes, key=len), *_check_peers(files, document), *warnings)
    )


def _describe_deleted_setting(document: TomlDocument, key: tuple[str, ...]) -> str:
    reason = DELETED_SETTINGS[".".join(key)]
    return (
        f"{document.format_location(key)}: this setting no longer has an effect, because {reason}. Remove it."
    )


def _require_node_directory_files(home: NodeDirectory) -> None:
    remedies = {home.config: "To create a node directory, run `comity node init`."}
    for name in (NODE_KEY, TRANSPORT_KEY):
        remedies[home.get_key_path(name)] = "To generate a new key for the node, run `comity key lost node`."
    for path, remedy in remedies.items():
        if not path.exists():
            raise ConfigError(f"{path} does not exist. {remedy}")
    for role in ROLES:
        if not home.get_token_path(role).exists():
            raise ConfigError(
                f"{home.get_token_path(role)} does not exist. The node creates this file at startup, so start the"
                " node, or restart it if it is running."
            )


def _validate_card(home: NodeDirectory, config: Config, document: TomlDocument) -> None:
    """Check that `card.toml` specifies the same member and node names as the node's settings.

    They must match because the node's certificate is created from the card.
    """
    if not home.card.exists():
        # The card may have been moved elsewhere. It isn't needed until the next time something is signed.
        return
    card = read_card(home.card)
    for key, setting, on_card in (("member", config.member, card.member), ("node", config.node, card.node)):
        if setting != on_card:
            raise document.build_error(
                (key,), f"{setting} doesn't match the node's card.toml; did you mean {on_card}?"
            )


def _validate_members(files: Sequence[CoalitionFile], config: Config, document: TomlDocument) -> None:
    """Check that the settings refer only to coalition members, and don't list the node itself as a peer."""
    newest_epochs = (file.epochs[-1] if file.epochs else file.draft for file in files)
    members = [
        member.id for epoch in newest_epochs if epoch is not None for member in decode_epoch(epoch).members
    ]
    if config.member not in members:
        raise document.build_unknown_value_error(("member",), "coalition member", config.member, members)
    for peer in config.peers:
        key = ("peers", peer)
        if peer == config.node:
            raise document.build_error(key, "this is the node's own ID. List only other nodes under [peers].")
        if get_member_id(peer) not in members:
            raise document.build_unknown_value_error(key, "coalition member", get_member_id(peer), members)


def _check_worker_certificate(home: NodeDirectory, config: Config, document: TomlDocument) -> tuple[str, ...]:
    """Load the custom TLS certificate for workers, and warn if it doesn't cover the configured host names.

    Raises:
        `ConfigError`: if a file is missing, or the certificate and key don't match.
    """
    if not config.workers_certificate_file:
        return ()
    files = (home.path / config.workers_certificate_file, home.path / config.workers_key_file)
    load_certificate_into_context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), files)
    encode_worker_ca_certificate(home, config, 0)
    missing = sorted(set(config.workers_names) - get_certificate_hosts(load_server_certificate(home, config)))
    problem = f"the certificate {files[0]} is not valid for {', '.join(missing)}"
    return (str(document.build_error(("workers", "names"), problem)),) if missing else ()


def _check_login_provider(home: NodeDirectory, config: Config, document: TomlDocument) -> tuple[str, ...]:
    """Contact the login provider, if one is configured, and return a warning if it reports a problem.

    Raises:
        `ConfigError`: if the client secret or the `joserfc` package is missing.
    """
    try:
        if config.login_issuer:
            OidcProvider(home.path, config).check_client_config()
    except ProviderError as exc:
        return (str(document.build_error(("login", "issuer"), str(exc))),)
    return ()


def _check_metrics_token(home: NodeDirectory, config: Config, document: TomlDocument) -> tuple[str, ...]:
    """Warn if `metrics_token_file` is unusable. Omitting the setting is valid, for a port that only serves probes."""
    problem = config.metrics_token_file and find_metrics_token_problem(home.path, config)
    return (str(document.build_error(("metrics_token_file",), problem)),) if problem else ()


def _check_purpose(file: CoalitionFile, config: Config, document: TomlDocument) -> list[str]:
    known = extract_names_from_coalition_file(file)
    if known is None or not config.purpose:
        return []
    return [
        str(document.build_error(("purpose",), text))
        for text in known.list_purpose_warnings([config.purpose])
    ]


def _check_peers(files: Sequence[CoalitionFile], document: TomlDocument) -> list[str]:
    """Return a warning for each configured peer that the coalition file doesn't list.

    Such a peer is either misspelled or was certified after the file was written.
    """
    known_nodes = [node.node for file in files for entry in file.members for node in entry.nodes]
    return [
        str(
            document.build_error(
                ("peers", peer),
                f"this peer is not in coalition.toml; {suggest_closest_name(peer, known_nodes)}",
            )
        )
        for peer in document.values.get("peers", {})
        if peer not in known_nodes
    ]
