"""Detects a running node through `process.lock`, and finds its process ID through its socket.

The node's process holds the lock from the moment it starts until it exits. The node takes a few seconds to respond on
its socket, and until then the lock shows other programs that it is starting.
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
"""The file descriptors that this process has locked. The operating system releases the locks when the process exits."""


def acquire_process_lock(file: Path) -> None:
    """Lock a node directory's `LOCK_FILE` until this process exits, to signal that a node is running.

    This is a shared lock, so it does not stop a second node process from starting. A separate lock on the node's store
    prevents that.

    Raises:
        OSError: if the file cannot be written.
    """
    # Imported lazily, because `comity verify` imports this module and Windows has no `fcntl`.
    import fcntl

    descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    fcntl.flock(descriptor, fcntl.LOCK_SH)
    _locked_descriptors.append(descriptor)


def is_node_process_running(home: Path) -> bool:
    """Check whether a node process is running in a node directory. Return `False` if that cannot be determined."""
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
    """Return the ID of the process that is listening on a Unix socket.

    Return 0 if the operating system does not report the ID, and `None` if no process is listening.
    """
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
            # A process is listening, but its connection backlog is full.
            pass
        except OSError:
            return None
    return pid


def format_stop_instructions(path: Path) -> str:
    """Return instructions for stopping the process that listens on a Unix socket, or `""` if none is listening."""
    pid = find_listening_pid(path)
    if pid is None:
        return ""
    # A process outside this container has no process ID in this namespace.
    manual_stop = f"`kill {pid}`" if pid else "terminate its process"
    return f"{manual_stop}, or `systemctl stop comity-node` if it runs as a service"
