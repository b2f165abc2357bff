"""Reads the stored results of `comity inspect`, which `node/intents/execution/inspection_results.py` writes.

A result is a pipeline's unsigned claim. It is only displayed, and never opens or closes a gap, so that a worker can
neither block nor launder an asset. It applies until its partition gets another version.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from comity.node.client.stored_data_schemas import InspectionStatus
from comity.node.store.rows import DAY_S

STATUSES_BY_RANK: Final[tuple[InspectionStatus, ...]] = (
    "matches",
    "columns_match",
    "unreadable",
    "changed",
    "violates",
)
"""The statuses from best to worst. Stores contain these positions, so they must not change."""
UNRECORDED_RESULT_LIFETIME_S: Final = 8 * DAY_S
"""How long a result applies to a partition without a record, which may since have been renamed or removed. A weekly
inspection renews the result in time.
"""


@dataclass(frozen=True, slots=True)
class InspectionDetails:
    """The strings of an `InspectionResult`, shortened and with their invisible characters escaped."""

    reason: str = ""
    unchecked: list[str] = field(default_factory=list[str])
    columns: list[str] = field(default_factory=list[str])
