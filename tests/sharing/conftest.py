"""Provides complete nodes on an in-memory network."""

from __future__ import annotations

import pytest

from study_coalitions import run_study_harness


@pytest.fixture
def study_harness():
    with run_study_harness() as harness:
        yield harness
