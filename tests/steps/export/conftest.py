"""Provides a node for tests of `comity export`."""

import pytest

from export_shop import open_export_shop


@pytest.fixture
def shop():
    with open_export_shop() as export_shop:
        yield export_shop
