"""Hosts in network namespaces of their own, on one bridge, each with its firewall. Nothing leads out of them."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Generator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from machine_tools import TOOL_S, cannot, said_by, tool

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
    """A namespace, which lives as long as the process `pid` or any other in it."""

    pid: int
    address: str

    @property
    def network(self) -> str:
        return f"/proc/{self.pid}/ns/net"

    @property
    def cable(self) -> str:
        """Its port of the bridge."""
        return f"cable{self.address.rpartition('.')[2]}"

    def received(self) -> int:
        """The bytes that have arrived from the bridge."""
        return int(Path(f"/proc/{self.pid}/net/dev").read_text().partition("eth0:")[2].split()[0])

    def within(self, *words: str) -> list[str]:
        return [tool("nsenter", "util-linux"), f"--net={self.network}", *words]

    def firewall(self, *, port: int | None = None, only_to: Host | None = None) -> None:
        """Drop all new inbound connections except to one port, and perhaps all outbound ones except to one host."""
        inbound = f"tcp dport {port} accept;" if port else ""
        outbound = f"ip daddr {only_to.address} accept;" if only_to else "accept;"
        said_by(*self.within(tool("nft", "nftables"), _RULES.format(inbound=inbound, outbound=outbound)))


class Network(ExitStack):
    """Ends its namespaces, and the programs that `start` has begun."""

    def __enter__(self) -> Self:
        unshare = tool("unshare", "util-linux")
        if os.geteuid() or subprocess.run([unshare, "--net", "true"], check=False).returncode:
            cannot("this user may not make network namespaces")
        self._count = 0
        self.bridge = self._namespace()
        _ip(self.bridge, "link add name switch type bridge", *_up("switch", self.bridge))
        return self

    def host(self) -> Host:
        host = self._namespace()
        _ip(
            self.bridge,
            f"link add name {host.cable} type veth peer name eth0 netns {host.pid}",
            f"link set dev {host.cable} master switch up",
        )
        _ip(host, *_up("eth0", host))
        return host

    @contextmanager
    def slow_after(self, host: Host, count: int) -> Generator[None]:
        """A host gets so many bytes at full speed, and then 50 kB a second."""
        words = self.bridge.within(tool("tc", "iproute2"), "qdisc")
        said_by(
            *words, "add", "dev", host.cable, *f"root tbf rate 50kbps burst {count} limit {count}".split()
        )
        try:
            yield
        finally:
            said_by(*words, "delete", "dev", host.cable, "root")

    @contextmanager
    def cut(self, host: Host) -> Generator[None]:
        """All packets of a host are lost, and nobody is told."""
        _ip(self.bridge, f"link set dev {host.cable} nomaster")
        try:
            yield
        finally:
            _ip(self.bridge, f"link set dev {host.cable} master switch")

    def start(self, words: Sequence[str], ready: str) -> subprocess.Popen[str]:
        """Start a program, and wait for a line of its output."""
        process = self.enter_context(
            subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        self.callback(process.kill)
        assert any(ready in line for line in process.stdout), words
        return process

    def _namespace(self) -> Host:
        # `cat` ends with the tests, also if they are killed.
        holder = self.start(["unshare", "--net", "sh", "-c", "echo made; exec cat"], "made")
        self._count += 1
        return Host(holder.pid, f"192.0.2.{self._count}")


def _up(device: str, host: Host) -> tuple[str, ...]:
    return f"address add {host.address}/24 dev {device}", f"link set dev {device} up", "link set dev lo up"


def _ip(host: Host, *commands: str) -> None:
    words = host.within(tool("ip", "iproute2"), "-batch", "-")
    subprocess.run(words, input="\n".join([*commands, ""]), text=True, timeout=TOOL_S, check=True)
