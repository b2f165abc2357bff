"""Prints an audit report's verdict, coverage, and membership changes for `comity audit` and `comity verify`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.formatting import format_time, shorten_id
from comity.node.cli.terminal.output import Console

if TYPE_CHECKING:
    from comity.attestation.bundles.offline import BundleReport
    from comity.node.audit.headline import Headline
    from comity.node.audit.log_verdict import LogVerdict
    from comity.node.audit.statement import ReportStatement
    from comity.node.audit.store_gaps import StoreCoverage

PRINTED_FINDINGS_MAX: Final = 20
"""The maximum number of findings that are printed. The HTML page and `--json` include more."""

LEVEL_MEANINGS: Final = {
    "signed": "Signatures and records were verified, but not every decision could be re-evaluated.",
    "re-judged": "Signatures and records were verified, and re-evaluating the policy reproduced every vote.",
}
"""A plain-language explanation of each verification level."""
_PLAIN_EVENTS: Final = {
    "members": "The organization signed a list of members and their keys.",
    "rules": "The organization signed a change to its rules.",
}
"""Summaries of the timeline events that mention epochs, by event type. `--verbose` adds when it reached the node."""


def format_row_totals(totals: dict[str, int]) -> str:
    counts = ", ".join(f"{count} {outcome}" for outcome, count in totals.items())
    return format_count(sum(totals.values()), "row") + (f" ({counts})" if counts else "")


def omits_partner_terms(out: Console, verdict: LogVerdict | None) -> bool:
    """Check whether the output is brief and describes a single organization's report."""
    return out.is_brief and verdict is not None and verdict.confirmation.is_alone


def print_status_totals(out: Console, statuses: dict[str, int] | None, verdict: LogVerdict | None) -> None:
    """Print the number of rows with each status, and the scope of the totals."""
    if statuses is None:
        out.print(
            "This report's format has no statuses, so it doesn't show steps that stopped after their decision."
        )
    elif statuses:
        out.print(f"By status: {', '.join(f'{count} {status}' for status, count in statuses.items())}.")
    if omits_partner_terms(out, verdict):
        out.print("These totals don't count work under any other rules, such as those shared with partners.")
    else:
        out.print("These totals cover one coalition. Decisions and deliveries in any others are not counted.")


def convert_coverage_to_dict(coverage: StoreCoverage) -> dict[str, Any]:
    return {"complete": coverage.is_complete, **msgspec.structs.asdict(coverage)}


def print_verdict(out: Console, audit: ReportStatement, verdict: LogVerdict, headline: Headline) -> None:
    """Print an audit report's headline results with their reasons, its period and timeline, and what it proves."""
    from comity.node.audit.headline import (
        describe_filters,
        describe_limitations,
        describe_log_evidence,
        label_if_operator_claim,
        list_witness_notes,
    )

    filters = audit.question
    period = (
        f"From {format_time(filters.since) if filters.since else 'the beginning'} to"
        f" {format_time(filters.before - 1)}."
    )
    sections = {
        **{answer.describe(): answer.reasons for answer in headline.answers},
        "The signed records show a restore, which may be why records are missing:": _describe_restores(
            verdict
        ),
        "Findings:": [label_if_operator_claim(finding, audit) for finding in verdict.coverage.missing],
        "Period:": [period, *describe_filters(audit)],
        "Not covered:": list(describe_limitations(audit, verdict)),
        "Governance changes:": _describe_timeline(out, verdict),
        "Log and witnesses:": list(describe_log_evidence(audit, verdict)),
        "Notes on witnesses (partly based on the operator's unconfirmed claims):": list_witness_notes(
            verdict
        ),
    }
    plain = _build_plain_sentences(audit) if omits_partner_terms(out, verdict) else {}
    for heading, lines in sections.items():
        if lines:
            out.print(heading, *(f"  {plain.get(line, line)}" for line in lines[:PRINTED_FINDINGS_MAX]))
        if len(lines) > PRINTED_FINDINGS_MAX:
            out.print(
                f"  ... and {len(lines) - PRINTED_FINDINGS_MAX} more. See the HTML page, or use --json."
            )


def _build_plain_sentences(audit: ReportStatement) -> dict[str, str]:
    """Map a report's sentences about coalitions to equivalents for a single organization."""
    return {
        audit.wording("headline.one_member"): "No other organization confirms this report.",
        audit.wording("limits.others"): (
            "Other servers (nodes), work under other rules, the contents of the data, and whether the"
            " rules are adequate."
        ),
    }


def _describe_timeline(out: Console, verdict: LogVerdict) -> list[str]:
    lines: list[str] = []
    for event in verdict.timeline:
        text = event.text
        if omits_partner_terms(out, verdict):
            text = _PLAIN_EVENTS.get(event.what, text)
        lines.append(f"{format_time(event.at)}  {text}")
    return lines or [verdict.describe_empty_timeline()]


def _describe_restores(verdict: LogVerdict) -> list[str]:
    if not verdict.restores:
        return []
    return [
        *(
            f"At {format_time(restore.restored)}, the node was restored to its state as of"
            f" {format_time(restore.backup)} (record {shorten_id(restore.record)})."
            for restore in verdict.restores
        ),
        "A restore loses only the records from between those times. Compare them with the dates in the findings.",
        "The restore doesn't explain any other finding, or prove that nothing else was removed.",
    ]


def print_coverage(
    out: Console, audit: ReportStatement, verdict: LogVerdict | None, *, indent: str = ""
) -> None:
    """Print the node's own, unconfirmed assessment of how complete an audit report is.

    `verdict` is the result of checking the report's log, or `None` if there was no such check. The output omits any
    part of the assessment that the log check has already reported or corrected.
    """
    coverage = verdict.coverage if verdict else audit.coverage
    if verdict is None or not (coverage.missing_count or verdict.has_losses):
        out.print(indent + coverage.summarize(is_short=bool(audit.log and audit.log.after)))
    if not verdict:
        for gap in (
            *coverage.get_restore_notes()[:PRINTED_FINDINGS_MAX],
            *coverage.missing[:PRINTED_FINDINGS_MAX],
        ):
            out.print(f"  {gap}")
    for member, reason in coverage.unasked.items():
        out.print(f"  {member}: {reason}.")


def print_membership_changes(out: Console, report: BundleReport) -> None:
    for change in report.members_changed:
        changes = {"joined": change.joined, "left": change.left, "changed keys": change.new_keys}
        summary = "; ".join(f"{', '.join(members)} {what}" for what, members in changes.items() if members)
        out.print(
            f"Changes after the pinned roots, in epoch {change.epoch} ({format_time(change.drafted)}): {summary}"
        )
