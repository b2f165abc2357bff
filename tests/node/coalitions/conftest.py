"""A clinic with rules of its own, in a study with an institute."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from studies import Studies, studies


@pytest.fixture
def here() -> Iterator[Studies]:
    with studies() as running:
        yield running
