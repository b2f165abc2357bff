"""Versions that hold columns which the policies in force withhold.

A version stays as it was made when policies become stricter. Until its writer makes it again, the node asks for no step
that reads it. This is the node's own check: members that vote on the step do not repeat it.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from comity.attestation.machines.holdings import Holdings
from comity.attestation.machines.stricter_policies import columns_withheld
from comity.node.client.problems import Refused, first_of
from comity.node.core.core import Core
from comity.node.core.heads import standing_heads
from comity.protocol.execution import Actuation
from comity.protocol.spelling import column_as_written

VERSIONS_KEPT_MAX: Final = 16_384
"""Versions whose columns are remembered. A step can read 10,000, and a held run looks at its inputs each second."""


def columns_outdated(core: Core, version: bytes, kept: frozenset[str] | None) -> tuple[str, ...]:
    """The columns of a version that policy has come to withhold, and that a step which reads the version could pass on.

    Args:
        kept: the columns that the step makes; None if it may make any.
    """
    found = _withheld(core.holdings, core.holdings.epoch.id, version)
    return found if kept is None else tuple(name for name in found if name in kept)


@lru_cache(maxsize=VERSIONS_KEPT_MAX)
def _withheld(holdings: Holdings, epoch: bytes, version: bytes) -> tuple[str, ...]:
    """The columns of a version that the policies of an epoch, the newest one, have come to withhold."""
    governance, made = holdings.governance(), holdings.get(version, Actuation)
    if governance is None or governance.epoch.id != epoch or made is None:
        return ()
    return columns_withheld(holdings, governance, made)


def said_outdated(core: Core, version: bytes, kept: frozenset[str] | None = None) -> str:
    """Name the columns as in `columns_outdated`, and who makes the version again. Empty if there are none."""
    made, columns = core.holdings.get(version, Actuation), columns_outdated(core, version, kept)
    if made is None or not columns:
        return ""
    slot = made.body.asset + (f"@{made.body.partition}" if made.body.partition else "")
    names = first_of([*map(column_as_written, columns)])
    return (
        f"{slot} was made under an earlier policy, and the policy in force withholds some of its columns. Nobody reads"
        f" it until {made.member} makes it again. The columns are: {names}"
    )


def require_up_to_date(
    core: Core, asset: str, partition: str, realm: str, kept: frozenset[str] | None
) -> None:
    """Check that the newest version of an input holds no column that policy withholds today.

    Raises:
        Refused: `input_without_lineage`. The message names the columns, and who makes the version again.
    """
    heads = standing_heads(core.store, core.holdings, asset, partition, realm)
    said = said_outdated(core, heads[0].actuation, kept) if heads else ""
    if not said:
        return
    writer = core.holdings.epoch.writer_of(asset)
    hint = "materialize it again"
    if writer != core.identity.member:
        hint = f"ask {writer} to {hint}, and then run this step again"
    raise Refused("input_without_lineage", said, 409, hint)
