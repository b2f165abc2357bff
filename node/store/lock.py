"""Protects a store's file, so that only one process uses it at a time and only its owner can read it."""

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
    """The store is in use by another process."""


class StoreLock:
    """This process's exclusive lock on a store, implemented as a lock file next to the store.

    The operating system releases the lock when the process exits.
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
        # Leave the file in place. Removing it could break the lock of a process that has opened it in the meantime.
        os.close(self._descriptor)


def read_boot_id(file: Path = _BOOT_ID) -> str:
    """Return the machine's current boot ID, or a new random ID if the operating system doesn't provide one.

    The store uses the boot ID to detect that the machine restarted while the store was open. A power failure may have
    lost the newest records, and other records would reuse their positions, so peers could miss records. The store
    therefore changes its own ID (its incarnation), which makes peers reread its records from the beginning.

    A random boot ID always looks like a restart, which is the safe assumption. A store that was closed cleanly keeps
    its incarnation, whatever the boot ID is.
    """
    try:
        # A container engine may mask the file with an empty one, which would look the same after every boot.
        return str(uuid.UUID(file.read_text(encoding="ascii").strip()))
    except (OSError, ValueError) as exc:
        # Imported here because the doctor and audit commands import the store, and must work without the node's
        # dependencies.
        import structlog

        log = structlog.get_logger("comity.node")
        log.warning("boot_unknown", file=str(file), detail=str(exc))
        return secrets.token_hex()


def ensure_private_file(path: Path) -> None:
    """Create a file that only its owner can access, or check the permissions of the file if it already exists.

    SQLite gives the same mode to the auxiliary files that it creates next to this one.

    Raises:
        StoreError: if the file exists and other users have access to it.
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
