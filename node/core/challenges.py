"""Gives challenges to other members, and gets theirs for the evidence of this node's steps.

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
"""The age at which challenges and evidence are replaced. A waiting step asks every 20 s, and so stays fresh."""


def issue_challenge(core: CoalitionCore, request: ChallengeRequestFrame) -> RecordsFrame:
    """A new challenge. It is not stored: it comes back with the ask that relies on it.

    Raises:
        DecodeError: no secret can be wrapped for these keys.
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
    """Store the challenge in a member's answer. Returns None if there is none that could make evidence fresh."""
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
