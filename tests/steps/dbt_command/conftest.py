"""Fixtures for the tests of plain dbt projects."""

import pytest

from dbt_locations import use_forked_dbt
from dbt_shop import Shop
from study_coalitions import run_study_harness


@pytest.fixture
def shop(monkeypatch):
    use_forked_dbt(monkeypatch)
    with run_study_harness() as harness:
        yield Shop(harness)
