"""Gives challenges to other members, and gets theirs for the evidence of this node's steps.

Spec: docs/spec/evidence.md section 4.
"""

from __future__ import annotations

import os
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.execution import Challenge
from comity.protocol.decision_inputs.evidence import tpm_digest
from comity.protocol.errors import DecodeError
from comity.protocol.exchange.frames import ChallengeRequestFrame, RecordsFrame, decode_answer
from comity.protocol.limits import CHALLENGE_AGE_S_MAX
from comity.protocol.serialization.envelope import decode_record
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import VerifiedRecord

RENEW_S: Final = CHALLENGE_AGE_S_MAX // 4
"""The age at which challenges and evidence are replaced. A waiting step asks every 20 s, and so stays fresh."""


def challenge_for(core: CoalitionCore, request: ChallengeRequestFrame) -> RecordsFrame:
    """A new challenge. It is not stored: it comes back with the ask that relies on it.

    Raises:
        DecodeError: no secret can be wrapped for these keys.
    """
    secret = os.urandom(32)
    body = Challenge(salt=NO_SALT, nonce=secret)
    if request.certificate:
        from comity.node.core.tpm_wrapping import wrapped

        named = tpm_digest(request.certificate, request.key)
        blob = wrapped(request.certificate, request.key, secret)
        body = Challenge(salt=NO_SALT, nonce=sha256(secret), tpm=named, wrapped=blob)
    return RecordsFrame(records=(core.identity.author.write("challenge", body, core.clock.now()).encoded(),))


def taken_challenge(core: CoalitionCore, member: str, answer: bytes) -> VerifiedRecord[Challenge] | None:
    """Store the challenge in a member's answer. Returns None if there is none that could make evidence fresh."""
    try:
        frame = decode_answer(answer)
        record = (
            decode_record(frame.records[0]) if isinstance(frame, RecordsFrame) and frame.records else None
        )
    except DecodeError:
        return None
    if record is None or (record.header.kind, record.header.member) != ("challenge", member):
        return None
    if abs(core.clock.now() - record.header.at) > RENEW_S:
        return None
    core.admit([record], tell=False)
    return core.holdings.get(record.id, Challenge)
