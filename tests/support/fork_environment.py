"""Programs that import everything once and fork for each thing that dies."""

from __future__ import annotations

import os

SINGLE_THREADED_ENV = os.environ | {
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    "OPENBLAS_NUM_THREADS": "1",
}
"""The environment of such a program: a fork is safe without threads alone."""
