"""Tests the linter's checks of obligations, and of rules that always refuse a step or defer it forever."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from comity.attestation.policy.count_lint import list_rule_obligations, looks_like_count
from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.node.coalition.policy_editions import require_supported_rules
from comity.protocol.bodies.governance import AssetRule, AuthorityClass, ColumnClass
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError
from memory_coalition import build_policy_body, build_taxonomy_body

BASE = """
@id("base") permit (principal, action == Action::"materialize", resource);
@id("columns") permit (principal, action == Action::"include", resource);
"""
MONTHLY = tuple(ColumnClass(name, "plain") for name in ("month", "patients"))


def build_policy_names(*assets: AssetRule) -> PolicyNames:
    return PolicyNames.from_policy(build_policy_body(assets=assets))


def build_obligation_rule(
    obligation: str, name: str = "a", resource_scope: str = 'in DataClass::"counts"'
) -> str:
    return (
        f'@id("{name}") @mode("restrict") @reason("small") @obliges("{obligation}")\n'
        f'forbid (principal, action == Action::"materialize", resource {resource_scope});\n'
    )


def lint(text: str, policy_names: PolicyNames) -> dict[str, str]:
    return {problem.code: problem.message for problem in lint_rules(BASE + text, policy_names)}


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("column", "declared", "counts"),
    [
        ("persons", "", True),
        ("new_patients", "", True),
        ("patientCount", "", True),
        ("count", "", True),
        ("n", "", True),
        ("n_visits", "bigint", True),
        ("patients", "varchar", False),
        ("size", "count", True),
        ("PATIENTS_TOTAL", "", True),
        ("patientsTotal", "double", True),
        ("patients_2024", "", True),
        ("N_total", "", True),
        ("size", "", True),
        ("Anzahl", "", True),
        ("Aufnahmen", "", True),
        ("Fälle", "", True),
        ("Herzpatienten", "", True),
        ("nombre de décès", "", True),
        ("患者数", "", True),
        ("total", "varchar", False),
        ("tumour_size", "", False),
        ("volumen", "", False),
        ("patients_age", "", False),
        ("Postleitzahl", "", False),
        ("patient", "", False),
        ("country", "", False),
        ("visit_no", "", False),
        ("inst", "", False),
        ("age", "integer", False),
        ("", "", False),
    ],
)
def test_count_column_is_detected_by_name_or_type(
    column: str,
    declared: str,
    counts: bool,  # noqa: FBT001
) -> None:
    assert looks_like_count(column, declared) is counts


def test_warns_about_min_group_rows_on_table_of_counts() -> None:
    monthly = build_policy_names(AssetRule("*/monthly", "counts", columns=MONTHLY, rows_by="month"))
    rows = build_obligation_rule("min_group_rows(rows=10)")
    (warning,) = lint(rows, monthly).items()
    assert warning[0] == "rows_counted"
    assert "the column patients looks like a count, but min_group_rows counts table rows" in warning[1]
    assert "min_count(column=patients, least=10)" in warning[1]
    assert lint(rows + build_obligation_rule("min_count(column=patients, least=10)", "b"), monthly) == {}
    assert lint(build_obligation_rule("min_count(column=patients, least=10)"), monthly) == {}


@pytest.mark.parametrize(
    ("column", "column_class", "more"),
    [
        ("PatientId", "plain", ""),
        ("k", "identifier", ""),
        ("k", "plain", "; without_listed(column=k, list=gone)"),
    ],
)
def test_warns_when_min_group_rows_does_not_count_distinct_people(
    column: str, column_class: str, more: str
) -> None:
    columns = (
        ColumnClass(column, column_class),
        ColumnClass("visit_id", "plain"),
        ColumnClass("ward", "plain"),
    )
    visits = build_policy_names(
        AssetRule("*/visits", "counts", columns=columns, rows_by="ward"), AssetRule("*/gone", "list")
    )
    rows = build_obligation_rule(f"min_group_rows(rows=5){more}")
    hint = f"min_group_rows(column=ward, rows=5, distinct={column})"
    assert hint in lint(rows, visits)["persons_not_counted"]
    assert lint(rows + build_obligation_rule(hint, "b"), visits) == {}
    assert list(lint(build_obligation_rule("min_group_rows(rows=5, distinct=nobody)"), visits)) == [
        "unknown_column"
    ]
    require_supported_rules(BASE + rows, Edition.THIRD, "policy")
    require_supported_rules(BASE + build_obligation_rule(hint), Edition.FOURTH, "policy")
    with pytest.raises(ConfigError, match=r"the rule a uses `distinct`.*comity coalition upgrade"):
        require_supported_rules(BASE + build_obligation_rule(hint), Edition.THIRD, "policy")


@pytest.mark.parametrize(
    "term", ["min_group_rows(columns=ward|sex, rows=5)", "fixed(columns=sex, text=a_x0020_b)"]
)
def test_multiple_columns_and_text_parameter_require_fifth_edition(term: str) -> None:
    policy_names = build_policy_names(
        AssetRule("*/t", "counts", (ColumnClass("sex", "plain"), ColumnClass("ward", "plain")))
    )
    assert lint(build_obligation_rule(term), policy_names) == {}
    assert list(lint(build_obligation_rule(term.replace("sex", "age")), policy_names)) == ["unknown_column"]
    for invalid_text in ("sex|", "sex, column=ward"):
        assert "obligation_malformed" in lint(
            build_obligation_rule(term.replace("sex", invalid_text)), policy_names
        )
    require_supported_rules(BASE + build_obligation_rule(term), Edition.FIFTH, "policy")
    with pytest.raises(ConfigError, match="comity coalition upgrade"):
        require_supported_rules(BASE + build_obligation_rule(term), Edition.FOURTH, "policy")


def test_within_days_is_validated_and_requires_fourth_edition() -> None:
    policy_names = build_policy_names()
    listed = "only_listed(column=k, list=gone, within_days={})"
    assert "obligation_malformed" not in lint(build_obligation_rule(listed.format(0)), policy_names)
    for invalid_text in (*map(listed.format, (-1, 3_651, "30d")), "fixed(columns=k, within_days=3)"):
        assert "obligation_malformed" in lint(build_obligation_rule(invalid_text), policy_names)
    with pytest.raises(ConfigError, match=r"the rule a uses `within_days`.*comity coalition upgrade"):
        require_supported_rules(BASE + build_obligation_rule(listed.format(30)), Edition.THIRD, "policy")


def test_warns_about_count_column_without_min_count() -> None:
    wide_names = build_policy_names(
        AssetRule(
            "*/wide", "counts", columns=tuple(ColumnClass(n, "plain") for n in ("month", "men", "women"))
        )
    )
    men, women = (
        build_obligation_rule(f"min_count(column={column}, least=5)", column) for column in ("men", "women")
    )
    assert lint(men, wide_names) == {
        "count_not_compared": "`*/wide`: the column women looks like a count, but no rule checks it."
        " Add min_count(column=women, least=5)"
    }
    assert lint(men + women, wide_names) == {}


def test_special_characters_in_column_names_require_escapes() -> None:
    """A value of a term has visible ASCII only, and digits alone would be a number."""
    for column, escaped_name in (("Fälle", "F_x00E4_lle"), ("2024 (neu)", "2024_x0020__x0028_neu_x0029_")):
        policy_names = build_policy_names(
            AssetRule("*/a", "counts", columns=(ColumnClass(column, "count"),), rows_by=column)
        )
        hint = f"min_count(column={escaped_name}, least=9)"
        assert hint in lint(build_obligation_rule("min_group_rows(rows=9)"), policy_names)["rows_counted"]
        assert lint(build_obligation_rule(hint), policy_names) == {}
    problem_message = lint(build_obligation_rule("min_count(column=Fälle, least=5)"), PolicyNames())[
        "terms_malformed"
    ]
    assert problem_message == "`column=Fälle` is not a valid parameter; use `column=F_x00E4_lle` instead"
    (problem,) = lint_rules(BASE + build_obligation_rule("min_count(column=2024, least=5)"), PolicyNames())
    assert problem.hint == "min_count(column=_x0032_024, least=5)"


def test_warns_when_min_group_rows_has_no_grouping_column() -> None:
    rows = build_obligation_rule("min_group_rows(rows=10)")
    (warning,) = lint(rows, build_policy_names(AssetRule("*/visits", "counts"))).items()
    assert warning == (
        "rows_by_unset",
        "`*/visits` does not specify a column to group rows by, so this rule refuses every step that writes it",
    )
    assert lint(rows, build_policy_names(AssetRule("*/visits", "counts", rows_by="inst"))) == {}
    assert (
        lint(
            rows, build_policy_names(AssetRule("*/visits", "other"), AssetRule("*/v", "counts", rows_by="i"))
        )
        == {}
    )
    assert (
        lint(
            build_obligation_rule("min_group_rows(column=inst, rows=10)"),
            build_policy_names(AssetRule("*/v", "counts")),
        )
        == {}
    )


def test_warns_about_obligation_on_unknown_column() -> None:
    monthly = build_policy_names(AssetRule("*/monthly", "counts", columns=MONTHLY))
    assert list(lint(build_obligation_rule("min_count(column=persons, least=5)"), monthly)) == [
        "unknown_column"
    ]


WITHHOLD = (
    '@id("%s") @mode("restrict") @reason("r")\n'
    'forbid (principal, action == Action::"include", resource in DataClass::"health") %s;\n'
)
QUASI = 'when { resource.column_class == "quasi" }'


@pytest.mark.parametrize(
    ("conditions", "expected_phrase"),
    [
        ([""], "this rule withholds"),
        (
            ['when { resource.column_class == "quasi" || resource.column_class == "name" }'],
            "this rule withholds",
        ),
        (["unless { resource.named }"], "this rule withholds"),
        ([QUASI, 'when { ["name"].contains(resource.column_class) }'], "this rule and others withhold"),
        ([QUASI], None),
        (['unless { context.approvals.contains("dpo") }'], None),
        (['when { context.purpose == "study" }'], None),
    ],
)
def test_warns_when_rules_withhold_every_column(conditions: list[str], expected_phrase: str | None) -> None:
    columns = (ColumnClass("patient", "name"), ColumnClass("age", "quasi"))
    rules = "".join(WITHHOLD % (f"r{i}", condition) for i, condition in enumerate(conditions))
    warning = lint(rules, build_policy_names(AssetRule("*/v", "health", columns=columns))).get("nothing_left")
    assert warning == (
        expected_phrase
        and f"`*/v`: {expected_phrase} every column listed in the policy, so the output would have no columns"
    )
    for other in (AssetRule("*/v", "other", columns=columns), AssetRule("*/v", "health")):
        assert "nothing_left" not in lint(rules, build_policy_names(other))


FORBID = 'forbid (principal, action == Action::"materialize", resource'
DEFER = '@mode("defer") @reason("r")'


@pytest.mark.parametrize(
    ("rule", "code"),
    [
        ('@mode("refuse") @reason("r") forbid (principal, action, resource);', "refuses_everything"),
        (
            f'@mode("restrict") @reason("r") {FORBID.replace("materialize", "include")});',
            "refuses_everything",
        ),
        (f'{DEFER} @needs("approval(class=dpo)") {FORBID} in DataClass::"counts");', "need_without_effect"),
        (
            f'{DEFER} @needs("tier(at_least=1)") {FORBID}) when {{ context.weight < 9 }};',
            "need_without_effect",
        ),
    ],
)
def test_warns_about_rule_that_blocks_every_step(rule: str, code: str) -> None:
    policy_names = build_policy_names(AssetRule("*/v", "counts"))
    assert code in lint(f'@id("a") {rule}', policy_names)
    exempting_rule = rule.replace(";", ' unless { context.approvals.contains("dpo") || context.tier >= 1 };')
    assert code not in lint(f'@id("a") {exempting_rule}', policy_names)


def test_warns_about_needed_approval_that_rule_does_not_check() -> None:
    classes = (
        AuthorityClass("dpo", 1, within="office"),
        AuthorityClass("clerk", 1),
        AuthorityClass("office", 1),
    )
    policy_names = PolicyNames.from_policy(
        build_policy_body(assets=(AssetRule("*/v", "counts"),)),
        replace(build_taxonomy_body(), classes=classes),
    )
    rule = f'@id("a") {DEFER} @needs("approval(class=%s)") {FORBID}) unless {{ %s }};'
    reads = 'context.approvals.contains("office")'
    problems = lint(rule % ("clerk", reads), policy_names)
    assert problems == {
        "need_without_effect": "this approval has no effect: the rule checks for approvals from office,"
        " not from clerk"
    }
    assert lint(rule % ("office", reads), policy_names) == {}
    # An approval of a class counts for the class that it lies within.
    assert lint(rule % ("dpo", reads), policy_names) == {}
    assert lint(rule % ("clerk", f"{reads} || !context.approvals.isEmpty()"), policy_names) == {}


def test_listed_obligation_includes_grouping_column() -> None:
    policy_names = build_policy_names(
        AssetRule("*/v", "counts", rows_by="inst"), AssetRule("*/w", "other", rows_by="x")
    )
    text = BASE + build_obligation_rule("min_group_rows(rows=5)")
    (listed,) = list_rule_obligations(text, policy_names)
    assert listed.obligation.parameters == {"column": "inst", "rows": 5}
    assert listed.entry is not None
    assert listed.entry[1].pattern == "*/v"
    (unclassified,) = list_rule_obligations(text, PolicyNames())
    assert unclassified.entry is None
    assert list_rule_obligations("nonsense", policy_names) == ()
