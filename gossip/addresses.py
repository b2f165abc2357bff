"""Parses and validates peer and listener addresses, such as `/dns4/HOST/tcp/PORT`."""

from __future__ import annotations

import ipaddress
import re
from typing import Final

from comity.protocol.errors import ConfigError

_PORT_MAX: Final = 65_535
_ADDRESS: Final = re.compile(r"/(ip4|ip6|dns|dns4|dns6)/([^/]{1,253})/tcp/(0|[1-9][0-9]{0,4})")
_HOST_NAME: Final = re.compile(
    r"[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?(?:\.[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?)*"
)


def parse_address(address: str) -> tuple[str, str, int]:
    """Parse a TCP multiaddress into its host type (`ip4`, `ip6`, `dns`, `dns4`, or `dns6`), host, and port.

    Raises:
        `ConfigError`: if the address is malformed.
    """
    match = _ADDRESS.fullmatch(address)
    if match is None or int(match[3]) > _PORT_MAX:
        raise ConfigError(
            f"Invalid address {address!r}. Expected the format /ip4|ip6|dns|dns4|dns6/HOST/tcp/PORT."
        )
    kind = match[1]
    host = match[2]
    if kind.startswith("dns"):
        valid = _HOST_NAME.fullmatch(host) is not None
    else:
        try:
            # An IPv6 scope ("%eth0") identifies an interface on one machine and is meaningless on another.
            valid = f"ip{ipaddress.ip_address(host).version}" == kind and "%" not in host
        except ValueError:
            valid = False
    if not valid:
        raise ConfigError(f"Invalid address {address!r}: {host!r} is not a valid {kind} host.")
    return kind, host, int(match[3])
