"""The codes with their texts, and the tables of docs/spec/causes.md, from node/messages/causes.json."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence

from comity.node.messages.catalog import FAMILIES, CatalogEntry, Family, load_catalog
from comity.node.messages.reason_text import format_example_lines
from manual import DOCS

SPEC = DOCS / "spec" / "causes.md"
TITLES: dict[Family, str] = {
    "cause": "Causes",
    "need": "Needs",
    "obligation": "Obligations",
    "decline": "Declines",
    "problem": "Problems between nodes",
    "policy fault": "Faults of the policy engine",
    "verification": "Verification",
    "node": "The local node",
    "bridge": "The bridge",
}
"""The section headings in docs/spec/causes.md."""
LABELS: dict[Family, str] = {
    "cause": "Decision",
    "need": "Requirement",
    "obligation": "Obligation",
    "decline": "Declined vote",
    "problem": "Peer error",
    "policy fault": "Policy engine error",
    "verification": "Verification",
    "node": "Local node",
    "bridge": "Step execution",
}
"""The labels that distinguish the meanings of a code on the reference page."""
COMMON_CODES: dict[str, tuple[str, ...]] = {
    "A step is refused or restricted": (
        "no_authority",
        "purpose_unknown",
        "credential_bound",
        "credential_expired",
        "input_without_lineage",
        "content_changed",
        "observation_failed",
    ),
    "A step or run is waiting": ("approval", "owner_silent", "no_quorum", "trust_slope", "clock"),
    "A step fails in Dagster": (
        "context_drifted",
        "input_restricted",
        "restriction_not_enforceable",
        "columns_changed",
        "partitions_not_mapped",
        "not_a_table",
        "ticket_used",
    ),
    "The node is not responding": ("node_not_running", "token_wrong"),
}
"""The codes that people meet most, by what they notice. The page explains these first, and with examples."""
EXAMPLE_OUTPUTS = {
    "clock": "gave no vote: clinic-south.example (clock)",
    "context_drifted": 'comity/causes: [{"code": "context_drifted"}]',
    "node_not_running": '{"error": {"code": "node_not_running", "message": "no Comity node listens on ..."}}',
}
"""The output in which users see a code that has no sentence of its own."""
EFFECTS = {
    "refuses": " The outcome is *refuse*.",
    "defers": " The outcome is *defer*: the step can still be permitted later.",
    "restricts": " The outcome is *restrict*: the step may write only part of its output.",
    "explains": " This code is informational and does not affect the outcome.",
}
NO_FIXER_VALUES = (
    "no action needed",
    "no one (this intent or record cannot be repaired)",
    "depends on the error",
    "depends on why the upstream output was refused",
)
"""Those of `who` that name nobody: the page leaves them out of its short entries."""
CODES_OUTSIDE_TABLES = {"approval", "input", "min_group_rows", "tier"}
"""Needs and obligations that rules of policies name, or only a node: docs/spec/causes.md explains them outside of its
tables, or under the local node."""
INTRODUCTION = """\
# Error and cause codes

Whenever Comity refuses, restricts, or defers a step, or an operation fails, it reports a reason code. To see the codes
for a run, asset, or intent, use `comity why`. To look up a code offline, use `comity cause CODE`.

This page starts with the most common codes, followed by [all other codes](#all-other-codes) in alphabetical order. If
a code is not listed here, it was defined by a rule in your own policy. For each code's parameters, see
[the specification](../spec/causes.md).
"""
OTHER_CODES_INTRODUCTION = """\
## All other codes

Each entry explains what happened, who can fix it, and how. When a code appears as the cause of a decision, the step is
refused unless the entry says otherwise. Some codes have different meanings depending on where they occur. In that case,
each meaning is labeled with one of these categories:
"""


def page() -> str:
    """Return the page: the most common codes, then all others in short. Every code has a heading of its own."""
    parts = [INTRODUCTION]
    for title, codes in COMMON_CODES.items():
        parts += [f"## {title}\n", *(part for code in codes for part in _render_full_entry(code))]
    families = [f"- *{LABELS[family]}:* {FAMILIES[family]}" for family in FAMILIES]
    parts += [OTHER_CODES_INTRODUCTION, "\n".join(families) + "\n"]
    common = {code for codes in COMMON_CODES.values() for code in codes}
    for code, code_pages in load_catalog().items():
        if code not in common:
            parts += [
                f"### `{code}`\n",
                *(_render_short_entry(page, several=len(code_pages) > 1) for page in code_pages),
            ]
    return "\n".join(parts)


def specification() -> str:
    """Return docs/spec/causes.md as the code has it now."""
    return regenerate_spec_tables(SPEC.read_text(encoding="utf-8"))


def regenerate_spec_tables(text: str) -> str:
    """docs/spec/causes.md with its tables written anew; all else stays."""
    for family, title in TITLES.items():
        before, heading, section = text.partition(f"\n## {title}\n")
        section, end, after = section.partition("\n## ")
        if "\n|" in section:
            above, _, table = section.partition("\n|")
            below = table.rpartition("|\n")[2]
            section = f"{above}\n{''.join(_render_spec_table(family))}{below}"
        text = before + heading + section + end + after
    return text


def list_family_pages(family: Family) -> list[CatalogEntry]:
    """The texts of each code of a family, by code."""
    return [page for code_pages in load_catalog().values() for page in code_pages if page.family == family]


def _render_full_entry(code: str) -> Iterator[str]:
    """A code with its example, commands and related codes. If it has other meanings, they follow in short."""
    page, *others = load_catalog()[code]
    yield f"### `{code}`\n"
    yield _wrap_paragraph(page.meaning + EFFECTS.get(page.effect, ""))
    if example := format_example_lines(page) or tuple(
        EXAMPLE_OUTPUTS[key] for key in EXAMPLE_OUTPUTS if key == code
    ):
        yield _format_code_block("text", example)
    yield _wrap_paragraph(
        f"**Who can fix it:** {page.who}. {page.how}" + (" Retrying may help." if page.retryable else "")
    )
    if page.commands:
        yield _format_code_block("sh", page.commands)
    if page.related:
        yield _wrap_paragraph(
            "Related: " + ", ".join(f"[`{other}`](#{other})" for other in page.related) + "."
        )
    yield from (_render_short_entry(other, several=True) for other in others)


def _format_code_block(language: str, lines: Sequence[str]) -> str:
    return "\n".join((f"```{language}", *lines, "```\n"))


def _render_short_entry(page: CatalogEntry, *, several: bool) -> str:
    family = f"*{LABELS[page.family]}:* " if several else ""
    effect = "" if page.effect == "refuses" else EFFECTS.get(page.effect, "")
    who = "" if page.who in NO_FIXER_VALUES else f"**Who can fix it:** {page.who}. "
    return _wrap_paragraph(f"{family}{page.meaning}{effect} {who}{page.how}")


def _render_spec_table(family: Family) -> Iterator[str]:
    """The lines of a table of the specification. Only causes and needs have parameters, and only causes an effect."""
    rows = [["code", "parameters", "effect"]]
    for page in list_family_pages(family):
        if page.code in CODES_OUTSIDE_TABLES and family != "node":
            continue
        required = [f"`{name}`" for name in page.example if name not in page.optional]
        parameters = ", ".join((*required, *(f"(`{name}`)" for name in page.optional)))
        rows.append([f"`{page.code}`", parameters, page.effect])
    columns = {"cause": 3, "need": 2}.get(family, 1)
    for number, row in enumerate(rows):
        yield f"| {' | '.join(row[:columns])} |\n"
        if not number:
            yield "|" + "---|" * columns + "\n"


def _wrap_paragraph(text: str) -> str:
    """A paragraph with lines as long as those of other pages."""
    return textwrap.fill(text, 116, break_long_words=False, break_on_hyphens=False) + "\n"
