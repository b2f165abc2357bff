"""Asks other members for the challenges that make a step's evidence fresh, and renews old ones."""

from __future__ import annotations

from functools import partial
from typing import Final

import trio

from comity.attestation.evaluation.evidence import challengers_needed
from comity.node.core.challenges import RENEW_S, taken_challenge
from comity.node.core.service import CoalitionService
from comity.node.derived_state.evidence import is_challenged, rules_read_freshness
from comity.protocol.bodies.execution import Challenge
from comity.protocol.exchange.frames import ChallengeRequestFrame, encode_frame
from comity.protocol.serialization.verified import VerifiedRecord

NEEDED_S: Final = 3.0
"""The longest wait for challenges on which a decision may depend."""
WANTED_S: Final = 0.5
"""The longest wait for challenges that no rule reads."""


async def challenges_of(
    service: CoalitionService, frame: ChallengeRequestFrame, within_s: float = NEEDED_S
) -> list[VerifiedRecord[Challenge]]:
    """The challenges of f+1 other members, or of fewer if the time is over.

    For a TPM all connected members are waited for, because a liar's secret does not unwrap.
    """
    core, challenges = service.core, list[VerifiedRecord[Challenge]]()
    epoch = await service.call(lambda: core.holdings.epoch)
    with trio.move_on_after(within_s):
        async with trio.open_nursery() as nursery:

            async def ask(member: str) -> None:
                answer = await service.answer_of(member, encode_frame(frame))
                if (taken := await service.call(taken_challenge, core, member, answer)) is not None:
                    challenges.append(taken)
                if len(challenges) >= challengers_needed(epoch) and not frame.certificate:
                    nursery.cancel_scope.cancel()

            for member in sorted(service.connected() & epoch.members.keys() - {core.identity.member}):
                nursery.start_soon(service.unharmed, member, partial(ask, member))
    return sorted(challenges, key=lambda challenge: challenge.id)


async def recent_challenges(service: CoalitionService) -> list[bytes]:
    """The ids of the challenges that steps share, after they were replaced if they are old or too few."""
    core, recent = service.core, service.core.challenges

    def wait_s() -> float:
        if not is_challenged(core):
            return 0.0
        is_old = not 0 <= core.clock.now() - recent.asked_at < RENEW_S
        if not is_old and len(recent.ids) >= challengers_needed(core.holdings.epoch):
            return 0.0
        if rules_read_freshness(core):
            return NEEDED_S
        return WANTED_S if is_old else 0.0

    if service.connected() and (within_s := await service.call(wait_s)):
        challenges = await challenges_of(service, ChallengeRequestFrame(), within_s)
        recent.ids, recent.asked_at = tuple(record.id for record in challenges), core.clock.now()
    return list(recent.ids)
