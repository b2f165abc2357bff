"""Formats inspection results and their age for messages."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from comity.node.messages.escaping import quote_if_needed

if TYPE_CHECKING:
    from comity.node.client.stored_data_responses import AssetInspection, InspectionEntry

_UNITS_S: Final = {"day": 86_400, "hour": 3_600, "minute": 60}


def format_age(at: int, now: int) -> str:
    """Format how long ago something happened, such as `3 hours ago`."""
    for unit, seconds in _UNITS_S.items():
        if (count := (now - at) // seconds) > 0:
            return f"1 {unit} ago" if count == 1 else f"{count} {unit}s ago"
    return "less than a minute ago"


def describe_findings(result: InspectionEntry) -> str:
    """Describe what a failed inspection found, as sentences that each start with a space.

    The reason comes from a pipeline, so it is quoted to keep it apart from the node's own statements.
    """
    reason = (
        f" Reported reason: {quote_if_needed(result['reason'].removesuffix('.'))}."
        if result["reason"]
        else ""
    )
    columns = ", ".join(map(quote_if_needed, result["columns"]))
    return reason + (f" Stored columns that the policy withholds: {columns}." if columns else "")


def describe_worst_partition(inspection: AssetInspection, now: int) -> str:
    """Summarize the results of an asset's partitions in one sentence."""
    worst = inspection["worst"]
    counts = inspection["partitions"]
    return (
        f"Worst inspection result: {worst['label']}, in {counts[worst['status']]} of {sum(counts.values())} inspected"
        f" partitions, such as {quote_if_needed(worst['partition'])} ({format_age(worst['at'], now)})."
    )
