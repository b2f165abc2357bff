"""Compiles a policy's Cedar text or locates its errors, and finds rules that are too new for a coalition's edition.

A rule is a Cedar policy with annotations. This module checks the whole text once, against a vocabulary that belongs to
the engine, so that evaluation meets no unknown attribute, type or operator.

Spec: docs/spec/policy.md sections 2 to 5.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from importlib import resources
from typing import Any, Final, Literal, TypeAlias

import cedarpy

from comity.attestation.policy.annotations import AnnotationParser, RuleEffects
from comity.attestation.policy.cedar_errors import parse_rule, translate_syntax_error, translate_type_errors
from comity.attestation.policy.nesting_guard import (
    PROBLEMS_MAX,
    EngineError,
    LineIndex,
    LintProblem,
    RuleStatement,
    call_engine,
    run_on_deep_stack,
    split_rule_statements,
)
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS, PERIOD
from comity.protocol.errors import DecodeError

_cedarpy: Any = cedarpy
"""cedarpy without types: some of its annotations are dicts without type arguments, which a strict check refuses."""

Action: TypeAlias = Literal["materialize", "include"]
Effect: TypeAlias = Literal["permit", "forbid"]

ACTIONS: Final[tuple[Action, ...]] = ("materialize", "include")

REPORTED_MAX: Final = 20
"""Problems that the text of one `DecodeError` lists."""
CACHED_COMPILATIONS_MAX: Final = 64
"""Compiled texts that are kept: bundles and owner policies of the epochs in use."""

# The part of Cedar's expressions that rules may use, by the names of Cedar's JSON policy format.
_OPERANDS: Final[Mapping[str, tuple[str, ...]]] = {
    **dict.fromkeys(("==", "!=", "<", "<=", ">", ">=", "&&", "||", "+", "-", "*", "in"), ("left", "right")),
    **dict.fromkeys(("contains", "containsAll", "containsAny"), ("left", "right")),
    **dict.fromkeys(("!", "neg", "isEmpty"), ("arg",)),
    **dict.fromkeys(("is", "like"), ("left", "in")),
    "if-then-else": ("if", "then", "else"),
}


@dataclass(frozen=True, slots=True)
class Rule:
    """One rule of a bundle.

    Attributes:
        actions: the actions whose evaluation the rule takes part in, by its scope.
        unconditional: every request of its actions satisfies it.
        facts: the attributes of the context that its conditions read.
        attributes: the attributes of entities that its conditions read.
        policy: its text as a `permit` (see `ActionRules`).
    """

    id: str
    effect: Effect
    actions: tuple[Action, ...]
    effects: RuleEffects
    unconditional: bool
    facts: frozenset[str]
    attributes: frozenset[str]
    policy: str = field(repr=False)


@dataclass(frozen=True, slots=True, eq=False)
class ActionRules:
    """The rules that take part in the evaluation of one action, ready for the engine. Two slices are never equal.

    The engine holds each of them as a `permit`, so that one evaluation names every rule that is satisfied:
    beside a satisfied `forbid` it would not say whether any `permit` is satisfied. The module `engine` computes the
    outcome from the satisfied rules.

    Attributes:
        rules: by the position that the engine knows them by.
        policies: None if nothing has to be evaluated: there is no rule, or there are unconditional permits only.
        facts: the attributes of the context that some rule reads; the engine is given no others.
    """

    rules: tuple[Rule, ...]
    policies: cedarpy.PolicySet | None = field(repr=False)
    facts: frozenset[str]


@dataclass(frozen=True, slots=True)
class CompiledRules:
    """The rules of one bundle.

    Attributes:
        digest: SHA-256 of the text.
        attributes: the attributes of entities that some rule reads; the engine is given no others.
        named: the types of entities that some rule names. The engine is given no names of others.
    """

    digest: bytes
    rules: tuple[Rule, ...] = field(repr=False)
    attributes: frozenset[str] = field(repr=False)
    referenced_types: frozenset[str] = field(repr=False)
    materialize: ActionRules = field(repr=False)
    include: ActionRules = field(repr=False)


@dataclass(frozen=True, slots=True)
class ParsedRule:
    """A valid rule with its place in the text, and in Cedar's JSON policy format.

    Attributes:
        entities: type and name of every entity that the rule names.
    """

    rule: Rule
    statement: RuleStatement
    entities: tuple[tuple[str, str], ...]
    policy: dict[str, Any] = field(repr=False)


@dataclass(frozen=True, slots=True)
class ParsedRules:
    """The valid rules of a text, and all problems of the text."""

    rules: tuple[ParsedRule, ...]
    problems: tuple[LintProblem, ...]
    positions: LineIndex = field(repr=False)


def describe_unsupported_rule(text: str, edition: Edition) -> str:
    """Name the first rule that nodes of an edition cannot compile, with the reason; empty if there is none.

    Raises:
        DecodeError: as `compile_rules`.
    """
    if not text or edition >= Edition.FIFTH:
        return ""
    for rule in compile_rules(text).rules:
        used = {(term.code, name) for term in rule.effects.obliges for name in term.parameters}
        if newest := used & {("min_group_rows", "columns"), ("fixed", "text")}:
            code, name = min(newest)
            return f"the rule {rule.id} uses `{name}` in {code}"
        if edition >= Edition.FOURTH:
            continue
        if new := rule.facts & {"code_by_agent", "code_reviewer_members", "code_reviews", "input_vouched"}:
            return f"the rule {rule.id} reads context.{min(new)}"
        if ("min_group_rows", "distinct") in used:
            return f"the rule {rule.id} uses `distinct`"
        if any((code, PERIOD) in used for code in LIST_FILTERS):
            return f"the rule {rule.id} uses `{PERIOD}`"
    return ""


def compile_rules(text: str) -> CompiledRules:
    """Compile the rules of a bundle. Results are cached: compiling the same text again costs one look-up.

    Raises:
        DecodeError: the text has problems; the message lists them with line and column.
        EngineError: `policy_stack_missing`.
    """
    compiled = _compile_cached(text)
    if isinstance(compiled, CompiledRules):
        return compiled
    listed = "; ".join(str(problem) for problem in compiled[:REPORTED_MAX])
    more = f"; and {len(compiled) - REPORTED_MAX} more" if len(compiled) > REPORTED_MAX else ""
    raise DecodeError(f"invalid policy rules: {listed}{more}")


@functools.lru_cache(maxsize=CACHED_COMPILATIONS_MAX)
def _compile_cached(text: str) -> CompiledRules | tuple[LintProblem, ...]:
    """Compile a text, or return its problems. Both results are cached, so that trying again costs nothing."""
    parsed_rules = parse_rules(text)
    if parsed_rules.problems:
        return parsed_rules.problems
    rules = tuple(parsed_rule.rule for parsed_rule in parsed_rules.rules)
    try:
        materialize, include = run_on_deep_stack(
            lambda: (_build_action_rules(rules, "materialize"), _build_action_rules(rules, "include"))
        )
    except EngineError as exc:
        return (_convert_engine_error(exc),)
    digest = hashlib.sha256(text.encode()).digest()
    return CompiledRules(
        digest=digest,
        rules=rules,
        attributes=frozenset[str]().union(*(rule.attributes for rule in rules)),
        referenced_types=frozenset(
            kind for parsed_rule in parsed_rules.rules for kind, _ in parsed_rule.entities
        ),
        materialize=materialize,
        include=include,
    )


def _convert_engine_error(error: EngineError) -> LintProblem:
    """The problem of a text that passed every check but makes the engine fail. No node may judge by such a text."""
    if error.code == "policy_stack_missing":
        raise error
    return LintProblem(1, 1, "engine_failed", error.detail)


def _build_action_rules(rules: tuple[Rule, ...], action: Action) -> ActionRules:
    applicable = tuple(rule for rule in rules if action in rule.actions)
    policies: cedarpy.PolicySet | None = None
    if not all(rule.effect == "permit" and rule.unconditional for rule in applicable):
        text = "\n".join(rule.policy for rule in applicable)
        policies = call_engine(lambda: cedarpy.PolicySet.from_str(text))
        if len(policies) != len(applicable):
            raise EngineError(
                "policy_engine_failed", f"Cedar parsed {len(policies)} policies from {len(applicable)} rules"
            )
    facts = frozenset[str]().union(*(rule.facts for rule in applicable))
    return ActionRules(rules=applicable, policies=policies, facts=facts)


def read_cedar_schema() -> str:
    """The vocabulary in Cedar's schema syntax."""
    return resources.files("comity.attestation.policy").joinpath("policy.cedarschema").read_text("utf-8")


@functools.cache
def _load_schema() -> cedarpy.Schema:
    return call_engine(lambda: cedarpy.Schema.from_str(read_cedar_schema()))


def parse_rules(text: str) -> ParsedRules:
    """Read a text and find its problems, in the order of the text.

    Raises:
        EngineError: `policy_stack_missing`.
    """
    split_result = split_rule_statements(text)
    if not split_result.statements:
        return ParsedRules((), split_result.problems, split_result.positions)
    valid_rules, rule_problems = run_on_deep_stack(
        lambda: _parse_statements(split_result.statements, split_result.positions)
    )
    problems = tuple(sorted({*split_result.problems, *rule_problems})[:PROBLEMS_MAX])
    return ParsedRules(valid_rules, problems, split_result.positions)


def _parse_statements(
    statements: tuple[RuleStatement, ...], positions: LineIndex
) -> tuple[tuple[ParsedRule, ...], list[LintProblem]]:
    valid_rules: list[ParsedRule] = []
    problems: list[LintProblem] = []
    ids: set[str] = set()
    for statement in statements:
        try:
            parser = _RuleParser(statement)
            # Any other exception that a text causes is reported as a problem of the text, too.
            rule = call_engine(functools.partial(parser.parse_and_validate, ids))
        except EngineError as exc:
            problems.append(_convert_engine_error(exc))
            continue
        problems.extend(
            positions.build_problem(token.offset, code, message, hint)
            for token, code, message, hint in parser.problems
        )
        if rule is not None and not parser.problems:
            valid_rules.append(rule)
        if len(problems) >= PROBLEMS_MAX:
            break
    return tuple(valid_rules), problems


class _RuleParser:
    """The examination of one rule. Runs on the deep stack."""

    def __init__(self, statement: RuleStatement) -> None:
        self._statement = statement
        self.problems: list[tuple[Any, str, str, str]] = []

    def parse_and_validate(self, ids: set[str]) -> ParsedRule | None:
        """The rule, or None if it has a syntax error or slots. Its id is added to `ids`, its problems to `problems`."""
        statement = self._statement
        parsed = call_engine(lambda: parse_rule(statement.text))
        if isinstance(parsed, str):
            self.problems.append(translate_syntax_error(statement, parsed))
            return None
        if parsed["templates"]:
            self.problems.append(
                (statement.effect, "template_unsupported", "template slots are not supported in rules", "")
            )
            return None
        (policy,) = parsed["staticPolicies"].values()
        validation = call_engine(lambda: _cedarpy.validate_policies(statement.text, _load_schema()))
        self.problems.extend(translate_type_errors(statement, [error.error for error in validation.errors]))
        if not validation.validation_passed and not validation.errors:
            self.problems.append(
                (statement.effect, "type_wrong", "the rule does not match Comity's Cedar schema", "")
            )
        usage = RuleUsageCollector()
        usage.visit_rule(policy)
        for code, word in usage.unsupported:
            token = statement.find_token(word) or statement.effect
            self.problems.append((token, code, _UNSUPPORTED_MESSAGES[code].format(word), ""))
        values = {name: value or "" for name, value in policy.get("annotations", {}).items()}
        actions = _get_scope_actions(policy["action"])
        annotations = AnnotationParser(statement, values, actions)
        rule = Rule(
            id=annotations.parse_id(ids),
            effect=policy["effect"],
            actions=actions,
            effects=annotations.parse_effects(policy["effect"]),
            unconditional=_is_unconditional(policy),
            facts=frozenset(usage.facts),
            attributes=frozenset(usage.attributes),
            policy=_rewrite_as_permit(statement),
        )
        self.problems.extend(annotations.problems)
        return ParsedRule(rule, statement, tuple(usage.entities), policy)


def _rewrite_as_permit(statement: RuleStatement) -> str:
    start = statement.effect.offset - statement.tokens[0].offset
    return f"{statement.text[:start]}permit{statement.text[start + len(statement.effect.text) :]}"


def _get_scope_actions(scope: dict[str, Any]) -> tuple[Action, ...]:
    if scope["op"] == "All":
        return ACTIONS
    entities = scope["entities"] if "entities" in scope else [scope["entity"]]
    action_ids = {entity["id"] for entity in entities if entity["type"] == "Action"}
    return tuple(action for action in ACTIONS if action in action_ids)


def _is_unconditional(policy: dict[str, Any]) -> bool:
    """Whether every request of its actions satisfies a rule.

    `is` alone excludes no request: each action has one type of principal and one type of resource.
    """
    scopes = (policy["principal"], policy["resource"])
    return not policy["conditions"] and all(s["op"] in ("All", "is") and "in" not in s for s in scopes)


_UNSUPPORTED_MESSAGES: Final = {
    "column_named": (
        "a rule can match columns only by their attributes and cannot refer to a specific column"
    ),
    "context_whole": "a rule can read attributes of `context`, but not `context` as a whole",
    "operator_unsupported": "the rule language does not support `{}`",
}


class RuleUsageCollector:
    """The facts, attributes and entities that one rule reads, and its parts that are outside of the language."""

    def __init__(self) -> None:
        self.facts: set[str] = set()
        self.attributes: set[str] = set()
        self.entities: list[tuple[str, str]] = []
        self.unsupported: list[tuple[str, str]] = []

    def visit_rule(self, policy: dict[str, Any]) -> None:
        """Read a rule in Cedar's JSON policy format."""
        for scope in (policy["principal"], policy["action"], policy["resource"]):
            inner = scope.get("in", {})
            for entity in (scope.get("entity"), *scope.get("entities", ()), inner.get("entity")):
                if entity is not None:
                    self._visit_entity(entity)
        expressions: list[dict[str, Any]] = [condition["body"] for condition in policy["conditions"]]
        # In a loop: a chain of operators is nested as deep as it is long.
        while expressions:
            ((operator, operands),) = expressions.pop().items()
            expressions.extend(self._visit_expression(operator, operands))

    def _visit_entity(self, entity: dict[str, Any]) -> None:
        self.entities.append((entity["type"], entity["id"]))
        if entity["type"] == "Column":
            self.unsupported.append(("column_named", "Column"))

    def _visit_expression(self, operator: str, operands: Any) -> Iterable[dict[str, Any]]:
        """Read one expression. Returns the expressions below it."""
        if operator == "Value":
            if isinstance(operands, bool | int | str):
                return ()
            if "__entity" in operands:
                self._visit_entity(operands["__entity"])
            else:
                self.unsupported.append(("operator_unsupported", "this type of value"))
            return ()
        if operator == "Var":
            if operands == "context":
                self.unsupported.append(("context_whole", "context"))
            return ()
        if operator == ".":
            if operands["left"] == {"Var": "context"}:
                self.facts.add(operands["attr"])
                return ()
            self.attributes.add(operands["attr"])
            return (operands["left"],)
        if operator == "Set":
            return tuple(operands)
        if operator in _OPERANDS:
            return tuple(operands[name] for name in _OPERANDS[operator] if name in operands)
        self.unsupported.append(("operator_unsupported", operator))
        return ()
