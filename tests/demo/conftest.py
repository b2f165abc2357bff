"""The demo is a program beside the package: its folder is put on the path for its own tests alone.

The whole story is run once. It is served for the test that joins it, and the test that looks at what it says ends it.
These tests name the `xdist_group` *demo*, so that one worker runs it.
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
def place() -> Iterator[Path]:
    """Name a place for a demo of the test's own. Its path is short, which pytest's own is not."""
    folder = Path(tempfile.mkdtemp(prefix="demo-test-", dir="/tmp"))
    yield folder / "kept"
    shutil.rmtree(folder)


@pytest.fixture(scope="session")
def served() -> Iterator[ServedDemo]:
    """Run the demo until everything was shown and its nodes are left running."""
    # Beside other tests, the story can come close to the time limit of one test. Each of its waits has its own limit.
    faulthandler.cancel_dump_traceback_later()
    demo = ServedDemo.start()
    yield demo
    demo.remove()
