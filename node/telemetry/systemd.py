"""Notifies the service manager that started the node when the node is ready, alive, or stopping.

The protocol is systemd's sd_notify(3): `NAME=value` datagrams are sent to the Unix socket specified by `NOTIFY_SOCKET`.
If that variable is not set, nothing is sent. `WATCHDOG_USEC` specifies how long the manager waits for a watchdog ping.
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
"""The maximum length of a Unix socket's `sun_path` on Linux."""
WATCHDOG_S_MIN: Final = 0.5
"""The shortest accepted watchdog timeout. A shorter one would keep the node busy sending pings."""
WATCHDOG_S_MAX: Final = 86_400.0
STARTUP_EXTENSION_S: Final = 180
"""How much longer startup may take after each progress report. The systemd unit allows the same time for a startup that
reports no progress.
"""


class SystemdNotifier:
    """A client for sending status notifications to the service manager, if there is one.

    Args:
        address: the socket's path, or its abstract name prefixed with `@`. If empty, nothing is sent.
        watchdog_s: how many seconds the manager waits for a watchdog ping, or 0 if it doesn't expect pings.
    """

    def __init__(self, address: str = "", watchdog_s: float = 0.0) -> None:
        self._address = address
        self._watchdog_s = watchdog_s

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> SystemdNotifier:
        """Create a notifier from the socket and watchdog timeout that the service manager set in the environment.

        Raises:
            ConfigError: if a variable has a value that no service manager would set.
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
        """Notify the service manager that a slow startup is making progress, so that it extends its timeout."""
        self._send_notification(f"EXTEND_TIMEOUT_USEC={STARTUP_EXTENSION_S * 1_000_000}\nSTATUS={status}")

    def notify_ready(self, status: str) -> None:
        """Notify the service manager that the node is ready. `status` is a single line that the manager displays."""
        self._send_notification(f"READY=1\nSTATUS={status}")

    def notify_stopping(self) -> None:
        self._send_notification("STOPPING=1")

    async def send_watchdog_pings(self) -> None:
        """Send two watchdog pings to the service manager in every timeout period, until canceled.

        The pings are sent from the event loop, so they stop if the loop hangs.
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
                # A service manager that doesn't read its socket must not block the event loop.
                sender.setblocking(False)
                sender.sendto(text.encode(), name)
        except OSError as exc:
            log.warning("manager_not_told", detail=exc.strerror or "")
