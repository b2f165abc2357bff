"""The client's only version check, which refuses a node that runs an older minor version of Comity.

An older node ignores the fields that it doesn't recognize, such as a step's evidence, and responds with `not_found` to
newer routes. Its responses could therefore look like permission. Every response from a route states the node's version,
so the check needs no request of its own.
"""

from __future__ import annotations

import re
from typing import Final

from comity import __version__
from comity.node.client.node_errors import NodeOutdatedError

VERSION_HEADER: Final = "Comity-Version"
"""The response header that contains the node's version. Nodes before 0.9.0 don't send it."""


def require_current_node(node_version: str) -> None:
    """Raise `NodeOutdatedError` unless the node's minor version is at least the client's."""
    if _parse_minor_version(node_version) >= _parse_minor_version(__version__):
        return
    raise NodeOutdatedError(
        f"The node runs an older version of Comity than this program, which runs {__version__}.",
        hint=(
            "Upgrade and restart the node first (see docs/upgrade.md). If this request was meant to change"
            " something, check whether the node already made the change."
        ),
    )


def _parse_minor_version(version: str) -> tuple[int, int]:
    """Return the major and minor numbers. A missing or invalid version counts as the oldest."""
    match = re.match(r"(\d{1,9})\.(\d{1,9})", version)
    if match is None:
        return 0, 0
    return int(match[1]), int(match[2])
