"""Says whether a record is revoked, suspended, expired or replaced, and which members acknowledged a revocation.

Functions of the core.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Literal

from comity.attestation.evaluation.adverse import takes_back
from comity.attestation.evaluation.reporting_rights import credentials_above
from comity.attestation.state_machines.acknowledger import acknowledging_members
from comity.attestation.state_machines.supporting_records import chain_of
from comity.node.client.json_values import plain
from comity.node.core.core import CoalitionCore
from comity.node.core.restored_credentials import RevocationStatus
from comity.protocol.bodies.governance import Credential, Suspension
from comity.protocol.decision_inputs.vouchers import Voucher
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, is_a

if TYPE_CHECKING:
    from comity.node.client.governance_responses import (
        CredentialState,
        RevocationEntry,
        RevokedRecord,
        Validity,
    )


def state_of(core: CoalitionCore, target: AnyRecord) -> RevocationStatus:
    """`revoked`, `suspended`, or empty if nobody who is allowed to has taken the record back.

    After a restore, a credential also has the state of its counterparts in the other coalitions.
    """
    links, now = credentials_above([target], core.holdings.get), core.clock.now()
    adverse = core.holdings.adverse_about({target.id})
    kinds = {record.header.kind for record in adverse if takes_back(record, target, links, now)}
    if not kinds and is_a(target, Credential):
        return core.restored.state_of(target)
    return "revoked" if "revocation" in kinds else "suspended" if kinds else ""


def row_of(core: CoalitionCore, record: AnyRecord) -> RevocationEntry:
    """A revocation or suspension, and whether it is effective.

    `acknowledged` and `missing` are members; `quorum` is how many have to acknowledge it.
    """
    reach = acknowledging_members(core.holdings, record.id, core.clock.now())
    targets = [(subject, core.holdings.get(subject)) for subject in record.header.subject]
    # A member that never held a voucher does not acknowledge its revocation.
    ended = [is_a(held, Voucher) and held.body.not_after <= core.clock.now() for _, held in targets]
    return {
        "record": record.id.hex(),
        "kind": record.header.kind,
        "member": record.member,
        "at": record.header.at,
        "reason": plain(record.body).get("reason", ""),
        "until": record.body.until if isinstance(record.body, Suspension) else None,
        "takes_back": [_target(core, record, subject, target) for subject, target in targets],
        "acknowledged": list(reach.acknowledged),
        "missing": list(reach.missing),
        "quorum": reach.quorum,
        "effective": reach.effective or ended == [True],
    }


def _target(
    core: CoalitionCore, record: AnyRecord, subject: bytes, target: AnyRecord | None
) -> RevokedRecord:
    if target is None:
        return {"record": subject.hex(), "kind": "", "subject": "", "counts": False}
    links = credentials_above([target], core.holdings.get)
    return {
        "record": subject.hex(),
        "kind": target.header.kind,
        "subject": str(
            getattr(target.body, "subject", getattr(target.body, "node", getattr(target.body, "table", "")))
        ),
        "counts": takes_back(record, target, links, core.clock.now()),
    }


def credential_state(
    core: CoalitionCore, record: VerifiedRecord[Credential], replaced: Mapping[bytes, int], now: int
) -> CredentialState:
    """The state of a credential. `replaced` comes from `replaced_since`, and counts only if nothing has ended it."""
    since = replaced.get(record.id, 0)
    since = since if since <= now else 0
    state = _why_ended(core, record, now)
    if not state:
        state = "not yet" if now < record.body.not_before else "replaced" if since else "in force"
    return {"state": state, "replaced_at": since}


def replaced_since(core: CoalitionCore, now: int) -> dict[bytes, int]:
    """Since when credentials are replaced, by their ids. The time may be after `now`.

    A credential is replaced if another one of the same subject continues it, directly or through others. If the newest
    of them does not count any more, it replaces nothing.
    """
    since: dict[bytes, int] = {}
    for record in core.holdings.every(Credential):
        if not record.body.previous or _why_ended(core, record, now):
            continue
        later = record
        while (
            before := core.holdings.get(later.body.previous, Credential)
        ) is not None and before.id not in since:
            if (before.member, before.body.subject) != (later.member, later.body.subject):
                break
            since[before.id] = max(later.header.at, later.body.not_before)
            later = before
    return since


def _why_ended(core: CoalitionCore, record: VerifiedRecord[Credential], now: int) -> Validity | Literal[""]:
    """`revoked`, `suspended`, `expired` or `void`; empty if the credential counts, or will count."""
    links = chain_of(record.id, core.holdings)
    for link in links:
        if taken := state_of(core, link):
            return taken
    if now >= record.body.not_after:
        return "expired"
    root = links[-1]
    is_rooted = root.header.key in core.holdings.epoch.organization_keys(root.member)
    return "" if is_rooted or root.authority is not None else "void"
