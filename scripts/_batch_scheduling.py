"""Runs a command as a batch job, with long time slices: `python scripts/_batch_scheduling.py COMMAND...`.

The tests keep more processes busy than there are cores, and each switch between them refills the processor's caches.
Child processes inherit the setting. Where it isn't available, the command runs as usual.
"""

import ctypes
import os
import platform
import struct
import sys

SLICE_NS = 10_000_000
SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
"""The number of the system call, which Python doesn't wrap. Linux before 6.12 ignores the slice."""
SCHED_ATTR = struct.Struct("IIQiIQQQ")
"""The size, policy, flags, nice value, priority, slice, deadline, and period."""

if sys.platform == "linux" and (number := SCHED_SETATTR.get(platform.machine())):
    attributes = SCHED_ATTR.pack(SCHED_ATTR.size, os.SCHED_BATCH, 0, os.nice(0), 0, SLICE_NS, 0, 0)
    ctypes.CDLL(None).syscall(number, 0, attributes, 0)
os.execvp(sys.argv[1], sys.argv[1:])  # noqa: S606  # the caller's own command
