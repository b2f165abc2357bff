"""Determines whether the node can sign a record in its own log."""

from __future__ import annotations

from comity.node.core.coalitions import get_certificate_expiry
from comity.node.core.core import CoalitionCore


def explain_signing_blocker(core: CoalitionCore) -> str:
    """Explain why the node can't sign a record of a change to enforcement, such as turning on audit mode.

    Return an empty string if the node can sign.
    """
    if core.is_disk_reverted:
        return f"its disk was reverted to an earlier state, so it needs a new key (run `{core.key_renewal_command}`)"
    is_certified = core.log.origin and core.clock.now() < (get_certificate_expiry(core) or 0)
    return "" if is_certified else f"its key has no valid certificate in coalition {core.name}"
