"""Tests that malicious policy text is rejected before Cedar parses it, so it can't crash nodes or split votes.

Cases that could crash the interpreter run in a subprocess.
"""

from __future__ import annotations

import contextlib
import hashlib
import subprocess
import sys
import threading
from typing import Final

import pytest
from hypothesis import given
from hypothesis import strategies as st

import hostile_policies
from comity.attestation.policy.nesting_guard import (
    BRACKET_DEPTH_MAX,
    CONDITIONALS_MAX,
    RULE_TOKENS_MAX,
    RULES_MAX,
    TEXT_BYTES_MAX,
    UNARY_RUN_MAX,
    EngineError,
    call_engine,
    run_on_deep_stack,
    split_rule_statements,
)
from comity.attestation.policy.rules import compile_rules
from comity.protocol.errors import DecodeError

RULE: Final = '@id("a") permit (principal, action, resource) when {{ {} }};'
TOKENS: Final = len(split_rule_statements(RULE.format("true")).statements[0].tokens)
TERMS: Final = (RULE_TOKENS_MAX - TOKENS) // 2


def get_problem_code(text: str) -> str | None:
    problems = split_rule_statements(text).problems
    return problems[0].code if problems else None


@pytest.mark.parametrize(
    ("inside", "outside", "code"),
    [
        # One bracket is open around the condition itself.
        ("(" * 15 + "true" + ")" * 15, "(" * 16 + "true" + ")" * 16, "brackets_deep"),
        ("[" * 15 + "1" + "]" * 15, "[" * 16 + "1" + "]" * 16, "brackets_deep"),
        ("!" * UNARY_RUN_MAX + "true", "!" * (UNARY_RUN_MAX + 1) + "true", "unary_run_long"),
        ("-" * UNARY_RUN_MAX + "1 == 1", "-" * (UNARY_RUN_MAX + 1) + "1 == 1", "unary_run_long"),
        (
            "if true then true else " * CONDITIONALS_MAX + "true",
            "if true then true else " * (CONDITIONALS_MAX + 1) + "true",
            "conditionals_many",
        ),
        ("true" + " && true" * TERMS, "true" + " && true" * (TERMS + 1), "rule_too_long"),
    ],
)
def test_each_limit_is_enforced_at_its_boundary(inside: str, outside: str, code: str) -> None:
    assert get_problem_code(RULE.format(inside)) is None
    assert get_problem_code(RULE.format(outside)) == code


def test_limits_match_values_assumed_by_boundary_cases() -> None:
    assert BRACKET_DEPTH_MAX == 16
    assert (TERMS, RULE_TOKENS_MAX) == (191, 400)


def test_policy_text_is_limited_in_bytes_and_rule_count() -> None:
    rule = RULE.format("true")
    assert get_problem_code(rule * RULES_MAX) is None
    assert get_problem_code(rule * (RULES_MAX + 1)) == "rules_many"
    assert get_problem_code("//" + "é" * (TEXT_BYTES_MAX // 2 - 1)) is None
    assert get_problem_code("//" + "é" * (TEXT_BYTES_MAX // 2)) == "text_too_long"


def test_limits_also_apply_to_unterminated_last_rule() -> None:
    assert get_problem_code("permit " + "1 + " * 10_000) == "rule_too_long"
    assert get_problem_code("permit (principal") == "brackets_unbalanced"
    assert get_problem_code("permit") == "rule_open"


NEST: Final = "(" * 5_000 + "true" + ")" * 5_000


@pytest.mark.parametrize(
    ("name", "text", "code"),
    [
        ("behind a line end that only the engine sees", f"// a\r {RULE.format(NEST)}", "character_forbidden"),
        ("behind a Unicode line end", f"// a\u2028{NEST}", "character_forbidden"),
        ("between quotes on two lines", RULE.format(f'"\n" == {NEST} && "\n" == ""'), "string_open"),
        ("behind an escape that is none", RULE.format(f'"\\\\" == {NEST} && ""'), "brackets_deep"),
        ("behind a quote that stays open", RULE.format(f'"\\" == {NEST}'), "string_open"),
        ("behind a quote in a comment", f'// "\n{RULE.format(NEST)} // "', "brackets_deep"),
        ("behind a comment in a string", RULE.format(f'"//" == {NEST}'), "brackets_deep"),
        ("in brackets of another kind", RULE.format("([{" * 2_000), "brackets_deep"),
        ("by closing what was never open", ")" * 5_000 + NEST, "brackets_unbalanced"),
        ("with brackets that do not match", RULE.format("(" * 10 + "]" * 10), "brackets_unbalanced"),
        ("in half a surrogate pair", "// \ud800", "character_forbidden"),
        ("in writing that runs backwards", "// \u202e", "character_forbidden"),
        ("in another alphabet", RULE.format("c\u043entext.fresh"), "character_unexpected"),
        ("in a chain of `has`", RULE.format("context has " + "a." * 180 + "a"), "operator_unsupported"),
        ("in a zero byte", "\x00", "character_forbidden"),
    ],
)
def test_nesting_cannot_be_hidden_from_the_guard(name: str, text: str, code: str) -> None:
    assert get_problem_code(text) == code, name


def test_keywords_in_strings_attributes_and_comments_are_allowed() -> None:
    assert (
        get_problem_code('@id("has") permit (principal, action, resource) when { a.has }; // has, if, (((')
        is None
    )


def test_problem_reports_line_and_column() -> None:
    problem = split_rule_statements('// é\r\n@id("a")\n  permit (principal, äction);').problems[0]
    assert (problem.line, problem.column, problem.code) == (3, 22, "character_unexpected")


def test_parsed_statements_preserve_text_and_annotations() -> None:
    text = '// first\n@id("a") @flag permit (x); @id("b;") forbid (y);'
    first, second = split_rule_statements(text).statements
    assert (first.text, second.text) == ('@id("a") @flag permit (x);', '@id("b;") forbid (y);')
    assert (first.effect.text, second.effect.text) == ("permit", "forbid")
    assert [(a.name.text, a.value.text if a.value else None) for a in first.annotations] == [
        ("id", '"a"'),
        ("flag", None),
    ]


# Pieces that the engine knows, in any order.
PIECES: Final = st.sampled_from(
    [
        *'()[]{}!-+*<,;@.?\n\\"',
        *("==", "&&", "||", "::", "//", "in", "is", "like", "if", "then", "else", "when", "unless", "permit"),
        *("forbid", "principal", "resource", "action", "context", "tier", "Subject", "?principal"),
        *("true", "1", "9223372036854775807", '"a"', '"*"'),
    ]
)


@pytest.mark.slow
@given(st.lists(PIECES, max_size=120).map(" ".join) | st.text(max_size=200))
def test_arbitrary_text_compiles_or_raises_decode_error(text: str) -> None:
    for rules in (text, RULE.format(text)):
        with contextlib.suppress(DecodeError):
            assert compile_rules(rules).digest == hashlib.sha256(rules.encode()).digest()


@pytest.mark.slow
def test_malicious_nesting_does_not_crash_interpreter() -> None:
    # From Python 3.12 on a process with threads is warned of forking, which is what is tried.
    command = [sys.executable, "-P", "-W", "ignore::DeprecationWarning", hostile_policies.__file__]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, result.stdout, result.stderr[-2_000:]) == (0, "survived\n", "")


@pytest.mark.slow
def test_unguarded_cedar_crashes_on_deep_nesting() -> None:
    """Should this fail, the engine has learned to bound its recursion: see whether the bounds can be wider."""
    program = (
        "import resource, cedarpy\n"
        "resource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n"
        f"cedarpy.policies_to_json_str({RULE.format(NEST)!r})"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60, check=False)
    assert result.returncode < 0


# The thread with the deep stack


def test_deep_stack_calls_share_one_thread_even_when_nested() -> None:
    def get_thread_ids() -> tuple[int, int]:
        return threading.get_ident(), run_on_deep_stack(threading.get_ident)

    outer, inner = run_on_deep_stack(get_thread_ids)
    assert outer == inner == run_on_deep_stack(threading.get_ident)
    assert outer != threading.get_ident()


def test_deep_stack_exception_propagates_to_caller() -> None:
    def fail() -> None:
        raise KeyError("mine")

    with pytest.raises(KeyError, match="mine"):
        run_on_deep_stack(fail)
    assert run_on_deep_stack(lambda: 1) == 1


def test_default_thread_stack_size_is_restored() -> None:
    run_on_deep_stack(lambda: None)
    assert threading.stack_size() == 0


def test_cedar_panic_becomes_engine_error() -> None:
    panic = type("PanicException", (BaseException,), {"__module__": "pyo3_runtime"})

    def fail() -> None:
        raise panic("index out of bounds")

    with pytest.raises(EngineError) as caught:
        run_on_deep_stack(lambda: call_engine(fail))
    assert caught.value.code == "policy_engine_failed"


@pytest.mark.parametrize("exception_type", [KeyboardInterrupt, SystemExit])
def test_keyboard_interrupt_and_system_exit_propagate(exception_type: type[BaseException]) -> None:
    def fail() -> None:
        raise exception_type

    with pytest.raises(exception_type):
        call_engine(fail)
