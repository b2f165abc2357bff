"""Handles requests to sign a voucher, which endorses data for transfer to another coalition.

The request comes from the carrier, the member that transfers the data. This node declines if it doesn't allow the
versions to be transferred.

Spec: docs/spec/recognition.md section 2.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from comity.attestation.state_machines.voucher_signing import find_reason_to_decline, sign_voucher_statement
from comity.node.access_checks.authorization import AccessDeniedError, AccessGrant, authorize_access
from comity.node.access_checks.request import AccessRequest
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.vouchers import VoucherCandidate, VoucherStatement
from comity.protocol.exchange.frames import DeclineFrame, RecordsFrame, VoucherRequestFrame


def build_voucher_access_request(
    core: CoalitionCore, crossings: Iterable[VoucherCandidate]
) -> AccessRequest[Literal["voucher"]]:
    versions = core.record_set.get_all(
        (version_id for crossing in crossings for version_id in crossing.versions), MaterializationRecord
    )
    return AccessRequest("voucher", core, [(core, version) for version in versions])


def handle_voucher_request(core: CoalitionCore, request: VoucherRequestFrame) -> RecordsFrame | DeclineFrame:
    """Sign a voucher that a carrier proposes, or respond with the reason for declining.

    The proposed voucher must belong to the current epoch, expire within `VOUCHER_S` seconds, and list exactly the
    versions that the request asks to transfer. Each version must have its owners' consent, and must be valid in all of
    this node's coalitions. If the reason for declining comes from another coalition, the carrier isn't told what it is.
    """
    decline = find_reason_to_decline(core.record_set, request.statement, request.crossings, core.clock.now())
    if decline is not None:
        return decline
    try:
        return _sign_voucher(
            authorize_access(build_voucher_access_request(core, request.crossings)), request.statement
        )
    except AccessDeniedError as refusal:
        if refusal.code == "store_set_back":
            return DeclineFrame(refusal.code)
        return DeclineFrame("not_vouched", "this member's node is withholding the data")


def _sign_voucher(
    grant: AccessGrant[Literal["voucher"]], statement: VoucherStatement
) -> RecordsFrame | DeclineFrame:
    """Sign a voucher statement on behalf of this member.

    The signature is also stored, so that the log shows what this organization has vouched for.
    """
    core = grant.request.core
    certificate = core.record_set.get(core.identity.signing_identity.authority)
    if certificate is None:
        return DeclineFrame("starting")
    signature = sign_voucher_statement(
        core.identity.signing_identity, statement, len(grant.request.versions), core.clock.now()
    )
    core.publish([signature], ())
    return RecordsFrame((signature.to_bytes(), certificate.record.to_bytes()))
