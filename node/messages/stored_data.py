"""Formats the gaps, inspection results, and warnings about stored data for `comity why` and `comity lineage`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from comity.node.client.share_schemas import CheckLevel
from comity.node.messages.escaping import quote_if_needed
from comity.node.messages.inspections import describe_worst_partition, format_age
from comity.node.messages.version_states import describe_audit_mode_sources

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import ExportRun, WhyResponse
    from comity.node.client.version_responses import Lineage

_CAVEATS: Final = {
    "inspection_failed": "Warning: the latest inspection of the stored data failed.",
    "incomplete_list": "Warning: the stored data may contain people who opted out.",
    "older_delivery": "Warning: an older version may have replaced it at the destination.",
    "feed_problem": "Warning: its latest delivery failed, is unconfirmed, or is overdue.",
    "gap": "Warning: the stored data may have been overwritten since then.",
    "stricter_rules": "Warning: the stored data may not comply with the current policy.",
    "not_inspected": "Warning: the stored rows have not been inspected.",
}
"""The sentence that qualifies the summary line of `comity why`, for each warning code, most serious first."""


def format_summary_caveat(explanations: Sequence[WhyResponse]) -> str:
    """Return the caveat to append to a summary line, so that the line is not read as a claim about the stored data."""
    codes: set[str] = {
        warning["code"]
        for explanation in explanations
        for warning in explanation.get("warnings", ())
        # The summary of an asset in audit mode already says that its writes aren't recorded.
        if not (explanation["observed"] and warning["code"] == "gap")
    }
    caveat = next((f" {caveat}" for code, caveat in _CAVEATS.items() if code in codes), "")
    undelivered = [export for explanation in explanations for export in _iter_undelivered(explanation)]
    if not all(export["has_failed"] for export in undelivered):
        return f"{caveat} Warning: delivery not confirmed."
    if undelivered:
        return f"{caveat} Warning: a version was not delivered."
    return caveat


def _iter_undelivered(explanation: WhyResponse) -> Iterator[ExportRun]:
    """Yield the exports whose version has no confirmed delivery. For an asset, only its latest version counts."""
    for request in explanation["intents"]:
        export = request.get("export")
        if export is None or not export["version"] or export["delivery"]:
            continue
        if explanation["what"] != "asset" or export["version"] == explanation["actuation"]:
            yield export


def iter_warning_messages(response: WhyResponse | Lineage) -> Iterator[str]:
    """Yield each warning and gap of a version, with its advice."""
    entries = (*response.get("warnings", ()), *response["gaps"])
    yield from dict.fromkeys(f"{entry['message']} {entry['advice']}" for entry in entries)
    # The node doesn't know whether a version from an earlier release is a view, so it may find no gap for the sources.
    if response["audit_mode_sources"] and not response["may_be_overwritten"]:
        yield describe_audit_mode_sources(response["audit_mode_sources"])


def describe_share_check(level: CheckLevel) -> str:
    return {
        "full": "The node ran all of its checks on the latest version's shared file.",
        "basic": "The node checked the columns and masks of the latest version's shared file, without a PII scan.",
        "none": "The node has not checked the latest version's shared file.",
        "not_needed": "The node has not checked the latest version, because its permit restricts nothing.",
    }[level]


def iter_inspection_lines(explanation: WhyResponse) -> Iterator[str]:
    """Yield a version's relation and file check, its inspection unless a warning has it, and the worst partition."""
    if relation := explanation.get("relation"):
        yield f"The latest version was recorded for {quote_if_needed(relation)}."
    if level := explanation.get("share_check"):
        yield describe_share_check(level)
    result = explanation.get("inspection")
    overall = explanation.get("asset_inspection")
    now = explanation["now"]
    if result and not any(w["code"] == "inspection_failed" for w in explanation.get("warnings", ())):
        yield f"Inspected {format_age(result['at'], now)}: {result['label']}."
    if result and result["unchecked"]:
        yield f"The inspection did not check: {', '.join(map(quote_if_needed, result['unchecked']))}."
    if overall and sum(overall["partitions"].values()) > bool(result) and overall["worst"]["partition"]:
        yield describe_worst_partition(overall, now)
