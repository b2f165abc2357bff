"""Protect the file of a store: only one process at a time uses it, and only its owner can read it."""

from __future__ import annotations

import fcntl
import os
import secrets
import stat
import uuid
from pathlib import Path
from typing import Final

from comity.protocol.errors import StoreError

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_GROUP_AND_OTHER_PERMISSIONS: Final = stat.S_IRWXG | stat.S_IRWXO


class StoreInUseError(StoreError):
    """Another process holds the store."""


class StoreLock:
    """This process's claim on a store: a locked file beside it.

    The system drops the lock when the process ends.
    """

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as exc:
            holder = os.pread(self._descriptor, 32, 0).decode("ascii", "replace").strip()
            os.close(self._descriptor)
            raise StoreInUseError(
                f"The store {path.with_suffix('')} is in use by process {holder or 'unknown'}, possibly a"
                " node that is already running. Stop that process first."
            ) from exc
        os.ftruncate(self._descriptor, 0)
        os.pwrite(self._descriptor, f"{os.getpid()}\n".encode(), 0)

    def release(self) -> None:
        # The file stays: removing it could break the lock of a process that opened it meanwhile.
        os.close(self._descriptor)


def read_boot_id(file: Path = _BOOT_ID) -> str:
    """The id of this start of the machine, or a new random id if the system does not tell it.

    With a random id, a store that was not closed gets a new incarnation, and peers read its feed from the beginning.
    Keeping the incarnation could lose records for them: after a power failure the newest ones may be missing here, and
    others would take their positions. A store that was closed keeps its incarnation either way.
    """
    try:
        # A container engine may hide the file behind an empty one, which would look the same after every start.
        return str(uuid.UUID(file.read_text(encoding="ascii").strip()))
    except (OSError, ValueError) as exc:
        # The doctor and the audit import the store, and also run without the packages of a node.
        import structlog

        log = structlog.get_logger("comity.node")
        log.warning("boot_unknown", file=str(file), detail=str(exc))
        return secrets.token_hex()


def ensure_private_file(path: Path) -> None:
    """Create the file if it is missing, for its owner only. SQLite gives its files beside it the same mode.

    Raises:
        StoreError: the file exists, and others have access to it.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
    finally:
        os.close(descriptor)
    if mode & _GROUP_AND_OTHER_PERMISSIONS:
        raise StoreError(
            f"Other users can access the store {path} (mode {mode:04o}). To fix this, run: chmod 600 {path}"
        )
