"""Translates Cedar's error messages about a rule into Comity's own, and locates each error in the rule.

Cedar's messages change between versions. They are only for people, and no decision depends on them. An unrecognized
message is passed through unchanged.
"""

from __future__ import annotations

import bisect
import difflib
import itertools
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final, TypeAlias

import cedarpy

from comity.attestation.policy.nesting_guard import RuleStatement, Token
from comity.protocol.limits import NAME_BYTES_MAX

_ACTIONS: Final = ("materialize", "include")
ATTRIBUTES: Final[dict[str, tuple[str, ...]]] = {
    "Subject": ("delegators", "depth", "kind", "member"),
    "Asset": ("name", "realm", "writer"),
    "Column": ("asset", "column_class", "named"),
    "context": (
        "approvals",
        "code_authors",
        "code_by_agent",
        "code_reviewer_members",
        "code_reviewers",
        "code_reviews",
        "columns",
        "external_effect",
        "fresh",
        "input_checks",
        "input_classes",
        "input_marked",
        "input_owners",
        "input_purposes",
        "input_tier_min",
        "input_vouched",
        "input_weight_min",
        "items",
        "purpose",
        "reversible",
        "solo",
        "ticket",
        "tier",
        "weight",
    ),
}
"""The attributes in the Cedar schema, for hints and linting. Rules are validated against the schema itself."""
ENTITY_TYPES: Final = ("Action", "Asset", "AuthorityClass", "Column", "DataClass", "Subject")

LocatedProblem: TypeAlias = tuple[Token, str, str, str]
"""A problem in a rule, as a tuple of token, code, message, and hint."""


def parse_rule(text: str) -> dict[str, Any] | str:
    """Parse one rule into Cedar's JSON policy format, or return Cedar's error message if it is invalid."""
    try:
        parsed: dict[str, Any] = json.loads(cedarpy.policies_to_json_str(text))
    except ValueError as exc:
        return str(exc)
    return parsed


def suggest_name(word: str, names: Iterable[str]) -> str:
    """Return a hint such as `name?` with the closest match for a misspelled word, or `""` if nothing is close."""
    matches = difflib.get_close_matches(word, list(names), n=1)
    return f"{matches[0]}?" if matches else ""


_SYNTAX_ERROR_PATTERNS: Final[tuple[tuple[re.Pattern[str], str, str, tuple[str, ...]], ...]] = (
    (
        re.compile(r"invalid policy effect: (\w+)"),
        "effect_unknown",
        "expected `permit` or `forbid`, got `{}`",
        ("permit", "forbid"),
    ),
    (
        re.compile(r"invalid policy condition: (\w+)"),
        "syntax",
        "expected `when` or `unless`, got `{}`",
        ("when", "unless"),
    ),
    (
        re.compile(r"invalid variable(?: in the policy scope)?: (\w+)"),
        "variable_unknown",
        "unknown variable `{}`",
        ("principal", "action", "resource", "context"),
    ),
    (
        re.compile(r"`(\w+)` is not a valid method"),
        "operator_unsupported",
        "the rule language does not support the method `{}`",
        ("contains", "containsAll", "containsAny", "isEmpty"),
    ),
    (re.compile(r"`(\w+)` is not a valid function"), "operator_unsupported", "unknown function `{}`", ()),
    (re.compile(r"duplicate annotation: @(\w+)"), "annotation_twice", "duplicate annotation `@{}`", ()),
    (
        re.compile(r"integer (?:literal|parse error)()"),
        "integer_large",
        "the number does not fit in a signed 64-bit integer",
        (),
    ),
)


def translate_syntax_error(statement: RuleStatement, message: str) -> LocatedProblem:
    """Convert a Cedar parse error into a problem with a position in the rule, which Cedar's message doesn't give."""
    for pattern, code, template, names in _SYNTAX_ERROR_PATTERNS:
        match = pattern.search(message)
        if match is not None:
            word = match[1]
            token = (
                _find_last_token(statement, word)
                if code == "annotation_twice"
                else statement.find_token(word)
            )
            return (
                token or _find_longest_number(statement),
                code,
                template.format(word),
                suggest_name(word, names),
            )
    if message.startswith("unexpected"):
        token = _find_unexpected_token(statement)
        return token, "syntax", f"unexpected `{token.text}`", ""
    return _find_quoted_token(statement, message) or statement.effect, "syntax", message, ""


def _find_last_token(statement: RuleStatement, word: str) -> Token | None:
    return next((token for token in reversed(statement.tokens) if token.text == word), None)


def _find_longest_number(statement: RuleStatement) -> Token:
    numbers = [token for token in statement.tokens if token.text.isdigit()]
    return max(numbers, key=lambda token: len(token.text), default=statement.effect)


def _find_unexpected_token(statement: RuleStatement) -> Token:
    """Return the token at which Cedar's parser fails on a rule.

    This is found by parsing prefixes of the rule, and locating the shortest one that has an "unexpected token" error.
    """
    start = statement.tokens[0].offset

    def is_unparsable_up_to(token: Token) -> bool:
        parsed = parse_rule(statement.text[: token.end - start])
        return isinstance(parsed, str) and parsed.startswith("unexpected token")

    return statement.tokens[bisect.bisect_left(statement.tokens[:-1], True, key=is_unparsable_up_to)]


def _find_quoted_token(statement: RuleStatement, message: str) -> Token | None:
    tokens = (statement.find_token(word) for word in re.findall(r"[`']([^`']+)[`']", message))
    return next((token for token in tokens if token is not None), None)


_ATTRIBUTE = re.compile(r"attribute `([^`]+)` (?:in (context) for|on entity type `(\w+)`).* not found")
_ACTION = re.compile(r"unrecognized action `Action::\"(.*)\"`")
_ENTITY_TYPE = re.compile(r"unrecognized entity type `([^`]+)`")
_NO_APPLICABLE_ACTION = "unable to find an applicable action"


def translate_type_errors(statement: RuleStatement, messages: list[str]) -> Iterator[LocatedProblem]:
    """Yield a `LocatedProblem` (token, code, message, hint) for each distinct Cedar type-check error in a rule."""
    seen: set[tuple[int, str]] = set()
    for message in sorted(messages, key=lambda message: _NO_APPLICABLE_ACTION in message):
        if _NO_APPLICABLE_ACTION in message and seen:
            continue
        problem = _translate_type_error(statement, message)
        location = (problem[0].offset, problem[1])
        if location not in seen:
            seen.add(location)
            yield problem


def _translate_type_error(statement: RuleStatement, message: str) -> LocatedProblem:
    if (match := _ATTRIBUTE.search(message)) is not None:
        owner = match[2] or match[3]
        description = f"{owner} has no attribute `{match[1]}`"
        token = _find_attribute_token(statement, match[1]) or statement.effect
        other = next((entity for entity, attributes in ATTRIBUTES.items() if match[1] in attributes), "")
        hint = (
            f"it is an attribute of {other}" if other else suggest_name(match[1], ATTRIBUTES.get(owner, ()))
        )
        return token, "attribute_unknown", description, hint
    for pattern, code, noun, names in (
        (_ACTION, "action_unknown", "action", _ACTIONS),
        (_ENTITY_TYPE, "entity_type_unknown", "entity type", ENTITY_TYPES),
    ):
        if (match := pattern.search(message)) is not None:
            token = statement.find_token(match[1]) or statement.effect
            return token, code, f"unknown {noun} `{match[1]}`", suggest_name(match[1], names)
    if _NO_APPLICABLE_ACTION in message:
        return (
            statement.effect,
            "scope_empty",
            "no action applies to this combination of principal and resource types",
            "",
        )
    description = re.sub(r"^for policy `[^`]*`, ", "", message)[:NAME_BYTES_MAX]
    return _find_first_condition(statement), "type_wrong", description, ""


def _find_attribute_token(statement: RuleStatement, name: str) -> Token | None:
    """Return the token for the first use of an attribute, after a dot or in square brackets, or `None`."""
    tokens = statement.tokens
    for previous, token in itertools.pairwise(tokens):
        if (previous.text == "." and token.text == name) or (
            previous.text == "[" and token.text == f'"{name}"'
        ):
            return token
    return None


def _find_first_condition(statement: RuleStatement) -> Token:
    """Return the rule's first `when` or `unless` token, or its effect token if it has no conditions.

    Cedar reports no position for a type error, so this token is the best approximation.
    """
    return next((token for token in statement.tokens if token.text in ("when", "unless")), statement.effect)
