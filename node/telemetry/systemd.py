"""Tells the service manager that started the node that the node is ready, alive or stopping.

The protocol is systemd's sd_notify(3): datagrams of `NAME=value` to the Unix socket that `NOTIFY_SOCKET` names. Without
that variable, nothing is sent. `WATCHDOG_USEC` says how long the manager waits for a sign of life.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from typing import Final

import structlog
import trio

from comity.protocol.errors import ConfigError

log = structlog.get_logger("comity.node")

SOCKET_VARIABLE: Final = "NOTIFY_SOCKET"
WATCHDOG_VARIABLE: Final = "WATCHDOG_USEC"
PATH_BYTES_MAX: Final = 107
"""Bytes that fit into sun_path of a Unix socket, on Linux."""
WATCHDOG_S_MIN: Final = 0.5
"""With a shorter timeout, the node would be busy with sending signs of life."""
WATCHDOG_S_MAX: Final = 86_400.0
STARTUP_EXTENSION_S: Final = 180
"""Seconds that a start may take after its last progress. The unit gives a start without progress as many."""


class SystemdNotifier:
    """The connection to the service manager, if there is one.

    Args:
        address: the socket's path, or its abstract name with `@` before it; empty if nobody listens.
        watchdog_s: how many seconds the manager waits for a sign of life; 0 if it does not wait for any.
    """

    def __init__(self, address: str = "", watchdog_s: float = 0.0) -> None:
        self._address = address
        self._watchdog_s = watchdog_s

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> SystemdNotifier:
        """Read the manager's socket and timeout from environment variables.

        Raises:
            ConfigError: a variable has a value that no service manager sets.
        """
        address = environment.get(SOCKET_VARIABLE, "")
        if address and (address[0] not in "/@" or len(address.encode()) > PATH_BYTES_MAX):
            raise ConfigError(
                f"{SOCKET_VARIABLE} must be an absolute path or an abstract socket name of at most"
                f" {PATH_BYTES_MAX} bytes."
            )
        timeout = environment.get(WATCHDOG_VARIABLE, "")
        if not timeout or not address:
            return cls(address)
        if not timeout.isascii() or not timeout.isdecimal() or len(timeout) > len("86400000000"):
            raise ConfigError(f"{WATCHDOG_VARIABLE} must be a whole number of microseconds, up to one day.")
        seconds = int(timeout) / 1e6
        if not WATCHDOG_S_MIN <= seconds <= WATCHDOG_S_MAX:
            raise ConfigError(
                f"{WATCHDOG_VARIABLE} must specify a timeout between {WATCHDOG_S_MIN} s and one day."
            )
        return cls(address, seconds)

    def extend_startup_timeout(self, status: str) -> None:
        """Tell the manager that a long start makes progress, so that it waits beyond its timeout."""
        self._send_notification(f"EXTEND_TIMEOUT_USEC={STARTUP_EXTENSION_S * 1_000_000}\nSTATUS={status}")

    def notify_ready(self, status: str) -> None:
        """Tell the manager that the node serves. The manager shows `status`, which is one line."""
        self._send_notification(f"READY=1\nSTATUS={status}")

    def notify_stopping(self) -> None:
        self._send_notification("STOPPING=1")

    async def send_watchdog_pings(self) -> None:
        """Send two signs of life in each timeout of the manager.

        They come from the event loop: if it hangs, none is sent.
        """
        if not self._watchdog_s:
            return
        while True:
            self._send_notification("WATCHDOG=1")
            await trio.sleep(self._watchdog_s / 2)

    def _send_notification(self, text: str) -> None:
        if not self._address:
            return
        name = f"\0{self._address[1:]}" if self._address[0] == "@" else self._address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                # A manager that does not read must not hold up the event loop.
                sender.setblocking(False)
                sender.sendto(text.encode(), name)
        except OSError as exc:
            log.warning("manager_not_told", detail=exc.strerror or "")
