"""Makes and reads the token files of the local API, one for each role. Only the owner can read them.

A token authorises a call, never a statement.
"""

from __future__ import annotations

import re
import secrets
from pathlib import Path
from typing import Final

from comity.node.home.home import ROLES, Home
from comity.node.home.private_files import read_private, write_file
from comity.node.host.process_lock import how_to_stop
from comity.protocol.errors import ConfigError

TOKEN_BYTES: Final = 32
TOKEN_FILE_BYTES_MAX: Final = 4_096
SECRET_BYTES_MIN: Final = 32
"""As many bytes as the digest has that uses the secret as its key (RFC 2104, section 3)."""
SECRET_BYTES_MAX: Final = 4_096


def make_tokens(home: Home) -> None:
    """Make a token for every role that has none, readable by the owner alone.

    Raises:
        ConfigError: a file cannot be written, or a node runs in this home: it would not know a new token.
    """
    missing = [path for path in map(home.token, ROLES) if not path.exists()]
    if missing and (how := how_to_stop(home.socket)):
        raise ConfigError(
            f"{missing[0]}: this file does not exist, and a node runs in this directory. Stop that node and start it"
            f" again: then it makes the file. To stop it: {how}"
        )
    for path in missing:
        write_file(path, f"{secrets.token_urlsafe(TOKEN_BYTES)}\n".encode(), replace=False)


def read_token(path: Path) -> bytes:
    """Raises: ConfigError: the file is missing or too short, or others may read it."""
    token = read_private(path, TOKEN_FILE_BYTES_MAX, "token").strip()
    if len(token) < TOKEN_BYTES:
        raise ConfigError(
            f"{path}: this is not a token. Stop the node if it runs, remove the file, and start the node: it makes a "
            "new one"
        )
    return token


def read_tokens(home: Home) -> dict[str, bytes]:
    """Raises: ConfigError: as `read_token`."""
    return {role: read_token(home.token(role)) for role in ROLES}


def read_bearer_token(home: Path, file: str) -> bytes:
    """Read an OpenLineage token or a login's client secret, as `read_secret`. The other side chooses its length.

    Raises:
        ConfigError: the file is missing or is not one line of ASCII, or others may read it.
    """
    token = read_secret(home, file, 0)
    if file and not re.fullmatch(rb"[ -~]+", token):
        raise ConfigError(f"{home / file}: this is not a token: write it as one line of ASCII")
    return token


def read_secret(home: Path, file: str, bytes_min: int = SECRET_BYTES_MIN) -> bytes:
    """Read the secret of a webhook or a proxy from a file, relative to the home. Empty if `file` is empty.

    Raises:
        ConfigError: the file is missing or too short, or others may read it.
    """
    if not file:
        return b""
    path = home / file
    secret = read_private(path, SECRET_BYTES_MAX, "secret").strip()
    if len(secret) < bytes_min:
        raise ConfigError(
            f"{path}: this secret is too short; it needs at least {bytes_min} bytes, e.g. from openssl rand "
            "-hex 32"
        )
    return secret
