"""Checks a step's permit before the step receives the keys or files of its inputs.

The checks run both on the step's own node and on the node of the input's writer.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, Literal

from comity.attestation.evaluation.claims import list_permitted_groups
from comity.attestation.state_machines.supporting_records import get_authority_chain
from comity.attestation.state_machines.vote_request_records import select_records_within_size
from comity.node.access_checks.authorization import AccessDeniedError, AccessGrant, authorize_access
from comity.node.access_checks.copy_status import describe_unmet_condition
from comity.node.access_checks.request import AccessKind, AccessRequest, CoalitionPermit, Remedy
from comity.node.client.problems import RequestRefusedError
from comity.node.client.share_schemas import NOT_SHARED
from comity.node.core.batches import FRAME_RECORDS_BYTES_MAX
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.sealing import iter_permitted_inputs
from comity.node.intents.execution.reported_refusals import remember_blocked_recipient
from comity.protocol.bodies.execution import Intent, Permit, VoteRequest
from comity.protocol.limits import KEYS_MAX
from comity.protocol.serialization.verified import VerifiedRecord

_REQUEST_OVERHEAD_BYTES: Final = 64 * KEYS_MAX
"""Space reserved in a frame for the version IDs and the signatures."""
_LAPSED_PERMIT_CAUSES: Final = ("permit_expired", "voted_twice")
"""The causes after which the same request may receive a new permit."""


def _get_refusal_code(use: AccessKind) -> str:
    return "fetch_refused" if use == "fetch" else "key_refused"


def authorize_reader[U: AccessKind](request: AccessRequest[U]) -> AccessGrant[U]:
    """Check that a step may have the decryption keys or files that it requests, and return proof of the check.

    If access is denied, the first failed condition determines the error code:

    - If the permit has expired or lost its quorum, the code is `permit_expired`.
    - If the permit has another problem, or the asset isn't shared, the code is that of the failed condition.
    - If this node's operator must fix the problem, this organization's own steps also get the code of the failed
      condition.
    - In all other cases, the code is `key_refused` or `fetch_refused`.

    A partner is never told about this node's internal problems, or about reasons from a coalition that the partner
    isn't in.
    """
    try:
        return authorize_access(request)
    except AccessDeniedError as refusal:
        first = refusal.unmet[0]
        if first.remedy is Remedy.NEW_DECISION:
            codes = {
                **dict.fromkeys(_LAPSED_PERMIT_CAUSES, "permit_expired"),
                "key_refused": _get_refusal_code(request.use),
            }
            raise RequestRefusedError(codes.get(refusal.code, refusal.code), refusal.message) from None
        if refusal.code == NOT_SHARED:
            raise
        if not request.receiver and first.remedy is Remedy.OPERATOR:
            raise
        reason = describe_unmet_condition(first)
        if request.receiver and first.core is not request.core:
            reason = "the writer's node is withholding it. Contact the writer for the reason"
        if request.receiver:
            for core, version in request.versions:
                remember_blocked_recipient(core, version, request.receiver)
        asset = first.asset or request.versions[0][1].body.asset
        failure_text = "cannot be fetched" if request.use == "fetch" else "cannot be decrypted"
        raise RequestRefusedError(
            _get_refusal_code(request.use), f"{asset} {failure_text}: {reason}"
        ) from None


def authorize_or_request_new_vote(
    request: AccessRequest[Literal["own_key"]],
) -> AccessGrant[Literal["own_key"]]:
    """Check that the permits of this organization's own step are still usable, and return an access grant.

    If a permit has expired or lost its quorum, request a new vote from the members and refuse with `permit_expired`.
    """
    try:
        return authorize_access(request)
    except AccessDeniedError as refusal:
        lapsed = [unmet for unmet in refusal.unmet if unmet.cause.code in _LAPSED_PERMIT_CAUSES]
        if not lapsed:
            raise
        for coalition, intent, _ in request.permits:
            if any(unmet.core is coalition for unmet in lapsed):
                coalition.retry_vote_request(intent.id)
        raise RequestRefusedError("permit_expired", lapsed[0].cause.message) from None


def collect_decision_records(core: CoalitionCore, permit: VerifiedRecord[Permit]) -> tuple[bytes, ...]:
    """Return a permit and its supporting records, encoded for sending to the member that wrote an input.

    That member may not have taken part in the vote, so it may lack these records.
    """
    body = permit.body
    record_set = core.record_set
    dependency_ids: list[bytes] = []
    for vote_request in record_set.get_all([body.ask], VoteRequest):
        dependency_ids.extend(vote_request.body.relied)
    ids = (permit.id, body.intent, body.ask, *body.votes, *dependency_ids)
    decision = [record for record in map(record_set.get, ids) if record]
    signers = (record.authority for record in decision if record.authority)
    chains = (record for signer in signers for record in get_authority_chain(record_set, signer))
    by_id = {record.id: record.record for record in (*chains, *decision)}
    records = select_records_within_size(FRAME_RECORDS_BYTES_MAX - _REQUEST_OVERHEAD_BYTES, by_id.values())
    return tuple(record.to_bytes() for record in records)


def require_partner_permit(core: CoalitionCore, permit_id: bytes, use: AccessKind) -> CoalitionPermit:
    """Return the permit that a partner's request refers to.

    Raises:
        `RequestRefusedError`: if this node doesn't have both the permit and its intent.
    """
    permit = core.record_set.get(permit_id, Permit)
    intent = core.record_set.get(permit.body.intent, Intent) if permit is not None else None
    if permit is None or intent is None:
        raise RequestRefusedError(_get_refusal_code(use), "The request has no valid permit.")
    return CoalitionPermit(core, intent, permit)


def require_own_permitted_inputs(
    step_permit: CoalitionPermit, version_ids: Iterable[bytes], use: AccessKind
) -> Sequence[VersionRecord]:
    """Return this organization's versions with the given IDs, in the same order.

    Raises:
        `RequestRefusedError`: unless every version is an input of one of the permitted outputs.
    """
    core, intent, permit = step_permit
    ids = list(dict.fromkeys(version_ids))
    classes = list_permitted_groups(intent.body, permit.body.claims)
    inputs = {version.id: version for _, version in iter_permitted_inputs(core, intent, classes, among=ids)}
    requested = (inputs[version_id] for version_id in ids if version_id in inputs)
    versions = [version for version in requested if version.member == core.identity.member]
    if len(versions) < len(ids):
        raise RequestRefusedError(
            _get_refusal_code(use),
            "The permit does not list the requested version from this writer as an input.",
        )
    return versions
