"""Tests the rules in `docs/spec/policy.md` that no other test covers.

These rules concern forbidden characters, the `has` operator, obligations, acceptance of policies, and evaluation
faults.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import cedarpy
import msgspec
import pytest

from comity.attestation.policy import engine as policy_engine
from comity.attestation.policy.engine import PolicyFault, evaluate_rules
from comity.attestation.policy.lint import lint_rules
from comity.attestation.policy.nesting_guard import STACK_BYTES, split_rule_statements
from comity.attestation.policy.rules import compile_rules
from comity.attestation.state_machines.voter import SendDecline, VoteRequestArrived
from comity.protocol.bodies.outcome import Outcome, OutcomeKind
from comity.protocol.errors import DecodeError
from memory_coalition import (
    NORTH,
    RULES,
    SOUTH,
    START,
    MemoryCoalition,
    build_policy_body,
    hash_body,
    sign_with_own_salt,
)
from next_epochs import build_next_epoch
from policy_requests import REQUEST
from spec_sentences import list_spec_sentences

PERMIT = '@id("a") permit (principal, action, resource);'


def read_forbidden_ranges() -> list[tuple[int, int]]:
    """The code points that policy.md section 2.2 lists, as first and last."""
    (sentence,) = [
        s.text
        for s in list_spec_sentences()
        if s.page == "policy" and "A rule text MUST NOT contain any of" in s.text
    ]
    listed = sentence.partition(";")[0]
    matches = re.findall(r"U\+([0-9A-F]{4,6})(?: to U\+([0-9A-F]{4,6}))?", listed)
    return [(int(first, 16), int(last or first, 16)) for first, last in matches]


def list_problem_codes(text: str) -> set[str]:
    return {problem.code for problem in split_rule_statements(text).problems}


@pytest.mark.slow
def test_exactly_the_listed_characters_are_forbidden() -> None:
    """At the edges of each range, and outside of strings and comments as well as inside."""
    ranges = read_forbidden_ranges()
    assert len(ranges) >= 15
    forbidden_points = {code_point for first, last in ranges for code_point in range(first, last + 1)}
    edges = {
        code_point
        for first, last in ranges
        for code_point in (first - 1, first, last, last + 1)
        if code_point >= 0
    }
    for code_point in sorted(edges - {0x0D}):
        codes = list_problem_codes(f"// {chr(code_point)} \n{PERMIT}")
        assert codes == ({"character_forbidden"} if code_point in forbidden_points else set()), (
            f"U+{code_point:04X}"
        )
    assert list_problem_codes(PERMIT.replace("a", "a\u200b")) == {"character_forbidden"}
    assert list_problem_codes(f"{PERMIT}\r\n") == set()
    assert list_problem_codes(f"// \r{PERMIT}") == {"character_forbidden"}


@pytest.mark.parametrize(
    ("condition", "allowed"),
    [
        ("context has tier", False),
        ("has", False),
        ("principal has member.a.b", False),
        ("context.has", True),
        ('context["has"] == 1', True),
        ("context.hash", True),
    ],
)
def test_has_keyword_is_allowed_only_after_dot(condition: str, allowed: bool) -> None:  # noqa: FBT001
    """Found before any parser that recurses sees the text; a string or another word is none."""
    text = f'@id("a") permit (principal, action, resource) when {{ {condition} }};'
    assert ("operator_unsupported" in list_problem_codes(text)) is not allowed


@pytest.mark.parametrize(
    ("parameters", "is_valid"),
    [
        ("rows=1", True),
        ("rows=5, column=inst", True),
        ("rows=0", False),
        ("rows=-1", False),
        ("rows=x", False),
        ("rows=5, column=5", False),
        ("rows=5, more=1", False),
        ("rows=5, distinct=patient", True),
        ("rows=5, distinct=5", False),
        ("column=inst", False),
    ],
)
def test_min_group_rows_requires_rows_and_accepts_optional_column(parameters: str, is_valid: bool) -> None:  # noqa: FBT001
    text = (
        '@id("a") @mode("restrict") @reason("r") '
        f'@obliges("min_group_rows({parameters})") '
        'forbid (principal, action == Action::"materialize", resource);'
    )
    assert ("obligation_malformed" in {problem.code for problem in lint_rules(text)}) is not is_valid


def test_owner_policy_rules_are_validated_on_arrival() -> None:
    """One rule that breaks a rule is enough; the record is not held, and counts for nothing."""
    coalition = MemoryCoalition((NORTH, SOUTH))
    valid_policy = coalition[SOUTH].owner_policy(rules=PERMIT)
    invalid_policy = coalition[SOUTH].owner_policy(2, rules=PERMIT + PERMIT)
    record_set = coalition[NORTH].record_set
    admission = record_set.admit([valid_policy, invalid_policy])
    assert [record.id for record in admission.admitted] == [valid_policy.id]
    assert [(record.id, type(problem)) for record, problem in admission.rejected] == [
        (invalid_policy.id, DecodeError)
    ]
    assert record_set.get(invalid_policy.id) is None


def test_epoch_with_invalid_policy_has_no_governance() -> None:
    """The policy came before the epoch that names it, when it bound nobody and nobody looked at it."""
    coalition = MemoryCoalition((NORTH, SOUTH))
    north = coalition[NORTH]
    invalid_policy = build_policy_body(rules=RULES + "nonsense")
    record = sign_with_own_salt(north.owner, "policy", invalid_policy)
    coalition.distribute_records(record)
    tracked = coalition.decide(north.intent("plain/a"))
    assert tracked.status == "permitted"
    for name in (NORTH, SOUTH):
        coalition[name].record_set.adopt_epoch(
            build_next_epoch(coalition, START, policies=(hash_body(invalid_policy),))
        )
        assert coalition[name].record_set.get_governance() is None
    vote_request = north.record_set.get(tracked.ask.id)
    assert vote_request is not None
    other = coalition[NORTH].node.create_record("ask", _replace_time(vote_request.body, START + 1), START + 1)
    effects = coalition[SOUTH].voter.handle(START + 1, VoteRequestArrived(other, (tracked.intent.record,)))
    assert [effect.code for effect in effects if isinstance(effect, SendDecline)] == ["governance_missing"]


def _replace_time(body: Any, t: int) -> Any:
    return msgspec.structs.replace(body, t=t)


@dataclass
class Diagnostics:
    """What the engine says of one request, beside its decision."""

    reasons: list[str] = field(default_factory=list[str])
    errors: list[str] = field(default_factory=list[str])
    id_annotations_by_reason: dict[str, str] = field(default_factory=dict[str, str])


@dataclass
class EngineResponse:
    """An answer of the engine."""

    decision: Any
    diagnostics: Diagnostics


def stub_engine_responses(monkeypatch: pytest.MonkeyPatch, responses: list[EngineResponse]) -> None:
    """Let the engine's library give these answers to every request."""
    engine = SimpleNamespace(
        Entities=cedarpy.Entities, is_authorized_batch=lambda requests, *_: responses * len(requests)
    )
    monkeypatch.setattr(policy_engine, "_cedarpy", engine)


RULE = '@id("a") permit (principal, action, resource) when { context.tier > 0 };'


@pytest.mark.parametrize(
    ("response", "code"),
    [
        (EngineResponse(cedarpy.Decision.NoDecision, Diagnostics()), "policy_no_decision"),
        (EngineResponse(cedarpy.Decision.Allow, Diagnostics()), "policy_no_decision"),
        (
            EngineResponse(cedarpy.Decision.Deny, Diagnostics(["policy0"], [], {"policy0": "a"})),
            "policy_no_decision",
        ),
        (EngineResponse(cedarpy.Decision.Deny, Diagnostics([], ["recursion limit reached"])), "policy_stack"),
        (EngineResponse(cedarpy.Decision.Deny, Diagnostics([], ["integer overflow"])), "policy_rule_error"),
        (
            EngineResponse(cedarpy.Decision.Allow, Diagnostics(["policy0"], [], {"policy0": "b"})),
            "policy_engine_failed",
        ),
    ],
)
def test_cedar_error_or_missing_decision_yields_fault(
    response: EngineResponse, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Never an outcome: neither a refusal nor a permission rests on such an answer."""
    rules = compile_rules(RULE)

    stub_engine_responses(monkeypatch, [response])
    assert evaluate_rules(rules, REQUEST) == PolicyFault(code)


def test_cedar_returning_too_few_results_yields_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    stub_engine_responses(monkeypatch, [])
    assert evaluate_rules(compile_rules(RULE), REQUEST) == PolicyFault("policy_no_decision")


def test_evaluation_reports_all_causes_even_after_refusal() -> None:
    """A refusal, a deferral and a restriction, on the class and on columns: every cause is told."""
    rules = compile_rules(
        """
        @id("no") @mode("refuse") @reason("no")
        forbid (principal, action == Action::"materialize", resource);
        @id("later") @mode("defer") @reason("later") @needs("approval(class=x)")
        forbid (principal, action == Action::"materialize", resource);
        @id("column") @mode("restrict") @reason("column")
        forbid (principal, action == Action::"include", resource);
        """
    )
    evaluation = evaluate_rules(rules, REQUEST)
    assert isinstance(evaluation, Outcome)
    assert REQUEST.columns
    assert (evaluation.mode, {need.code for need in evaluation.needs}) == (OutcomeKind.REFUSE, {"approval"})
    # What nothing permits is told of the class, and of its columns.
    code_counts = Counter(cause.code for cause in evaluation.causes)
    assert code_counts == {"no": 1, "later": 1, "column": 1, "no_authority": 2, "extent_empty": 1}


def test_stack_size_meets_specified_minimum() -> None:
    assert STACK_BYTES >= 2 << 20
