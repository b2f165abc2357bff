"""Tests the linter's warning about unknown parameters, and that the accepted ones are those that Comity reads."""

import ast
import inspect
import re
from contextlib import suppress
from itertools import product
from pathlib import Path

import pytest

from comity.attestation.evaluation.unblocking_needs import assume_need_met
from comity.attestation.policy import annotations, count_lint
from comity.attestation.policy.lint import CONTEXT_FACT_BY_NEED, lint_rules
from comity.attestation.policy.rules import compile_rules
from comity.attestation.policy.term_parameters import NEED_PARAMETERS, OBLIGATION_PARAMETERS
from comity.node.client import CodedReason
from comity.node.messages.catalog import find_catalog_entry, load_catalog
from comity.protocol.bodies.outcome import Need
from comity.protocol.decision_inputs import value_obligations
from comity.protocol.decision_inputs.column_classes import WITHOUT_CLASS
from comity.protocol.errors import DecodeError
from comity.steps.enforcement import obligations
from comity.steps.tables.formats import UnwritableError
from policy_requests import BASE

ROOT = Path(__file__).parents[3]
SCOPE = 'forbid(principal, action == Action::"materialize", resource)'
MET = (
    'context.approvals.contains("dpo") && context.tier > 1 && context.fresh && context.code_reviews.isEmpty()'
)


def build_rule(annotation, terms):
    mode = "defer" if annotation == "needs" else "restrict"
    return f'@id("two") @mode("{mode}") @reason("r") @{annotation}("{terms}") {SCOPE} unless {{ {MET} }};'


@pytest.mark.parametrize(
    ("annotation", "terms", "name", "accepted", "hint"),
    [
        ("needs", "approval(class=dpo, count=2)", "count", ["class"], ""),
        ("needs", "approval(class=dpo); tier(at_lest=2)", "at_lest", ["at_least"], "at_least?"),
        ("needs", "fresh(within=60)", "within", [], ""),
        ("needs", "code_review(count=2)", "count", ["class", "member"], ""),
        ("obliges", "min_count(column=n, least=5, distinct=id)", "distinct", ["column", "least"], ""),
        ("obliges", "without_flagged(column=a, value=1)", "value", ["column", "columns", "class"], ""),
    ],
)
def test_warning_lists_rule_parameter_and_accepted_parameters(annotation, terms, name, accepted, hint):
    text = BASE + build_rule(annotation, terms)
    (warning,) = (problem for problem in lint_rules(text) if problem.severity == "warning")
    rule, _, *names = re.findall(r"`(\w+)`", warning.message)
    assert (rule, names) == ("two", [name, *accepted])
    assert warning.hint.endswith(hint)
    # Voters still accept the rule.
    assert compile_rules(text).rules


def test_custom_needs_and_obligations_accept_any_parameter():
    assert lint_rules(BASE + build_rule("needs", "site_visit(count=2)")) == ()
    (warning,) = lint_rules(BASE + build_rule("obliges", "watermark(strength=3)"))
    assert "strength" not in warning.message


@pytest.mark.parametrize("need", ["approvals(class=dpo)", "approvals(count=2)", "approval(role=dpo)"])
def test_mistaken_need_has_one_warning(need):
    (warning,) = lint_rules(BASE + build_rule("needs", need))
    assert warning.code == "need_without_effect"


def test_every_built_in_need_and_obligation_is_listed():
    for family, table in (("need", NEED_PARAMETERS), ("obligation", OBLIGATION_PARAMETERS)):
        codes = {code for code in load_catalog() if find_catalog_entry(code, family)}
        # Only the evaluator adds this obligation, and the linter warns about any use of it in a rule.
        assert codes - {WITHOUT_CLASS} == table.keys()
    assert CONTEXT_FACT_BY_NEED.keys() <= NEED_PARAMETERS.keys()


class RecordingParameters(dict):
    """Parameters that contain every name that is looked up."""

    def __missing__(self, name):
        return self.setdefault(name, {"type": "trust", "at_least": 1}.get(name, "x"))

    def __contains__(self, name):
        return bool(self[name])

    def get(self, name, _default=None):
        return self[name]


@pytest.mark.parametrize("code", NEED_PARAMETERS)
def test_accepted_parameters_of_a_need_are_those_that_are_evaluated_or_shown(code):
    entry = find_catalog_entry(code, "need")
    evaluated_parameters = RecordingParameters()
    assume_need_met(Need(code=code, parameters=evaluated_parameters))
    displayed_parameters = {*re.findall(r"\{(\w+)", entry.sentence + entry.deed), *entry.example}
    # The node adds these two when it suggests a command.
    assert (evaluated_parameters.keys() | displayed_parameters) - {"intent", "review"} == set(
        NEED_PARAMETERS[code]
    )


def is_enforceable(code, parameters):
    with suppress(DecodeError, UnwritableError):
        if code in value_obligations.VALUE_OBLIGATIONS:
            return bool(value_obligations.parse_obligation_option(code, parameters))
        return bool(obligations._parse_count_obligation(CodedReason(code, parameters)))
    return False


@pytest.fixture(scope="module")
def candidate_names():
    """Every string in the code that parses obligations that could be the name of a parameter."""
    names = set()
    for module in (annotations, count_lint, obligations, value_obligations):
        for node in ast.walk(ast.parse(inspect.getsource(module))):
            if isinstance(node, ast.Constant) and re.fullmatch(r"[a-z][a-z_]*", str(node.value)):
                names.add(node.value)
    return names


@pytest.mark.parametrize("code", OBLIGATION_PARAMETERS)
def test_accepted_parameters_of_an_obligation_are_those_that_a_step_applies(code, candidate_names):
    required = [{}, {"rows": 1}, {"least": 1}, {"list": "x"}, {"to": "year"}]
    applied = set()
    for selector, others, name, value in product(
        ({}, {"column": "x"}), required, candidate_names, (1, "own", "year")
    ):
        if is_enforceable(code, {**selector, **others, name: value}):
            applied.add(name)
    assert applied == set(OBLIGATION_PARAMETERS[code])


def test_manual_examples_and_templates_use_only_accepted_parameters():
    patterns = (
        "docs/**/*.md",
        "examples/**/*.cedar",
        "scripts/demo*/**/*.cedar",
        "node/coalition/*.py",
        "node/dev/*.py",
    )
    term_matches = []
    for pattern in patterns:
        for path in ROOT.glob(pattern):
            term_matches += re.findall(r'@(needs|obliges)\("([^"{]+)"\)', path.read_text(encoding="utf-8"))
    assert len(term_matches) > 20
    for annotation, terms in term_matches:
        table = NEED_PARAMETERS if annotation == "needs" else OBLIGATION_PARAMETERS
        for code, parameters in annotations.parse_terms(terms):
            assert parameters.keys() <= set(table[code]), terms
