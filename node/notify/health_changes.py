"""Detects changes in a node's persistent health problems, so that the webhook can be notified."""

from __future__ import annotations

import math
from typing import Final

from comity.node.client.expiry_schemas import HealthProblem
from comity.node.coalition.expiry_messages import EXPIRY_CHECKS

PERSISTENT_AFTER_S: Final = 120.0
"""A connection or voting problem is reported only after this many seconds, because a restart briefly causes such
problems.
"""
UPLOAD_S: Final = 1_800.0
"""An upload whose job has reported nothing is reported after this many seconds, because it may still be running."""
_DELAYS_S: Final = dict.fromkeys((*EXPIRY_CHECKS, "feeds"), 0.0) | {"uploads": UPLOAD_S}
POLL_INTERVAL_S: Final = 5.0
"""Minimum time between health polls. Without it, health would be polled whenever a step wakes the webhook."""


class HealthChangeDetector:
    """A detector of changes in the node's health problems between polls.

    Times are in monotonic seconds. After a restart, the node reports its problems again.
    """

    def __init__(self) -> None:
        self._since: dict[tuple[str, str], float] = {}
        self._reported: list[HealthProblem] = []
        self._polled_at = -math.inf

    def is_poll_due(self, now: float) -> bool:
        return now >= self._polled_at + POLL_INTERVAL_S

    def detect_change(self, problems: list[HealthProblem], now: float) -> list[HealthProblem] | None:
        """Return all persistent health problems if they differ from the last ones reported, or `None` otherwise."""
        keys = [(problem["check"], problem["about"]) for problem in problems]
        self._since = {key: self._since.get(key, now) for key in keys}
        self._polled_at = now
        persistent = [
            problem
            for problem, key in zip(problems, keys, strict=True)
            if now >= self._since[key] + _DELAYS_S.get(problem["check"], PERSISTENT_AFTER_S)
        ]
        if persistent == self._reported:
            return None
        self._reported = persistent
        return persistent
