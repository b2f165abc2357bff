"""Tells by `process.lock` whether a node's process runs, and by its socket which process to stop.

The process holds the lock from its first moment until it ends.
A node answers on its socket only after some seconds. Until then the lock tells programs that it is starting.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
from pathlib import Path
from typing import Final

LOCK_FILE: Final = "process.lock"
_locked_descriptors: Final[list[int]] = []
"""The locked files of this process. The system unlocks them when the process ends."""


def acquire_process_lock(file: Path) -> None:
    """Lock the file `LOCK_FILE` of a node's home until this process ends.

    The lock is shared: it does not keep a second process from running. The lock of the store does that.

    Raises:
        OSError: the file cannot be written.
    """
    # `comity verify` imports this module, and Windows has no fcntl.
    import fcntl

    descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    fcntl.flock(descriptor, fcntl.LOCK_SH)
    _locked_descriptors.append(descriptor)


def is_node_process_running(home: Path) -> bool:
    """Whether the process of a node runs for this home. False if that cannot be found out."""
    import fcntl

    try:
        descriptor = os.open(home / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as exc:
        return isinstance(exc, BlockingIOError)
    finally:
        os.close(descriptor)
    return False


def find_listening_pid(path: Path) -> int | None:
    """The id of the process that listens on a Unix socket; 0 if the system does not tell it; None if none listens."""
    pid = 0
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        try:
            probe.connect(str(path))
            if hasattr(socket, "SO_PEERCRED"):
                pid, _, _ = struct.unpack("3i", probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            elif sys.platform == "darwin":
                pid = probe.getsockopt(0, 2)  # SOL_LOCAL, LOCAL_PEERPID
        except BlockingIOError:
            # Its queue is full.
            pass
        except OSError:
            return None
    return pid


def format_stop_instructions(path: Path) -> str:
    """The commands that stop the process that listens on a Unix socket; empty if none does."""
    pid = find_listening_pid(path)
    if pid is None:
        return ""
    # A process outside of this container has no id here.
    manual_stop = f"`kill {pid}`" if pid else "terminate its process"
    return f"{manual_stop}, or `systemctl stop comity-node` if it runs as a service"
