"""Provides complete nodes on an in-memory network."""

from __future__ import annotations

import pytest

from study_coalitions import run_study_harness


@pytest.fixture
def here():
    with run_study_harness() as running:
        yield running
