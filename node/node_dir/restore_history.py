"""Stores a node's restore history in `restored.json`, and describes the changes that a restore may have undone.

The file also records when the operator confirmed that the restored filter lists and credentials are up to date.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Annotated, Final

import msgspec

from comity.node.core.restored_credentials import RestoreEntry, RestoreState
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_values import format_utc_timestamp

RESTORES_FILE: Final = "restored.json"
FILE_BYTES_MAX: Final = 1_048_576
"""Maximum size of `restored.json`, which is enough for thousands of restores."""
_RESTORES_SCHEMA: Final = Annotated[tuple[RestoreEntry, ...], msgspec.Meta(min_length=1)]


def read_restores(home: NodeDirectory) -> Sequence[RestoreEntry]:
    """Return the history of this node directory's restores from backup, oldest first.

    If the history file is corrupted, the function assumes a single restore that the operator hasn't confirmed yet. The
    assumed restore is dated at the time of the corruption, and the age of its backup is unknown.
    """
    path = home.path / RESTORES_FILE
    try:
        state = path.stat()
    except OSError:
        return ()
    return _read_restores_cached(path, state.st_mtime_ns, state.st_ino)


@lru_cache(maxsize=16)
def _read_restores_cached(path: Path, written_ns: int, _inode: int) -> Sequence[RestoreEntry]:
    with suppress(ConfigError, msgspec.DecodeError, UnicodeDecodeError):
        restores: Sequence[RestoreEntry] = msgspec.json.decode(
            read_file(path, FILE_BYTES_MAX)[0], type=_RESTORES_SCHEMA
        )
        return restores
    return (RestoreEntry(0, written_ns // 1_000_000_000, written_ns // 1_000),)


def write_restores(home: NodeDirectory, restores: Sequence[RestoreEntry]) -> None:
    """Write the node's restore history to `restored.json`.

    Raises:
        `ConfigError`: if the file cannot be written.
    """
    write_file(home.path / RESTORES_FILE, msgspec.json.encode(restores))
    _read_restores_cached.cache_clear()


def format_confirm_command(home: NodeDirectory) -> str:
    """Return the command that confirms a restored node's filter lists and credentials, runnable from any directory."""
    return f"comity node restore --confirm --home {quote_for_shell(home.path.absolute())}"


def format_renew_command(home: NodeDirectory) -> str:
    """Return the command that generates a new key for the node, runnable from any directory."""
    return f"comity key renew --home {quote_for_shell(home.path.absolute())}"


def attach_restore_history(restored: RestoreState, home: NodeDirectory) -> None:
    """Give a coalition's in-memory state access to the node's history of restores from backup (`restored.json`).

    Nothing is done if the file doesn't exist. There is no need to check again while the node runs, because the file is
    only ever created together with a new node key.
    """
    if read_restores(home):
        restored.read_restores, restored.confirm_command = (
            partial(read_restores, home),
            format_confirm_command(home),
        )


def describe_restores(home: NodeDirectory, since: int = 0) -> list[str]:
    """Return a message for each restore from backup, describing the changes that the restore may have undone.

    After a restore, the operator confirms that the node's filter lists and credentials are up to date. Restores that
    were confirmed before the time `since` are omitted.
    """
    restores = read_restores(home)
    messages: list[str] = []
    for index, restore in enumerate(restores):
        confirmed = next((later.confirmed for later in restores[index:] if later.confirmed), 0)
        if 0 < confirmed < since:
            continue
        state = (
            f"The operator confirmed the node's lists and credentials at {format_utc_timestamp(confirmed)}."
            if confirmed
            else "The operator has not confirmed that the node's lists and credentials are up to date."
        )
        messages.append(f"{describe_restore(restore)} {state}")
    return messages


def describe_restore(restore: RestoreEntry) -> str:
    """Return a message that states when the node was restored and which changes the restore may have undone."""
    backup = f"a backup taken at {format_utc_timestamp(restore.backup)}" if restore.backup else "a backup"
    if restore.set_back:
        backup = (
            "a disk that was reverted to"
            f" {f'its state at {format_utc_timestamp(restore.backup)}' if restore.backup else 'an earlier state'}"
        )
    return (
        f"The node was restored at {format_utc_timestamp(restore.at)} from {backup}. Any of the following that happened"
        " in between have been undone, unless a partner has a record of them: new versions of lists,"
        " revocations, suspensions, invalidations, changes to the settings or to the organization's own"
        " rules, and turning off audit mode."
    )
