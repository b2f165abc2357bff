"""Requests and renews the challenges from other members that prove that a step's attestation evidence is fresh."""

from __future__ import annotations

from functools import partial
from typing import Final

import trio

from comity.attestation.evaluation.evidence import count_required_challengers
from comity.node.core.challenges import RENEW_S, store_received_challenge
from comity.node.core.service import CoalitionService
from comity.node.derived_state.evidence import has_freshness_rule, uses_challenges
from comity.protocol.bodies.execution import Challenge
from comity.protocol.exchange.frames import ChallengeRequestFrame, encode_frame
from comity.protocol.serialization.verified import VerifiedRecord

REQUIRED_CHALLENGE_TIMEOUT_S: Final = 3.0
"""The maximum wait for challenges that a decision may depend on."""
OPTIONAL_CHALLENGE_TIMEOUT_S: Final = 0.5
"""The maximum wait for challenges that no rule uses."""


async def request_challenges(
    service: CoalitionService, frame: ChallengeRequestFrame, timeout_s: float = REQUIRED_CHALLENGE_TIMEOUT_S
) -> list[VerifiedRecord[Challenge]]:
    """Ask the other members for challenges, which a step uses to prove that its attestation evidence is fresh.

    The function waits until f+1 members have responded or the timeout expires. Here, f is the number of faulty members
    that the coalition tolerates.

    When the challenges are for a TPM, the function waits for all connected members instead of f+1. A TPM challenge
    contains a secret that the TPM must decrypt, and a dishonest member could send a secret that can't be decrypted.
    """
    core = service.core
    challenges = list[VerifiedRecord[Challenge]]()
    epoch = await service.call(lambda: core.record_set.epoch)
    with trio.move_on_after(timeout_s):
        async with trio.open_nursery() as nursery:

            async def request_member_challenge(member: str) -> None:
                response = await service.request_from_member(member, encode_frame(frame))
                if (
                    accepted_challenge := await service.call(store_received_challenge, core, member, response)
                ) is not None:
                    challenges.append(accepted_challenge)
                if len(challenges) >= count_required_challengers(epoch) and not frame.certificate:
                    nursery.cancel_scope.cancel()

            for member in sorted(
                service.get_connected_members() & epoch.members.keys() - {core.identity.member}
            ):
                nursery.start_soon(
                    service.run_and_log_errors, member, partial(request_member_challenge, member)
                )
    return sorted(challenges, key=lambda challenge: challenge.id)


async def ensure_recent_challenges(service: CoalitionService) -> list[bytes]:
    """Return the IDs of the current attestation challenges, which steps use to prove that their evidence is fresh.

    All steps use the same challenges. If they are too old, or there are too few, new ones are requested from the other
    members first.
    """
    core = service.core
    recent = service.core.challenges

    def compute_renewal_timeout_s() -> float:
        if not uses_challenges(core):
            return 0.0
        is_old = not 0 <= core.clock.now() - recent.requested_at < RENEW_S
        if not is_old and len(recent.ids) >= count_required_challengers(core.record_set.epoch):
            return 0.0
        if has_freshness_rule(core):
            return REQUIRED_CHALLENGE_TIMEOUT_S
        return OPTIONAL_CHALLENGE_TIMEOUT_S if is_old else 0.0

    if service.get_connected_members() and (timeout_s := await service.call(compute_renewal_timeout_s)):
        challenges = await request_challenges(service, ChallengeRequestFrame(), timeout_s)
        recent.ids, recent.requested_at = tuple(record.id for record in challenges), core.clock.now()
    return list(recent.ids)
