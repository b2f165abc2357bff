"""Issues attestation challenges to other members, and stores the challenges that this node receives.

A challenge is a member's random nonce. A step includes it in its attestation evidence to prove that the evidence wasn't
prepared in advance.

Spec: docs/spec/evidence.md section 4.
"""

from __future__ import annotations

import os
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import Challenge
from comity.protocol.decision_inputs.evidence import compute_tpm_digest
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import ChallengeRequestFrame, RecordsFrame, decode_response
from comity.protocol.limits import CHALLENGE_AGE_S_MAX
from comity.protocol.serialization.envelope import decode_record
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord

RENEW_S: Final = CHALLENGE_AGE_S_MAX // 4
"""The age at which challenges and evidence are replaced. A waiting step polls every 20 s, so its evidence stays fresh.
"""


def issue_challenge(core: CoalitionCore, request: ChallengeRequestFrame) -> RecordsFrame:
    """Create and sign an attestation challenge for a peer.

    The challenge is not stored, because the peer sends it back with the vote request that relies on it.

    Raises:
        `DecodeError`: if a secret can't be wrapped for the TPM keys in the request.
    """
    secret = os.urandom(32)
    body = Challenge(salt=NO_SALT, nonce=secret)
    if request.certificate:
        from comity.node.core.tpm_wrapping import wrap_secret_for_tpm

        tpm_id = compute_tpm_digest(request.certificate, request.key)
        blob = wrap_secret_for_tpm(request.certificate, request.key, secret)
        body = Challenge(salt=NO_SALT, nonce=sha256(secret), tpm=tpm_id, wrapped=blob)
    return RecordsFrame(
        records=(
            core.identity.signing_identity.create_record("challenge", body, core.clock.now()).to_bytes(),
        )
    )


def store_received_challenge(
    core: CoalitionCore, member: str, response: bytes
) -> VerifiedRecord[Challenge] | None:
    """Store and return the attestation challenge in a member's response.

    Returns `None` if the response contains no challenge that could prove that evidence is fresh.
    """
    try:
        frame = decode_response(response)
        record = (
            decode_record(frame.records[0]) if isinstance(frame, RecordsFrame) and frame.records else None
        )
    except DecodeError:
        return None
    if record is None or (record.header.kind, record.header.member) != ("challenge", member):
        return None
    if abs(core.clock.now() - record.header.at) > RENEW_S:
        return None
    core.admit_records([record], notify=False)
    return core.record_set.get(record.id, Challenge)
