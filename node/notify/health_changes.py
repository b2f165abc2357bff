"""Decides when the webhook hears of the node's health: when its lasting problems have changed."""

from __future__ import annotations

import math
from typing import Final

from comity.node.client.expiry_schemas import HealthProblem
from comity.node.coalition.expiry_messages import ENDING_CHECKS

LASTING_S: Final = 120.0
"""A problem of connections or votes is reported after so many seconds. A restart causes some for a moment."""
LOOK_EVERY_S: Final = 5.0
"""The least time between two looks. The webhook wakes for each step."""


class HealthChangeDetector:
    """Finds the news between two looks. Times are monotonic seconds. A node that starts reports its problems again."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, str], float] = {}
        self._told: list[HealthProblem] = []
        self._looked_at = -math.inf

    def is_poll_due(self, moment: float) -> bool:
        return moment >= self._looked_at + LOOK_EVERY_S

    def detect_change(self, problems: list[HealthProblem], moment: float) -> list[HealthProblem] | None:
        """All lasting problems if they differ from those that were reported last; otherwise None."""
        keys = [(problem["check"], problem["about"]) for problem in problems]
        self._since, self._looked_at = {key: self._since.get(key, moment) for key in keys}, moment
        lasting = [
            problem
            for problem, key in zip(problems, keys, strict=True)
            if problem["check"] in ENDING_CHECKS or moment >= self._since[key] + LASTING_S
        ]
        if lasting == self._told:
            return None
        self._told = lasting
        return lasting
