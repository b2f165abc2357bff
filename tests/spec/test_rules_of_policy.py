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


def forbidden_ranges() -> list[tuple[int, int]]:
    """The code points that policy.md section 2.2 lists, as first and last."""
    (said,) = [
        s.text
        for s in list_spec_sentences()
        if s.page == "policy" and "A rule text MUST NOT contain any of" in s.text
    ]
    listed = said.partition(";")[0]
    found = re.findall(r"U\+([0-9A-F]{4,6})(?: to U\+([0-9A-F]{4,6}))?", listed)
    return [(int(first, 16), int(last or first, 16)) for first, last in found]


def codes_of(text: str) -> set[str]:
    return {problem.code for problem in split_rule_statements(text).problems}


@pytest.mark.slow
def test_exactly_the_listed_characters_are_forbidden() -> None:
    """At the edges of each range, and outside of strings and comments as well as inside."""
    ranges = forbidden_ranges()
    assert len(ranges) >= 15
    forbidden = {point for first, last in ranges for point in range(first, last + 1)}
    edges = {point for first, last in ranges for point in (first - 1, first, last, last + 1) if point >= 0}
    for point in sorted(edges - {0x0D}):
        said = codes_of(f"// {chr(point)} \n{PERMIT}")
        assert said == ({"character_forbidden"} if point in forbidden else set()), f"U+{point:04X}"
    assert codes_of(PERMIT.replace("a", "a\u200b")) == {"character_forbidden"}
    assert codes_of(f"{PERMIT}\r\n") == set()
    assert codes_of(f"// \r{PERMIT}") == {"character_forbidden"}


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
    assert ("operator_unsupported" in codes_of(text)) is not allowed


@pytest.mark.parametrize(
    ("parameters", "sound"),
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
def test_min_group_rows_requires_rows_and_accepts_optional_column(parameters: str, sound: bool) -> None:  # noqa: FBT001
    text = (
        '@id("a") @mode("restrict") @reason("r") '
        f'@obliges("min_group_rows({parameters})") '
        'forbid (principal, action == Action::"materialize", resource);'
    )
    assert ("obligation_malformed" in {problem.code for problem in lint_rules(text)}) is not sound


def test_owner_policy_rules_are_validated_on_arrival() -> None:
    """One rule that breaks a rule is enough; the record is not held, and counts for nothing."""
    world = MemoryCoalition((NORTH, SOUTH))
    sound = world[SOUTH].owner_policy(rules=PERMIT)
    broken = world[SOUTH].owner_policy(2, rules=PERMIT + PERMIT)
    holdings = world[NORTH].holdings
    admission = holdings.admit([sound, broken])
    assert [record.id for record in admission.admitted] == [sound.id]
    assert [(record.id, type(problem)) for record, problem in admission.rejected] == [
        (broken.id, DecodeError)
    ]
    assert holdings.get(broken.id) is None


def test_epoch_with_invalid_policy_has_no_governance() -> None:
    """The policy came before the epoch that names it, when it bound nobody and nobody looked at it."""
    world = MemoryCoalition((NORTH, SOUTH))
    north = world[NORTH]
    bad = build_policy_body(rules=RULES + "nonsense")
    record = sign_with_own_salt(north.owner, "policy", bad)
    world.distribute_records(record)
    tracked = world.decide(north.intent("plain/a"))
    assert tracked.status == "permitted"
    for name in (NORTH, SOUTH):
        world[name].holdings.adopt_epoch(build_next_epoch(world, START, policies=(hash_body(bad),)))
        assert world[name].holdings.get_governance() is None
    ask = north.holdings.get(tracked.ask.id)
    assert ask is not None
    other = world[NORTH].node.create_record("ask", _at(ask.body, START + 1), START + 1)
    effects = world[SOUTH].voter.handle(START + 1, VoteRequestArrived(other, (tracked.intent.record,)))
    assert [effect.code for effect in effects if isinstance(effect, SendDecline)] == ["governance_missing"]


def _at(body: Any, t: int) -> Any:
    return msgspec.structs.replace(body, t=t)


@dataclass
class Diagnostics:
    """What the engine says of one request, beside its decision."""

    reasons: list[str] = field(default_factory=list[str])
    errors: list[str] = field(default_factory=list[str])
    id_annotations_by_reason: dict[str, str] = field(default_factory=dict[str, str])


@dataclass
class Answer:
    """An answer of the engine."""

    decision: Any
    diagnostics: Diagnostics


def answer_with(monkeypatch: pytest.MonkeyPatch, answers: list[Answer]) -> None:
    """Let the engine's library give these answers to every request."""
    engine = SimpleNamespace(
        Entities=cedarpy.Entities, is_authorized_batch=lambda requests, *_: answers * len(requests)
    )
    monkeypatch.setattr(policy_engine, "_cedarpy", engine)


RULE = '@id("a") permit (principal, action, resource) when { context.tier > 0 };'


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        (Answer(cedarpy.Decision.NoDecision, Diagnostics()), "policy_no_decision"),
        (Answer(cedarpy.Decision.Allow, Diagnostics()), "policy_no_decision"),
        (Answer(cedarpy.Decision.Deny, Diagnostics(["policy0"], [], {"policy0": "a"})), "policy_no_decision"),
        (Answer(cedarpy.Decision.Deny, Diagnostics([], ["recursion limit reached"])), "policy_stack"),
        (Answer(cedarpy.Decision.Deny, Diagnostics([], ["integer overflow"])), "policy_rule_error"),
        (
            Answer(cedarpy.Decision.Allow, Diagnostics(["policy0"], [], {"policy0": "b"})),
            "policy_engine_failed",
        ),
    ],
)
def test_cedar_error_or_missing_decision_yields_fault(
    answer: Answer, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Never an outcome: neither a refusal nor a permission rests on such an answer."""
    rules = compile_rules(RULE)

    answer_with(monkeypatch, [answer])
    assert evaluate_rules(rules, REQUEST) == PolicyFault(code)


def test_cedar_returning_too_few_results_yields_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    answer_with(monkeypatch, [])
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
    found = evaluate_rules(rules, REQUEST)
    assert isinstance(found, Outcome)
    assert REQUEST.columns
    assert (found.mode, {need.code for need in found.needs}) == (OutcomeKind.REFUSE, {"approval"})
    # What nothing permits is told of the class, and of its columns.
    named = Counter(cause.code for cause in found.causes)
    assert named == {"no": 1, "later": 1, "column": 1, "no_authority": 2, "extent_empty": 1}


def test_stack_size_meets_specified_minimum() -> None:
    assert STACK_BYTES >= 2 << 20
