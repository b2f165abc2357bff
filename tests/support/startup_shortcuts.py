"""Shortens the startup and exit of Python programs that tests start.

`scripts/test` embeds this file in a `.pth` file, which runs it if `PYTEST_VERSION` is set. The organizations in the
full demo and the tests of installed wheels run without it.
"""

import atexit
import gc

# A program that imports Dagster or dbt would spend a third of its time collecting garbage during imports and at exit.
gc.set_threshold(50_000, 20, 20)
atexit.register(gc.freeze)
