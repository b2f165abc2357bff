"""Counts, ids, times, assets and causes, as all commands write them for people."""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.node.messages.escaping import named, visible
from comity.protocol.serialization.name_escaping import parts_of

if TYPE_CHECKING:
    from comity.node.cli.terminal.output import Console
    from comity.node.client.code_schemas import CodeStatement
    from comity.node.client.responses import ReasonEntry, RequestFact


def counted(number: int, noun: str) -> str:
    """A number of things in words: `1 row`, `2 rows`."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def slot_of(asset: str, partition: str) -> str:
    """Return an asset with its partition, as commands take them: `orders@2026-12-01`."""
    return f"{asset}@{named(partition)}" if partition else asset


def short(record_id: str) -> str:
    """Return the beginning of an id, which is enough to tell records apart."""
    return record_id[:16]


def when(seconds: int) -> str:
    """Return a time for people, in UTC."""
    from comity.protocol.serialization.toml_values import date_of

    return date_of(seconds) if seconds else "-"


def minute(seconds: int) -> str:
    """Return a time for a cell of a table, in UTC, without its seconds. `--since` and `--before` take it."""
    return f"{when(seconds)[:16]}Z" if seconds else "-"


def own_name(asset: str, own: str) -> str:
    """Return an asset as commands take it: without the domain if the member `own` writes it, and if that is clear."""
    name = asset.removeprefix(f"{own}/")
    first = parts_of(visible(name))[0]
    return asset if "." in first or "*" in first else name


def term(form: ReasonEntry) -> str:
    """Return a cause, a need or an obligation of an answer as text for people."""
    from comity.node.client.step_schemas import CodedReason
    from comity.node.messages.reason_text import spelled

    return spelled(CodedReason(form["code"], form["parameters"], form["rule"], form["message"]))


def statement_text(row: CodeStatement) -> str:
    """Return what a statement says about code. The word of CI is never shown as a person's review."""
    if row["claim"] == "reviewed" and row["kind"] == "automation":
        return f"reviewed on the Git host as revision {named(row['revision'])}, according to CI ({row['by']})"
    return f"{'written' if row['claim'] == 'authored' else 'reviewed'} by {row['by']}"


def say_facts(out: Console, facts: list[RequestFact]) -> None:
    """Print labelled facts as the web page shows them. Texts that others chose are in quotes."""

    def quoted(text: str) -> str:
        return shown if (shown := named(text)).startswith('"') else f'"{shown}"'

    width = max((len(fact["label"]) for fact in facts), default=0)
    for fact in facts:
        for number, line in enumerate(fact["lines"]):
            words = "".join(part if isinstance(part, str) else quoted(part["name"]) for part in line)
            out.print(f"  {'' if number else fact['label']:{width}}  {words}")
