"""Periodically marks versions as out of date when their withdrawal period has expired.

A withdrawal period is how long existing versions remain usable after a filter list is updated with a person's
withdrawal of consent. The check runs when the node starts, after each new version of a filter list, and every minute.
It has a timeout, and doesn't block the node's other work.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import trio

from comity.node.api.context import run_generator_incrementally
from comity.node.core.service import CoalitionService
from comity.node.intents.execution.withdrawal_periods import enforce_withdrawal_periods
from comity.node.node_dir.node_directory import NodeDirectory

EXPIRY_TIMEOUT_S: Final = 5.0
"""How long node startup or a step waits for the check. With many long filter lists, the check takes longer and
continues in the next run.
"""


async def expire_withdrawal_periods(
    service: CoalitionService, home: NodeDirectory, timeout_s: float = EXPIRY_TIMEOUT_S
) -> None:
    """Mark versions as out of date if they have missed the deadline for applying a withdrawal of consent.

    This covers all of the node's coalitions. It stops after `timeout_s` seconds, even if the work is not finished.
    """
    with trio.move_on_after(timeout_s):
        await service.run_and_log_errors(
            "this node",
            partial(run_generator_incrementally, service, enforce_withdrawal_periods(service.core, home)),
        )
