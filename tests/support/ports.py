"""Finds free TCP ports for programs that a test configures first and starts later."""

from __future__ import annotations

import itertools
import os
import secrets

from comity.node.node_dir.address import find_bind_problem

PORTS = range(10_000, 14_000)
"""The ports that tests use. They are below both the ports that Comity chooses and the ephemeral ports that the
operating system can assign to any program at any time.
"""

_worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_worker_ports = PORTS[_worker :: int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))]
# Start at a random offset, so that a concurrent test run on this machine is unlikely to try the same ports.
_numbers = itertools.count(secrets.randbelow(len(_worker_ports)))


def find_free_ports(count: int) -> list[int]:
    """Return `count` ports that nothing is currently listening on.

    Other pytest-xdist workers never get the same ports, and calls that follow soon afterward don't get them either.
    """
    candidates = (
        _worker_ports[number % len(_worker_ports)]
        for number in itertools.islice(_numbers, len(_worker_ports))
    )
    ports = list(
        itertools.islice((port for port in candidates if not find_bind_problem("127.0.0.1", port)), count)
    )
    assert len(ports) == count, "too few ports are free"
    return ports
