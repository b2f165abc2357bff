"""Writes the letter of `comity why --subject --letter`, which tells a person who received their data.

The letter states what a search found and what it didn't cover, and never that nobody received the data. It contains no
ID, and no name of an asset, a list, a rule, a coalition, a directory, or a recipient that isn't known to concern the
person.
"""

from __future__ import annotations

from typing import Final

from comity.libraries.phrases import format_count
from comity.node.cli.decisions.why_recipient_output import format_day, format_days, group_columns
from comity.node.client.transfer_schemas import (
    DeliveryBasis,
    RecipientReport,
    SubjectRecipient,
    UnsearchedData,
)
from comity.node.messages.escaping import escape_inline

_BASES: Final[dict[DeliveryBasis, str]] = {
    "delivered": "We sent data about you {}.",
    "possibly_delivered": "We may have sent data about you {}. We have no confirmation that it arrived.",
    "declared": "We prepared data about you for this recipient {}. Our records do not confirm that it arrived.",
}
_OTHER_SPELLING: Final = (
    "Our records show data for this recipient {}, under an identifier that is written differently from yours, for"
    " example in capital letters. We cannot confirm that it is about you."
)
_TREATMENTS: Final = {
    "unchanged": "Sent as stored",
    "pseudonymized": "Replaced with a code that stands for the value",
    "generalized": "Made less precise",
    "masked": "Hidden",
    "unknown": "Possibly sent as stored",
}
_UNSEARCHED_CHANNELS: Final = {
    "agent": "Data that automated assistants read",
    "forward": "Data that our partners passed on",
    "pooled_query": "Statistics that we shared",
}
_UNSEARCHED_PROBLEMS: Final = {
    "other_kind": "Data that identifies people in another way, which we shared",
    "expired": "Data for which we no longer record whom it concerned, which we shared",
}


def write_letter(report: RecipientReport) -> list[str]:
    """Return the letter's lines."""
    lines = ["Who received your data", ""]
    if report["period_start"] > report["period_end"]:
        return [*lines, "We could not search the requested period, because our records begin after it."]
    days = format_days(report["period_start"], report["period_end"])
    lines += [
        f"We searched our records of the data that we shared {days} (UTC), using an identifier of yours.",
        "",
    ]
    gaps = _list_gaps(report)
    if not report["is_complete"]:
        lines += [
            "This answer is incomplete. Others may have received data about you, as explained below.",
            "",
        ]

    if report["recipients"]:
        lines += ["We found these recipients:", ""]
    elif report["versions_searched"]:
        lines += ["We did not find that identifier in the data that we could search.", ""]
    elif gaps:
        lines += ["We could not search any data for that identifier.", ""]
    else:
        lines += ["These records show no shared data in that period.", ""]
    for recipient in report["recipients"]:
        lines += [*_describe_recipient(recipient), ""]

    if gaps:
        lines += ["We could not search the following, which may include data about you:", ""]
        lines += [*(f"- {gap}" for gap in gaps), ""]
    lines.append(
        "This answer does not cover other dates, data under another identifier, data that was shared outside the"
        " system that keeps these records, or what a recipient did with the data."
    )
    return lines


def _describe_recipient(recipient: SubjectRecipient) -> list[str]:
    times = "once" if recipient["deliveries"] == 1 else format_count(recipient["deliveries"], "time")
    when = f"{times}, {format_days(recipient['first_at'], recipient['last_at'])}"
    details = [_BASES[recipient["basis"]].format(when)]
    if recipient["is_other_spelling"]:
        details = [_OTHER_SPELLING.format(when)]
    if recipient["contact"]:
        details.append(f"Contact: {escape_inline(recipient['contact'])}")
    if recipient["purpose"]:
        details.append(f"Purpose: {_humanize_name(recipient['purpose'])}")
    for treatment, names in group_columns(recipient).items():
        details.append(f"{_TREATMENTS[treatment]}: {', '.join(map(_humanize_name, names))}")
    if recipient["told_at"]:
        details.append(
            f"On {format_day(recipient['told_at'])}, we sent this recipient a notice to erase your data."
        )
    name = escape_inline(recipient["name"]) or "A recipient whose name is not in these records"
    return [name, *(f"  {detail}" for detail in details)]


def _humanize_name(name: str) -> str:
    """Replace the underscores in a column's or a purpose's name with spaces."""
    return escape_inline(name.replace("_", " ").strip() or name)


def _list_gaps(report: RecipientReport) -> list[str]:
    times: dict[str, list[int]] = {}
    for gap in report["not_searched"]:
        times.setdefault(_describe_gap(gap), []).extend((gap["first_at"], gap["last_at"]))
    gaps = [f"{description} {format_days(min(each), max(each))}." for description, each in times.items()]
    for period in report["unknown_periods"]:
        days = format_days(period["start"], period["end"])
        gaps.append(f"Data that we may have shared {days}, because our records of that time are incomplete.")
    if report["unavailable_coalitions"]:
        gaps.append("Some of our records, which are currently unavailable.")
    return list(dict.fromkeys(gaps))


def _describe_gap(gap: UnsearchedData) -> str:
    if gap["channel"] in _UNSEARCHED_CHANNELS:
        return _UNSEARCHED_CHANNELS[gap["channel"]]
    return _UNSEARCHED_PROBLEMS.get(gap["problem"], "Data that cannot be searched by person, which we shared")
