"""Sets the modes, groups and access lists of data files, and renames and flushes them on any file system.

Some file systems have no links or modes, or cannot flush a folder.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from pathlib import Path
from typing import Final, NamedTuple

UNSUPPORTED_ERRNOS: Final = frozenset(
    {errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOTSUP, errno.EINVAL, errno.EBADF, errno.EPERM}
)
"""Errors of file systems that lack an operation: network drives, mounted buckets, and other file systems of FUSE."""
_IN_USE_ERRNOS: Final = frozenset({errno.EBUSY, errno.ETXTBSY})
_IN_USE_MAX_S: Final = 10.0
"""How long to wait for the readers of a file, on a network drive that replaces no open file."""
_RETRY_INTERVAL_S: Final = 0.05


class PermissionModes(NamedTuple):
    """The mode of a new file, and that of a new folder. The umask of the process applies to both."""

    file: int
    folder: int


PRIVATE_MODES: Final = PermissionModes(0o600, 0o700)
"""Only the owner reads: a table may hold what a permit withholds from everybody else."""
GROUP_MODES: Final = PermissionModes(0o640, 0o750)
SHARED_MODES: Final = PermissionModes(0o644, 0o755)
"""For the exchange with partners."""

_ACL_ATTRIBUTES: Final = ("system.posix_acl_access", "system.nfs4_acl")


def replace_file(source: Path, target: Path) -> None:
    """Rename a file, over another one if that exists.

    Raises:
        OSError: the disk refuses, or the other file stays in use.
    """
    deadline = time.monotonic() + _IN_USE_MAX_S
    while True:
        try:
            source.replace(target)
        except OSError as exc:
            if exc.errno not in _IN_USE_ERRNOS:
                raise
            if time.monotonic() > deadline:
                message = (
                    f"{exc.strerror}. The file is open in another process or is mounted individually. If it"
                    " is mounted, mount its parent directory instead."
                )
                raise OSError(exc.errno, message) from exc
        else:
            return
        time.sleep(_RETRY_INTERVAL_S)


def flush_folder(folder: Path) -> None:
    """Make a rename durable, if the file system can do that."""
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(handle)
    except OSError as exc:
        if exc.errno not in UNSUPPORTED_ERRNOS:
            raise
    finally:
        os.close(handle)


def set_mode(path: Path, mode: int) -> None:
    """Set the mode of a file or folder. If the file system has no modes, its mount decides who can read.

    Raises:
        OSError: somebody else owns it, or the disk refuses.
    """
    try:
        path.chmod(mode)
    except OSError as exc:
        if exc.errno not in UNSUPPORTED_ERRNOS or path.stat().st_uid != os.geteuid():
            raise


def copy_permissions(file: Path, like: Path, least: int = 0) -> None:
    """Give a file the owner, group, mode and access list of another, as far as this user and the file system can.

    If the group cannot be given, its rights are not given either. A link, and the file of a stranger, give no rights.

    Args:
        least: rights that the file gets in any case.
    """
    with contextlib.suppress(OSError):
        source_status, folder = like.lstat(), like.parent.stat()
        if not stat.S_ISREG(source_status.st_mode):
            return
        if folder.st_mode & stat.S_ISVTX and source_status.st_uid not in (folder.st_uid, os.geteuid()):
            # In a folder such as /tmp, anybody can lay a file there to read what replaces it.
            return
        # Only root can give a file to another owner.
        for owner in (source_status.st_uid, -1):
            with contextlib.suppress(OSError):
                os.chown(file, owner, source_status.st_gid)
                break
        has_group = file.stat().st_gid == source_status.st_gid
        if has_group and hasattr(os, "getxattr"):
            for name in _ACL_ATTRIBUTES:
                with contextlib.suppress(OSError):
                    os.setxattr(file, name, os.getxattr(like, name))
        mode = stat.S_IMODE(source_status.st_mode)
        set_mode(file, (mode if has_group else mode & ~stat.S_IRWXG) | least)


def inherit_folder_group(file: Path, folder: Path) -> None:
    """Give a new file the group of a folder whose files belong to its group (`chmod g+s`)."""
    with contextlib.suppress(OSError):
        status = folder.stat()
        if status.st_mode & stat.S_ISGID:
            os.chown(file, -1, status.st_gid)


def create_private_folder(folder: Path) -> None:
    """Make a folder that no other user can enter, whatever is written into it."""
    folder.parent.mkdir(PRIVATE_MODES.folder, parents=True, exist_ok=True)
    folder.mkdir(PRIVATE_MODES.folder, exist_ok=True)
    set_mode(folder, PRIVATE_MODES.folder)
