"""Whole nodes on a network in memory."""

from __future__ import annotations

import pytest

from studies import studies


@pytest.fixture
def here():
    with studies() as running:
        yield running
