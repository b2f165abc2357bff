"""Builds the overview's answer to whether anything was refused, was blocked, or failed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from typing import Any, Final

import msgspec

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.stopped_steps import StopKind, StoppedStep, iter_stopped_steps
from comity.node.messages.catalog import Family, find_catalog_entry
from comity.node.store.rows import DAY_S
from comity.node.views.intents_and_decisions import build_decision_summary, build_intent_details
from comity.node.views.paging import LISTED_MAX, list_recent_records
from comity.protocol.serialization.verified import is_decision

REFUSALS_MAX: Final = 20
"""Number of refusals shown in the overview. Audit reports list all of them."""


def summarize_refusals(first: CoalitionCore, since: int) -> Generator[None, None, dict[str, Any]]:
    """Count the requests that any of the node's coalitions refused by vote, and describe the latest."""
    rows = list[dict[str, Any]]()
    count = 0
    for core in first.coalitions:
        count += len(core.store.list_row_numbers("refusal", since, 0))
        for stored in list_recent_records(core, ("refusal",), REFUSALS_MAX):
            if stored.header.at >= since and is_decision(record := core.record_set.get(stored.id)):
                row = build_decision_summary(core, record)
                causes = build_intent_details(core, record.body.intent)["causes"] if row["slots"] else []
                rows.append({**row, "causes": causes})
                yield
    return {"refused": sorted(rows, key=lambda row: -row["t"])[:REFUSALS_MAX], "refused_count": count}


def summarize_stopped_steps(first: CoalitionCore, since: int) -> Generator[None, None, dict[str, Any]]:
    """List the stops without a refusal record, with one row for a step's repeated stops. Blocked steps come first."""
    latest = dict[StopKind, StoppedStep]()
    counts = Counter[StopKind]()
    totals = Counter[str]()
    for day in range(since // DAY_S, first.clock.now() // DAY_S + 1):
        entries = [entry for entry in iter_stopped_steps(first, day) if entry.at >= since]
        for entry in entries:
            latest[entry.kind] = entry
            counts[entry.kind] += entry.count
            totals[entry.kind.status] += entry.count
        if entries:
            yield
    ordered = sorted(latest.values(), key=lambda entry: (entry.kind.status != "blocked", -entry.at))
    rows = [
        {
            **msgspec.structs.asdict(entry.kind),
            "causes": _describe_causes(entry.kind),
            "at": entry.at,
            "count": counts[entry.kind],
            "run": entry.runs[0],
            "intent": entry.intent,
        }
        for entry in ordered[:LISTED_MAX]
    ]
    return {"stopped": rows, "stopped_count": len(ordered), "stopped_totals": dict(totals)}


def _describe_causes(kind: StopKind) -> list[dict[str, str]]:
    codes = kind.codes
    if kind.stage == "copy":
        # Beside other causes, this code only marks a stop as a withheld copy.
        codes = tuple(code for code in codes if code != "copy_undecided") or codes
    family: Family = (
        "cause" if kind.stage in ("vote", "wait") else "node" if kind.stage == "copy" else "bridge"
    )
    entries = ((code, find_catalog_entry(code, family) or find_catalog_entry(code)) for code in codes)
    return [{"code": code, "meaning": entry.meaning if entry is not None else ""} for code, entry in entries]
