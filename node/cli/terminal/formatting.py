"""Counts, ids, times, assets and causes, as all commands write them for people."""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.node.messages.escaping import escape_invisible, quote_if_needed
from comity.protocol.serialization.name_escaping import split_asset_name

if TYPE_CHECKING:
    from comity.node.cli.terminal.output import Console
    from comity.node.client.code_schemas import CodeStatement
    from comity.node.client.responses import ReasonEntry, RequestFact


def format_count(number: int, noun: str) -> str:
    """A number of things in words: `1 row`, `2 rows`."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def format_asset_partition(asset: str, partition: str) -> str:
    """Return an asset with its partition, as commands take them: `orders@2026-12-01`."""
    return f"{asset}@{quote_if_needed(partition)}" if partition else asset


def shorten_id(record_id: str) -> str:
    """Return the beginning of an id, which is enough to tell records apart."""
    return record_id[:16]


def format_time(seconds: int) -> str:
    """Return a time for people, in UTC."""
    from comity.protocol.serialization.toml_values import format_utc_timestamp

    return format_utc_timestamp(seconds) if seconds else "-"


def format_time_to_minute(seconds: int) -> str:
    """Return a time for a cell of a table, in UTC, without its seconds. `--since` and `--before` take it."""
    return f"{format_time(seconds)[:16]}Z" if seconds else "-"


def shorten_asset_name(asset: str, own_member: str) -> str:
    """Return an asset as commands take it: without the domain if the member `own` writes it, and if that is clear."""
    name = asset.removeprefix(f"{own_member}/")
    first = split_asset_name(escape_invisible(name))[0]
    return asset if "." in first or "*" in first else name


def format_reason(reason: ReasonEntry) -> str:
    """Return a cause, a need or an obligation of an answer as text for people."""
    from comity.node.client.step_schemas import CodedReason
    from comity.node.messages.reason_text import describe_reason

    return describe_reason(
        CodedReason(reason["code"], reason["parameters"], reason["rule"], reason["message"])
    )


def format_code_statement(row: CodeStatement) -> str:
    """Return what a statement says about code. The word of CI is never shown as a person's review."""
    if row["claim"] == "reviewed" and row["kind"] == "automation":
        return f"reviewed on the Git host as revision {quote_if_needed(row['revision'])}, according to CI ({row['by']})"
    return f"{'written' if row['claim'] == 'authored' else 'reviewed'} by {row['by']}"


def print_facts(out: Console, facts: list[RequestFact]) -> None:
    """Print labelled facts as the web page shows them. Texts that others chose are in quotes."""

    def quote_name(text: str) -> str:
        return shown if (shown := quote_if_needed(text)).startswith('"') else f'"{shown}"'

    width = max((len(fact["label"]) for fact in facts), default=0)
    for fact in facts:
        for number, line in enumerate(fact["lines"]):
            line_text = "".join(part if isinstance(part, str) else quote_name(part["name"]) for part in line)
            out.print(f"  {'' if number else fact['label']:{width}}  {line_text}")
