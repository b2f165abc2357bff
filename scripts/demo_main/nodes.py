"""Starts and kills the node processes of the demo's organizations, and queries them over their local API."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, Literal

from comity.node.client import NodeClient, NodeError
from comity.node.dev.processes import ChildProcess, wait_until_node_ready
from demo_main.organizations import STUDY, Organization
from demo_main.processes import DemoError, Supervisor

CONNECT_TIMEOUT_S: Final = 60.0
"""How long to wait for running nodes to connect. A node redials its peers after a few seconds."""
POLL_INTERVAL_S: Final = 0.1
"""The interval for polling a condition that has no notification."""


def build_command_environment(organization: Organization) -> dict[str, str]:
    """Return the environment variables for an organization's commands."""
    return {
        "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
        "LANG": "C.UTF-8",
        "HOME": str(organization.place),
        "NO_COLOR": "1",
    }


class NodeProcess:
    """The process that runs one organization's node."""

    def __init__(self, supervisor: Supervisor, organization: Organization) -> None:
        self.organization = organization
        self._supervisor = supervisor
        self._running: ChildProcess | None = None
        self._starts = 0

    def start(self) -> None:
        """Start the node process without waiting for it. Call `wait_until_ready` to wait."""
        organization = self.organization
        self._starts += 1
        self._running = self._supervisor.start(
            f"the node at {organization.title}",
            [
                str(Path(sys.executable).with_name("comity")),
                "node",
                "start",
                "--home",
                str(organization.home),
                "--json",
                "--until-eof",
            ],
            organization.account,
            build_command_environment(organization),
            organization.place,
            organization.logs / f"node-{self._starts}.log",
            speaks=True,
        )

    def wait_until_ready(self) -> dict[str, Any]:
        """Wait until the node is serving requests and listening for peers, and return its ready message.

        Raises:
            `ChildProcessFailedError`: if the node fails to start.
        """
        assert self._running is not None
        return wait_until_node_ready(self._running)

    @property
    def pid(self) -> int:
        assert self._running is not None
        return self._running.pid

    @property
    def is_running(self) -> bool:
        return self._running is not None and self._running.process.poll() is None

    def kill(self) -> None:
        """Kill the node immediately with SIGKILL, to simulate a power failure."""
        if self._running is not None:
            self._supervisor.kill(self._running)
            self._running = None

    def create_client(self, role: Literal["reader", "operator", "bridge"] = "reader") -> NodeClient:
        """Create a client for the node's local API, scoped to the survival study's coalition."""
        return NodeClient.from_directory(self.organization.home, role).with_coalition(STUDY)

    def wait_until_connected(self, *members: str) -> None:
        """Wait until this node is connected to all of `members`.

        Raises:
            `DemoError`: if the node does not connect in time.
        """

        def is_connected() -> bool:
            rows = self.create_client().get_status()["members"]
            return set(members) <= {row["member"] for row in rows if row["connected"]}

        poll_until(
            is_connected,
            CONNECT_TIMEOUT_S,
            f"the node at {self.organization.title} to connect to {', '.join(members)}",
        )

    def wait_until_voting(self) -> None:
        """Wait until a restarted node is voting again.

        Before it votes, the node fetches the records of a quorum, and waits until the timestamps of any votes that it
        may have lost are in the past.

        Raises:
            `DemoError`: if the node does not start voting in time.
        """

        def is_voting() -> bool:
            return bool(self.create_client().get_status()["votes"])

        poll_until(is_voting, CONNECT_TIMEOUT_S, f"the node at {self.organization.title} to start voting")


def poll_until(holds: Callable[[], bool], within_s: float, what: str) -> None:
    """Call `holds` repeatedly until it returns true. `what` describes the condition in the timeout error.

    Raises:
        `DemoError`: if the condition is not met within `within_s` seconds.
    """
    deadline = time.monotonic() + within_s
    pause = threading.Event()
    while True:
        try:
            if holds():
                return
        except NodeError as exc:
            if time.monotonic() > deadline:
                raise DemoError(f"Timed out after {within_s:g} s waiting for {what}: {exc}") from exc
        if time.monotonic() > deadline:
            raise DemoError(f"Timed out after {within_s:g} s waiting for {what}")
        pause.wait(POLL_INTERVAL_S)
