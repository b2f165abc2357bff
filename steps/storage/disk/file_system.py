"""Sets the modes, groups, and ACLs of data files, and renames and flushes files on any file system.

Some file systems don't support links or modes, or can't flush a directory.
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
"""The error numbers that indicate an unsupported operation on network drives, mounted buckets, and other FUSE file
systems.
"""
_IN_USE_ERRNOS: Final = frozenset({errno.EBUSY, errno.ETXTBSY})
_IN_USE_MAX_S: Final = 10.0
"""How long to wait for a file's readers on a network drive that can't replace an open file."""
_RETRY_INTERVAL_S: Final = 0.05


class PermissionModes(NamedTuple):
    """The permission modes for new files and new directories. The process's umask applies to both."""

    file: int
    folder: int


PRIVATE_MODES: Final = PermissionModes(0o600, 0o700)
"""Readable only by the owner, because a table may contain data that a permit withholds from everyone else."""
GROUP_MODES: Final = PermissionModes(0o640, 0o750)
SHARED_MODES: Final = PermissionModes(0o644, 0o755)
"""Readable by everyone, for the exchange with partners."""

_ACL_ATTRIBUTES: Final = ("system.posix_acl_access", "system.nfs4_acl")


def replace_file(source: Path, target: Path) -> None:
    """Rename `source` to `target`, replacing any existing file and retrying while that file is in use.

    Raises:
        OSError: if the rename fails, or `target` remains in use.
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
    """Call `fsync` on a directory to make a rename durable, if the file system supports it."""
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(handle)
    except OSError as exc:
        if exc.errno not in UNSUPPORTED_ERRNOS:
            raise
    finally:
        os.close(handle)


def set_mode(path: Path, mode: int) -> None:
    """Set the permission mode of a file or directory.

    If the file system doesn't support modes, this does nothing, and the mount options determine who can read.

    Raises:
        OSError: if another user owns the path, or the operation fails.
    """
    try:
        path.chmod(mode)
    except OSError as exc:
        if exc.errno not in UNSUPPORTED_ERRNOS or path.stat().st_uid != os.geteuid():
            raise


def copy_permissions(file: Path, like: Path, minimum_mode: int = 0) -> None:
    """Copy the owner, group, mode, and ACL from the file `like` to `file`, as far as permissions allow.

    Anything that the current user or the file system can't set is skipped. If the group can't be copied, the group's
    permission bits aren't copied either. Nothing is copied from a symbolic link, or from another user's file in a
    sticky directory.

    Args:
        minimum_mode: permission bits to add to the copied mode.
    """
    with contextlib.suppress(OSError):
        source_status = like.lstat()
        folder = like.parent.stat()
        if not stat.S_ISREG(source_status.st_mode):
            return
        if folder.st_mode & stat.S_ISVTX and source_status.st_uid not in (folder.st_uid, os.geteuid()):
            # In a directory such as /tmp, anyone could plant a file in order to gain access to the file that replaces
            # it.
            return
        # Only root can change a file's owner.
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
        set_mode(file, (mode if has_group else mode & ~stat.S_IRWXG) | minimum_mode)


def inherit_folder_group(file: Path, folder: Path) -> None:
    """Assign a new file to the group of `folder`, if that directory has the setgid bit (`chmod g+s`)."""
    with contextlib.suppress(OSError):
        status = folder.stat()
        if status.st_mode & stat.S_ISGID:
            os.chown(file, -1, status.st_gid)


def create_private_folder(folder: Path) -> None:
    """Create a directory that no other user can enter, regardless of the permissions of the files in it."""
    folder.parent.mkdir(PRIVATE_MODES.folder, parents=True, exist_ok=True)
    folder.mkdir(PRIVATE_MODES.folder, exist_ok=True)
    set_mode(folder, PRIVATE_MODES.folder)
