"""Configures and runs Debian's tinyproxy with a password on loopback, for tests that need a real HTTP proxy."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

from system_tools import TOOL_TIMEOUT_S, require_tool

USER = "comity"
PASSWORD = "open-sesame"


def build_tinyproxy_command(
    directory: Path,
    port: int,
    *,
    listen: str = "127.0.0.1",
    connect_ports: Sequence[int] = (),
    idle_s: int = 600,
) -> list[str]:
    """Write a tinyproxy configuration into the directory `directory`, and return the command that starts the proxy.

    The proxy logs to its standard output.

    Args:
        connect_ports: the only ports that the proxy may connect to. If empty, all ports are allowed.
        idle_s: the number of seconds after which the proxy closes an idle connection.
    """
    lines = [f"Port {port}", f"Listen {listen}", f"Timeout {idle_s}", f"BasicAuth {USER} {PASSWORD}"]
    lines += ["LogLevel Info", *(f"ConnectPort {connect_port}" for connect_port in connect_ports)]
    file = directory / f"tinyproxy-{port}.conf"
    file.write_text("\n".join([*lines, ""]))
    return [require_tool("tinyproxy", "tinyproxy-bin"), "-d", "-c", str(file)]


@contextmanager
def run_tinyproxy(directory: Path, *, connect_ports: Sequence[int] = (), idle_s: int = 600) -> Generator[int]:
    """Run tinyproxy on loopback, and yield its port."""
    # Both sockets set `SO_REUSEADDR`, so the proxy can bind the port while this socket prevents other programs from
    # being assigned it.
    with socket.socket() as reservation:
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        port = reservation.getsockname()[1]
        command = build_tinyproxy_command(directory, port, connect_ports=connect_ports, idle_s=idle_s)
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert any("Accepting connections" in line for line in process.stdout or ())
                yield port
            finally:
                process.kill()
                process.wait(TOOL_TIMEOUT_S)
