"""Generates the cause code reference and the tables in docs/spec/causes.md from node/messages/causes.json."""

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
"""The codes that users encounter most often, grouped by symptom. The page explains these first, with examples."""
EXAMPLE_OUTPUTS = {
    "clock": "gave no vote: clinic-south.example (clock)",
    "context_drifted": 'comity/causes: [{"code": "context_drifted"}]',
    "node_not_running": '{"error": {"code": "node_not_running", "message": "no Comity node listens on ..."}}',
}
"""Sample output for the codes that have no message of their own, showing where users see each code."""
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
"""The values of a code's `who` field that do not identify anyone. Short entries omit "Who can fix it" for these values.
"""
CODES_OUTSIDE_TABLES = {"approval", "input", "min_group_rows", "tier"}
"""Needs and obligations that come from policy rules, or that only a node reports. docs/spec/causes.md explains them in
prose instead of in its tables, or in its section on the local node.
"""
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
    """Render the cause code reference: common codes in full, then the rest in brief, each under its own heading."""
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
    """Return the text of docs/spec/causes.md, with its tables regenerated from the current code."""
    return regenerate_spec_tables(SPEC.read_text(encoding="utf-8"))


def regenerate_spec_tables(text: str) -> str:
    """Regenerate the tables in `text`, the content of docs/spec/causes.md, and leave everything else unchanged."""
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
    """Return the catalog entries of all cause codes in one family (category), ordered by code."""
    return [page for code_pages in load_catalog().values() for page in code_pages if page.family == family]


def _render_full_entry(code: str) -> Iterator[str]:
    """Yield the Markdown for a code with its example, commands, and related codes, then any other meanings in brief."""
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
    """Yield the lines of the specification's table for one family of codes.

    Only causes and needs have a parameters column, and only causes have an effect column.
    """
    rows = [["Code", "Parameters", "Effect"]]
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
    """Wrap a paragraph to the same line length as the manual's other pages."""
    return textwrap.fill(text, 116, break_long_words=False, break_on_hyphens=False) + "\n"
