"""Provides the demo's fixtures, and adds `scripts` to `sys.path` because the demo isn't part of the package.

The full demo runs only once. Its nodes keep running for the test that joins the coalition, and the test that checks
the demo's output then stops it. Both tests are in the `xdist_group` named `demo`, so that they run on the same worker.
"""

from __future__ import annotations

import faulthandler
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from served_demo import ServedDemo

ROOT = Path(__file__).parents[2]

sys.path.insert(0, str(ROOT / "scripts"))


@pytest.fixture
def temp_dir() -> Iterator[Path]:
    """Yield a path for a test's own demo. Unlike pytest's temporary paths, this path is short."""
    folder = Path(tempfile.mkdtemp(prefix="demo-test-", dir="/tmp"))
    yield folder / "kept"
    shutil.rmtree(folder)


@pytest.fixture(scope="session")
def running_demo() -> Iterator[ServedDemo]:
    """Run the full demo, and leave its nodes running."""
    # When other tests run in parallel, the demo can approach the per-test timeout. Each of its waits has its
    # own timeout.
    faulthandler.cancel_dump_traceback_later()
    demo = ServedDemo.start()
    yield demo
    demo.remove()
