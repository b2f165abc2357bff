"""Derives keys for pseudonymizing values and for hashing person IDs from a secret in the node directory.

The module also reads the pseudonymization keys that partners exchange with `comity key share`.
"""

from __future__ import annotations

import hmac
import re
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from comity.node.client.permit_values import compute_pseudonym_key_id
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.node.retention_rules import SHARED_KEY
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.text_decoding import decode_text

SECRET_BYTES: Final = 32
_SHARED_KEY_FILE_PATTERN: Final = re.compile(r"comity-shared-key (\w+) ([0-9a-f]{64}) ([0-9a-f]{16})")


def ensure_data_secret(home: NodeDirectory) -> None:
    """Generate the data secret in a node directory if it does not exist yet.

    Raises:
        `ConfigError`: if the secret cannot be written.
    """
    if not home.data_secret.exists():
        write_file(home.data_secret, secrets.token_bytes(SECRET_BYTES), replace=False)


def derive_data_key(home: NodeDirectory, usage: str) -> bytes:
    """Derive a key for one specific use from the node's data secret, a random secret in the node directory.

    `usage` is a string that identifies the use. For a pseudonymization key, it is the word `pseudonym` followed by a
    purpose. For the key that hashes the person IDs in an index, it is the index's salt.

    Raises:
        `ConfigError`: if the secret is missing or corrupted.
    """
    return hmac.digest(_read_secret(home.data_secret), usage.encode(), "sha256")


def derive_environment_key(key: bytes, realm: str) -> bytes:
    """Derive an environment's pseudonymization key from the production key.

    The derivation is one-way, so a preview cannot recover the production key.
    """
    # The byte 0xFF never occurs in UTF-8, so no pseudonym of a string can be part of the derived key.
    return key if realm == PRODUCTION else hmac.digest(key, b"\xff" + realm.encode(), "sha256")


def _read_secret(path: Path) -> bytes:
    secret, _ = read_file(path, SECRET_BYTES)
    if len(secret) != SECRET_BYTES:
        raise ConfigError(f"{path} is corrupted. Restore it from a backup of the node.")
    return secret


def get_shared_key_path(home: NodeDirectory, purpose: str, coalition: bytes | None = None) -> Path:
    """Return the path of the file that stores the shared pseudonymization key for a purpose and optional coalition.

    Raises:
        `ConfigError`: if `purpose` is not a valid purpose name.
    """
    name = f"shared-{purpose}.secret"
    if not re.fullmatch(SHARED_KEY, name):
        raise ConfigError(
            f"Invalid purpose {purpose!r:.80}. Use only lowercase letters, digits, and underscores."
        )
    return home.keys / (name if coalition is None else f"shared-{purpose}.{coalition.hex()[:32]}.secret")


def load_shared_key(
    home: NodeDirectory, purpose: str, coalitions: Iterable[bytes] | None = None
) -> bytes | None:
    """Load the pseudonymization key that this node shares with partners for a purpose, or return `None`.

    A key is saved either for a specific coalition or for general use. The general key is the fallback.

    Args:
        coalitions: The IDs of the coalitions whose keys to try: the current coalition and any that it replaced. If this
            is omitted, the function looks for a coalition-specific key for the purpose, and uses it if there is exactly
            one.

    Raises:
        `ConfigError`: if the key file is corrupted.
    """
    unscoped_path = get_shared_key_path(home, purpose)
    if coalitions is None:
        scoped_paths = list(home.keys.glob(f"shared-{purpose}.*.secret"))
        paths = scoped_paths if len(scoped_paths) == 1 else []
    else:
        paths = [get_shared_key_path(home, purpose, coalition) for coalition in coalitions]
    return next((_read_secret(path) for path in (*paths, unscoped_path) if path.exists()), None)


def has_only_unscoped_key(home: NodeDirectory, purpose: str) -> bool:
    """Check whether a purpose has a general shared pseudonymization key, but no key for any specific coalition."""
    return get_shared_key_path(home, purpose).exists() and not any(
        home.keys.glob(f"shared-{purpose}.*.secret")
    )


def encode_shared_key_file(purpose: str, key: bytes) -> bytes:
    """Return the contents of the file that one data owner uses to send a pseudonymization key to another."""
    return f"comity-shared-key {purpose} {key.hex()} {compute_pseudonym_key_id(key).hex()}\n".encode()


def read_shared_key_file(path: Path) -> tuple[str, bytes]:
    """Read a file created by `comity key share`, and return its purpose and key.

    Raises:
        `ConfigError`: if the file was not created by that command, or has been modified.
    """
    data, _ = read_file(path, 4_096)
    text = decode_text(data, str(path))
    match = _SHARED_KEY_FILE_PATTERN.fullmatch(" ".join(text.split()))
    if match is None or compute_pseudonym_key_id(bytes.fromhex(match[2])).hex() != match[3]:
        raise ConfigError(f"{path} was not created by `comity key share`, or has been modified since.")
    return match[1], bytes.fromhex(match[2])
