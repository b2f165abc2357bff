"""Signs a voucher that a carrier asks this member for, or declines it if the node holds the versions back.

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
    """The member's word, or why it gives none. The carrier learns no reason from another coalition.

    The statement must be of this epoch, end within `VOUCHER_S`, and name exactly these crossings. Their owners must
    agree, and the versions must be valid in all coalitions of this node.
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
    """Sign this member's word. It is stored too, so the log shows what this organization has vouched for."""
    core = grant.request.core
    certificate = core.record_set.get(core.identity.signing_identity.authority)
    if certificate is None:
        return DeclineFrame("starting")
    signature = sign_voucher_statement(
        core.identity.signing_identity, statement, len(grant.request.versions), core.clock.now()
    )
    core.publish([signature], ())
    return RecordsFrame((signature.to_bytes(), certificate.record.to_bytes()))
