"""Reads and validates the secret files that `node.toml` specifies for the webhook, proxy, OpenLineage, and login."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from comity.node.node_dir.private_files import read_private_file
from comity.protocol.errors import ConfigError

SECRET_BYTES_MIN: Final = 32
"""Minimum secret length, equal to the size of the HMAC digest that uses the secret as its key (RFC 2104, section 3)."""
SECRET_BYTES_MAX: Final = 4_096


def read_bearer_token(home: Path, file: str) -> bytes:
    """Read an OpenLineage token or an OpenID Connect client secret from a file, relative to the node directory.

    Unlike `read_secret`, this enforces no minimum length, because the other party issues the token.

    Raises:
        `ConfigError`: if the file is missing, is not a single line of ASCII text, or is readable by other users.
    """
    token = read_secret(home, file, 0)
    if file and not re.fullmatch(rb"[ -~]+", token):
        raise ConfigError(
            f"{home / file} doesn't contain a valid token. The token must be a single line of ASCII text."
        )
    return token


def read_secret(home: Path, file: str, bytes_min: int = SECRET_BYTES_MIN) -> bytes:
    """Read a webhook secret or proxy password from a file, relative to the node directory.

    Return empty bytes if `file` is an empty string.

    Raises:
        `ConfigError`: if the file is missing, too short, or readable by other users.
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
