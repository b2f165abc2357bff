"""Builds the overview's answer to whether anything was refused, was blocked, or failed."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Generator
from typing import Any, Final

import msgspec

from comity.node.client.recipient_schemas import Attempt
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.stopped_steps import StopKind, StoppedStep, iter_stopped_steps
from comity.node.intents.execution.stop_list import classify_stop
from comity.node.messages.catalog import Family, find_catalog_entry
from comity.node.store.rows import DAY_S
from comity.node.views.delivery_attempts import AttemptIndex
from comity.node.views.intents_and_decisions import build_decision_summary, build_intent_details
from comity.node.views.paging import LISTED_MAX, list_recent_records
from comity.node.views.version_disclosures import find_record_row
from comity.protocol.bodies.execution import Intent, Refusal
from comity.protocol.serialization.verified import is_decision

REFUSALS_MAX: Final = 20
"""Number of refusals shown in the overview. Audit reports list all of them."""
_EXPORT_FAULT_CODES: Final = frozenset({"export_failed", "export_interrupted", "delivery_not_confirmed"})
"""The causes of failed attempts that only `comity export` reports, and that aren't refusals."""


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


def summarize_stopped_steps(
    first: CoalitionCore, since: int, index: AttemptIndex
) -> Generator[None, None, dict[str, Any]]:
    """List the stops without a refusal record, with one row for a step's repeated stops. Blocked steps come first.

    A failed attempt of `comity export` counts once: as a refusal if the vote refused it, and otherwise as an attempt.
    """
    # A run starts over if a list changes, so only its last attempt counts.
    last_attempts = {
        (attempt.run, attempt.asset): attempt for attempt in index.attempts if attempt.at >= since
    }
    failures = [attempt for attempt in last_attempts.values() if attempt.cause]
    failed_runs = {attempt.run for attempt in failures}
    latest = dict[StopKind, StoppedStep]()
    counts = Counter[StopKind]()
    for day in range(since // DAY_S, first.clock.now() // DAY_S + 1):
        entries = [entry for entry in iter_stopped_steps(first, day) if entry.at >= since]
        for entry in entries:
            if count := _count_other_runs(entry, failed_runs):
                latest[entry.kind] = entry
                counts[entry.kind] += count
        if entries:
            yield
    rows: list[dict[str, Any]] = [
        {
            **msgspec.structs.asdict(entry.kind),
            "causes": _describe_causes(entry.kind),
            "at": entry.at,
            "count": counts[entry.kind],
            "run": entry.runs[0],
            "intent": entry.intent,
        }
        for entry in latest.values()
    ]
    if failures:
        refused = yield from _collect_refused_runs(first, since)
        rows += _describe_failures([each for each in failures if each.run not in refused], index)
    rows.sort(key=lambda row: (row["status"] != "blocked", -row["at"]))
    totals = Counter[str]()
    for row in rows:
        totals[row["status"]] += row["count"]
    return {"stopped": rows[:LISTED_MAX], "stopped_count": len(rows), "stopped_totals": dict(totals)}


def _count_other_runs(entry: StoppedStep, runs: set[str]) -> int:
    """Count an entry's stops outside `runs`. If all of its latest runs are among them, assume that the rest are too."""
    matching = len(runs & set(entry.runs))
    return 0 if matching == len(entry.runs) else entry.count - matching


def _collect_refused_runs(first: CoalitionCore, since: int) -> Generator[None, None, set[str]]:
    """Return the runs of this organization's requests that were refused by vote."""
    runs = set[str]()
    for core in first.coalitions:
        for number in core.store.list_row_numbers("refusal", since, 0):
            for row in core.store.get_by_row_numbers([number]):
                refusal = row.read_body(Refusal) if row.member == core.identity.member else None
                found = find_record_row(core, refusal.intent) if refusal else None
                if intent := found.read_body(Intent) if found else None:
                    runs.add(intent.run.run)
            yield
    return runs


def _describe_failures(failures: list[Attempt], index: AttemptIndex) -> list[dict[str, Any]]:
    """Build one row for each export, recipient, and cause, from attempts that are given oldest first."""
    groups = defaultdict[tuple[str, str, str, str], list[Attempt]](list)
    for attempt in failures:
        groups[attempt.asset, attempt.recipient, attempt.cause, attempt.status].append(attempt)
    names = {each.entry.key: each.entry.name for each in index.recipients}
    rows: list[dict[str, Any]] = []
    for (asset, key, cause, status), attempts in groups.items():
        is_fault = status == "unconfirmed" or cause in _EXPORT_FAULT_CODES
        kind = StopKind("check", "failed" if is_fault else classify_stop([cause]), (cause,), (asset,), 1)
        rows.append(
            {
                **msgspec.structs.asdict(kind),
                "stage": "unconfirmed" if status == "unconfirmed" else "unsent",
                "causes": _describe_causes(kind),
                "at": attempts[-1].at,
                "count": len(attempts),
                "run": attempts[-1].run,
                "intent": "",
                "recipient": {"key": key, "name": names[key]} if key in names else None,
            }
        )
    return rows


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
