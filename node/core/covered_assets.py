"""Describes which assets a coalition may govern while it is unavailable, and builds `governance_missing` errors.

`comity.node.coalition.asset_coverage` saves this information in a file.

Spec: docs/spec/crossing.md section 1.
"""

from __future__ import annotations

from typing import Final

import msgspec

from comity.node.client.problems import RequestRefusedError
from comity.protocol.serialization.identifiers import matches_pattern

EVERY_ASSET: Final = "*/**"
GOVERNANCE_MISSING: Final = "governance_missing"
"""The error code for a request that needs an unavailable coalition. Runs wait when they get this code."""


class CoalitionCoverage(msgspec.Struct, frozen=True):
    """A summary of which assets a coalition may govern, for use by the node's other coalitions.

    Attributes:
        coalition: the coalition's ID in hex, or an empty string if it is unknown.
        patterns: the asset patterns in the coalition's policies.
        domains: the domains in which its members write assets, or wrote them earlier.
        assets: this organization's assets that have a version in the coalition but match no pattern, or `None` if they
            are unknown.
        problem: why the coalition is unavailable, or an empty string if the node has opened it.
        has_partners: whether the coalition has more than one member, or `None` if that is unknown.
    """

    name: str
    coalition: str = ""
    patterns: frozenset[str] = frozenset()
    domains: frozenset[str] = frozenset()
    assets: frozenset[str] | None = None
    problem: str = ""
    has_partners: bool | None = None

    def may_govern(self, asset: str) -> bool:
        """Check whether the coalition may govern a step that reads or writes `asset`. Returns `True` if in doubt."""
        if self.assets is None or asset in self.assets:
            return True
        return any(matches_pattern(pattern, asset) for pattern in self.patterns)

    def build_unavailable_error(self, subject: str = "") -> RequestRefusedError:
        """Build the error for a request that needs this coalition while it is unavailable.

        `subject` is the asset that the coalition governs or may govern.
        """
        decides = "may govern" if self.assets is None else "governs"
        role = f", which {decides} {subject}," if subject else ""
        message = f"The coalition {self.name}{role} is unavailable: {self.problem}"
        return RequestRefusedError(
            GOVERNANCE_MISSING, message, 503, "Run `comity node doctor` to find out how to repair it."
        )
