"""Ports for programs that listen later."""

from __future__ import annotations

import itertools
import os
import secrets

from comity.node.node_dir.address import find_bind_problem

PORTS = range(10_000, 14_000)
"""Below the ports that Comity chooses, and those that the system assigns to any program at any time."""

_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_worker_ports = PORTS[_worker :: int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))]
# Another run of the tests on this machine most likely begins elsewhere.
_numbers = itertools.count(secrets.randbelow(len(_worker_ports)))


def find_free_ports(count: int) -> list[int]:
    """Ports that nobody listens on at this moment. No other worker gets them, and no call that follows soon."""
    tried = (
        _worker_ports[number % len(_worker_ports)]
        for number in itertools.islice(_numbers, len(_worker_ports))
    )
    ports = list(
        itertools.islice((port for port in tried if not find_bind_problem("127.0.0.1", port)), count)
    )
    assert len(ports) == count, "too few ports are free"
    return ports
