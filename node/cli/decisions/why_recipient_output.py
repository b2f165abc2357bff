"""Prints the recipients of one person's rows, and what wasn't searched, for the organization's own staff."""

from __future__ import annotations

from collections import defaultdict
from datetime import UTC, datetime
from typing import Final

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.invocation import VerbatimText
from comity.node.cli.terminal.output import Console
from comity.node.client.person_index_schemas import INDEX_PROBLEMS
from comity.node.client.transfer_schemas import (
    Channel,
    DeliveryBasis,
    RecipientReport,
    SubjectRecipient,
    UnsearchedData,
)
from comity.node.messages.escaping import escape_inline, quote_if_needed

FORMAT_HINT: Final = (
    "An ID matches only in the format that the source has, with any prefix, punctuation, and leading zeros."
)
OTHER_SPELLING_WARNING: Final = (
    "Only another spelling of this ID was sent, such as one in another case. If your IDs are case-sensitive, those rows"
    " are about someone else."
)
_BASES: Final[dict[DeliveryBasis, str]] = {
    "delivered": "delivered",
    "possibly_delivered": "possibly delivered",
    "declared": "written for a declared recipient",
}
_CHANNELS: Final[dict[Channel, str]] = {
    "delivery": "sent by comity export",
    "export": "written as an export",
    "upload": "sent by an upload step",
    "share": "fetched through a share",
    "exchange": "copied to an exchange",
    "partner_step": "read by a partner's step",
    "forward": "forwarded by a partner",
    "agent": "queried by an agent",
    "pooled_query": "aggregated for a pooled query",
}
_PERIODS: Final = {
    "restore": "the node was restored from a backup",
    "records_lost": "the node has lost records",
    "audit_mode": "steps in audit mode leave no records",
    "pruned": "pruning removed the records of agents' queries, partners' steps, and failed upload steps",
}


def format_day(at: int) -> str:
    return datetime.fromtimestamp(at, UTC).date().isoformat()


def format_days(first: int, last: int) -> str:
    """Format the days of two times, such as `on 2027-01-08` or `from 2027-01-08 to 2027-02-01`."""
    if format_day(first) == format_day(last):
        return f"on {format_day(first)}"
    return f"from {format_day(first)} to {format_day(last)}"


def group_columns(recipient: SubjectRecipient) -> dict[str, list[str]]:
    """Return the names of a recipient's columns, by treatment."""
    groups = defaultdict[str, list[str]](list)
    for column in recipient["columns"]:
        groups[column["treatment"]].append(column["name"])
    return groups


def is_unmatched(report: RecipientReport) -> bool:
    """Check whether a search found the ID nowhere, so that its format may be wrong."""
    return bool(report["versions_searched"]) and not report["recipients"] and not report["written_exports"]


def print_recipient_report(out: Console, report: RecipientReport, kind_choice: str) -> None:
    for recipient in report["recipients"]:
        out.print(*map(VerbatimText, _format_recipient(recipient)), "")
    for export in report["written_exports"]:
        when = f"{format_count(export['times'], 'time')} {format_days(export['first_at'], export['last_at'])}"
        text = (
            f"{export['asset']} was written with this person's rows {when}. Comity doesn't know of a recipient, so"
            " check whether another job sent it."
        )
        out.print(VerbatimText(text), "")

    gaps = [_format_gap(gap) for gap in report["not_searched"]]
    for period in report["unknown_periods"]:
        times = f"{format_time(period['start'])} to {format_time(period['end'])}"
        gaps.append(f"{times}, because {_PERIODS[period['reason']]}.")
    gaps += [f"The coalition {name}, which is unavailable." for name in report["unavailable_coalitions"]]
    gaps += [f"IDs of the kind {quote_if_needed(kind)}." for kind in report["other_id_kinds"]]
    if gaps:
        out.print("Not searched:", *(VerbatimText(f"  {gap}") for gap in gaps), "")

    count = len({(each["key"], each["name"], each["destination"]) for each in report["recipients"]})
    out.print(
        f"Searched {format_count(report['versions_searched'], 'version')} that left"
        f" {format_days(report['period_start'], report['period_end'])}, and found this person's rows at"
        f" {format_count(count, 'recipient')}. Data that left without Comity isn't covered."
    )
    if kind_choice:
        out.print(kind_choice)
    elif is_unmatched(report):
        out.print(FORMAT_HINT)
    if not report["is_complete"]:
        out.print(
            "The list of recipients is incomplete, because personal data may have left without being searched."
            " See docs/subject-requests.md."
        )


def _format_recipient(recipient: SubjectRecipient) -> list[str]:
    name = recipient["name"] or recipient["destination"]
    basis = _BASES[recipient["basis"]]
    if not name and recipient["basis"] == "declared":
        basis = "sent by an upload step"
    times = format_count(recipient["deliveries"], "time")
    days = format_days(recipient["first_at"], recipient["last_at"])
    lines = [f"{escape_inline(name) or 'An unrecorded recipient'}: {basis} {times}, {days}"]
    facts = {
        "contact": escape_inline(recipient["contact"]),
        "purpose": recipient["purpose"],
        "assets": ", ".join(recipient["assets"]),
        "columns": "; ".join(
            f"{', '.join(map(quote_if_needed, names))} ({treatment})"
            for treatment, names in group_columns(recipient).items()
        ),
        "erasure": _describe_erasure(recipient),
        "spelling": OTHER_SPELLING_WARNING if recipient["is_other_spelling"] else "",
    }
    return lines + [f"  {label:<9} {value}" for label, value in facts.items() if value]


def _describe_erasure(recipient: SubjectRecipient) -> str:
    if recipient["told_at"]:
        return f"told on {format_day(recipient['told_at'])}"
    if recipient["told_by_hand_at"]:
        return f"told by hand, as recorded on {format_day(recipient['told_by_hand_at'])}"
    if recipient["is_still_sent"]:
        return "not told, because this person is still being sent. Delete them from the source, and rerun the feed."
    return ""


def _format_gap(gap: UnsearchedData) -> str:
    recipient = f" ({escape_inline(gap['recipient'])})" if gap["recipient"] else ""
    problem = INDEX_PROBLEMS[gap["problem"]]
    return (
        f"{gap['asset']}, {_CHANNELS[gap['channel']]}{recipient} {format_count(gap['times'], 'time')}"
        f" {format_days(gap['first_at'], gap['last_at'])}, because {problem}."
        f"{'' if gap['is_personal'] else ' No column is known to be personal.'}"
    )
