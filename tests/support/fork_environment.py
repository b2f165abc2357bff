"""Environment variables for helper programs that import everything once and then fork disposable processes."""

from __future__ import annotations

import os

SINGLE_THREADED_ENV = os.environ | {
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    "OPENBLAS_NUM_THREADS": "1",
}
"""An environment that keeps libraries from starting threads, because forking is safe only in a single-threaded process.
"""
