"""Keeps a test worker's memory in huge pages, which makes its Python code a few percent faster.

With ordinary pages, a worker's objects span far more pages than fit in the processor's address cache (TLB).
"""

import ctypes
import sys
import time
from pathlib import Path

MADV_COLLAPSE = 25
HUGE_PAGE_BYTES = 2 * 1024 * 1024
INTERVAL_S = 60
USED_SHARE_MIN = 0.75
"""Converting a region allocates all of it, so regions that are mostly reserved, such as thread stacks, are skipped."""

_due_at = 0.0


def keep_memory_in_huge_pages() -> None:
    """Move the memory in use to huge pages, at most once a minute. This has no effect before Linux 6.1."""
    global _due_at  # noqa: PLW0603
    if sys.platform != "linux" or time.monotonic() < _due_at:
        return
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = [ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int]
    for start, size in _iter_heap_regions():
        madvise(start, size, MADV_COLLAPSE)
    _due_at = time.monotonic() + INTERVAL_S


def _iter_heap_regions():
    """Yield the address and size of each large, private, anonymous region that is mostly in use."""
    for region in Path("/proc/self/smaps").read_text(errors="replace").split("VmFlags:")[:-1]:
        heading, _, sizes = region.partition("\nSize:")
        addresses, access, _, _, inode, *_ = heading.rpartition("\n")[2].split()
        start, end = (int(address, 16) for address in addresses.split("-"))
        size = end - start
        used = int(sizes.partition("\nRss:")[2].split()[0]) * 1024
        if (access, inode) == ("rw-p", "0") and size >= HUGE_PAGE_BYTES and used >= USED_SHARE_MIN * size:
            yield start, size
