"""Provides the harness for tests in which a clinic has its own rules and is in a study with an institute."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from study_coalitions import StudyHarness, run_study_harness


@pytest.fixture
def study_harness() -> Iterator[StudyHarness]:
    with run_study_harness() as harness:
        yield harness
