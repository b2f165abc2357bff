"""Creates and reads the local API's token files, one per role, which only the owner can read.

A token only authorizes API calls. It never authorizes a signed statement.
"""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Final

from comity.libraries.os_utils.process_lock import format_stop_instructions
from comity.node.node_dir.node_directory import ROLES, NodeDirectory
from comity.node.node_dir.private_files import read_private_file, write_file
from comity.protocol.errors import ConfigError

TOKEN_BYTES: Final = 32
TOKEN_FILE_BYTES_MAX: Final = 4_096


def create_missing_tokens(home: NodeDirectory) -> None:
    """Create a token file, readable only by the owner, for each role that doesn't have one.

    Raises:
        `ConfigError`: if a file cannot be written, or if a node is running in this directory and so would not recognize
            a new token.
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
    """Read a local API token from a file.

    Raises:
        `ConfigError`: if the file is missing, too short, or readable by other users.
    """
    token = read_private_file(path, TOKEN_FILE_BYTES_MAX, "token").strip()
    if len(token) < TOKEN_BYTES:
        raise ConfigError(
            f"{path} doesn't contain a valid token. Stop the node if it is running, delete the file, and"
            " start the node to generate a new token."
        )
    return token


def read_tokens(home: NodeDirectory) -> dict[str, bytes]:
    """Read the local API token of every role, keyed by role.

    Raises:
        `ConfigError`: if a token file is missing, too short, or readable by other users.
    """
    return {role: read_token(home.get_token_path(role)) for role in ROLES}
