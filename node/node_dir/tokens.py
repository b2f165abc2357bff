"""Makes and reads the token files of the local API, one for each role. Only the owner can read them.

A token authorises a call, never a statement.
"""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Final

from comity.node.node_dir.node_directory import ROLES, NodeDirectory
from comity.node.node_dir.private_files import read_private_file, write_file
from comity.node.os_utils.process_lock import format_stop_instructions
from comity.protocol.errors import ConfigError

TOKEN_BYTES: Final = 32
TOKEN_FILE_BYTES_MAX: Final = 4_096


def create_missing_tokens(home: NodeDirectory) -> None:
    """Make a token for every role that has none, readable by the owner alone.

    Raises:
        ConfigError: a file cannot be written, or a node runs in this home: it would not know a new token.
    """
    missing = [path for path in map(home.get_token_path, ROLES) if not path.exists()]
    if missing and (stop_hint := format_stop_instructions(home.socket)):
        raise ConfigError(
            f"The token file {missing[0]} is missing, and a node is running in this node directory. Restart"
            f" the node to recreate the file. To stop the node: {stop_hint}"
        )
    for path in missing:
        write_file(path, f"{secrets.token_urlsafe(TOKEN_BYTES)}\n".encode(), replace=False)


def read_token(path: Path) -> bytes:
    """Raises: ConfigError: the file is missing or too short, or others may read it."""
    token = read_private_file(path, TOKEN_FILE_BYTES_MAX, "token").strip()
    if len(token) < TOKEN_BYTES:
        raise ConfigError(
            f"{path} doesn't contain a valid token. Stop the node if it is running, delete the file, and"
            " start the node to generate a new token."
        )
    return token


def read_tokens(home: NodeDirectory) -> dict[str, bytes]:
    """Raises: ConfigError: as `read_token`."""
    return {role: read_token(home.get_token_path(role)) for role in ROLES}
