"""Stores the node's secrets from which the encryption keys of sealed versions are derived.

    keys/sealing-<id>.secret    One secret. Replaced secrets are retained, because sealed files refer to them.
    keys/sealing.ids            The IDs of all secrets, one per line. The last secret seals new versions.

A secret is generated only during a backup, and is added to the node directory once that backup is on disk. As a result,
nothing is ever sealed with a secret that has no backup.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import compute_secret_id

SECRET_BYTES: Final = 32
IDS_BYTES_MAX: Final = 65_536
"""Maximum size of the ID file, which is enough for thousands of secrets."""
_IDS_FILE: Final = "sealing.ids"


def _get_secret_path(home: NodeDirectory, name: bytes) -> Path:
    return home.keys / f"sealing-{name.hex()}.secret"


def _read_secret_ids(home: NodeDirectory) -> list[bytes]:
    path = home.keys / _IDS_FILE
    text = read_file(path, IDS_BYTES_MAX)[0].decode(errors="replace") if path.exists() else ""
    return list(map(bytes.fromhex, re.findall(r"\b[0-9a-f]{16}\b", text)))


def read_sealing_secret(home: NodeDirectory, name: bytes) -> bytes:
    """Read the sealing secret whose ID is `name`.

    Raises:
        `ConfigError`: if the secret is missing or corrupted.
    """
    path = _get_secret_path(home, name)
    secret = read_file(path, SECRET_BYTES)[0] if path.exists() else b""
    if compute_secret_id(secret) != name:
        raise ConfigError(
            f"{path} is missing or corrupted. Extract keys/{path.name} from a backup, which is a tar archive."
        )
    return secret


def read_all_sealing_secrets(home: NodeDirectory) -> dict[bytes, bytes]:
    """Return all sealing secrets in the node directory, keyed by ID.

    Raises:
        `ConfigError`: if a file cannot be read.
    """
    stored_secrets = (read_file(path, SECRET_BYTES)[0] for path in sorted(home.keys.glob("sealing-*.secret")))
    return {compute_secret_id(secret): secret for secret in stored_secrets}


def read_current_sealing_secret(home: NodeDirectory) -> bytes:
    """Return the secret that is used to seal new versions.

    Raises:
        `ConfigError`: if no secret has been created yet, or the secret is missing or corrupted.
    """
    if not (listed_ids := _read_secret_ids(home)):
        raise ConfigError(
            "Comity doesn't seal data until the sealing secret has been backed up. To create a backup, run"
            f" `comity node backup FILE --home {home.quoted_path}`."
        )
    return read_sealing_secret(home, listed_ids[-1])


def build_sealing_backup_files(home: NodeDirectory, *, renew: bool) -> dict[str, bytes]:
    """Return the files that a backup needs for the secrets that encrypt sealed versions.

    The result maps each path within the node directory to the file's contents. A newly generated secret is included if
    `renew` is true or the node has never had a secret.

    Raises:
        `ConfigError`: if a secret is missing or corrupted. Otherwise, the incomplete backup could overwrite the last
            backup that still has the secret.
    """
    listed_ids = _read_secret_ids(home)
    stored_secrets = {
        name: secret for name, secret in read_all_sealing_secrets(home).items() if name not in listed_ids
    }
    try:
        stored_secrets |= {name: read_sealing_secret(home, name) for name in listed_ids}
    except ConfigError as exc:
        raise ConfigError(
            f"{exc} If the secret is permanently lost, delete its line from keys/{_IDS_FILE}."
        ) from exc
    if renew or not listed_ids:
        new = secrets.token_bytes(SECRET_BYTES)
        stored_secrets[compute_secret_id(new)] = new
    files = {f"keys/{_get_secret_path(home, name).name}": secret for name, secret in stored_secrets.items()}
    return files | {f"keys/{_IDS_FILE}": "".join(f"{name.hex()}\n" for name in stored_secrets).encode()}


def install_backed_up_secrets(home: NodeDirectory, files: Mapping[str, bytes]) -> None:
    """Write the new sealing secrets from a completed backup to the node directory.

    Raises:
        `ConfigError`: if a file cannot be written.
    """
    new = {name: data for name, data in files.items() if not (home.path / name).exists()}
    for name, data in (new | {f"keys/{_IDS_FILE}": files[f"keys/{_IDS_FILE}"]} if new else {}).items():
        write_file(home.path / name, data, owner=home.keys)
