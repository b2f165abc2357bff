"""Provides each transport for the tests of the transport interface."""

from __future__ import annotations

import pytest
import trio

from transport_harness import TransportHarness


@pytest.fixture(params=["memory", "noise", "tls"])
def transport_harness(request: pytest.FixtureRequest, nursery: trio.Nursery) -> TransportHarness:
    return TransportHarness(request.param, nursery)


@pytest.fixture
def noise_harness(nursery: trio.Nursery) -> TransportHarness:
    return TransportHarness("noise", nursery)
