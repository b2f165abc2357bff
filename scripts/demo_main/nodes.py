"""The organizations' nodes as processes: started by the command, asked over their local API, killed."""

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
"""Until running nodes are connected. They dial again after a few seconds."""
POLL_INTERVAL_S: Final = 0.1
"""Time between two looks at a condition that nothing announces."""


def build_command_environment(organization: Organization) -> dict[str, str]:
    """The environment of an organization's commands."""
    return {
        "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin",
        "LANG": "C.UTF-8",
        "HOME": str(organization.place),
        "NO_COLOR": "1",
    }


class NodeProcess:
    """One organization's node."""

    def __init__(self, supervisor: Supervisor, organization: Organization) -> None:
        self.organization = organization
        self._supervisor = supervisor
        self._running: ChildProcess | None = None
        self._starts = 0

    def start(self) -> None:
        """Start the process. `wait_until_ready` returns when it is ready."""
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
        """Wait until it answers and listens. Returns what it says.

        Raises:
            ProcessEndedError: the node does not start.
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
        """End the process as a loss of power would: with SIGKILL, at once."""
        if self._running is not None:
            self._supervisor.kill(self._running)
            self._running = None

    def create_client(self, role: Literal["reader", "operator", "bridge"] = "reader") -> NodeClient:
        """A client of its local API."""
        return NodeClient.from_directory(self.organization.home, role).with_coalition(STUDY)

    def wait_until_connected(self, *members: str) -> None:
        """Wait until this node is connected to these members.

        Raises:
            DemoError: it does not connect in time.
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
        """Wait until a node that was started again votes.

        Before that, it reads the records of a quorum, and waits until votes that it may have forgotten are in the past.

        Raises:
            DemoError: it does not in time.
        """

        def is_voting() -> bool:
            return bool(self.create_client().get_status()["votes"])

        poll_until(is_voting, CONNECT_TIMEOUT_S, f"the node at {self.organization.title} to start voting")


def poll_until(holds: Callable[[], bool], within_s: float, what: str) -> None:
    """Wait until a condition holds. It is looked at again and again.

    Raises:
        DemoError: it does not in time.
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
