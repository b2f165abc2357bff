"""Says which assets a coalition may decide on while the node cannot open it, and words `governance_missing`.

`comity.node.coalition.asset_coverage` keeps it in a file. Spec: docs/spec/crossing.md section 1.
"""

from __future__ import annotations

from typing import Final

import msgspec

from comity.node.client.problems import RequestRefusedError
from comity.protocol.serialization.identifiers import matches_pattern

EVERY_ASSET: Final = "*/**"
GOVERNANCE_MISSING: Final = "governance_missing"
"""The code of a request that needs a coalition which is out. Runs wait on it."""


class CoalitionCoverage(msgspec.Struct, frozen=True):
    """One coalition of a home, as far as the other ones have to know it.

    Attributes:
        coalition: its id in hex; empty if it is not known.
        patterns: the patterns of its policies.
        domains: the domains in which its members write, or wrote.
        assets: own assets that have a version in it, and that no pattern matches. None if they are not known.
        problem: why the coalition is out; empty if the node has opened it.
    """

    name: str
    coalition: str = ""
    patterns: frozenset[str] = frozenset()
    domains: frozenset[str] = frozenset()
    assets: frozenset[str] | None = None
    problem: str = ""

    def may_govern(self, asset: str) -> bool:
        """Whether the coalition may decide on a step that makes or reads an asset. If in doubt, it may."""
        if self.assets is None or asset in self.assets:
            return True
        return any(matches_pattern(pattern, asset) for pattern in self.patterns)

    def build_unavailable_error(self, subject: str = "") -> RequestRefusedError:
        """The answer to a request that needs the coalition. `subject` is the asset that it has a say on."""
        decides = "may govern" if self.assets is None else "governs"
        role = f", which {decides} {subject}," if subject else ""
        message = f"The coalition {self.name}{role} is unavailable: {self.problem}"
        return RequestRefusedError(
            GOVERNANCE_MISSING, message, 503, "Run `comity node doctor` to find out how to repair it."
        )
