"""Finds when the organization's credentials expire, for the metric and the page's notice. Functions of the core."""

from __future__ import annotations

from typing import Final

from comity.node.clock import DAY_S
from comity.node.core.core import CoalitionCore
from comity.node.facts.revocations import credential_state, replaced_since
from comity.protocol.bodies.governance import Credential

SUBJECT_KINDS: Final[tuple[str, ...]] = ("agent", "automation", "person")
NOTICE_S: Final = 14 * DAY_S
"""The longest notice before a credential ends, as in the alert `ComityCredentialEnds`."""
NOTICE_PART: Final = 4
"""For a short-lived credential the notice is this part of its life. Otherwise the alert would begin on its first
day."""
MADE_TO_END_S: Final = 7 * DAY_S
"""A shorter credential is for one piece of work, or a program renews it. Nobody gets a notice."""


def credential_ends(core: CoalitionCore, now: int) -> dict[str, int]:
    """When the first credential ends that somebody has to renew, by the kind of its subject; 0 if there is none.

    Only credentials count that are in force, with all credentials above them, and that no other credential
    continues.
    """
    replaced = replaced_since(core, now)
    ends: dict[str, int] = dict.fromkeys(SUBJECT_KINDS, 0)
    for record in core.holdings.every(Credential):
        body = record.body
        if record.member != core.identity.member or record.id in replaced or not _needs_notice(body, now):
            continue
        if credential_state(core, record, replaced, now)["state"] != "in force":
            continue
        ends[body.subject_kind] = min(ends[body.subject_kind] or body.not_after, body.not_after)
    return ends


def _needs_notice(body: Credential, now: int) -> bool:
    """True if a credential lives eight weeks or more; or at least a week, and is in the last quarter of its life."""
    life = body.not_after - body.not_before
    return life >= MADE_TO_END_S and (
        life >= NOTICE_PART * NOTICE_S or body.not_after - now <= life // NOTICE_PART
    )
