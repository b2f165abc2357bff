"""Whether a credential is in force, and since when another one replaces it. Functions of the core."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from comity.attestation.machines.gathering import chain_of
from comity.node.core.core import Core
from comity.node.facts.revocations import state_of
from comity.protocol.governance import Credential
from comity.protocol.verified import VerifiedRecord

if TYPE_CHECKING:
    from comity.node.client.governance_answers import CredentialState


def credential_state(
    core: Core, record: VerifiedRecord[Credential], replaced: Mapping[bytes, int], now: int
) -> CredentialState:
    """The state of a credential.

    Args:
        replaced: as `replaced_since` returns it.
    """
    since = replaced.get(record.id, 0)
    since = since if since <= now else 0
    state = _why_ended(core, record, now)
    if not state:
        state = "not yet" if now < record.body.not_before else "replaced" if since else "in force"
    return {"state": state, "replaced_at": since}


def replaced_since(core: Core, now: int) -> dict[bytes, int]:
    """Since when credentials are replaced, by their ids. The time may be after `now`.

    A credential is replaced if another one of the same subject continues it, directly or through others. If the newest
    of them does not count any more, it replaces nothing.
    """
    found: dict[bytes, int] = {}
    for record in core.holdings.every(Credential):
        if not record.body.previous or _why_ended(core, record, now):
            continue
        later = record
        while (
            before := core.holdings.get(later.body.previous, Credential)
        ) is not None and before.id not in found:
            if (before.member, before.body.subject) != (later.member, later.body.subject):
                break
            found[before.id] = max(later.header.at, later.body.not_before)
            later = before
    return found


def _why_ended(core: Core, record: VerifiedRecord[Credential], now: int) -> str:
    """`revoked`, `suspended`, `expired` or `void`; empty if the credential counts, or will count."""
    links = chain_of(record.id, core.holdings)
    if taken := next((state for link in links if (state := state_of(core, link))), ""):
        return taken
    if now >= record.body.not_after:
        return "expired"
    root = links[-1]
    is_rooted = root.header.key in core.holdings.epoch.organization_keys(root.member)
    return "" if is_rooted or root.authority is not None else "void"
