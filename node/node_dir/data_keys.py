"""Derives keys for pseudonyms and indexes from a home's data secret, and reads the keys of `comity key share`."""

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

SECRET_BYTES: Final = 32
_SHARED_KEY_FILE_PATTERN: Final = re.compile(r"comity-shared-key (\w+) ([0-9a-f]{64}) ([0-9a-f]{16})")


def ensure_data_secret(home: NodeDirectory) -> None:
    """Make the secret of a home that has none yet.

    Raises:
        ConfigError: it cannot be written.
    """
    if not home.data_secret.exists():
        write_file(home.data_secret, secrets.token_bytes(SECRET_BYTES), replace=False)


def derive_data_key(home: NodeDirectory, usage: str) -> bytes:
    """The key for one use: the salt of an index, or `pseudonym` and a purpose.

    Raises:
        ConfigError: the secret is missing or damaged.
    """
    return hmac.digest(_read_secret(home.data_secret), usage.encode(), "sha256")


def derive_environment_key(key: bytes, realm: str) -> bytes:
    """The key for the pseudonyms of a realm, from that of production. A preview cannot find the key of production."""
    # No text in UTF-8 has this byte, so no pseudonym is a part of the result.
    return key if realm == PRODUCTION else hmac.digest(key, b"\xff" + realm.encode(), "sha256")


def _read_secret(path: Path) -> bytes:
    secret, _ = read_file(path, SECRET_BYTES)
    if len(secret) != SECRET_BYTES:
        raise ConfigError(f"{path} is corrupted. Restore it from a backup of the node.")
    return secret


def get_shared_key_path(home: NodeDirectory, purpose: str, coalition: bytes | None = None) -> Path:
    """Raises: ConfigError: the text is not the name of a purpose."""
    name = f"shared-{purpose}.secret"
    if not re.fullmatch(SHARED_KEY, name):
        raise ConfigError(
            f"Invalid purpose {purpose!r:.80}. Use only lowercase letters, digits, and underscores."
        )
    return home.keys / (name if coalition is None else f"shared-{purpose}.{coalition.hex()[:32]}.secret")


def load_shared_key(
    home: NodeDirectory, purpose: str, coalitions: Iterable[bytes] | None = None
) -> bytes | None:
    """The key that the home shares for a purpose, if it has one. A key without a coalition serves where no other does.

    Args:
        coalitions: a coalition, and those whose place it has taken. Without them, the purpose has to have one key.

    Raises:
        ConfigError: it is damaged.
    """
    unscoped_path = get_shared_key_path(home, purpose)
    if coalitions is None:
        scoped_paths = list(home.keys.glob(f"shared-{purpose}.*.secret"))
        paths = scoped_paths if len(scoped_paths) == 1 else []
    else:
        paths = [get_shared_key_path(home, purpose, coalition) for coalition in coalitions]
    return next((_read_secret(path) for path in (*paths, unscoped_path) if path.exists()), None)


def has_only_unscoped_key(home: NodeDirectory, purpose: str) -> bool:
    """Whether the home's only key for a purpose is one without a coalition."""
    return get_shared_key_path(home, purpose).exists() and not any(
        home.keys.glob(f"shared-{purpose}.*.secret")
    )


def encode_shared_key_file(purpose: str, key: bytes) -> bytes:
    """The file in which one owner gives a key to another."""
    return f"comity-shared-key {purpose} {key.hex()} {compute_pseudonym_key_id(key).hex()}\n".encode()


def read_shared_key_file(path: Path) -> tuple[str, bytes]:
    """The purpose and the key in a file of `comity key share`.

    Raises:
        ConfigError: it is no such file, or it was changed.
    """
    data, _ = read_file(path, 4_096)
    text = data.decode("utf-16" if data.startswith((b"\xff\xfe", b"\xfe\xff")) else "utf-8-sig", "replace")
    match = _SHARED_KEY_FILE_PATTERN.fullmatch(" ".join(text.split()))
    if match is None or compute_pseudonym_key_id(bytes.fromhex(match[2])).hex() != match[3]:
        raise ConfigError(f"{path} was not created by `comity key share`, or has been modified since.")
    return match[1], bytes.fromhex(match[2])
