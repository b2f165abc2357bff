"""Generates the reference for the tables and templates of `comity audit`, from the definitions in node/audit."""

from __future__ import annotations

import ast
import inspect
from itertools import pairwise

from comity.node.audit.rows import OUTCOMES, STATUSES, ReportRow
from comity.node.audit.templates import load_templates
from manual.markdown import escape_prose, format_table

INTRODUCTION = """\
# Audit report tables

This page describes the contents of `decisions.csv` and `decisions.jsonl`, two of the files that `comity audit` writes,
and lists the available compliance templates. To learn how to create and verify a report, see [Audit](../audit.md)."""

TEMPLATES_INTRODUCTION = """\
Pass `--template NAME` to add a table to `report.html` that lists each requirement of a law or review framework next to
what the records can and cannot show. A template does not change which rows are included, and it is not legal advice."""


def page() -> str:
    """Render the audit report reference page as Markdown."""
    descriptions = _read_field_docstrings()
    laws = [(f"`{name}`", law.title, law.applies) for name, law in load_templates().items()]
    parts = (
        INTRODUCTION,
        "## Rows",
        *map(escape_prose, (inspect.getdoc(ReportRow) or "").split("\n\n")),
        "## Columns",
        format_table(
            ("Column", "Description"),
            [(f"`{name}`", descriptions[name]) for name in ReportRow.__struct_fields__],
        ),
        "## Outcomes",
        format_table(
            ("`outcome`", "Meaning"), [(f"`{name}`", meaning) for name, meaning in OUTCOMES.items()]
        ),
        "## Statuses",
        "For retries and other special cases, see [Audit](../audit-reference.md#find-blocked-and-failed-steps).",
        format_table(("`status`", "Meaning"), [(f"`{name}`", meaning) for name, meaning in STATUSES.items()]),
        "## Templates",
        escape_prose(TEMPLATES_INTRODUCTION),
        format_table(("`--template`", "Law or guidance", "Applicability"), laws),
    )
    return "\n\n".join(parts)


def _read_field_docstrings() -> dict[str, str]:
    """Return the docstring of each field of an audit report row, by parsing the row class's source."""
    (class_node,) = ast.parse(inspect.getsource(ReportRow)).body
    meanings: dict[str, str] = {}
    for statement, next_statement in pairwise(ast.iter_child_nodes(class_node)):
        match statement, next_statement:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                meanings[name] = text
            case _:
                pass
    return meanings
