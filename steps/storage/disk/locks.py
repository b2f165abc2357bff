"""Locks folders and staged files between processes, and tells whether a writer has ended.

The system releases a lock when its process ends, however it ends.

`lock_folder` locks a folder: only the process that holds the lock may move versions in the folder.

`WriterLock` shows whether the process that writes something still runs:

    <staged>.lock     locked by the writer of a staged file
    <staged>.part     the bytes while they are written

It names the machine, because some network drives do not show locks to other machines. If the writer runs on another
machine, or the file system has no locks, nobody can tell whether the writer has ended.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import time
from collections.abc import Generator
from pathlib import Path
from typing import Final

from comity.steps.storage.disk.file_system import PRIVATE_MODES

LOCK_WAIT_MAX_S: Final = 600.0
"""How long to wait for another process. It renames files, or copies one version if the file system has no links."""
_RETRY_DELAY_S: Final = 0.002
_RETRY_DELAY_MAX_S: Final = 0.1
"""Pauses between tries, doubled each time: renaming takes a few milliseconds."""
_LOCKING_UNSUPPORTED_ERRNOS: Final = frozenset(
    {errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL, errno.EBADF}
)
"""Errors of file systems whose folders cannot be locked, such as some network drives."""
LOCK_SUFFIX: Final = ".lock"
_NAME_BYTES_MAX: Final = 256


@contextlib.contextmanager
def lock_folder(folder: Path, wait_max_s: float = LOCK_WAIT_MAX_S) -> Generator[None]:
    """Lock a folder against all other processes and threads that use this lock, until the context ends.

    If the file system has no locks, the context begins at once.

    Raises:
        OSError: there is no such folder; `TimeoutError`: another process held the lock for the whole time.
    """
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        _acquire_lock(handle, wait_max_s)
        yield
    finally:
        with contextlib.suppress(OSError):
            # Unlock explicitly, because a process that was forked meanwhile holds the same handle.
            fcntl.flock(handle, fcntl.LOCK_UN)
        os.close(handle)


def _acquire_lock(handle: int, wait_max_s: float) -> None:
    deadline, pause = time.monotonic() + wait_max_s, _RETRY_DELAY_S
    while True:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() + pause > deadline:
                raise TimeoutError(
                    errno.ETIMEDOUT,
                    f"another process has held the directory lock for more than {wait_max_s:g} s",
                ) from None
        except OSError as exc:
            if exc.errno in _LOCKING_UNSUPPORTED_ERRNOS:
                return
            raise
        else:
            return
        time.sleep(pause)
        pause = min(2 * pause, _RETRY_DELAY_MAX_S)


class WriterLock:
    """The lock of a process that writes something.

    It lasts until it is released or not used any more, or until the process ends.
    """

    def __init__(self, path: Path) -> None:
        """Take the lock, which is a file of its own. Its folder has to exist."""
        self._handle = -1
        self._path = path
        while self._handle < 0:
            handle = os.open(
                self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, PRIVATE_MODES.file
            )
            try:
                fcntl.flock(handle, fcntl.LOCK_EX)
            except OSError:
                os.close(handle)
                self._path.unlink(missing_ok=True)
                return
            if _is_same_file(handle, self._path):
                self._handle = handle
                os.write(handle, _get_hostname())
            else:
                # Before it was locked, another process deleted the file as one that was left over.
                os.close(handle)

    def release(self) -> None:
        """Delete the lock when the work is settled. Then no process has to look at it any more."""
        self._path.unlink(missing_ok=True)
        self.abandon()

    def abandon(self) -> None:
        """Release the lock but keep its file, as when a process ends. Then other processes settle the work."""
        handle, self._handle = self._handle, -1
        if handle >= 0:
            os.close(handle)

    def __del__(self) -> None:
        self.abandon()


def is_lock_abandoned(lock: Path) -> bool | None:
    """Whether the writer that held a lock has ended; None if nobody can tell."""
    try:
        handle = os.open(lock, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return None
    else:
        # The file is empty if its writer ended right after locking it, or is about to lock it. Then there are no staged
        # bytes yet.
        return True if os.read(handle, _NAME_BYTES_MAX) in (_get_hostname(), b"") else None
    finally:
        os.close(handle)


def _get_hostname() -> bytes:
    return os.uname().nodename.encode()


def delete_staged(staged: Path) -> None:
    """Delete a staged file, and the files that its writer has put next to it."""
    for path in (staged, get_partial_path(staged), get_salt_path(staged), get_lock_path(staged)):
        path.unlink(missing_ok=True)


def get_lock_path(staged: Path) -> Path:
    return staged.with_name(staged.name + LOCK_SUFFIX)


def get_salt_path(path: Path) -> Path:
    """The file with the salt of a version in clear that has no sidecar: a staged one, or a result."""
    return path.with_name(f"{path.name}.salt")


def get_partial_path(staged: Path) -> Path:
    return staged.with_name(f"{staged.name}.part")


def _is_same_file(handle: int, path: Path) -> bool:
    with contextlib.suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(handle), path.lstat())
    return False
