"""Parses and checks the address of a peer or a listener, such as `/dns4/HOST/tcp/PORT`."""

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
    """The kind of name (`ip4`, `ip6`, `dns`, `dns4`, `dns6`), the host and the port of a TCP multiaddress.

    Raises:
        ConfigError: the address has another form.
    """
    match = _ADDRESS.fullmatch(address)
    if match is None or int(match[3]) > _PORT_MAX:
        raise ConfigError(
            f"Invalid address {address!r}. Expected the format /ip4|ip6|dns|dns4|dns6/HOST/tcp/PORT."
        )
    kind, host = match[1], match[2]
    if kind.startswith("dns"):
        valid = _HOST_NAME.fullmatch(host) is not None
    else:
        try:
            # A scope ("%eth0") names an interface of one machine and means nothing to another.
            valid = f"ip{ipaddress.ip_address(host).version}" == kind and "%" not in host
        except ValueError:
            valid = False
    if not valid:
        raise ConfigError(f"Invalid address {address!r}: {host!r} is not a valid {kind} host.")
    return kind, host, int(match[3])
