"""Runs the check for ended withdrawal periods, with a timeout, in turns with the node's other work.

The check runs at the node's start, after a new list, and every minute.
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
"""How long a start or a step waits for it. Many long lists take longer, and the next look goes on with them."""


async def expire_withdrawal_periods(
    service: CoalitionService, home: NodeDirectory, seconds: float = EXPIRY_TIMEOUT_S
) -> None:
    """Put the versions out of date whose period has ended, in all coalitions of the node."""
    with trio.move_on_after(seconds):
        await service.run_and_log_errors(
            "this node",
            partial(run_generator_incrementally, service, enforce_withdrawal_periods(service.core, home)),
        )
