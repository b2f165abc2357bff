"""Determines whether a record is revoked, suspended, expired, or replaced, and who acknowledged a revocation."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Literal

from comity.attestation.evaluation.adverse import is_effective_revocation
from comity.attestation.evaluation.reporting_rights import collect_author_credentials
from comity.attestation.state_machines.acknowledger import get_acknowledgment_status
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.client.json_values import to_json_value
from comity.node.core.core import CoalitionCore
from comity.node.core.restored_credentials import RevocationStatus
from comity.protocol.bodies.governance import Credential, Suspension
from comity.protocol.decision_inputs.vouchers import Voucher
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

if TYPE_CHECKING:
    from comity.node.client.governance_responses import (
        CredentialState,
        RevocationEntry,
        RevokedRecord,
        Validity,
    )


def get_revocation_status(core: CoalitionCore, target: AnyRecord) -> RevocationStatus:
    """Return `revoked` or `suspended` if an authorized party has revoked or suspended a record, and `""` otherwise.

    A restore from backup can lose revocations. After a restore, a credential therefore also counts as revoked or
    suspended if the equivalent credential in another coalition is.
    """
    credential_chain = collect_author_credentials([target], core.record_set.get)
    now = core.clock.now()
    adverse = core.record_set.list_adverse_records({target.id})
    kinds = {
        record.header.kind
        for record in adverse
        if is_effective_revocation(record, target, credential_chain, now)
    }
    if not kinds and has_body_type(target, Credential):
        return core.restore_state.get_inferred_status(target)
    return "revoked" if "revocation" in kinds else "suspended" if kinds else ""


def build_revocation_entry(core: CoalitionCore, record: AnyRecord) -> RevocationEntry:
    """Build the API entry for a revocation or suspension, including whether it has taken effect.

    `acknowledged` and `missing` list the members that have and have not acknowledged it. `quorum` is the number of
    acknowledgments required.
    """
    acknowledgments = get_acknowledgment_status(core.record_set, record.id, core.clock.now())
    targets = [(subject, core.record_set.get(subject)) for subject in record.header.subject]
    # A member that never received a voucher does not acknowledge the voucher's revocation.
    expired = [
        has_body_type(target_record, Voucher) and target_record.body.not_after <= core.clock.now()
        for _, target_record in targets
    ]
    return {
        "record": record.id.hex(),
        "kind": record.header.kind,
        "member": record.member,
        "at": record.header.at,
        "reason": to_json_value(record.body).get("reason", ""),
        "until": record.body.until if isinstance(record.body, Suspension) else None,
        "takes_back": [_build_revoked_record(core, record, subject, target) for subject, target in targets],
        "acknowledged": list(acknowledgments.acknowledged),
        "missing": list(acknowledgments.missing),
        "quorum": acknowledgments.quorum,
        "effective": acknowledgments.effective or expired == [True],
    }


def _build_revoked_record(
    core: CoalitionCore, record: AnyRecord, subject: bytes, target: AnyRecord | None
) -> RevokedRecord:
    if target is None:
        return {"record": subject.hex(), "kind": "", "subject": "", "counts": False}
    credential_chain = collect_author_credentials([target], core.record_set.get)
    return {
        "record": subject.hex(),
        "kind": target.header.kind,
        "subject": str(
            getattr(target.body, "subject", getattr(target.body, "node", getattr(target.body, "table", "")))
        ),
        "counts": is_effective_revocation(record, target, credential_chain, core.clock.now()),
    }


def compute_credential_state(
    core: CoalitionCore, record: VerifiedRecord[Credential], replaced: Mapping[bytes, int], now: int
) -> CredentialState:
    """Return a credential's status at the time `now`, and the time at which it was replaced, if any.

    The status is `replaced` only if the credential is otherwise valid, that is, not revoked, suspended, expired, or
    void.

    Args:
        replaced: The time at which each credential is replaced, by ID, from `compute_replacement_times`.
    """
    since = replaced.get(record.id, 0)
    since = since if since <= now else 0
    state = _find_invalidity_reason(core, record, now)
    if not state:
        state = "not yet" if now < record.body.not_before else "replaced" if since else "in force"
    return {"state": state, "replaced_at": since}


def compute_replacement_times(core: CoalitionCore, now: int) -> dict[bytes, int]:
    """Map the ID of each replaced credential to the time its replacement takes effect, which may be in the future.

    Renewing a credential for the same holder creates a chain of credentials. A valid credential replaces all earlier
    credentials in its chain, even if some of those in between are no longer valid. An invalid credential replaces
    nothing by itself.
    """
    since: dict[bytes, int] = {}
    for record in core.record_set.list_by_type(Credential):
        if not record.body.previous or _find_invalidity_reason(core, record, now):
            continue
        later = record
        while (
            before := core.record_set.get(later.body.previous, Credential)
        ) is not None and before.id not in since:
            if (before.member, before.body.subject) != (later.member, later.body.subject):
                break
            since[before.id] = max(later.header.at, later.body.not_before)
            later = before
    return since


def _find_invalidity_reason(
    core: CoalitionCore, record: VerifiedRecord[Credential], now: int
) -> Validity | Literal[""]:
    """Return why a credential is invalid: `revoked`, `suspended`, `expired`, or `void`.

    Return an empty string if the credential is valid now or will become valid.
    """
    credential_chain = get_credential_chain(record.id, core.record_set)
    for link in credential_chain:
        if status := get_revocation_status(core, link):
            return status
    if now >= record.body.not_after:
        return "expired"
    root = credential_chain[-1]
    is_rooted = root.header.key in core.record_set.epoch.get_organization_key_ids(root.member)
    return "" if is_rooted or root.authority is not None else "void"
