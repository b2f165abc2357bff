"""Formats counts, IDs, times, assets, and causes consistently in the human-readable output of all commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.node.messages.escaping import escape_invisible, quote_if_needed
from comity.protocol.serialization.name_escaping import split_asset_name

if TYPE_CHECKING:
    from comity.node.cli.terminal.output import Console
    from comity.node.client.code_schemas import CodeStatement
    from comity.node.client.responses import ReasonEntry, RequestFact


def format_asset_partition(asset: str, partition: str) -> str:
    """Format an asset and its partition in the syntax that commands accept, such as `orders@2026-12-01`."""
    return f"{asset}@{quote_if_needed(partition)}" if partition else asset


def shorten_id(record_id: str) -> str:
    """Return the first 16 characters of a record ID, which are enough to distinguish records."""
    return record_id[:16]


def format_time(seconds: int) -> str:
    """Format Unix seconds as a readable UTC time, or return `-` for 0."""
    from comity.protocol.serialization.toml_values import format_utc_timestamp

    return format_utc_timestamp(seconds) if seconds else "-"


def format_time_to_minute(seconds: int) -> str:
    """Format a Unix timestamp for a table cell, in UTC and to the minute.

    `--since` and `--before` accept this format.
    """
    return f"{format_time(seconds)[:16]}Z" if seconds else "-"


def shorten_asset_name(asset: str, own_member: str) -> str:
    """Shorten an asset ID for display, by removing this organization's domain (`own_member`) from the start.

    The ID is left unchanged if the shorter name would be ambiguous as a command argument.
    """
    name = asset.removeprefix(f"{own_member}/")
    first = split_asset_name(escape_invisible(name))[0]
    return asset if "." in first or "*" in first else name


def format_reason(reason: ReasonEntry) -> str:
    """Format a cause, an obligation, or a deferred step's unmet requirement from an API response as text."""
    from comity.node.client.step_schemas import CodedReason
    from comity.node.messages.reason_text import describe_reason

    return describe_reason(
        CodedReason(reason["code"], reason["parameters"], reason["rule"], reason["message"])
    )


def format_code_statement(row: CodeStatement) -> str:
    """Describe who wrote or reviewed some code, based on a signed authorship or review statement.

    If a CI job reported the review, the text says "according to CI", so that it isn't mistaken for a review that a
    person signed.
    """
    if row["claim"] == "reviewed" and row["kind"] == "automation":
        return f"reviewed on the Git host as revision {quote_if_needed(row['revision'])}, according to CI ({row['by']})"
    return f"{'written' if row['claim'] == 'authored' else 'reviewed'} by {row['by']}"


def print_facts(out: Console, facts: list[RequestFact]) -> None:
    """Print the facts that an approver needs about an intent or a version, with the same labels as in the web UI.

    User-supplied text is enclosed in quotes.
    """

    def quote_name(text: str) -> str:
        return shown if (shown := quote_if_needed(text)).startswith('"') else f'"{shown}"'

    width = max((len(fact["label"]) for fact in facts), default=0)
    for fact in facts:
        for number, line in enumerate(fact["lines"]):
            line_text = "".join(part if isinstance(part, str) else quote_name(part["name"]) for part in line)
            out.print(f"  {'' if number else fact['label']:{width}}  {line_text}")
