"""Tests how the policy engine combines satisfied rules into an outcome, with examples and general properties."""

from __future__ import annotations

import itertools
import os
import random
import subprocess
import sys
from dataclasses import replace
from typing import Any

import cedarpy
import pytest
from hypothesis import given
from hypothesis import strategies as st

import policy_requests
from comity.attestation.policy import engine
from comity.attestation.policy.engine import (
    COLUMN_GROUPS_MAX,
    CodeFacts,
    ColumnFacts,
    ContextFacts,
    PolicyFault,
    PolicyRequest,
    build_context_json,
    build_entities_json,
    evaluate_rules,
    expand_class_ancestors,
)
from comity.attestation.policy.nesting_guard import run_on_deep_stack
from comity.attestation.policy.rules import ACTIONS, compile_rules, read_cedar_schema
from comity.protocol.bodies.outcome import (
    Cause,
    Extent,
    Need,
    Obligation,
    Outcome,
    OutcomeKind,
    build_full_extent,
    combine_outcomes,
    contains_all_reasons,
    is_extent_within,
)
from comity.protocol.errors import LocalProtocolError
from comity.protocol.serialization.encoding import encode
from policy_requests import (
    BASE,
    FORBIDS,
    PERMITS,
    REQUEST,
    build_request_with_context,
    evaluate_request,
    generate_random_request,
    hash_random_outcomes,
    join_rules_with_ids,
)

FULL = build_full_extent(3, 5)
PERMIT_ALL = "permit (principal, action, resource);"

requests = st.integers(0, 2**32).map(lambda seed: generate_random_request(random.Random(seed)))
forbids = st.lists(st.sampled_from(FORBIDS), max_size=5, unique=True)
permits = st.lists(st.sampled_from(PERMITS), max_size=3, unique=True)


def build_extent(*ranges: tuple[int, int]) -> Extent:
    return Extent(items=((0, 2),), columns=ranges)


def build_cause(code: str, rule: str = "", **parameters: str | int) -> Cause:
    return Cause(code=code, rule=rule, parameters=parameters)


# Without a satisfied permit


def test_empty_policy_refuses() -> None:
    outcome = evaluate_request("")
    assert outcome.mode is OutcomeKind.REFUSE
    assert build_cause("no_authority") in outcome.causes


def test_permit_rule_alone_gives_execute() -> None:
    assert evaluate_request(BASE) == Outcome(mode=OutcomeKind.EXECUTE, extent=FULL)


def test_unsatisfied_permit_rule_refuses_with_no_authority() -> None:
    outcome = evaluate_request('@id("p") permit (principal in AuthorityClass::"finance", action, resource);')
    assert (outcome.mode, build_cause("no_authority") in outcome.causes) == (OutcomeKind.REFUSE, True)


@pytest.mark.parametrize(
    "forbid",
    [
        """@mode("restrict") @reason("r") @obliges("min_group_rows(rows=5)")
        forbid (principal, action == Action::"materialize", resource);""",
        '@mode("defer") @reason("r") @needs("approval(class=x)") forbid (principal, action, resource);',
        """@mode("restrict") @reason("r")
        forbid (principal, action == Action::"include", resource) when { !resource.named };""",
    ],
)
def test_satisfied_forbid_rule_does_not_count_as_permit(forbid: str) -> None:
    """Cedar names no permit beside a satisfied forbid: a restriction alone must not be taken for one."""
    outcome = evaluate_request(
        f'@id("f") {forbid} @id("c") permit (principal, action == Action::"include", resource);'
    )
    assert outcome.mode is OutcomeKind.REFUSE
    assert build_cause("no_authority") in outcome.causes


def test_columns_without_permit_rule_are_withheld() -> None:
    outcome = evaluate_request(
        '@id("m") permit (principal, action == Action::"materialize", resource);'
        '@id("c") permit (principal, action == Action::"include", resource) when { resource.named };'
    )
    assert outcome.mode is OutcomeKind.RESTRICT
    assert outcome.extent == build_extent((1, 1), (4, 4))
    assert outcome.causes == (build_cause("no_authority", columns="inst,age,note"),)


def test_output_without_columns_needs_no_column_permit() -> None:
    rules = '@id("m") permit (principal, action == Action::"materialize", resource);'
    outcome = evaluate_request(rules, replace(REQUEST, columns=()))
    assert outcome == Outcome(mode=OutcomeKind.EXECUTE, extent=build_full_extent(3, 0))


# Each mode


def test_refuse_rule_refuses_with_its_cause() -> None:
    outcome = evaluate_request(
        BASE + '@id("f") @mode("refuse") @reason("wrong") forbid (principal, action, resource);'
    )
    assert outcome.mode is OutcomeKind.REFUSE
    assert outcome.causes == (build_cause("wrong", "f", columns="inst,time,age,note,status"),)


def test_defer_rule_reports_its_needs() -> None:
    rule = (
        '@id("f") @mode("defer") @reason("dpo_missing") @needs("tier(at_least=2); approval(class=health/dpo)")'
        'forbid (principal, action == Action::"materialize", resource)'
        'unless { context.approvals.contains("health/dpo") };'
    )
    outcome = evaluate_request(BASE + rule)
    assert outcome.mode is OutcomeKind.DEFER
    # In the order of their canonical bytes.
    assert outcome.needs == (
        Need(code="tier", parameters={"at_least": 2}),
        Need(code="approval", parameters={"class": "health/dpo"}),
    )
    assert outcome.causes == (build_cause("dpo_missing", "f"),)
    assert (
        evaluate_request(BASE + rule, build_request_with_context(approvals=("health/dpo",))).mode
        is OutcomeKind.EXECUTE
    )


LEAVE_OUT = (
    '@id("f") @mode("{}") @reason("quasi") {} forbid (principal, action == Action::"include", resource)'
    'when {{ resource.column_class == "quasi_identifier" }};'
)


def test_column_restriction_withholds_and_lists_columns() -> None:
    outcome = evaluate_request(BASE + LEAVE_OUT.format("restrict", ""))
    assert outcome.mode is OutcomeKind.RESTRICT
    assert outcome.extent == build_extent((1, 1), (3, 4))
    assert outcome.causes == (build_cause("quasi", "f", columns="inst,age"),)


@pytest.mark.parametrize(("mode", "more"), [("refuse", ""), ("defer", '@needs("approval(class=x)")')])
def test_refusing_or_deferring_column_affects_whole_output(mode: str, more: str) -> None:
    outcome = evaluate_request(BASE + LEAVE_OUT.format(mode, more))
    assert (outcome.mode, outcome.extent) == (OutcomeKind(mode), FULL)
    assert outcome.causes == (build_cause("quasi", "f", columns="inst,age"),)


def test_refuses_when_all_columns_are_withheld() -> None:
    outcome = evaluate_request(
        BASE
        + '@id("f") @mode("restrict") @reason("r") forbid (principal, action == Action::"include", resource);'
    )
    assert outcome.mode is OutcomeKind.REFUSE
    assert build_cause("extent_empty") in outcome.causes


def test_column_rule_has_no_effect_without_columns() -> None:
    request = replace(REQUEST, columns=())
    assert evaluate_request(BASE + LEAVE_OUT.format("refuse", ""), request).mode is OutcomeKind.EXECUTE


OBLIGE = (
    '@id("f") @mode("restrict") @reason("small_groups") @obliges("{}")'
    'forbid (principal, action == Action::"materialize", resource);'
)


def test_asset_level_restriction_adds_obligation() -> None:
    outcome = evaluate_request(BASE + OBLIGE.format("min_group_rows(rows=5)"))
    assert (outcome.mode, outcome.extent) == (OutcomeKind.RESTRICT, FULL)
    assert outcome.obligations == (
        Obligation(code="min_group_rows", parameters={"column": "inst", "rows": 5}),
    )
    assert outcome.causes == (build_cause("small_groups", "f"),)


def test_obligation_keeps_column_specified_in_rule() -> None:
    request = replace(REQUEST, rows_by="")
    outcome = evaluate_request(BASE + OBLIGE.format("min_group_rows(column=ward,rows=5);other"), request)
    assert outcome.obligations == (
        Obligation(code="other"),
        Obligation(code="min_group_rows", parameters={"column": "ward", "rows": 5}),
    )


def test_min_group_rows_without_grouping_column_refuses() -> None:
    outcome = evaluate_request(BASE + OBLIGE.format("min_group_rows(rows=5)"), replace(REQUEST, rows_by=""))
    assert (outcome.mode, outcome.obligations) == (OutcomeKind.REFUSE, ())
    assert outcome.causes == (build_cause("small_groups", "f"), build_cause("rows_by_missing", "f"))


def test_rule_matching_asset_and_columns_yields_one_cause() -> None:
    rule = (
        '@id("f") @mode("defer") @reason("r") @needs("tier(at_least=2)") forbid (principal, action, resource)'
        "when { context.tier < 2 };"
    )
    assert evaluate_request(BASE + rule).causes == (
        build_cause("r", "f", columns="inst,time,age,note,status"),
    )


# Causes stay small


def test_column_list_in_cause_is_truncated_at_name_boundary() -> None:
    names = [f"column_{number:03}" for number in range(40)]
    request = replace(REQUEST, columns=tuple(ColumnFacts(name, "quasi_identifier") for name in names))
    (actual_cause,) = evaluate_request(BASE + LEAVE_OUT.format("defer", '@needs("x")'), request).causes
    # 17 names of 10 characters with a comma after each but the last: 186; an eighteenth would make 197.
    assert actual_cause.parameters == {"columns": ",".join(names[:18]), "columns_more": 22}
    assert len(str(actual_cause.parameters["columns"])) == 197


def test_overlong_column_name_is_counted_instead_of_listed() -> None:
    request = replace(REQUEST, columns=(ColumnFacts("x" * 201, "quasi_identifier"), ColumnFacts("y")))
    outcome = evaluate_request(BASE + LEAVE_OUT.format("restrict", ""), request)
    assert outcome.causes == (build_cause("quasi", "f", columns_more=1),)


def test_refuses_when_column_groups_exceed_limit() -> None:
    kinds = tuple(ColumnFacts(f"c{n}", f"k{n}") for n in range(COLUMN_GROUPS_MAX + 1))
    assert evaluate_request(BASE, replace(REQUEST, columns=kinds[:-1])).mode is OutcomeKind.EXECUTE
    outcome = evaluate_request(BASE, replace(REQUEST, columns=kinds))
    assert outcome.mode is OutcomeKind.REFUSE
    assert outcome.causes == (build_cause("column_groups_many", groups=33, groups_max=32),)


# Facts


@pytest.mark.slow
@pytest.mark.parametrize(
    ("condition", "is_satisfied"),
    [
        ('principal == Subject::"spiffe://clinic.example/agent/7f3a"', True),
        ('principal in AuthorityClass::"health/steward"', True),
        ('principal in AuthorityClass::"health"', True),
        ('principal in AuthorityClass::"region-eu/care"', True),
        ('principal in AuthorityClass::"region-eu"', True),
        ('principal in AuthorityClass::"health/steward/deputy"', False),
        ('principal in AuthorityClass::"heal"', False),
        ('principal.member == "clinic.example" && principal.kind == "agent" && principal.depth == 1', True),
        ('principal.delegators.contains("spiffe://clinic.example/operator/1")', True),
        ('resource in DataClass::"health" && resource in DataClass::"health/released"', True),
        ('resource == Asset::"clinic.example/released"', True),
        ('resource.name like "clinic.example/*" && resource.writer == "clinic.example"', True),
        ('resource.realm == "production"', True),
        ('context.purpose == "survival" && context.tier == 1 && !context.fresh && context.ticket', True),
        ("context.weight == 650000 && context.items == 3 && context.columns == 5", True),
        ("context.approvals.isEmpty() && context.input_classes.isEmpty()", True),
        ("context.input_tier_min == 3 && context.input_weight_min == 1000000", True),
        ("context.reversible || context.solo", False),
    ],
)
def test_rules_can_read_request_facts(condition: str, *, is_satisfied: bool) -> None:
    rule = (
        '@id("f") @mode("refuse") @reason("r") forbid (principal, action == Action::"materialize", resource)'
    )
    outcome = evaluate_request(f"{BASE}{rule} when {{ {condition} }};")
    assert outcome.mode is (OutcomeKind.REFUSE if is_satisfied else OutcomeKind.EXECUTE)


@pytest.mark.parametrize("depth", [0, 1, 3])
def test_rules_can_read_delegation_depth(depth: int) -> None:
    request = replace(
        REQUEST, delegators=tuple(f"spiffe://clinic.example/operator/{n}" for n in range(depth))
    )
    rule = '@id("f") @mode("refuse") @reason("r") forbid (principal, action, resource) when { principal.depth > 1 };'
    assert evaluate_request(BASE + rule, request).mode is (
        OutcomeKind.REFUSE if depth > 1 else OutcomeKind.EXECUTE
    )


@pytest.mark.parametrize(
    ("facts", "condition"),
    [
        ({"approvals": ("health/steward",)}, 'context.approvals.containsAll(["health", "region-eu/care"])'),
        ({"input_classes": ("health/x/y",)}, 'context.input_classes.containsAll(["health", "health/x"])'),
        ({"input_owners": ("b.example", "a.example")}, 'context.input_owners == ["a.example", "b.example"]'),
        ({"input_purposes": ("audit",)}, 'context.input_purposes.contains("audit")'),
        ({"input_checks": ("a/b:rows",)}, 'context.input_checks == ["a/b:rows"]'),
        ({"external_effect": True}, "context.external_effect && !context.reversible"),
        (
            {"code": CodeFacts(authors=("spiffe://a.example/x",))},
            "!context.code_reviewers.containsAny(context.code_authors)",
        ),
        ({"code": CodeFacts(reviews=("health/steward",))}, 'context.code_reviews.contains("health")'),
    ],
)
def test_class_implies_its_ancestor_classes(facts: dict[str, Any], condition: str) -> None:
    rule = (
        f'@id("f") @mode("refuse") @reason("r") forbid (principal, action, resource) when {{ {condition} }};'
    )
    assert evaluate_request(BASE + rule, build_request_with_context(**facts)).mode is OutcomeKind.REFUSE
    assert (
        evaluate_request(BASE + rule.replace("when", "unless"), build_request_with_context(**facts)).mode
        is OutcomeKind.EXECUTE
    )


@pytest.mark.parametrize(
    ("condition", "left_out"),
    [
        ('resource in DataClass::"health" && resource.named', "time,status"),
        ('resource in Asset::"clinic.example/released" && !resource.named', "inst,age,note"),
        ('resource.asset.realm == "production" && resource.column_class == ""', "time,note,status"),
        (
            'resource.asset in DataClass::"health/released" && context.columns == 5 && resource.named',
            "time,status",
        ),
    ],
)
def test_column_rules_can_read_asset_facts(condition: str, left_out: str) -> None:
    rule = '@id("f") @mode("restrict") @reason("r") forbid (principal, action == Action::"include", resource)'
    assert evaluate_request(f"{BASE}{rule} when {{ {condition} }};").causes == (
        build_cause("r", "f", columns=left_out),
    )


def test_ancestor_lookup_terminates_on_cyclic_classes() -> None:
    assert expand_class_ancestors(("a/b",), {"a": "c", "c": "a/b"}) == ["a", "a/b", "c"]


@pytest.mark.parametrize(
    "build",
    [
        lambda: build_request_with_context(tier=4),
        lambda: build_request_with_context(tier=True),
        lambda: build_request_with_context(weight=-1),
        lambda: build_request_with_context(weight=0.5),
        lambda: build_request_with_context(fresh=1),
        lambda: build_request_with_context(purpose=b"survival"),
        lambda: build_request_with_context(approvals=(1,)),
        lambda: replace(REQUEST, kind="robot"),
        lambda: replace(REQUEST, items=0),
        lambda: replace(REQUEST, columns=tuple(ColumnFacts(str(n)) for n in range(10_001))),
        lambda: replace(REQUEST, delegators=tuple("abcdefghi")),
        lambda: ColumnFacts("a", named=1),
    ],
)
def test_mistyped_or_out_of_range_facts_raise_local_protocol_error(build: Any) -> None:
    with pytest.raises(LocalProtocolError):
        build()


# Laws


def build_permitting_rules(rules: list[str]) -> str:
    return join_rules_with_ids(PERMIT_ALL, *rules)


@pytest.mark.slow
@given(forbids, st.integers(0, 2**32))
def test_equal_facts_give_byte_identical_outcomes(rules: list[str], seed: int) -> None:
    first = generate_random_request(random.Random(seed))
    same_seed_request = generate_random_request(random.Random(seed))
    assert encode(evaluate_request(build_permitting_rules(rules), first)) == encode(
        evaluate_request(build_permitting_rules(rules), same_seed_request)
    )


@pytest.mark.slow
@given(permits, forbids, requests, st.randoms(use_true_random=False))
def test_outcome_is_independent_of_rule_order(
    some: list[str], rules: list[str], request: PolicyRequest, source: random.Random
) -> None:
    lines = join_rules_with_ids(*some, *rules).splitlines()
    shuffled_lines = source.sample(lines, len(lines))
    assert encode(evaluate_request("\n".join(lines), request)) == encode(
        evaluate_request("\n".join(shuffled_lines), request)
    )


@pytest.mark.slow
@given(permits, forbids, requests)
def test_adding_forbid_rule_never_loosens_outcome(
    some: list[str], rules: list[str], request: PolicyRequest
) -> None:
    outcomes = [
        evaluate_request(join_rules_with_ids(*some, *rules[:count]), request)
        for count in range(len(rules) + 1)
    ]
    for before, after in itertools.pairwise(outcomes):
        assert after.mode.rank <= before.mode.rank
        assert is_extent_within(after.extent, before.extent)
        assert contains_all_reasons(after.obligations, before.obligations)
        assert contains_all_reasons(after.needs, before.needs)


@pytest.mark.slow
@given(permits, forbids, requests)
def test_adding_permit_rule_never_tightens_outcome(
    some: list[str], rules: list[str], request: PolicyRequest
) -> None:
    outcomes = [
        evaluate_request(join_rules_with_ids(*rules, *some[:count]), request)
        for count in range(len(some) + 1)
    ]
    for before, after in itertools.pairwise(outcomes):
        assert after.mode.rank >= before.mode.rank
        assert is_extent_within(before.extent, after.extent)


@pytest.mark.slow
@given(permits, forbids, requests)
def test_policy_outcome_equals_combined_outcomes_of_each_forbid_rule(
    some: list[str], rules: list[str], request: PolicyRequest
) -> None:
    lines = join_rules_with_ids(*some, *rules).splitlines()
    allowed = lines[: len(some)]
    denied = lines[len(some) :]
    full = build_full_extent(request.items, len(request.columns))
    combined = evaluate_request("\n".join(allowed), request)
    for line in denied:
        combined = combine_outcomes(combined, evaluate_request("\n".join([*allowed, line]), request), full)
    assert evaluate_request("\n".join(lines), request) == combined


EVERYTHING = frozenset(
    {"member", "kind", "depth", "delegators", "writer", "realm", "name", "column_class", "named", "asset"}
)
CODE_ATTRIBUTES = {f"code_{name}" for name in CodeFacts.__dataclass_fields__}
FACTS = tuple(
    sorted(ContextFacts.__dataclass_fields__.keys() - {"code"} | CODE_ATTRIBUTES | {"items", "columns"})
)


@pytest.mark.slow
@given(permits, forbids, requests)
def test_omitting_unused_facts_does_not_change_result(
    some: list[str], rules: list[str], request: PolicyRequest
) -> None:
    """Our evaluation without what no rule reads, against the engine's own with everything and with the schema."""
    compiled = compile_rules(join_rules_with_ids(*some, *rules))
    groups = list(dict.fromkeys((column.column_class, column.named) for column in request.columns))

    def query_cedar() -> list[list[str]]:
        schema = cedarpy.Schema.from_str(read_cedar_schema())
        entities = cedarpy.Entities.from_json_str(build_entities_json(request, groups, EVERYTHING), schema)
        satisfied_rules: list[list[str]] = []
        for action in ACTIONS:
            resources = [request.asset] if action == "materialize" else [str(n) for n in range(len(groups))]
            kind = "Asset" if action == "materialize" else "Column"
            part = getattr(compiled, action)
            text = "\n".join(rule.policy for rule in compiled.rules if action in rule.actions)
            for resource in resources:
                response = cedarpy.is_authorized(
                    {
                        "principal": {"type": "Subject", "id": request.subject},
                        "action": {"type": "Action", "id": action},
                        "resource": {"type": kind, "id": resource},
                        "context": build_context_json(request, FACTS),
                    },
                    text,
                    entities,
                    schema,
                )
                assert response.decision is not cedarpy.Decision.NoDecision, response.diagnostics.errors
                assert response.diagnostics.errors == []
                satisfied_rules.append(
                    sorted(part.rules[int(reason[6:])].id for reason in response.diagnostics.reasons)
                )
        return satisfied_rules

    satisfied = run_on_deep_stack(query_cedar)
    outcome = evaluate_request(join_rules_with_ids(*some, *rules), request)
    fired_rules = {rule for rule_ids in satisfied for rule in rule_ids}
    effects = {rule.id: rule.effect for rule in compiled.rules}
    assert {cause.rule for cause in outcome.causes if cause.rule} == {
        r for r in fired_rules if effects[r] == "forbid"
    }
    assert (Cause(code="no_authority") in outcome.causes) == (
        not any(effects[rule] == "permit" for rule in satisfied[0])
    )


def test_engine_results_are_cached_for_equal_facts() -> None:
    """Names count only where a rule names one."""

    def count_queries(condition: str) -> int:
        rules = compile_rules(f'{BASE}@id("f") @mode("refuse") @reason("asked_once") {condition};')
        before = engine._query_cedar.cache_info().misses
        for number in range(5):
            evaluate_rules(
                rules,
                replace(
                    REQUEST, asset=f"clinic.example/{number}", subject=f"spiffe://clinic.example/{number}"
                ),
            )
        return engine._query_cedar.cache_info().misses - before

    whole_asset_rule = 'forbid (principal, action == Action::"materialize", resource)'
    assert count_queries(f"{whole_asset_rule} when {{ context.tier > 2 }}") == 1
    assert count_queries(f'{whole_asset_rule} when {{ resource.name == "x" }}') == 5
    assert count_queries(f'{whole_asset_rule} when {{ principal == Subject::"x" }}') == 5
    assert count_queries('forbid (principal, action == Action::"materialize", resource == Asset::"x")') == 5


# One outcome everywhere


@pytest.mark.slow
def test_outcomes_are_identical_across_hash_seeds() -> None:
    program = policy_requests.__file__
    started = [
        subprocess.Popen(
            [sys.executable, program],
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONHASHSEED": seed},
        )
        for seed in ("0", "1", "4242")
    ]
    digests = {process.communicate(timeout=60)[0].strip() for process in started}
    assert digests == {hash_random_outcomes()}


def test_rule_error_returns_fault_instead_of_outcome() -> None:
    rules = compile_rules(
        f'{BASE}@id("f") @mode("refuse") @reason("r") forbid (principal, action, resource)'
        "when { context.weight * 9223372036854775807 > 1 };"
    )
    outcome = evaluate_rules(rules, build_request_with_context(weight=2))
    assert outcome == PolicyFault("policy_rule_error")
    assert isinstance(evaluate_rules(rules, build_request_with_context(weight=1)), Outcome)


@pytest.mark.slow
def test_random_requests_reach_every_outcome_kind() -> None:
    """The arbitrary requests reach every mode, so that the laws above are about something."""
    source = random.Random(1)
    modes = {
        evaluate_request(
            build_permitting_rules(source.sample(FORBIDS, 2)), generate_random_request(source)
        ).mode
        for _ in range(40)
    }
    assert modes == set(OutcomeKind)
