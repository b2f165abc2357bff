"""Decides when the webhook hears of the node's health: when its lasting problems have changed."""

from __future__ import annotations

import math
from typing import Final

from comity.node.client.expiry_schemas import HealthProblem
from comity.node.coalition.expiry_messages import EXPIRY_CHECKS

PERSISTENT_AFTER_S: Final = 120.0
"""A problem of connections or votes is reported after so many seconds. A restart causes some for a moment."""
POLL_INTERVAL_S: Final = 5.0
"""The least time between two looks. The webhook wakes for each step."""


class HealthChangeDetector:
    """Finds the news between two looks. Times are monotonic seconds. A node that starts reports its problems again."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, str], float] = {}
        self._reported: list[HealthProblem] = []
        self._polled_at = -math.inf

    def is_poll_due(self, now: float) -> bool:
        return now >= self._polled_at + POLL_INTERVAL_S

    def detect_change(self, problems: list[HealthProblem], now: float) -> list[HealthProblem] | None:
        """All lasting problems if they differ from those that were reported last; otherwise None."""
        keys = [(problem["check"], problem["about"]) for problem in problems]
        self._since, self._polled_at = {key: self._since.get(key, now) for key in keys}, now
        persistent = [
            problem
            for problem, key in zip(problems, keys, strict=True)
            if problem["check"] in EXPIRY_CHECKS or now >= self._since[key] + PERSISTENT_AFTER_S
        ]
        if persistent == self._reported:
            return None
        self._reported = persistent
        return persistent
