"""Defines the JSON that shows whether records still describe the stored data: gaps, inspections, and warnings.

As in `node/client/responses.py`, each field's docstring is published in the OpenAPI document.
"""

from __future__ import annotations

from typing import Literal, TypeAlias, TypedDict

from comity.node.client.expiry_schemas import HealthProblem
from comity.node.client.stored_data_schemas import GapKind, InspectionStatus

WarningCode: TypeAlias = Literal[
    "gap",
    "inspection_failed",
    "stricter_rules",
    "no_record",
    "not_inspected",
    "incomplete_list",
    "older_delivery",
    "feed_problem",
]


class GapEntry(TypedDict):
    """A reason to think that an asset's data was written after its record."""

    kind: GapKind
    """What may have happened."""
    asset: str
    """The fully qualified ID of the asset that may have been written. For `view_source`, this is the view's source."""
    is_blocking: bool
    """Whether the gap blocks steps that read the asset without a content hash."""
    message: str
    """What may have happened, as a sentence."""
    advice: str
    """How to close the gap."""


class InspectionEntry(TypedDict):
    """The latest result of `comity inspect` for a partition. It is a pipeline's unsigned report."""

    status: InspectionStatus
    """How the stored data compared with its record and with the policy."""
    label: str
    """The status as it is displayed."""
    partition: str
    """The partition key. Empty for an unpartitioned asset."""
    at: int
    """When the result was reported."""
    reason: str
    """For a failed inspection, what was found."""
    unchecked: list[str]
    """What the inspection couldn't check."""
    columns: list[str]
    """The stored columns that contain values but that the policy withholds."""


class AssetInspection(TypedDict):
    """The latest inspection results for all partitions of an asset."""

    worst: InspectionEntry
    """The worst result. If several partitions have that status, this is the oldest of their results."""
    partitions: dict[str, int]
    """The number of partitions with each status, worst first."""


class StoredDataWarning(TypedDict):
    """A reason why stored data may contain what its record or the policy says is withheld."""

    code: WarningCode
    """`gap` for a blocking gap, `inspection_failed`, `stricter_rules` if the current policy would restrict the version
    more than its permit did, `no_record` for an export without a record, `not_inspected` for an adopted export
    whose data has not been inspected, `incomplete_list` if it was written while an opt-out list had lost entries,
    `older_delivery` if a late upload of an older version may have replaced it at its destination, or `feed_problem` if
    the last attempt to send it failed or is unconfirmed, or a delivery is overdue.
    """
    asset: str
    """The fully qualified asset ID."""
    partition: str
    """The key of an affected partition."""
    message: str
    """What is wrong, as a sentence."""
    advice: str
    """What to do."""


class StoredDataStatus(TypedDict):
    """A summary of whether your organization's latest records still describe its stored data."""

    inspected: dict[str, int]
    """The number of assets with each inspection status. An asset has the worst status of its partitions."""
    inspected_at: int
    """The time of the newest inspection result that still applies, or 0 if there is none."""
    problems: list[HealthProblem]
    """The blocking gaps and the adopted exports that have not been inspected, summarized."""
    partly_checked: int
    """The number of assets that have so many partitions that only the oldest versions were checked for problems."""
    now: int
    """The node's time."""
