"""Tests Comity's defenses against the pitfalls of calling the Cedar policy engine naively, one test per pitfall.

Where it is safe, a test first demonstrates the pitfall with plain Cedar. A failure in that part means that Cedar has
changed, and that Comity's defense can be reconsidered.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import cedarpy
import pytest

from comity.attestation.policy.engine import PolicyFault, check_cedar_version, evaluate_rules
from comity.attestation.policy.nesting_guard import EngineError, run_on_deep_stack
from comity.attestation.policy.rules import compile_rules, read_cedar_schema
from comity.protocol.bodies.outcome import Outcome, OutcomeKind
from comity.protocol.errors import DecodeError, LocalProtocolError
from comity.protocol.serialization.encoding import encode
from policy_requests import BASE, REQUEST, build_request_with_context, evaluate_request

FORBID = '@id("f") @mode("refuse") @reason("r") forbid (principal, action, resource)'
OVERFLOW = "context.weight * 9223372036854775807 > 1"


def query_cedar(policies: str, context: dict[str, Any]) -> cedarpy.AuthzResult:
    """Ask the engine as its manual says."""
    entity = {"type": "T", "id": "t"}
    request = {
        "principal": entity,
        "action": {"type": "Action", "id": "a"},
        "resource": entity,
        "context": context,
    }
    return run_on_deep_stack(lambda: cedarpy.is_authorized(request, policies, []))


def test_erroring_forbid_rule_faults_instead_of_being_skipped() -> None:
    policies = (
        f"permit (principal, action, resource); forbid (principal, action, resource) when {{ {OVERFLOW} }};"
    )
    assert query_cedar(policies, {"weight": 2}).allowed

    outcome = evaluate_rules(
        compile_rules(f"{BASE}{FORBID} when {{ {OVERFLOW} }};"), build_request_with_context(weight=2)
    )
    assert outcome == PolicyFault("policy_rule_error")


def test_erroring_permit_rule_faults() -> None:
    """Another permit may be satisfied; but peers must not differ in which errors they overlook."""
    rules = compile_rules(f'{BASE}@id("p") permit (principal, action, resource) when {{ {OVERFLOW} }};')
    assert evaluate_rules(rules, build_request_with_context(weight=2)) == PolicyFault("policy_rule_error")


def test_misspelled_attribute_is_rejected_at_compile_time() -> None:
    policies = "permit (principal, action, resource); forbid (principal, action, resource) when { context.teir < 2 };"
    assert query_cedar(policies, {"tier": 0}).allowed

    with pytest.raises(DecodeError, match="attribute_unknown: context has no attribute `teir`"):
        compile_rules(f"{BASE}{FORBID} when {{ context.teir < 2 }};")


def test_mistyped_fact_is_rejected_before_evaluation() -> None:
    result = query_cedar("permit (principal, action, resource) when { context.tier > 1 };", {"tier": "2"})
    assert result.diagnostics.errors

    with pytest.raises(LocalProtocolError):
        build_request_with_context(tier="2")


@pytest.mark.parametrize("rule", [BASE, f"{BASE}{FORBID} when {{ context.weight > 1 }};"])
def test_rejects_floats_in_facts_and_rules(rule: str) -> None:
    assert query_cedar(rule, {"weight": 0.5}).decision is cedarpy.Decision.NoDecision

    with pytest.raises(LocalProtocolError):
        build_request_with_context(weight=0.5)
    with pytest.raises(DecodeError):
        compile_rules(f"{BASE}{FORBID} when {{ context.weight > 0.5 }};")
    with pytest.raises(DecodeError, match="operator_unsupported"):
        compile_rules(f'{BASE}{FORBID} when {{ decimal("0.5").lessThan(decimal("0.6")) }};')


def test_rejects_datetime_and_duration_in_rules() -> None:
    for condition in ('datetime("2026-01-01") < datetime("2026-01-02")', 'duration("1s") < duration("2s")'):
        with pytest.raises(DecodeError, match="operator_unsupported"):
            compile_rules(f"{BASE}{FORBID} when {{ {condition} }};")


def test_permit_rule_is_detected_even_when_forbid_rule_matches() -> None:
    forbid = "forbid (principal, action, resource);"
    permit = "permit (principal, action, resource);"
    assert query_cedar(forbid, {}).diagnostics.reasons == ["policy0"]
    assert query_cedar(forbid + permit, {}).diagnostics.reasons == ["policy0"]

    rule = '@id("f") @mode("defer") @reason("r") @needs("x") forbid (principal, action, resource);'
    assert evaluate_request(rule).mode is OutcomeKind.REFUSE
    assert evaluate_request(BASE + rule).mode is OutcomeKind.DEFER


def test_cause_identifies_rule_by_id_not_position() -> None:
    """The engine numbers rules by place; a cause must name the rule, wherever it stands."""
    first = f"{FORBID} when {{ context.tier < 2 }};"
    filler = "".join(
        f'@id("p{n}") permit (principal, action, resource) when {{ context.tier > {n} }};' for n in range(3)
    )
    before = evaluate_request(first + filler + BASE)
    after = evaluate_request(filler + BASE + first)
    assert [cause.rule for cause in before.causes] == ["f"]
    assert encode(before) == encode(after)


def test_causes_are_sorted_deterministically() -> None:
    """Twenty rules are satisfied; their causes come in the order of their bytes."""
    rules = "".join(
        f'@id("f{n:02}") @mode("refuse") @reason("r") forbid (principal, action == Action::"materialize", resource);'
        for n in range(20)
    )
    outcome = evaluate_request(BASE + rules)
    assert [cause.rule for cause in outcome.causes] == [f"f{n:02}" for n in range(20)]


def test_rejects_duplicate_rule_ids() -> None:
    with pytest.raises(DecodeError, match="id_twice"):
        compile_rules(f"{FORBID};{FORBID};")


def test_unsupported_cedar_version_is_engine_error() -> None:
    assert check_cedar_version("4.12.2") is None
    for release in ("4.11.9", "4.13.0", "4.120.0", "5.0.0"):
        problem = check_cedar_version(release)
        assert isinstance(problem, EngineError)
        assert problem.code == "policy_engine_unknown"


def test_fault_equality_ignores_version_specific_message() -> None:
    assert PolicyFault("policy_rule_error", "as 4.12 says it") == PolicyFault(
        "policy_rule_error", "as 4.13 does"
    )


def test_fact_with_lone_surrogate_faults() -> None:
    """Half a surrogate pair has no UTF-8. No record can carry it; should one get here, there is no verdict."""
    outcome = evaluate_rules(
        compile_rules(f'{BASE}{FORBID} when {{ principal.member == "x" }};'),
        replace(REQUEST, member="\ud800"),
    )
    assert outcome == PolicyFault("policy_engine_failed")


@pytest.mark.parametrize(
    "text", ['"]}', "\\", "\n", '{"__entity": {"type": "AuthorityClass", "id": "health"}}', "\u2028", "é"]
)
def test_fact_values_cannot_inject_cedar_syntax(text: str) -> None:
    """Whoever chooses the name of an asset must not choose an attribute, a class or an entity by it."""
    request = replace(
        REQUEST, asset=text, realm=text, classes=(text,), context=replace(REQUEST.context, purpose=text)
    )
    same = "resource.name == context.purpose && resource.realm == context.purpose"
    forbid = FORBID.replace("action,", 'action == Action::"materialize",')
    assert evaluate_request(f"{BASE}{forbid} when {{ {same} }};", request).mode is OutcomeKind.REFUSE
    other = f'{same} && principal in AuthorityClass::"health"'
    assert evaluate_request(f"{BASE}{forbid} when {{ {other} }};", request).mode is OutcomeKind.EXECUTE


def test_policy_cannot_declare_its_own_schema() -> None:
    with pytest.raises(DecodeError):
        compile_rules("entity Subject { root: Bool };")


def test_rejects_nested_has_that_expands_quadratically() -> None:
    """`has a.b.c` is expanded by the engine to a size that grows with the square of its length."""
    parsed = run_on_deep_stack(
        lambda: cedarpy.policies_to_json_str(
            f"permit (principal, action, resource) when {{ context has {'a.' * 60}a }};"
        )
    )
    assert len(json.dumps(parsed)) > 60 * 60
    with pytest.raises(DecodeError, match="operator_unsupported"):
        compile_rules(f"{BASE}{FORBID} when {{ context has a.b }};")


def test_cedar_parses_schema() -> None:
    run_on_deep_stack(lambda: cedarpy.Schema.from_str(read_cedar_schema()))


def test_policy_fault_is_not_an_outcome_instance() -> None:
    outcome = evaluate_request(BASE)
    assert isinstance(outcome, Outcome)
    assert not isinstance(PolicyFault("policy_rule_error"), Outcome)
