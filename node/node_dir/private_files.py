"""Reads small files with a size limit and a check of their permissions, and writes files atomically."""

from __future__ import annotations

import os
import secrets
import stat
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from comity.libraries.os_utils.atomic_files import write_atomically
from comity.libraries.os_utils.local_files import is_special_file
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import TomlDocument, parse_toml

OWNER_ONLY: Final = 0o600
WORLD_READABLE: Final = 0o644
_GROUP_OTHER_PERMISSIONS: Final = stat.S_IRWXG | stat.S_IRWXO
_READ_FLAGS: Final = os.O_RDONLY | getattr(os, "O_NONBLOCK", 0) | getattr(os, "O_BINARY", 0)
"""Flags for opening a file to read. Without `O_NONBLOCK`, opening a pipe would wait for a writer.

`O_NONBLOCK` exists only on POSIX, and `O_BINARY` only on Windows.
"""


class InsecurePermissionsError(ConfigError):
    """A file or directory that must be private is accessible to other users."""


@contextmanager
def translate_os_errors(path: Path, action: str) -> Generator[None]:
    """Convert an `OSError` raised in the `with` block to a `ConfigError` that mentions `path`.

    `action` is the verb for the message, such as `read`, `written`, or `made`.
    """
    try:
        yield
    except OSError as exc:
        folder = path.parent
        if action == "written" and isinstance(exc, FileNotFoundError):
            raise ConfigError(
                f"{path} could not be written, because the directory {folder} does not exist. Create it"
                " first."
            ) from exc
        raise ConfigError(
            f"{path} could not be {'created' if action == 'made' else action}: {exc.strerror or exc}"
        ) from exc


def read_file(path: Path, bytes_max: int) -> tuple[bytes, bool]:
    """Return a file's contents, and a flag that is true if the file is not private.

    A file is not private if another user owns it or can access it. The contents and the flag come from the same open
    file descriptor, so the file cannot be swapped between the read and the check.

    Raises:
        `ConfigError`: if the file is missing, unreadable, larger than `bytes_max`, or not a regular file.
    """
    with translate_os_errors(path, "read"):
        descriptor = os.open(path, _READ_FLAGS)
        with os.fdopen(descriptor, "rb") as file:
            file_stat = os.fstat(descriptor)
            if not stat.S_ISREG(file_stat.st_mode):
                raise ConfigError(f"{path} is not a regular file.")
            data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise ConfigError(f"{path} exceeds the size limit of {bytes_max} bytes.")
    owners = (os.geteuid(), 0) if hasattr(os, "geteuid") else ()
    foreign = file_stat.st_uid not in owners
    return data, foreign or bool(stat.S_IMODE(file_stat.st_mode) & _GROUP_OTHER_PERMISSIONS)


def read_private_file(path: Path, bytes_max: int, description: str) -> bytes:
    """Read a file that must be accessible only to its owner. Error messages call the file `description`.

    Raises:
        `ConfigError`: for the same reasons as `read_file`, or if other users can read or write the file.
    """
    data, is_exposed = read_file(path, bytes_max)
    if is_exposed:
        raise InsecurePermissionsError(
            f"The {description} {path} is readable or writable by other users. To fix this, run:",
            command=f"chmod 600 {path}",
        )
    return data


def read_toml(path: Path, bytes_max: int) -> TomlDocument:
    """Read and parse a TOML file.

    Raises:
        `ConfigError`: if the file is missing, unreadable, larger than `bytes_max`, or not valid TOML.
    """
    return parse_toml(read_file(path, bytes_max)[0], bytes_max, str(path))


def write_file(
    path: Path, data: bytes, *, mode: int = OWNER_ONLY, replace: bool = True, owner: Path | None = None
) -> None:
    """Write a file atomically, so that readers see either the old or the new contents, even after a crash.

    Args:
        owner: A directory whose owner becomes the file's owner when this process runs as root.

    Raises:
        `ConfigError`: if the file cannot be written, already exists while `replace` is false, or is a device or a pipe.
    """
    temp_path = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    with translate_os_errors(path, "written"):
        require_no_device(path)
        commit = Path.replace if replace else _rename_if_absent
        with write_atomically(path, mode=OWNER_ONLY, temp_path=temp_path, commit=commit) as file:
            os.fchmod(file.fileno(), mode)
            if owner is not None and os.geteuid() == 0:
                _change_owner(file.fileno(), owner.stat())
            file.write(data)
        sync_folder(path.parent)


def _rename_if_absent(source: Path, target: Path) -> None:
    # Unlike a rename, a hard link fails if the target already exists.
    target.hardlink_to(source)
    source.unlink()


def append_to_file(path: Path, data: bytes) -> None:
    """Durably add to the end of a private file, creating it if necessary. Raises `ConfigError` if that fails."""
    if not path.exists():
        write_file(path, data)
        return
    with translate_os_errors(path, "written"), path.open("ab") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def require_no_device(path: Path) -> None:
    """Raise `ConfigError` if `path` is a device, a pipe, or a socket.

    Files are written by renaming a temporary file, which as root would replace a device such as `/dev/null`.
    """
    if is_special_file(path):
        raise ConfigError(f"{path} is a device, pipe, or socket, not a regular file.")


def sync_folder(folder: Path) -> None:
    """Flush a directory's entries to disk with `fsync`, so that file creations and renames survive a crash."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _change_owner(descriptor: int, target_stat: os.stat_result) -> None:
    """Change a file's owner and group to match the `stat` result `target_stat`, unless they already match.

    `fchown` is avoided when possible because the node's systemd unit forbids it, even for root.
    """
    current_stat = os.fstat(descriptor)
    if (current_stat.st_uid, current_stat.st_gid) != (target_stat.st_uid, target_stat.st_gid):
        os.fchown(descriptor, target_stat.st_uid, target_stat.st_gid)
