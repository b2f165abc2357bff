"""Provides a node for tests of `comity export`."""

import pytest

from export_shop import open_export_shop


@pytest.fixture
def shop():
    with open_export_shop() as opened:
        yield opened
