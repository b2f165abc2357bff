"""The node that the tests of reports share."""

import pytest

from stopped_clinic import create_stopped_clinic


@pytest.fixture(scope="package")
def clinic():
    yield from create_stopped_clinic()
