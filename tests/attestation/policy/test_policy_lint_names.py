"""Tests that the policy linter reports unknown names and rules that never match, and accepts valid policies."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import pytest

from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.attestation.policy.rules import compile_rules
from comity.node.coalition.governance_files import read_policy, read_taxonomy
from comity.node.coalition.policy_templates import POLICY_TEMPLATE, RULES_TEMPLATE, TAXONOMY_TEMPLATE
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Epoch, Policy, Purpose
from comity.protocol.serialization.body_decoding import decode_body
from command_line import run_comity
from memory_coalition import NORTH, RULES, MemoryCoalition, build_policy_body, build_taxonomy_body
from policy_requests import BASE

ROOT = Path(__file__).resolve().parents[3]
WRITE = (
    '@id("x") @mode("refuse") @reason("r")\nforbid (principal, action == Action::"materialize", resource{}) '
)
HEAD = WRITE.format("")
COLUMNS = HEAD.replace("materialize", "include")
NEVER = "never_satisfied"
UNKNOWN = "name_unpublished"


@pytest.fixture(scope="module")
def names() -> PolicyNames:
    """All that can be known of a bundle: taxonomy, classification and epoch."""
    coalition = MemoryCoalition()
    epoch = decode_body(coalition.genesis)
    assert isinstance(epoch, Epoch)
    return PolicyNames.from_policy(coalition.policy, coalition.taxonomy, epoch)


def parse_caret(text: str) -> tuple[str, int, int]:
    """A text, and the line and column at which it was marked with a caret."""
    before, _, after = text.partition("^")
    return before + after, before.count("\n") + 1, len(before) - before.rfind("\n")


def lint(text: str, names: PolicyNames | None) -> list[tuple[int, int, str, str]]:
    problems = lint_rules(f"{text}\n{BASE}", names)
    assert all(problem.severity == "warning" for problem in problems)
    compile_rules(f"{text}\n{BASE}")
    return [(problem.line, problem.column, problem.code, problem.hint) for problem in problems]


@pytest.mark.parametrize(
    ("text", "code", "hint"),
    [
        # Either side of every operator
        (f'{HEAD}when {{ ^"car" == context.purpose }};', UNKNOWN, "care?"),
        (f'{HEAD}when {{ context.purpose != ^"car" }};', UNKNOWN, "care?"),
        (f'{HEAD}when {{ ["care", ^"car"].contains(context.purpose) }};', UNKNOWN, "care?"),
        (f'{HEAD}when {{ context.purpose == (if context.solo then "care" else ^"car") }};', UNKNOWN, "care?"),
        (f'{HEAD}when {{ context.input_purposes.contains(^"car") }};', UNKNOWN, "care?"),
        (f'{HEAD}when {{ context["input_purposes"].containsAny(["care", ^"car"]) }};', UNKNOWN, "care?"),
        (f'{HEAD}when {{ context.input_classes.containsAll([^"helth"]) }};', UNKNOWN, "health?"),
        (f'{HEAD}when {{ ["health", ^"helth"].containsAny(context.input_classes) }};', UNKNOWN, "health?"),
        (f'{HEAD}when {{ ["health", ^"helth"].containsAll(context.input_classes) }};', UNKNOWN, "health?"),
        (f'{HEAD}when {{ context.approvals == ["agent", ^"agnt"] }};', UNKNOWN, "agent?"),
        (f'{HEAD}when {{ context.input_owners.contains(^"clinic-nort.example") }};', UNKNOWN, f"{NORTH}?"),
        (f'{HEAD}when {{ principal.member == ^"clinic-nort.example" }};', UNKNOWN, f"{NORTH}?"),
        (f'{HEAD}when {{ [^"institut.example"].contains(resource.writer) }};', UNKNOWN, "institute.example?"),
        (f'{COLUMNS}when {{ [^"quasi_identifer"].contains(resource.column_class) }};', UNKNOWN, "quasi_identifier?"),
        (f'{HEAD}when {{ resource in [DataClass::"health", DataClass::^"helth"] }};', UNKNOWN, "health?"),
        (f'{HEAD}when {{ resource is Asset in DataClass::^"helth" }};', UNKNOWN, "health?"),
        # Whole ids
        (f'{WRITE.format(f" == Asset::^{chr(34)}{NORTH}/realeased{chr(34)}")};', UNKNOWN, f"{NORTH}/released?"),
        (f'{HEAD}when {{ resource.name == ^"{NORTH}/realeased" }};', UNKNOWN, f"{NORTH}/released?"),
        (f'{HEAD}when {{ resource == Asset::^"clinic-nort.example/released" }};', UNKNOWN, f"{NORTH}/released?"),
        (f'{HEAD}when {{ principal == Subject::^"spiffe://clinic-nort.example/operator/1" }};', UNKNOWN,
         f"spiffe://{NORTH}/operator/1?"),
        (f'{HEAD}when {{ context.code_authors.contains(^"spiffe://nowhere/agent") }};', UNKNOWN, ""),
        # Patterns
        (f'{HEAD}when {{ resource.name like ^"*:*" || context.solo }};', "comparison_constant", ""),
        (f'{HEAD}when {{ context.purpose like ^"survivl*" }};', UNKNOWN, "survival_study?"),
        (f'{HEAD}when {{ context.purpose like ^"care" }};', "like_without_wildcard", '== "care" or like "care*"'),
    ],
)  # fmt: skip
def test_warns_about_unknown_names(text: str, code: str, hint: str, names: PolicyNames) -> None:
    text, line, column = parse_caret(text)
    problems = [problem for problem in lint(text, names) if problem[2] != NEVER]
    assert [problem[:3] for problem in problems] == [(line, column, code)]
    if hint:
        assert problems[0][3] == hint


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        (f'{HEAD}when {{ resource.name == ^"released" }};', "clinic-north.example/released?"),
        (f'{HEAD}when {{ principal.delegators.contains(^"operator/7f3a") }};', "use a SPIFFE ID, "),
        (f'{HEAD}when {{ [^"Production"].contains(resource.realm) }};', "production?"),
        (f'{HEAD}when {{ context.input_checks.contains(^"row_count") }};', "use the asset path and"),
        (f'{HEAD}when {{ context.approvals.containsAny([^"Agent"]) }};', "agent?"),
    ],
)
def test_warns_about_comparison_with_impossible_value(text: str, hint: str, names: PolicyNames) -> None:
    text, line, column = parse_caret(text)
    problems = [problem for problem in lint(text, names) if problem[2] != NEVER]
    assert [problem[:3] for problem in problems] == [(line, column, "comparison_constant")]
    assert problems[0][3].startswith(hint)


def test_suggests_full_asset_id_when_no_assets_are_known() -> None:
    for text in (
        f'{HEAD}when {{ resource.name == "released" }};',
        WRITE.format(' == Asset::"released"') + ";",
    ):
        problems = [problem for problem in lint_rules(f"{text}\n{BASE}") if problem.code != NEVER]
        assert len(problems) == 1
        assert problems[0].hint.startswith("use the full asset ID")
        assert problems[0].hint.endswith("such as clinic.example/released")


@pytest.mark.parametrize(
    ("text", "code"),
    [
        (f"{HEAD}when {{ principal.^member != resource.writer }};", "comparison_constant"),
        (f"{COLUMNS}when {{ resource.asset.writer != principal.member }};", "comparison_constant"),
        (f"{COLUMNS}when {{ context.columns == ^0 }};", "comparison_constant"),
        (f"{HEAD}when {{ context.tier + ^1 > 4 }};", "comparison_constant"),
        (f'{HEAD}when {{ ^"a" == "b" }};', "comparison_constant"),
        (f"{HEAD}when {{ !(principal == principal) }};", "comparison_constant"),
    ],
)
def test_warns_about_always_false_condition(text: str, code: str) -> None:
    text, line, column = parse_caret(text) if "^" in text else (text, 0, 0)
    problems = lint(text, None)
    assert {problem[2] for problem in problems} == {code, NEVER}
    if line:
        assert (line, column, code) in [problem[:3] for problem in problems]


@pytest.mark.parametrize(
    "condition",
    [
        "when { context.tier < 4 }",
        "when { principal.member == resource.writer }",
    ],
)
def test_warns_about_always_true_condition(condition: str) -> None:
    assert {problem[2] for problem in lint(f"{HEAD}{condition};", None)} == {"comparison_constant"}


@pytest.mark.parametrize(
    "condition",
    [
        "when { context.weight > 500000 && context.weight < 400000 }",
        "when { context.items > 2 && (context.solo || context.items >= 3) && !(context.items > 1) }",
        "when { context.items > 2 } unless { context.items != 1 }",
        "when { context.weight == 5 && context.weight != 5 }",
        "when { 7 < context.items && 7 >= context.items }",
        "when { context.input_tier_min == 3 && context.input_tier_min < context.tier }",
        'when { context.purpose == "care" && context.purpose == "study" }',
        'when { ["care", "study"].contains(context.purpose) && context.purpose like "b*" }',
        "when { context.ticket && !context.ticket }",
        "unless { context.ticket || !context.ticket }",
        'when { context.approvals.contains("dpo") && context.approvals.isEmpty() }',
        'when { context.approvals.contains("a/b") && !context.approvals.contains("a") }',
        'when { context.approvals == ["a/b"] }',
        'when { context.approvals.containsAny(["a", "b"]) && context.approvals.isEmpty() }',
        'when { resource.realm like "preview*" && resource.realm == "production" }',
        'when { resource.realm like "test*" }',
        'when { resource in DataClass::"a/b" } unless { resource in DataClass::"a" }',
        'when { principal in AuthorityClass::"a" && !(principal in AuthorityClass::"a") }',
        'when { ["a", "b"].containsAll(context.input_classes) && context.input_classes.contains("c") }',
        "when { context.columns + context.items > 0 && !(context.columns + context.items > 0) }",
    ],
)
def test_contradictory_condition_is_reported_as_never_satisfied(condition: str) -> None:
    problems = lint(f"{HEAD}{condition};", None)
    assert (2, 1) in [problem[:2] for problem in problems if problem[2] == NEVER]


def test_rule_is_assumed_satisfiable_beyond_step_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    rule = f"{HEAD}when {{ context.ticket && !context.ticket }};"
    monkeypatch.setattr("comity.attestation.policy.satisfiability.STEPS_MAX", 2)
    assert lint(rule, None) == []
    monkeypatch.undo()
    assert [problem[2] for problem in lint(rule, None)] == [NEVER]


def test_detects_contradiction_between_scope_and_condition() -> None:
    text = WRITE.format(' in DataClass::"a/b"') + 'unless { resource in DataClass::"a" };'
    assert [problem[2] for problem in lint(text, None)] == [NEVER]


@pytest.mark.parametrize(
    "condition",
    [
        "when { context.weight > 400000 && context.weight < 500000 }",
        "when { context.weight > 500000 || context.weight < 400000 }",
        'when { context.approvals.contains("a") && !context.approvals.contains("a/b") }',
        'when { context.purpose == "care" || context.purpose == "study" }',
        "when { (context.items == 1 || context.items == 2) && (context.items == 2 || context.items == 3) }",
        "when { context.items != 3 && context.items < 3 && context.items > 1 }",
        "when { context.columns - context.items > 5 }",
        "when { context.weight * -1 < -5 }",
        'when { !context.approvals.containsAll(["a", "b"]) && context.approvals.contains("a") }',
        'when { context.approvals.containsAny(["a", "b"]) && !context.approvals.contains("a") }',
        'when { resource.realm like "preview/*" }',
        'when { resource.name like "*/released" }',
        "when { if context.ticket then context.solo else !context.solo }",
        "when { context.input_tier_min == 3 || context.columns == 0 }",
        'when { context.input_owners.contains(resource.writer) } unless { ["a.b"].containsAll(context.input_owners) }',
        "when { resource is Asset }",
    ],
)
def test_plausible_condition_has_no_warning(condition: str) -> None:
    assert lint(f"{HEAD}{condition};", None) == []


@pytest.mark.parametrize(
    ("text", "is_satisfiable"),
    [
        # Nothing that is pooled has columns of a class; nothing of that name is pooled; health has no parent.
        ('include", resource in DataClass::"pooled") when { resource.column_class == "plain" }', False),
        ('include", resource in DataClass::"released") when { resource.column_class == "plain" }', True),
        (
            f'materialize", resource == Asset::"{NORTH}/patients") when {{ resource in DataClass::"pooled" }}',
            False,
        ),
        (
            f'materialize", resource in DataClass::"pooled") when {{ resource.name == "{NORTH}/released" }}',
            False,
        ),
        ('materialize", resource in DataClass::"pooled") when { resource.name like "*/patients" }', True),
        ('materialize", resource in DataClass::"pooled") when { resource.name like "*/pooled" }', True),
        (
            # An asset that no rule classes has the classes of its inputs.
            'materialize", resource in DataClass::"health") when { resource in DataClass::"forbidden" }',
            True,
        ),
    ],
)
def test_warns_about_rule_unsatisfiable_under_current_classification(
    text: str, *, is_satisfiable: bool, names: PolicyNames
) -> None:
    rule = f'@id("x") @mode("refuse") @reason("r")\nforbid (principal, action == Action::"{text};'
    problems = lint_rules(f"{rule}\n{BASE}", names)
    patterns = {problem.code for problem in problems}
    if is_satisfiable:
        assert patterns == set()
    else:
        assert patterns == {NEVER}
        assert "current asset and column classes" in problems[0].message
    assert lint_rules(f"{rule}\n{BASE}") == ()


def test_lint_classifies_asset_by_first_matching_entry() -> None:
    names = build_column_policy(AssetRule("*/raw", "pooled"), AssetRule("*/**", "released"))
    text = HEAD + f'when {{ resource.name == "{NORTH}/{{}}" && resource in DataClass::"released" }};\n{BASE}'
    assert [problem.code for problem in lint_rules(text.replace("{}", "raw"), names)] == [NEVER]
    assert lint_rules(text.replace("{}", "raw2"), names) == ()


def build_column_policy(*assets: AssetRule) -> PolicyNames:
    return PolicyNames.from_policy(
        Policy(
            salt=bytes(16),
            language="cedar-4",
            rules="",
            assets=assets,
            purposes=(Purpose("care", ("time",)),),
        )
    )


LISTED = AssetRule(
    "*/released", "released", columns=(ColumnClass("time", "plain"), ColumnClass("age", "quasi"))
)
BARE = AssetRule("*/pooled", "pooled")
NAMED_ONLY = (
    '@id("a") permit (principal, action == Action::"materialize", resource) {};\n'
    '@id("b") permit (principal, action == Action::"include", resource) when {{ resource.named }};'
)
NEEDLESS = (
    '@id("x") @mode("restrict") @reason("r")\n'
    'forbid (principal, action == Action::"include", resource{}) unless {{ resource.named }};\n'
)


@pytest.mark.parametrize(
    ("rules", "assets", "escapes"),
    [
        (BASE + NEEDLESS.format(""), (BARE,), "*/pooled"),
        (BASE + NEEDLESS.format(' in DataClass::"pooled"'), (LISTED, BARE), "*/pooled"),
        (BASE + NEEDLESS.format(' in DataClass::"released"'), (LISTED, BARE), ""),
        (BASE + NEEDLESS.format(""), (LISTED, BARE), ""),
        (BASE + COLUMNS + 'when { resource.column_class == "quasi" };', (LISTED, BARE), ""),
        (
            BASE + NEEDLESS.format("") + HEAD.replace('"x"', '"y"') + "when { context.columns == 0 };",
            (BARE,),
            "",
        ),
        (
            NAMED_ONLY.format("when { context.columns > 0 }"),
            (BARE,),
            "",
        ),
        (
            NAMED_ONLY.format(""),
            (BARE,),
            "*/pooled",
        ),
        (BASE, (BARE,), ""),
    ],
)
def test_warns_when_undeclared_columns_bypass_column_rules(
    rules: str, assets: Sequence[AssetRule], escapes: str
) -> None:
    problems = [
        problem
        for problem in lint_rules(rules, build_column_policy(*assets))
        if problem.code == "columns_optional"
    ]
    assert [escapes in problem.message for problem in problems] == ([True] if escapes else [])
    assert [problem for problem in lint_rules(rules) if problem.code == "columns_optional"] == []


# Texts of which there is nothing to say


def collect_docs_examples() -> dict[str, str]:
    examples: dict[str, str] = {}
    for page in sorted((ROOT / "docs" / "spec").glob("*.md")):
        text = page.read_text(encoding="utf-8")
        for number, block in enumerate(re.findall(r"^```[a-z]*\n(.*?)^```", text, re.DOTALL | re.MULTILINE)):
            if block.startswith("@id("):
                examples[f"{page.stem}-{number}"] = block
        for number, quoted in enumerate(re.findall(r'rules: "((?:[^"\\]|\\.)*)"', text)):
            examples[f"{page.stem}-rules-{number}"] = quoted.replace('\\"', '"').replace("\\n", "\n")
    return examples


EXAMPLES = collect_docs_examples()


@pytest.mark.parametrize("example", sorted(EXAMPLES))
def test_documentation_examples_pass_lint(example: str) -> None:
    assert lint_rules(EXAMPLES[example]) == ()


def test_documentation_examples_are_discovered() -> None:
    assert {name.partition("-")[0] for name in EXAMPLES} >= {"policy", "governance"}


def test_policy_templates_pass_lint(tmp_path: Path) -> None:
    for name, text in (
        ("taxonomy.toml", TAXONOMY_TEMPLATE),
        ("policy.toml", POLICY_TEMPLATE),
        ("policy.cedar", RULES_TEMPLATE),
    ):
        (tmp_path / name).write_text(text, encoding="utf-8")
    assert lint_rules(RULES_TEMPLATE) == ()
    assert lint_site_policy(tmp_path) == ()


def test_demo_policy_passes_lint() -> None:
    assert lint_site_policy(ROOT / "scripts" / "demo_main" / "site") == ()


def lint_site_policy(site: Path) -> tuple[object, ...]:
    policy = read_policy(site / "policy.toml").policy
    return lint_rules(policy.rules, PolicyNames.from_policy(policy, read_taxonomy(site / "taxonomy.toml")))


def test_shared_test_rules_pass_lint(names: PolicyNames) -> None:
    assert lint_rules(RULES) == ()
    assert lint_rules(RULES, PolicyNames.from_policy(build_policy_body(), build_taxonomy_body())) == ()
    assert lint_rules(RULES, names) == ()


def test_recognizes_names_from_other_policies_in_epoch() -> None:
    rule = HEAD + 'when { context.input_classes.contains("imaging") };\n' + BASE
    other = build_policy_body(assets=(AssetRule("*/scans", "imaging"),))
    assert [problem.code for problem in lint_rules(rule, PolicyNames.from_policy(build_policy_body()))] == [
        UNKNOWN
    ]
    assert lint_rules(rule, PolicyNames.from_policy(build_policy_body(), others=(other,))) == ()


def test_warns_about_like_pattern_matching_no_classified_asset() -> None:
    text, line, column = parse_caret(f'{HEAD}when {{ resource.name like ^"*/Released" }};\n{BASE}')
    (problem,) = lint_rules(text, build_column_policy(LISTED, BARE))
    assert (problem.line, problem.column, problem.code, problem.hint) == (
        line,
        column,
        UNKNOWN,
        "*/released?",
    )
    assert lint_rules(text.replace("Released", "released"), build_column_policy(LISTED, BARE)) == ()


@pytest.mark.parametrize(("tier", "expected_counts"), [(3, {}), (4, {"warnings": 2, "errors": 0})])
def test_warnings_fail_lint_command_only_in_strict_mode(
    tmp_path: Path, tier: int, expected_counts: dict[str, int]
) -> None:
    rules = tmp_path / "policy.cedar"
    rules.write_text(f"{BASE}{HEAD}when {{ context.tier >= {tier} }};\n", encoding="utf-8")
    non_strict_report = run_comity("policy", "lint", rules, "--json").json
    assert expected_counts.items() <= non_strict_report.items()
    assert (
        run_comity("policy", "lint", rules, "--strict", "--json", status=int(bool(expected_counts))).json
        == non_strict_report
    )


def test_lint_command_checks_rules_against_classification(tmp_path: Path) -> None:
    for name, text in (("policy.toml", POLICY_TEMPLATE), ("policy.cedar", RULES_TEMPLATE)):
        (tmp_path / name).write_text(text, encoding="utf-8")
    run_comity("policy", "lint", tmp_path / "policy.toml", "--strict")
    with (tmp_path / "policy.cedar").open("a", encoding="utf-8") as rules:
        rules.write(HEAD + 'when { resource.name == "clinic.example/realeased" };')
    problems = run_comity("policy", "lint", tmp_path / "policy.toml", "--strict", "--json", status=1).json[
        "problems"
    ]
    assert [(p["code"], p["hint"]) for p in problems] == [(UNKNOWN, "clinic.example/released?")]


def test_condition_may_reference_action(names: PolicyNames) -> None:
    rule = '@id("x") permit (principal, action, resource) when { action == Action::"include" };'
    assert lint(rule, names) == []
