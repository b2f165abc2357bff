"""Provides the node that the audit report tests share."""

import pytest

from stopped_clinic import create_stopped_clinic


@pytest.fixture(scope="package")
def clinic():
    yield from create_stopped_clinic()
