"""Groups and prints the results of `comity policy test`, which re-evaluates past decisions under a draft policy."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import asdict, replace
from typing import Any

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.formatting import shorten_asset_name, shorten_id
from comity.node.cli.terminal.output import Console, print_table
from comity.node.client.governance_schemas import ChangedDecision, UnevaluatedDecision
from comity.node.client.step_schemas import CodedReason
from comity.node.messages.reason_text import describe_cause_with_columns


def group_test_results(
    evaluated_count: int,
    changed_decisions: Iterable[ChangedDecision],
    not_evaluated: Iterable[UnevaluatedDecision],
) -> dict[str, Any]:
    """Summarize the results of re-evaluating past decisions under a draft policy, as a JSON-compatible dict.

    Decisions about the same asset that differ in the same way are combined into one entry, newest first.
    """
    differing: defaultdict[str, list[ChangedDecision]] = defaultdict(list)
    for changed in changed_decisions:
        group_key = replace(changed, decision="", at=0, member="")
        differing[repr(group_key)].append(changed)
    not_evaluated_groups: defaultdict[str, list[UnevaluatedDecision]] = defaultdict(list)
    for decision in not_evaluated:
        not_evaluated_groups[f"{decision.code} {decision.message}"].append(decision)
    return {
        "judged": evaluated_count,
        "others": len({entry.decision for group in differing.values() for entry in group}),
        "differences": [
            {
                name: value
                for name, value in asdict(group[0]).items()
                if name not in ("decision", "at", "member")
            }
            | {"newest": group[0].at, "decisions": [entry.decision for entry in group]}
            for group in differing.values()
        ],
        "unjudged": [
            {
                "code": group[0].code,
                "message": group[0].message,
                "decisions": [entry.decision for entry in group],
            }
            for group in not_evaluated_groups.values()
        ],
    }


def print_test_results(out: Console, results: dict[str, Any], own_member: str) -> None:
    """Print the results of `comity policy test`, shortening the names of `own_member`'s assets."""
    rows = [
        (
            shorten_asset_name(difference["asset"], own_member),
            difference["decided"],
            difference["foreseen"],
            _format_column_changes(difference),
            len(difference["decisions"]),
            shorten_id(difference["decisions"][0]),
            _format_difference_reason(difference),
        )
        for difference in results["differences"]
    ]
    if rows:
        print_table(
            out, ("ASSET", "ORIGINAL", "WITH DRAFT", "COLUMNS", "DECISIONS", "LATEST", "REASON"), rows, ""
        )
    for group in results["unjudged"]:
        count = format_count(len(group["decisions"]), "decision")
        out.print(f"{count} could not be re-evaluated: {group['message'] or group['code']} [{group['code']}]")
    out.print(
        f"Re-evaluated {format_count(results['judged'], 'past decision')}: {results['others']} would have been"
        " different."
    )


def _format_column_changes(difference: dict[str, Any]) -> str:
    """Format the columns that a draft policy would remove or add, as in `without age, with sex`."""
    lost = ", ".join(difference["columns_lost"])
    gained = ", ".join(difference["columns_gained"])
    return ", ".join(filter(None, (lost and f"without {lost}", gained and f"with {gained}"))) or "-"


def _format_difference_reason(difference: dict[str, Any]) -> str:
    if difference["foreseen"] == "ungoverned":
        return "the draft does not cover this asset"
    causes = [describe_cause_with_columns(CodedReason(**cause)) for cause in difference["causes"]]
    causes += [
        f"no longer applies: {describe_cause_with_columns(CodedReason(**cause))}"
        for cause in difference["causes_gone"]
    ]
    return "; ".join(causes)
