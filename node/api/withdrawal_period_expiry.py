"""Checks for expired withdrawal periods, with a timeout and without blocking the node's other work.

The check runs when the node starts, after a new version of a filter list, and every minute.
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
    """Mark versions as out of date if their withdrawal period has expired, in all of the node's coalitions.

    Stop once `timeout_s` have elapsed, even if the work is not finished.
    """
    with trio.move_on_after(timeout_s):
        await service.run_and_log_errors(
            "this node",
            partial(run_generator_incrementally, service, enforce_withdrawal_periods(service.core, home)),
        )
