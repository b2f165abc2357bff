"""Tests that every example rule in the manual passes the linter and produces the result that its example shows."""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from comity.attestation.policy.engine import (
    CodeFacts,
    ColumnFacts,
    ContextFacts,
    PolicyRequest,
    evaluate_rules,
)
from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.attestation.policy.rules import compile_rules, read_cedar_schema
from comity.node.client import CodedReason, PermittedOutput
from comity.node.coalition.governance_files import read_policy, read_taxonomy
from comity.node.coalition.policy_templates import TAXONOMY_TEMPLATE
from comity.protocol.bodies.outcome import Outcome, OutcomeKind, convert_ranges_to_indices
from comity.protocol.serialization.identifiers import matches_pattern
from comity.steps.enforcement.restriction import restrict_table

DOCS = Path(__file__).parents[2] / "docs"
REFERENCE = (DOCS / "policy-reference.md").read_text()
EXAMPLE_POLICY, _, ADDITIONAL_RULES = REFERENCE.partition("### Example policy\n")[2].partition(
    "## Additional example rules\n"
)
PAGE = EXAMPLE_POLICY + (DOCS / "rules.md").read_text() + ADDITIONAL_RULES
"""The cookbook, together with the parts of the reference that continue it."""
RULE = re.compile(r"^### (.+?)\n(?:.*?)^```cedar\n(.*?)^```\n+^```text\n(.*?)^```$", re.MULTILINE | re.DOTALL)
RULES = RULE.findall(PAGE)
AFTER = "after"
NEEDS = {
    "approval": "an approval",
    "launch_ticket": "a ticket",
    "code_review": "a review",
    "tier": "a higher tier",
}


def read_code_block(language: str) -> str:
    match = re.search(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert match is not None
    return match[1]


@pytest.fixture(scope="module")
def names(tmp_path_factory: pytest.TempPathFactory) -> PolicyNames:
    """The policy of the page, which all of its rules are for."""
    folder = tmp_path_factory.mktemp("rules")
    (folder / "policy.cedar").write_text(read_code_block("cedar"))
    (folder / "policy.toml").write_text(read_code_block("toml"))
    (folder / "taxonomy.toml").write_text(TAXONOMY_TEMPLATE)
    return PolicyNames.from_policy(
        read_policy(folder / "policy.toml").policy, read_taxonomy(folder / "taxonomy.toml")
    )


def parse_value(text: str) -> Any:
    """A value as the page writes it."""
    return {"true": True, "false": False}.get(text, int(text) if text.isdecimal() else text)


def evaluate_example(
    rules: str, names: PolicyNames, path: str, columns: list[str], facts: dict[str, str]
) -> Outcome:
    """The outcome for one asset of the page. `facts` are attributes as rules name them, with their values."""
    entry = next(
        asset_rule
        for asset_rule in names.assets or ()
        if matches_pattern(asset_rule.pattern, f"clinic.example/{path}")
    )
    classes = {column.name: column.column_class for column in entry.columns}
    context: dict[str, Any] = {
        "purpose": "research", "tier": 1, "fresh": False, "weight": 600_000, "ticket": False
    }  # fmt: skip
    kinds = {field.name: field.type for field in fields(ContextFacts)}
    kinds |= {f"code_{field.name}": field.type for field in fields(CodeFacts)}
    for name, value in facts.items():
        if name.startswith("context.") and name != "context.items":
            attribute = name.removeprefix("context.")
            is_tuple = "tuple" in str(kinds[attribute])
            context[attribute] = (
                (tuple(value.split(", ")) if value != "-" else ()) if is_tuple else parse_value(value)
            )
    code = {name[5:]: context.pop(name) for name in list(context) if name.startswith("code_")}
    request = PolicyRequest(
        subject="spiffe://clinic.example/automation/dagster",
        member="clinic.example",
        kind=facts.get("principal.kind", "automation"),
        classes=(facts.get("principal in AuthorityClass", "data-steward"),),
        asset=f"clinic.example/{path}",
        writer="clinic.example",
        realm=facts.get("resource.realm", "production"),
        data_classes=(entry.data_class,),
        columns=tuple(
            ColumnFacts(name, classes.get(name, ""), name in names.named_columns) for name in columns
        ),
        items=parse_value(facts.get("context.items", "1")),
        rows_by=entry.rows_by,
        context=ContextFacts(**context, code=CodeFacts(**code)),
    )
    evaluation = evaluate_rules(compile_rules(rules), request)
    assert isinstance(evaluation, Outcome), evaluation
    return evaluation


def split_cells(line: str) -> list[str]:
    """The cells of a line. At least two spaces stand between them."""
    return re.split(r" {2,}", line.strip())


def align_rows(rows: list[list[str]]) -> list[str]:
    """The rows of a table, as the page writes them."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(f"{cell:{width}}" for cell, width in zip(row, widths, strict=True)) for row in rows]


def restrict_example_table(
    rules: str, names: PolicyNames, path: str, rows: list[list[str]], facts: dict[str, str]
) -> Any:
    """The part of a table that a step may write."""
    header, *values = rows
    frame = pd.DataFrame([list(map(parse_value, row)) for row in values], columns=header)
    outcome = evaluate_example(rules, names, path, header, facts)
    assert outcome.mode in (OutcomeKind.EXECUTE, OutcomeKind.RESTRICT)
    allowed = [header[index] for index in sorted(convert_ranges_to_indices(outcome.extent.columns))]
    obligations = [
        CodedReason(obligation.code, dict(obligation.parameters)) for obligation in outcome.obligations
    ]
    permitted = PermittedOutput(path, "", "restrict", allowed, allowed == header, obligations)
    left: Any = restrict_table(frame, permitted).table.to_pandas()
    return [list(left.columns), *([str(cell) for cell in row] for row in left.itertuples(index=False))]


def render_table_example(rule: str, names: PolicyNames, lines: list[str]) -> list[str]:
    """The example of a rule that withholds a part of a table: the table before, and beside it the table after."""
    facts = dict([lines[0].split(" = ")]) if " = " in lines[0] else {}
    title, *rows = lines[len(facts) :]
    width = title.index(AFTER) if AFTER in title else 1_000
    before = [split_cells(line[:width]) for line in rows if line[:width].strip()]
    path = title.split()[0]
    after = restrict_example_table(read_code_block("cedar") + rule, names, path, before, facts)
    assert restrict_example_table(read_code_block("cedar"), names, path, before, facts) == before
    left = align_rows(before)
    right = align_rows(after)
    right += [""] * (len(left) - len(right))
    left_width = max(len(left[0]), len(path) + len(" before")) + 6
    pairs = [
        f"{left_line:{left_width}}{right_line}".rstrip()
        for left_line, right_line in zip(left, right, strict=True)
    ]
    return [*lines[: len(facts)], f"{f'{path} before':{left_width}}{AFTER}", *pairs]


def render_case_example(rule: str, names: PolicyNames, lines: list[str]) -> list[str]:
    """The example of a rule about a whole asset: what becomes of it in several cases. Without the rule it runs."""
    header, *cases = map(split_cells, lines)
    rows = [header]
    header = header[:-1]
    for case in cases:
        path, *values = case[: len(header)]
        facts = dict(zip(header[1:], values, strict=True))
        texts = (read_code_block("cedar"), read_code_block("cedar") + rule)
        before, after = (
            describe_outcome(evaluate_example(text, names, path, ["days"], facts)) for text in texts
        )
        assert before == "runs"
        rows.append([path, *values, after])
    return [line.rstrip() for line in align_rows(rows)]


def describe_outcome(outcome: Outcome) -> str:
    if outcome.mode is OutcomeKind.DEFER:
        return " and ".join(f"waits for {NEEDS.get(need.code, need.code)}" for need in outcome.needs)
    return {OutcomeKind.EXECUTE: "runs", OutcomeKind.RESTRICT: "runs in part", OutcomeKind.REFUSE: "refused"}[
        outcome.mode
    ]


def render_example(rule: str, names: PolicyNames, example: str) -> list[str]:
    lines = example.splitlines()
    return (render_case_example if lines[0].startswith("asset ") else render_table_example)(
        rule, names, lines
    )


def test_every_heading_has_a_rule_and_an_example() -> None:
    assert len(RULES) == 23
    assert PAGE.count("\n### ") == len(RULES)


@pytest.mark.parametrize(("title", "rule", "example"), RULES, ids=[rule[0] for rule in RULES])
def test_rule_passes_lint_and_produces_documented_result(
    title: str, rule: str, example: str, names: PolicyNames
) -> None:
    assert [problem.message for problem in lint_rules(read_code_block("cedar") + rule, names)] == []
    assert example.splitlines() == render_example(rule, names, example), title


def test_reference_lists_every_schema_attribute() -> None:
    cells = re.findall(r"^\| (`.*?) \|", (DOCS / "reference/rule-attributes.md").read_text(), re.MULTILINE)
    listed = {name for cell in cells for name in re.findall(r"`([a-z_.]+)`", cell)}
    schema = re.sub(r"//.*", "", read_cedar_schema())
    sections = {
        "principal": re.search(r"entity Subject .*?\{(.*?)\}", schema, re.DOTALL),
        "context": re.search(r"type Facts = \{(.*?)\}", schema, re.DOTALL),
    }
    for prefix, section in sections.items():
        assert section is not None
        assert {f"{prefix}.{name}" for name in re.findall(r"(\w+):", section[1])} <= listed
    resources = re.findall(r"entity (?:Asset|Column) .*?\{(.*?)\}", schema, re.DOTALL)
    assert {f"resource.{name}" for text in resources for name in re.findall(r"(\w+):", text)} <= listed


def test_policies_page_example_is_compatible_with_first_rule(tmp_path: Path) -> None:
    (policy,) = re.findall(r"```toml\n(.*?)```", (DOCS / "policies.md").read_text(), re.DOTALL)
    (tmp_path / "policy.toml").write_text(policy)
    (tmp_path / "policy.cedar").write_text(read_code_block("cedar") + RULES[0][1])
    assert read_policy(tmp_path / "policy.toml").lint_rules() == ()
