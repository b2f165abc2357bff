"""An isolated virtual network for connectivity tests, in which each host has its own namespace and firewall.

The hosts are connected by one bridge, and no route leads outside.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from system_tools import TOOL_TIMEOUT_S, require_tool, run_tool, skip_or_fail_in_ci

_RULES = """
table inet firewall {{
    chain in {{ type filter hook input priority 0; policy drop
        iif lo accept; ct state established accept; {inbound} }}
    chain out {{ type filter hook output priority 0; policy drop
        oif lo accept; ct state established accept; {outbound} }}
}}
"""


@dataclass(frozen=True)
class Host:
    """A network namespace, which exists as long as the process `pid` or any other process runs in it."""

    pid: int
    address: str

    @property
    def network(self) -> str:
        return f"/proc/{self.pid}/ns/net"

    @property
    def bridge_port(self) -> str:
        """The name of the bridge interface that this host is connected to."""
        return f"cable{self.address.rpartition('.')[2]}"

    def count_received_bytes(self) -> int:
        """Return the number of bytes that this host has received from the bridge."""
        return int(Path(f"/proc/{self.pid}/net/dev").read_text().partition("eth0:")[2].split()[0])

    def wrap_command(self, *arguments: str) -> list[str]:
        return [require_tool("nsenter", "util-linux"), f"--net={self.network}", *arguments]

    def enable_firewall(self, *, port: int | None = None, only_to: Host | None = None) -> None:
        """Drop new inbound connections except to `port`. With `only_to`, also drop outbound ones to other hosts."""
        inbound = f"tcp dport {port} accept;" if port else ""
        outbound = f"ip daddr {only_to.address} accept;" if only_to else "accept;"
        run_tool(
            *self.wrap_command(
                require_tool("nft", "nftables"), _RULES.format(inbound=inbound, outbound=outbound)
            )
        )


class IsolatedNetwork(ExitStack):
    """A context manager for a bridged network. On exit, it stops its programs and removes its namespaces."""

    def __enter__(self) -> Self:
        unshare = require_tool("unshare", "util-linux")
        if os.geteuid() or subprocess.run([unshare, "--net", "true"], check=False).returncode:
            skip_or_fail_in_ci("this user may not make network namespaces")
        self._count = 0
        self.bridge = self._create_namespace()
        _run_ip_commands(
            self.bridge, "link add name switch type bridge", *_build_link_up_commands("switch", self.bridge)
        )
        return self

    def add_host(self) -> Host:
        host = self._create_namespace()
        _run_ip_commands(
            self.bridge,
            f"link add name {host.bridge_port} type veth peer name eth0 netns {host.pid}",
            f"link set dev {host.bridge_port} master switch up",
        )
        _run_ip_commands(host, *_build_link_up_commands("eth0", host))
        return host

    @contextmanager
    def throttle_after(self, host: Host, count: int) -> Generator[None]:
        """Let `host` receive `count` bytes at full speed, and then limit it to 50 kB per second."""
        command = self.bridge.wrap_command(require_tool("tc", "iproute2"), "qdisc")
        run_tool(
            *command,
            "add",
            "dev",
            host.bridge_port,
            *f"root tbf rate 50kbps burst {count} limit {count}".split(),
        )
        try:
            yield
        finally:
            run_tool(*command, "delete", "dev", host.bridge_port, "root")

    @contextmanager
    def disconnect(self, host: Host) -> Generator[None]:
        """Silently drop all packets to and from `host` until the context exits."""
        _run_ip_commands(self.bridge, f"link set dev {host.bridge_port} nomaster")
        try:
            yield
        finally:
            _run_ip_commands(self.bridge, f"link set dev {host.bridge_port} master switch")

    def start(self, arguments: Sequence[str], ready: str) -> subprocess.Popen[str]:
        """Start a program, and wait until a line of its output contains `ready`."""
        process = self.enter_context(
            subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        self.callback(process.kill)
        assert any(ready in line for line in process.stdout), arguments
        return process

    def _create_namespace(self) -> Host:
        # `cat` exits when the test process does, even if the test process is killed.
        holder = self.start(["unshare", "--net", "sh", "-c", "echo made; exec cat"], "made")
        self._count += 1
        return Host(holder.pid, f"192.0.2.{self._count}")


def _build_link_up_commands(device: str, host: Host) -> tuple[str, ...]:
    return f"address add {host.address}/24 dev {device}", f"link set dev {device} up", "link set dev lo up"


def _run_ip_commands(host: Host, *commands: str) -> None:
    command = host.wrap_command(require_tool("ip", "iproute2"), "-batch", "-")
    subprocess.run(command, input="\n".join([*commands, ""]), text=True, timeout=TOOL_TIMEOUT_S, check=True)
