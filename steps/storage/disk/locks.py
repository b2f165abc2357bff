"""Cross-process locks for folders and staged files, and a check for whether a writer has exited.

The operating system releases a lock when its process exits for any reason. `lock_folder` locks a folder, and only the
process that holds that lock may move versions in the folder. `WriterLock` shows whether the process that is writing a
staged file is still running:

    <staged>.lock     locked by the writer of a staged file
    <staged>.part     the data while it is being written

The lock file contains the writer's hostname, because some network drives don't make locks visible to other machines. If
the writer runs on another machine, or the file system doesn't support locks, there is no way to know whether the writer
has exited.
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
"""How long to wait for another process's folder lock. That process only renames files, or copies one version if the
file system doesn't support links.
"""
_RETRY_DELAY_S: Final = 0.002
_RETRY_DELAY_MAX_S: Final = 0.1
"""The initial and maximum delay between attempts to lock. The delay doubles each time, and starts small because a
rename takes a few milliseconds.
"""
_LOCKING_UNSUPPORTED_ERRNOS: Final = frozenset(
    {errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL, errno.EBADF}
)
"""The error numbers from file systems that can't lock directories, such as some network drives."""
LOCK_SUFFIX: Final = ".lock"
_NAME_BYTES_MAX: Final = 256


@contextlib.contextmanager
def lock_folder(folder: Path, wait_max_s: float = LOCK_WAIT_MAX_S) -> Generator[None]:
    """Hold an exclusive advisory lock on a directory, across processes and threads, until the context exits.

    If the file system doesn't support locks, the context is entered immediately.

    Raises:
        OSError: if the directory doesn't exist.
        TimeoutError: if another process holds the lock for all of `wait_max_s`.
    """
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        _acquire_lock(handle, wait_max_s)
        yield
    finally:
        with contextlib.suppress(OSError):
            # Unlock explicitly, because a process that was forked in the meantime shares the file descriptor.
            fcntl.flock(handle, fcntl.LOCK_UN)
        os.close(handle)


def _acquire_lock(handle: int, wait_max_s: float) -> None:
    deadline = time.monotonic() + wait_max_s
    pause = _RETRY_DELAY_S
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
    """A lock file that shows other processes that the writer of a staged file is still running.

    The lock is held until it is released or garbage collected, or until the process exits.
    """

    def __init__(self, path: Path) -> None:
        """Create the lock file at `path` and lock it. The parent directory must exist."""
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
                # Another process deleted the file as a leftover before it was locked, so try again.
                os.close(handle)

    def release(self) -> None:
        """Delete the lock file and release the lock.

        Call this once the write is committed or discarded, so that other processes no longer have to check it.
        """
        self._path.unlink(missing_ok=True)
        self.abandon()

    def abandon(self) -> None:
        """Release the lock but leave its file, as a process exit would, so that other processes clean up the write."""
        handle = self._handle
        self._handle = -1
        if handle >= 0:
            os.close(handle)

    def __del__(self) -> None:
        self.abandon()


def is_lock_abandoned(lock: Path) -> bool | None:
    """Check whether the writer that created a lock file has exited. Return `None` if that can't be determined."""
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
        # The file is empty if its writer exited right after locking it, or is about to lock it. In both cases, no data
        # has been staged yet.
        return True if os.read(handle, _NAME_BYTES_MAX) in (_get_hostname(), b"") else None
    finally:
        os.close(handle)


def _get_hostname() -> bytes:
    return os.uname().nodename.encode()


def delete_staged(staged: Path) -> None:
    """Delete a staged file, along with its partial, salt, and lock files."""
    for path in (staged, get_partial_path(staged), get_salt_path(staged), get_lock_path(staged)):
        path.unlink(missing_ok=True)


def get_lock_path(staged: Path) -> Path:
    return staged.with_name(staged.name + LOCK_SUFFIX)


def get_salt_path(path: Path) -> Path:
    """Return the path of the `.salt` file, which holds the salt used to compute an unencrypted version's digest.

    This file is used when the version has no `.comity` file of signed records to hold the salt. Examples are staged
    versions and versions that are retained for approval.
    """
    return path.with_name(f"{path.name}.salt")


def get_partial_path(staged: Path) -> Path:
    return staged.with_name(f"{staged.name}.part")


def _is_same_file(handle: int, path: Path) -> bool:
    with contextlib.suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(handle), path.lstat())
    return False
