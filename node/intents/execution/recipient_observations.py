"""Signs each change to a share's recipients in the node's own log, and keeps the log and the shares in agreement.

A change is signed first and saved second, so a failure between the two leaves them different. The side that denies
access then wins: a signed removal is applied at startup, and a signed addition that wasn't saved is recorded as absent.

Spec: docs/spec/sharing.md.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Sequence
from dataclasses import replace

import structlog

from comity.attestation.authority.authoring import NO_SALT
from comity.node.client.problems import RequestRefusedError
from comity.node.client.share_schemas import Share
from comity.node.core.core import CoalitionCore
from comity.node.core.signing_status import explain_signing_blocker
from comity.node.derived_state.share_grants import find_latest_changes
from comity.node.store.state_rows import RecipientChangeRow
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.recipient_changes import (
    RECIPIENT_CLAIM,
    RECIPIENT_SUBJECT,
    ChangeKind,
    RecipientChange,
)
from comity.protocol.errors import ComityError
from comity.protocol.limits import SALT_BYTES
from comity.protocol.serialization.encoding import encode

log = structlog.get_logger("comity.node")


def sign_recipient_changes(
    core: CoalitionCore, kind: ChangeKind, pairs: Iterable[tuple[str, str]], *, is_for_all: bool = False
) -> None:
    """Durably sign the same change for each pair of an asset and a member: for all of them, or for none.

    Raises:
        `RequestRefusedError`: `share_not_signed` if recipients can't be added. Other failures are only logged, because
            they must not keep a member's access alive.
    """
    changes = [
        RecipientChange(secrets.token_bytes(SALT_BYTES), asset, member, kind, is_for_all)
        for asset, member in sorted(pairs)
    ]
    problem = _try_to_sign(core, changes) if changes else ""
    if problem and kind == "added":
        text = f"No recipient was added, because the node can't sign the change: {problem}."
        raise RequestRefusedError("share_not_signed", text, hint="Run `comity node doctor`.")
    for change in changes:
        if not problem:
            log.info("share_recipient_changed", asset=change.asset, to=change.to, change=kind, name=core.name)
        elif kind == "removed":
            log.warning(
                "share_removal_unsigned", asset=change.asset, to=change.to, name=core.name, detail=problem
            )


def _try_to_sign(core: CoalitionCore, changes: Sequence[RecipientChange]) -> str:
    """Sign and store the changes, and return an empty string, or return the reason why that is impossible."""
    store = core.store
    now = core.clock.now()
    try:
        if blocker := explain_signing_blocker(core):
            return blocker
        with store.open_batch(durable=True):
            for change in changes:
                body = Observation(NO_SALT, RECIPIENT_CLAIM, shown=change.compute_digest())
                record = core.identity.signing_identity.create_record(
                    "observation", body, now, subject=(RECIPIENT_SUBJECT,), outcome="observed"
                )
                store.save(
                    RecipientChangeRow(change.asset, store.count_leaves(), now, record.id, encode(change))
                )
                store.put([record], own=True)
    except ComityError as exc:
        return str(exc).rstrip(".")
    return ""


def sign_unrecorded_changes(core: CoalitionCore) -> None:
    """Sign every difference between the actual recipients and those that the log shows, if the node can sign."""
    logged = {pair for pair, change in find_latest_changes(core).items() if change.gives_access}
    actual = {(share.asset, member) for share in core.shares.values() for member in share.to}
    sign_recipient_changes(core, "found_present", actual - logged)
    sign_recipient_changes(core, "found_absent", logged - actual)


def apply_signed_removals(core: CoalitionCore, shares: Iterable[Share]) -> list[Share]:
    """Return the saved shares without the recipients that the log shows as removed."""
    latest = find_latest_changes(core)
    result: list[Share] = []
    for share in shares:
        changes = filter(None, (latest.get((share.asset, member)) for member in share.to))
        removals = {change.to: change for change in changes if not change.gives_access}
        is_restricted = share.is_restricted or any(not change.is_for_all for change in removals.values())
        remaining = [member for member in share.to if member not in removals]
        result.append(replace(share, to=remaining, is_restricted=is_restricted))
    return result
