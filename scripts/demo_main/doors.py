"""Lets the demo's other users run its programs when they are installed under a folder that only root can enter.

Root's Python is often installed under /root. Instead of opening that folder to everyone, the demo creates its own mount
namespace, in which the folder contains only what the demo needs, at the same paths. Other processes see no change, and
the namespace disappears when the demo's processes exit.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

CLONE_NEWNS: Final = 0x00020000
MS_BIND: Final = 0x1000
MS_REC: Final = 0x4000
MS_PRIVATE: Final = 0x40000
_TRAVERSE_ONLY_OPTIONS: Final = b"mode=0711"
_OTHERS_EXECUTE_BIT: Final = 0o001


def find_inaccessible_ancestors(needed: Iterable[Path]) -> dict[Path, list[Path]]:
    """Map each topmost folder that other users cannot enter to the paths in `needed` that are under it."""
    inaccessible: dict[Path, list[Path]] = {}
    for path in needed:
        resolved = path.resolve()
        for parent in reversed(resolved.parents):
            if not parent.stat().st_mode & _OTHERS_EXECUTE_BIT:
                inaccessible.setdefault(parent, []).append(resolved)
                break
    return inaccessible


def expose_paths_to_other_users(needed: Iterable[Path]) -> str:
    """Make the `needed` folders accessible to other users, within this process and its children only.

    Call this before starting any threads, because each thread has its own view of the mounts. Return a message that
    describes the change, or an empty string if no change was needed or possible.
    """
    inaccessible = find_inaccessible_ancestors(needed)
    if not inaccessible or sys.platform != "linux" or os.geteuid() != 0:
        return ""
    libc = ctypes.CDLL(None, use_errno=True)
    original_cwd = Path.cwd()
    if libc.unshare(CLONE_NEWNS) != 0:
        return ""
    _mount(libc, b"none", Path("/"), None, MS_REC | MS_PRIVATE, None)
    for folder, descendants in inaccessible.items():
        handles = {
            path: os.open(path, os.O_PATH | os.O_DIRECTORY) for path in _drop_nested_paths(descendants)
        }
        _mount(libc, b"tmpfs", folder, b"tmpfs", 0, _TRAVERSE_ONLY_OPTIONS)
        for path, handle in handles.items():
            path.mkdir(parents=True)
            for parent in path.parents:
                if parent == folder:
                    break
                parent.chmod(0o711)
            _mount(libc, f"/proc/self/fd/{handle}".encode(), path, None, MS_BIND, None)
            os.close(handle)
    os.chdir(original_cwd)
    return f"Within {', '.join(map(str, inaccessible))}, the demo's users can access only Python and this repository."


def _drop_nested_paths(paths: Iterable[Path]) -> list[Path]:
    """Return the paths that are not inside any of the other paths."""
    unique_paths = sorted(set(paths))
    return [path for path in unique_paths if not any(other in path.parents for other in unique_paths)]


def _mount(
    libc: ctypes.CDLL, source: bytes, target: Path, kind: bytes | None, flags: int, data: bytes | None
) -> None:
    if libc.mount(source, os.fsencode(target), kind, ctypes.c_ulong(flags), data) != 0:
        error_number = ctypes.get_errno()
        raise OSError(error_number, f"mount: {os.strerror(error_number)}", str(target))
