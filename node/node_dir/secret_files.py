"""Reads and checks the secret files that `node.toml` names: for webhook, proxy, OpenLineage and login."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from comity.node.node_dir.private_files import read_private_file
from comity.protocol.errors import ConfigError

SECRET_BYTES_MIN: Final = 32
"""As many bytes as the digest has that uses the secret as its key (RFC 2104, section 3)."""
SECRET_BYTES_MAX: Final = 4_096


def read_bearer_token(home: Path, file: str) -> bytes:
    """Read an OpenLineage token or a login's client secret, as `read_secret`. The other side chooses its length.

    Raises:
        ConfigError: the file is missing or is not one line of ASCII, or others may read it.
    """
    token = read_secret(home, file, 0)
    if file and not re.fullmatch(rb"[ -~]+", token):
        raise ConfigError(
            f"{home / file} doesn't contain a valid token. The token must be a single line of ASCII text."
        )
    return token


def read_secret(home: Path, file: str, bytes_min: int = SECRET_BYTES_MIN) -> bytes:
    """Read the secret of a webhook or a proxy from a file, relative to the home. Empty if `file` is empty.

    Raises:
        ConfigError: the file is missing or too short, or others may read it.
    """
    if not file:
        return b""
    path = home / file
    secret = read_private_file(path, SECRET_BYTES_MAX, "secret").strip()
    if len(secret) < bytes_min:
        raise ConfigError(
            f"The secret in {path} is too short. It must be at least {bytes_min} bytes long. You can"
            " generate one with `openssl rand -hex 32`."
        )
    return secret
