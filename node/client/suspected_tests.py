"""Detects that a step seems to run in a test, so that the node can keep test data out of production filter lists."""

from __future__ import annotations

import os
import sys
import threading
from typing import Final, Literal, TypeAlias

TestSign: TypeAlias = Literal["", "pytest", "unittest", "ephemeral_instance"]
"""Why a step seems to be a test. Empty if it doesn't."""

ALLOW_TEST_LISTS_VARIABLE: Final = "COMITY_ALLOW_TEST_LISTS"
"""Environment variable: set to 1 to let a step write a production opt-out or consent list although it runs under
pytest, under unittest, or on an ephemeral Dagster instance.
"""
_PYTEST_VARIABLES: Final = ("PYTEST_VERSION", "PYTEST_CURRENT_TEST")
"""The variables that pytest sets, and that a test's subprocesses inherit. Releases before 8.2 set only the second."""
_UNITTEST_MODULES: Final = ("unittest.case", "unittest.suite", "unittest.loader")
"""The modules that call a test, call its class and module fixtures, and import its file."""


def detect_test_sign(*, has_ephemeral_instance: bool = False) -> TestSign:
    """Return why a step in this process seems to be a test, or an empty string if it doesn't or the user opted in."""
    if os.environ.get(ALLOW_TEST_LISTS_VARIABLE) == "1":
        return ""
    if any(name in os.environ for name in _PYTEST_VARIABLES):
        return "pytest"
    if _is_unittest_running():
        return "unittest"
    return "ephemeral_instance" if has_ephemeral_instance else ""


def _is_unittest_running() -> bool:
    """Check the main thread's stack for unittest. Having imported it proves nothing, because many libraries do."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    while frame is not None:
        if frame.f_globals.get("__name__") in _UNITTEST_MODULES:
            return True
        frame = frame.f_back
    return False
