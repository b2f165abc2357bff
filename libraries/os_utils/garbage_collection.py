"""Pauses or tunes Python's garbage collector while a process creates many objects at once."""

from __future__ import annotations

import gc
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

GC_THRESHOLD: Final = 20_000
"""The number of new objects that triggers garbage collection. A dbt build creates thousands for each model. With
Python's default, they outlive several collections, which makes the collector rescan the whole manifest.
"""


def tune_gc_for_dbt() -> None:
    """Exempt the loaded modules from garbage collection, and collect less often. Only for short-lived processes."""
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)


@contextmanager
def pause_gc() -> Generator[None]:
    """Disable the garbage collector for the duration of the context.

    Loading many records or a large document would otherwise make it scan all of the process's objects repeatedly.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
