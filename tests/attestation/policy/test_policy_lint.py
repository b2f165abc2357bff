"""Tests the policy linter's errors and warnings, including their positions and suggested fixes."""

from __future__ import annotations

import pytest

from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.attestation.policy.nesting_guard import PROBLEMS_MAX
from comity.attestation.policy.rules import compile_rules
from comity.protocol.errors import DecodeError
from policy_requests import BASE

PERMIT = '@id("a") permit (principal, action == Action::"include", resource)'
FORBID = (
    '@id("a") @mode("refuse") @reason("r")\nforbid (principal, action == Action::"materialize", resource)'
)
ANY = "forbid (principal, action, resource);"
UNAPPROVED = "forbid (principal, action, resource) when { context.approvals.isEmpty() };"
FORBID_MATERIALIZE = 'forbid (principal, action == Action::"materialize", resource);'
FORBID_INCLUDE = 'forbid (principal, action == Action::"include", resource);'
RESTRICT = '@id("a") @mode("restrict") @reason("r")'
DEFER = RESTRICT.replace("restrict", "defer")
ON_COLUMNS = FORBID.replace("materialize", "include")


def parse_caret(text: str) -> tuple[str, int, int]:
    """A text, and the line and column at which it was marked with a caret."""
    before, _, after = text.partition("^")
    return before + after, before.count("\n") + 1, len(before) - before.rfind("\n")


@pytest.mark.parametrize(
    ("text", "code", "hint"),
    [
        # Syntax
        ("^permitt (principal, action, resource);", "effect_unknown", "permit?"),
        (f"{PERMIT} ^wen {{ true }};", "syntax", "when?"),
        ('@id("a") permit (^principle, action, resource);', "variable_unknown", "principal?"),
        ('@id("a") ^permit (principal, action);', "syntax", ""),
        (f"{PERMIT} when {{ true\n&& ^&& true }};", "syntax", ""),
        (f"{PERMIT} when {{ resource.named ^= true }};", "syntax", ""),
        (f"{PERMIT} when {{ context.tier == ^99999999999999999999 }};", "integer_large", ""),
        (f"{PERMIT} when ^{{ true;", "brackets_unbalanced", ""),
        (f"{PERMIT} when {{ true ^) }};", "brackets_unbalanced", ""),
        ('@id("a")\n  permit (principal, action, resource^)', "rule_open", "add `;` at the end"),
        ('@id(^"a) permit (principal, action, resource);', "string_open", ""),
        # The language
        (f'{PERMIT} when {{ context.approvals.^contain("x") }};', "operator_unsupported", "contains?"),
        (f"{PERMIT} when {{ ^foo(1) }};", "operator_unsupported", ""),
        (f"{PERMIT} when {{ context ^has tier }};", "operator_unsupported", ""),
        (f'{PERMIT} when {{ principal.^hasTag("a") }};', "operator_unsupported", ""),
        (f"{PERMIT} when {{ ^context == context }};", "context_whole", ""),
        (f'{PERMIT} when {{ resource == ^Column::"0" }};', "column_named", ""),
        ('@id("a") ^permit (principal == ?principal, action, resource);', "template_unsupported", ""),
        # The vocabulary
        (f"{PERMIT} when {{ context.^teir > 1 }};", "attribute_unknown", "tier?"),
        (f'{PERMIT} when {{ context[^"teir"] > 1 }};', "attribute_unknown", "tier?"),
        (f"{PERMIT} when {{ resource.^nmed }};", "attribute_unknown", "named?"),
        (f'{FORBID} when {{ resource.^column_class == "x" }};', "attribute_unknown", "it is an attribute of Column"),
        (f'{PERMIT} when {{ principal in ^AuthorityClas::"x" }};', "entity_type_unknown", "AuthorityClass?"),
        ('@id("a") permit (principal, action == Action::^"materialise", resource);', "action_unknown", "materialize?"),
        ('@id("a") ^permit (principal is Asset, action, resource);', "scope_empty", ""),
        ('@id("a") ^permit (principal, action in [], resource);', "type_wrong", ""),
        (f"{PERMIT} ^when {{ context.tier }};", "type_wrong", ""),
        # Annotations
        ("^permit (principal, action, resource);", "annotation_missing", ""),
        ('@id(^"A") permit (principal, action, resource);', "id_malformed", ""),
        ("@^id permit (principal, action, resource);", "id_malformed", ""),
        (f'{BASE}@id(^"base") permit (principal, action, resource);', "id_twice", ""),
        ('@id("a") @^id("b") permit (principal, action, resource);', "annotation_twice", ""),
        ('@id("a") @^mode("refuse") permit (principal, action, resource);', "annotation_unwanted", ""),
        (f'@id("a") @mode(^"refuze") @reason("r") {ANY}', "mode_unknown", "refuse?"),
        (f'@id("a") @mode(^"execute") @reason("r") {ANY}', "mode_unknown", ""),
        (f'@id("a") @reason("r") ^{ANY}', "annotation_missing", "refuse | defer | restrict"),
        (f'@id("a") @mode("refuse") ^{ANY}', "annotation_missing", ""),
        (f'@id("a") @mode("refuse") @reason(^"Why") {ANY}', "reason_malformed", ""),
        ('@id("a") @^resaon("r") permit (principal, action, resource);', "annotation_unknown", "reason?"),
        (f'@id("a") @mode("defer") @reason("r") ^{ANY}', "annotation_missing", ""),
        (f'@id("a") @mode("defer") @reason("r") @needs(^"a(") {ANY}', "terms_malformed", ""),
        (f'@id("a") @mode("refuse") @reason("r") @^needs("a") {ANY}', "annotation_unwanted", ""),
        (f'@id("a") @mode("refuse") @reason("r") @^obliges("a") {ANY}', "annotation_unwanted", ""),
        (f'@id("a") @mode(^"restrict") @reason("r") {ANY}', "restrict_actions", ""),
        (f"{RESTRICT} ^{FORBID_MATERIALIZE}", "annotation_missing", ""),
        (f'{RESTRICT} @^obliges("a") {FORBID_INCLUDE}', "annotation_unwanted", ""),
        (f'{RESTRICT} @obliges(^"min_group_rows") {FORBID_MATERIALIZE}', "obligation_malformed", ""),
        (f'{RESTRICT} @obliges(^"min_group_rows(rows=x)") {FORBID_MATERIALIZE}', "obligation_malformed", ""),
    ],
)  # fmt: skip
def test_error_has_position_and_hint_and_blocks_compilation(text: str, code: str, hint: str) -> None:
    text, line, column = parse_caret(text)
    errors = [
        (problem.line, problem.column, problem.code)
        for problem in lint_rules(text)
        if problem.severity == "error"
    ]
    assert errors == [(line, column, code)]
    if hint:
        assert [problem.hint for problem in lint_rules(text) if problem.severity == "error"] == [hint]
    with pytest.raises(DecodeError, match=f"{line}:{column}: {code}: "):
        compile_rules(text)


@pytest.mark.parametrize(
    ("text", "code", "hint"),
    [
        (f"{FORBID} when {{ context.tier > ^3 || context.ticket }};", "comparison_constant", ""),
        (f"{FORBID} when {{ ^4 > context.tier && context.ticket }};", "comparison_constant", ""),
        (f"{FORBID} when {{ context.weight != -^1 && context.ticket }};", "comparison_constant", ""),
        (f'{FORBID} when {{ principal.kind == ^"Agent" || context.ticket }};', "comparison_constant", "agent?"),
        (f'{FORBID} when {{ resource.realm != ^"x" }};', "comparison_constant", "production | preview/name"),
        (f'{FORBID} when {{ context.approvals.contains(^"Health") || context.ticket }};', "comparison_constant", ""),
        (f'{RESTRICT} @obliges(^"min_rows")\n{FORBID_MATERIALIZE}', "obligation_unknown", "min_group_rows?"),
        (
            f'{RESTRICT} @obliges(^"min_count(column=n)")\n{FORBID_MATERIALIZE}',
            "obligation_unknown",
            "min_count(column=n, least=5)",
        ),
        (f'{FORBID} when {{ resource in DataClass::^"helth" }};', "name_unpublished", "health?"),
        (f'{FORBID} unless {{ principal in AuthorityClass::^"health/dop" }};', "name_unpublished", "health/dpo?"),
        (f'{FORBID} unless {{ context.approvals.contains(^"health/dop") }};', "name_unpublished", "health/dpo?"),
        (f'{FORBID} when {{ context.purpose == ^"survivl" }};', "name_unpublished", "survival?"),
        (f'{ON_COLUMNS} when {{ resource.column_class == ^"quasi" }};', "name_unpublished", ""),
        (f'{DEFER} @needs(^"approval(class=dpo)")\n{UNAPPROVED}', "name_unpublished", ""),
    ],
)  # fmt: skip
def test_warning_has_position_and_hint_and_allows_compilation(text: str, code: str, hint: str) -> None:
    text, line, column = parse_caret(text)
    names = PolicyNames(
        authority_classes=frozenset({"health/dpo"}),
        data_classes=frozenset({"health/released"}),
        column_classes=frozenset({"quasi_identifier"}),
        purposes=frozenset({"survival"}),
    )
    problems = lint_rules(f"{text}\n{BASE}", names)
    assert [(problem.line, problem.column, problem.code, problem.severity) for problem in problems] == [
        (line, column, code, "warning")
    ]
    if hint:
        assert problems[0].hint == hint
    compile_rules(f"{text}\n{BASE}")


@pytest.mark.parametrize(
    "condition",
    [
        "when { false }",
        "unless { true }",
        "when { context.ticket && false }",
        "when { context.tier < 0 }",
        "unless { context.tier >= 0 || context.ticket }",
        'when { principal.kind == "Agent" && context.ticket }',
        'unless { !(principal.kind == "robot") }',
        "when { if context.ticket then false else context.items == 0 }",
        "when { if false then true else false }",
        "when { true } unless { context.columns <= 10000 }",
    ],
)
def test_warns_about_unsatisfiable_rule(condition: str) -> None:
    assert "never_satisfied" in [problem.code for problem in lint_rules(f"{BASE}{FORBID} {condition};")]


@pytest.mark.parametrize(
    "condition",
    [
        "when { true }",
        "unless { false }",
        "when { context.tier < 1 || context.weight > 2 }",
        'when { resource.realm == "preview/x" && resource.realm != "production" }',
        "when { if context.ticket then false else true }",
        'when { context.purpose == "anything" && context.approvals.contains("any/thing") }',
        "when { context.tier == context.input_tier_min }",
    ],
)
def test_satisfiable_rule_has_no_warning(condition: str) -> None:
    assert lint_rules(f"{BASE}{FORBID} {condition};") == ()


def test_parent_of_published_class_is_recognized() -> None:
    names = PolicyNames(
        authority_classes=frozenset({"health/dpo"}), data_classes=frozenset({"health/released"})
    )
    conditions = 'when { resource in DataClass::"health" } unless { principal in AuthorityClass::"health" }'
    assert lint_rules(f"{BASE}{FORBID} {conditions};", names) == ()


def test_rule_may_match_unclassified_columns() -> None:
    rule = f'{BASE}{ON_COLUMNS} when {{ resource.column_class == "" }};'
    assert lint_rules(rule, PolicyNames(column_classes=frozenset({"quasi_identifier"}))) == ()


@pytest.mark.parametrize(
    ("text", "codes"),
    [
        ("", ["include_unpermitted", "materialize_unpermitted"]),
        ('@id("m") permit (principal, action == Action::"materialize", resource);', ["include_unpermitted"]),
        ('@id("i") permit (principal, action == Action::"include", resource);', ["materialize_unpermitted"]),
        (BASE, []),
    ],
)
def test_warns_about_actions_without_permit_rule(text: str, codes: list[str]) -> None:
    assert [problem.code for problem in lint_rules(text)] == codes


def test_lint_continues_after_invalid_rule() -> None:
    text = "permitt (principal, action, resource);\n" + BASE + '@id("c") permit (principal, action);\n'
    assert [(problem.line, problem.code) for problem in lint_rules(text)] == [
        (1, "effect_unknown"),
        (3, "syntax"),
    ]


def test_problem_count_is_capped() -> None:
    assert len(lint_rules("permit (principal, action, resource);\n" * 200)) == PROBLEMS_MAX


def test_problem_formats_as_single_line() -> None:
    (problem,) = lint_rules(f"{BASE}{FORBID} when {{ context.teir < 1 }};")
    assert str(problem) == "3:78: attribute_unknown: context has no attribute `teir` (tier?)"
