"""Tests that the policy linter never raises an exception and never reports a satisfiable rule as unsatisfiable."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.attestation.policy.engine import ColumnFacts, PolicyFault, PolicyRequest, evaluate_rules
from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.attestation.policy.rules import Action, compile_rules, parse_rules
from comity.attestation.policy.satisfiability import RequestAssumptions, find_constant_value, is_satisfiable
from comity.attestation.policy.text_positions import ExpressionTokens, iter_subexpressions
from comity.attestation.policy.vocabulary import globs_overlap, parse_glob
from comity.protocol.bodies.governance import AssetRule, ColumnClass
from comity.protocol.serialization.identifiers import matches_pattern
from policy_requests import BASE, FORBIDS, PERMITS, generate_random_request, join_rules_with_ids

pytestmark = pytest.mark.slow

MEMBERS = ("clinic.example", "other.example", "third.example")
CLASSES = ("health", "health/steward", "health/dpo", "research", "region-eu/care")
RELEASED = AssetRule(
    "*/released",
    "health/steward",
    columns=(ColumnClass("c0", "quasi_identifier"), ColumnClass("c1", "plain")),
)
NAMES = PolicyNames(
    authority_classes=frozenset(CLASSES),
    data_classes=frozenset(CLASSES),
    column_classes=frozenset({"quasi_identifier", "plain"}),
    purposes=frozenset({"survival", "audit"}),
    assets=(RELEASED,),
    patterns=frozenset({RELEASED.pattern}),
    members=frozenset(MEMBERS),
    namespaces=frozenset(MEMBERS),
)


def quoted_strings(*texts: str) -> st.SearchStrategy[str]:
    return st.sampled_from([f'"{text}"' for text in texts])


def list_literals(texts: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    return st.lists(texts, min_size=1, max_size=3).map(lambda elements: f"[{', '.join(elements)}]")


LITERALS = {
    "member": quoted_strings(*MEMBERS, "Clinic"),
    "class": quoted_strings(*CLASSES, "helth", "health/"),
    "check": quoted_strings("released:row_count", "plain/a:no_gaps", "row_count"),
    "purpose": quoted_strings("survival", "audit", "care"),
    "kind": quoted_strings("person", "agent", "automation", "robot"),
    "realm": quoted_strings("production", "preview/x", "preview"),
    "name": quoted_strings(*(f"{member}/released" for member in MEMBERS), "other.example/pooled", "released"),
    "column class": quoted_strings("", "quasi_identifier", "plain", "quasi"),
    "person": quoted_strings(*(f"spiffe://{member}/operator/1" for member in MEMBERS), "operator/1"),
    "like": quoted_strings(
        "*", "clinic*", "*/released", "*/Released", "production", "preview*", "a*t", "*e*l*"
    ),
}
SETS = {
    "context.approvals": "class",
    "context.input_checks": "check",
    "context.input_classes": "class",
    "context.input_owners": "member",
    "context.input_purposes": "purpose",
    "context.code_authors": "person",
    "context.code_reviews": "class",
    "context.code_reviewer_members": "member",
    "principal.delegators": "person",
}
TEXTS = {"principal.member": "member", "principal.kind": "kind", "context.purpose": "purpose"}
ASSET_TEXTS = {"writer": "member", "realm": "realm", "name": "name"}
NUMBERS = ("context.tier", "context.input_tier_min", "context.items", "context.columns", "principal.depth")


@st.composite
def atoms(draw: st.DrawFn, action: Action) -> list[st.SearchStrategy[str]]:
    """Comparisons of a few attributes only, so that a condition of several of them says much of one."""
    asset = "resource" if action == "materialize" else "resource.asset"
    texts = TEXTS | {f"{asset}.{name}": text_literal for name, text_literal in ASSET_TEXTS.items()}
    boolean_terms = ["context.fresh", "context.ticket", "true", "false"]
    if action == "include":
        texts["resource.column_class"] = "column class"
        boolean_terms.append("resource.named")
    text = draw(st.sampled_from(sorted(texts)))
    set_attribute = draw(st.sampled_from(sorted(SETS)))
    numbers = draw(st.lists(st.sampled_from(NUMBERS), min_size=1, max_size=2))
    text_literal = LITERALS[texts[text]]
    element = LITERALS[SETS[set_attribute]]
    classes = LITERALS["class"]
    number = st.one_of(
        st.integers(-1, 4).map(str),
        st.sampled_from(numbers),
        st.sampled_from(numbers),
        st.tuples(
            st.sampled_from(numbers), st.sampled_from("+-*"), st.sampled_from((*numbers, "-1", "2"))
        ).map(lambda sides: f"({sides[0]} {sides[1]} {sides[2]})"),
    )
    comparison_operator = st.sampled_from(("==", "!=", "<", "<=", ">", ">="))
    equal = st.sampled_from(("==", "!="))
    set_method = st.sampled_from(("containsAll", "containsAny"))
    atom_groups = (
        [st.tuples(number, comparison_operator, number).map(" ".join)],
        [
            st.tuples(equal, text_literal).map(lambda d: f"{text} {d[0]} {d[1]}"),
            st.tuples(equal, text_literal).map(lambda d: f"{d[1]} {d[0]} {text}"),
            LITERALS["like"].map(lambda pattern: f"{text} like {pattern}"),
            list_literals(text_literal).map(lambda literals: f"{literals}.contains({text})"),
            st.just(f"principal.member == {asset}.writer"),
        ],
        [
            element.map(lambda literal: f"{set_attribute}.contains({literal})"),
            st.tuples(set_method, list_literals(element)).map(lambda d: f"{set_attribute}.{d[0]}({d[1]})"),
            st.tuples(set_method, list_literals(element)).map(lambda d: f"{d[1]}.{d[0]}({set_attribute})"),
            list_literals(element).map(lambda literals: f"{set_attribute} == {literals}"),
            st.just(f"{set_attribute}.isEmpty()"),
        ],
        [classes.map(lambda name: f"principal in AuthorityClass::{name}")],
        [
            classes.map(lambda name: f"resource in DataClass::{name}"),
            st.tuples(classes, classes).map(lambda d: f"resource in [DataClass::{d[0]}, DataClass::{d[1]}]"),
            LITERALS["name"].map(lambda name: f"resource in Asset::{name}"),
            LITERALS["name"].map(lambda name: f"{asset} == Asset::{name}"),
        ],
    )
    return [
        st.sampled_from(boolean_terms),
        *draw(st.sampled_from(atom_groups)),
        *draw(st.sampled_from(atom_groups)),
    ]


@st.composite
def conditions(draw: st.DrawFn, action: Action) -> str:
    chosen: str = draw(
        st.recursive(
            st.one_of(*draw(atoms(action))),
            lambda inner: st.one_of(
                st.tuples(inner, inner).map(lambda d: f"({d[0]} && {d[1]})"),
                st.tuples(inner, inner).map(lambda d: f"({d[0]} || {d[1]})"),
                inner.map(lambda first: f"!({first})"),
                st.tuples(inner, inner, inner).map(lambda d: f"(if {d[0]} then {d[1]} else {d[2]})"),
            ),
            max_leaves=6,
        )
    )
    return chosen


def classify_request(request: PolicyRequest) -> PolicyRequest:
    """A request as a bundle with the classification above makes it."""
    if not matches_pattern(RELEASED.pattern, request.asset):
        columns = tuple(ColumnFacts(column.name, "", named=column.named) for column in request.columns)
        return replace(request, columns=columns)
    classes = {column.name: column.column_class for column in RELEASED.columns}
    columns = tuple(
        ColumnFacts(column.name, classes.get(column.name, ""), named=column.named)
        for column in request.columns
    )
    return replace(request, data_classes=(RELEASED.data_class,), columns=columns)


@given(st.data())
def test_rule_satisfied_in_engine_is_never_reported_unsatisfiable(data: st.DataObject) -> None:
    action: Action = data.draw(st.sampled_from(("materialize", "include")))
    kind = data.draw(st.sampled_from(("when", "unless")))
    condition = data.draw(conditions(action))
    rule = (
        '@id("x") @mode("refuse") @reason("r")\n'
        f'forbid (principal, action == Action::"{action}", resource) {kind} {{ {condition} }};'
    )
    parsed_rules = parse_rules(rule)
    assert parsed_rules.problems == ()
    (written,) = parsed_rules.rules
    body = written.policy["conditions"][0]["body"]
    rules = compile_rules(BASE + rule)
    satisfied: set[bool] = set()
    for seed in range(10):
        request = generate_random_request(
            random.Random(data.draw(st.integers(0, 10_000), label=f"seed {seed}"))
        )
        request = classify_request(replace(request, writer=request.member))
        outcome = evaluate_rules(rules, request)
        if not isinstance(outcome, PolicyFault) and (action != "include" or request.columns):
            satisfied.add("x" in {cause.rule for cause in outcome.causes})
    for names in (PolicyNames(), NAMES):
        assumptions = RequestAssumptions(action, names)
        assert is_satisfiable(assumptions, written.policy) or True not in satisfied
        value = find_constant_value(assumptions, body)
        if value is not None:
            assert satisfied <= {value == (kind == "when")}


PIECES = (
    *('permit (principal, action == Action::"include", resource)', "forbid (principal, action, resource)"),
    *('@id("a")', '@mode("refuse")', '@reason("r")', '@needs("approval(class=)")', '@obliges("x")'),
    *(
        "when {",
        "unless {",
        "}",
        ";",
        "(",
        ")",
        "[",
        "]",
        "&&",
        "||",
        "!",
        "if",
        "then",
        "else",
        ".",
        ",",
        "-",
    ),
    *("==", "!=", "<", "in", "is", "like", "context", "principal", "resource", "Asset", 'DataClass::"x"'),
    *(
        ".contains",
        ".containsAny",
        ".isEmpty",
        ".tier",
        ".purpose",
        '["approvals"]',
        ".column_class",
        ".asset",
    ),
    *(
        '"a*\\u{0}"',
        '"\\*"',
        '""',
        "1",
        "9223372036854775807",
        "true",
        "\ud800",
        "\x00",
        "\u202e",
        "\n",
        "//",
        "é",
    ),
)


@given(
    st.one_of(
        st.text(max_size=80),
        st.text(st.characters(codec=None), max_size=20),
        st.lists(st.sampled_from(PIECES), max_size=30).map(" ".join),
        st.tuples(st.sampled_from(FORBIDS), st.integers(0, 200), st.sampled_from(PIECES)).map(
            lambda d: f"@id('x') {d[0]}"[: d[1]] + d[2] + d[0][d[1] :]
        ),
        st.tuples(
            st.sampled_from((*FORBIDS, *PERMITS)), st.sampled_from(PIECES), st.sampled_from(PIECES)
        ).map(lambda d: f'@id("x") {d[0]}'.replace(d[1], d[2])),
    )
)
@settings(max_examples=250, deadline=None)
def test_lint_never_raises_on_arbitrary_text(text: str) -> None:
    assert lint_rules(text) == lint_rules(text)
    lint_rules(text, NAMES)


@given(st.data())
def test_valid_rules_produce_at_most_warnings(data: st.DataObject) -> None:
    action: Action = data.draw(st.sampled_from(("materialize", "include")))
    rules = [
        f'permit (principal, action == Action::"{action}", resource) when {{ {condition} }};'
        for condition in data.draw(st.lists(conditions(action), min_size=1, max_size=3))
    ]
    for names in (None, NAMES):
        assert all(
            problem.severity == "warning" for problem in lint_rules(join_rules_with_ids(*rules), names)
        )


def test_lint_handles_deepest_and_longest_rules() -> None:
    shapes = (
        "(" * 14 + "context.ticket" + ")" * 14,
        "!!!!(" * 12 + "context.ticket" + ")" * 12,
        "1" + " + context.tier - 1" * 60 + " > 0",
        "(" + "1" + " + context.tier * 1" * 60 + ' == 3) || context.purpose == "x"',
        "if context.ticket then true else " * 30 + "context.solo",
        "(if context.ticket then true else " * 12 + "false" + ")" * 12,
        "context.ticket" + " && context.solo || context.ticket" * 45,
        "(context.ticket || context.solo && " * 14 + "true" + ")" * 14,
        "if " * 30 + "context.ticket" + " then context.solo else context.ticket" * 30,
        # Each `if` is looked at twice: without a bound, a million times here.
        "if " * 20 + "context.items * 2 == 1" + " then context.items * 2 > 6 else context.items * 2 > 8" * 20,
    )
    for shape in shapes:
        text = f'{BASE}@id("x") permit (principal, action, resource) when {{ {shape} }};'
        compile_rules(text)
        lint_rules(text, NAMES)


def test_every_literal_and_attribute_maps_to_its_source_token() -> None:
    texts = [
        *(f'@id("x") {rule}' for rule in (*FORBIDS, *PERMITS)),
        (
            '@id("x") permit (principal in AuthorityClass::"a", action in [Action::"include"], resource)\n'
            'when { context["purpose"] == "a\\"b" && -context.tier < -1 && [1, 2].contains(context.tier + 3) }\n'
            'unless { resource.asset is Asset in DataClass::"a" || ["x", "y"].containsAny(context["approvals"]) };'
        ),
    ]
    for text in texts:
        (written,) = parse_rules(text).rules
        tokens = ExpressionTokens(written)
        for condition in written.policy["conditions"]:
            for part in iter_subexpressions(condition["body"]):
                value = part.get("Value")
                if isinstance(value, str) or type(value) is int:
                    token_text = tokens.find_token(part).text.strip('"').replace('\\"', '"')
                    assert token_text == str(value).lstrip("-")
                elif "." in part:
                    assert tokens.find_token(part).text.strip('"') == part["."]["attr"]


@given(st.text("ab*", max_size=8), st.text("ab*", max_size=8), st.text("ab", max_size=6))
def test_patterns_matching_same_string_overlap(first: str, other: str, text: str) -> None:
    literal = tuple(text)
    assert globs_overlap(parse_glob(first), parse_glob(other)) == globs_overlap(
        parse_glob(other), parse_glob(first)
    )
    if globs_overlap(parse_glob(first), literal) and globs_overlap(parse_glob(other), literal):
        assert globs_overlap(parse_glob(first), parse_glob(other))
    assert globs_overlap(parse_glob(text), literal)
