"""Compiles a policy's Cedar text or locates its errors, and finds rules that older nodes don't support.

Comity's rules are Cedar `permit` and `forbid` statements with annotations. This module validates the whole text once
against Comity's Cedar schema, so that evaluation never encounters an unknown attribute, type, or operator.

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
from comity.protocol.decision_inputs.value_obligations import GRACE_PERIOD_PARAMETER, LIST_FILTERS
from comity.protocol.errors import DecodeError

_cedarpy: Any = cedarpy
"""An untyped alias of cedarpy. Some of its annotations are dicts without type arguments, which strict type checking
rejects.
"""

Action: TypeAlias = Literal["materialize", "include"]
Effect: TypeAlias = Literal["permit", "forbid"]

ACTIONS: Final[tuple[Action, ...]] = ("materialize", "include")

REPORTED_MAX: Final = 20
"""The maximum number of problems that are listed in one `DecodeError` message."""
CACHED_COMPILATIONS_MAX: Final = 64
"""How many compiled texts are cached, for the policy bundles and owner policies of the epochs in use."""

# The subset of Cedar's expressions that rules may use, named as in Cedar's JSON policy format.
_OPERANDS: Final[Mapping[str, tuple[str, ...]]] = {
    **dict.fromkeys(("==", "!=", "<", "<=", ">", ">=", "&&", "||", "+", "-", "*", "in"), ("left", "right")),
    **dict.fromkeys(("contains", "containsAll", "containsAny"), ("left", "right")),
    **dict.fromkeys(("!", "neg", "isEmpty"), ("arg",)),
    **dict.fromkeys(("is", "like"), ("left", "in")),
    "if-then-else": ("if", "then", "else"),
}


@dataclass(frozen=True, slots=True)
class Rule:
    """One Cedar rule in a policy.

    Attributes:
        actions: the actions that the rule's scope applies to.
        unconditional: whether the rule matches every request for those actions.
        facts: the `context` attributes that the rule's conditions read.
        attributes: the entity attributes that the rule's conditions read.
        policy: the rule's text, rewritten as a Cedar `permit` so that Cedar reports every match (see `ActionRules`).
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
    """The rules that apply to one action, compiled for the Cedar engine. Instances are compared by identity.

    Every rule, even a `forbid`, is passed to Cedar as a `permit`, so that one evaluation reports all matching rules.
    Otherwise, a matching `forbid` would hide any `permit` that also matched. `attestation/policy/engine.py` computes
    the outcome from the matching rules.

    Attributes:
        rules: the rules, in order. Cedar identifies each rule by its position here.
        policies: the Cedar policy set, or `None` if nothing needs evaluating because there are no rules or only
            unconditional permits.
        facts: the `context` attributes that any of the rules reads. Only these are passed to Cedar.
    """

    rules: tuple[Rule, ...]
    policies: cedarpy.PolicySet | None = field(repr=False)
    facts: frozenset[str]


@dataclass(frozen=True, slots=True)
class CompiledRules:
    """The compiled Cedar rules of one policy.

    Attributes:
        digest: the SHA-256 digest of the source text.
        attributes: the entity attributes that any rule reads. Only these are passed to Cedar.
        referenced_types: the entity types that any rule refers to by ID. Entities of other types are passed to Cedar
            without their IDs.
    """

    digest: bytes
    rules: tuple[Rule, ...] = field(repr=False)
    attributes: frozenset[str] = field(repr=False)
    referenced_types: frozenset[str] = field(repr=False)
    materialize: ActionRules = field(repr=False)
    include: ActionRules = field(repr=False)


@dataclass(frozen=True, slots=True)
class ParsedRule:
    """A valid rule, with its source tokens and its representation in Cedar's JSON policy format.

    Attributes:
        entities: the type and ID of every entity that the rule refers to.
    """

    rule: Rule
    statement: RuleStatement
    entities: tuple[tuple[str, str], ...]
    policy: dict[str, Any] = field(repr=False)


@dataclass(frozen=True, slots=True)
class ParsedRules:
    """The result of parsing a policy text: its valid rules and all of its problems."""

    rules: tuple[ParsedRule, ...]
    problems: tuple[LintProblem, ...]
    positions: LineIndex = field(repr=False)


def describe_unsupported_rule(text: str, edition: Edition) -> str:
    """Describe the first Cedar rule that is too new for a given protocol version (`edition`).

    Return an empty string if nodes on that version can compile all of the rules.

    Raises:
        `DecodeError`: if the text is invalid, as in `compile_rules`.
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
        if any((code, GRACE_PERIOD_PARAMETER) in used for code in LIST_FILTERS):
            return f"the rule {rule.id} uses `{GRACE_PERIOD_PARAMETER}`"
    return ""


def compile_rules(text: str) -> CompiledRules:
    """Compile a policy's Cedar rules. Results are cached, so compiling the same text again is one lookup.

    Raises:
        `DecodeError`: if the text has problems. The message lists them with their lines and columns.
        `EngineError`: with the code `policy_stack_missing`, if the thread that runs Cedar can't be started.
    """
    compiled = _compile_cached(text)
    if isinstance(compiled, CompiledRules):
        return compiled
    listed = "; ".join(str(problem) for problem in compiled[:REPORTED_MAX])
    more = f"; and {len(compiled) - REPORTED_MAX} more" if len(compiled) > REPORTED_MAX else ""
    raise DecodeError(f"invalid policy rules: {listed}{more}")


@functools.lru_cache(maxsize=CACHED_COMPILATIONS_MAX)
def _compile_cached(text: str) -> CompiledRules | tuple[LintProblem, ...]:
    """Compile a policy text, or return its problems. Both results are cached, so a retry costs nothing."""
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
    """Convert a Cedar engine failure into a lint problem, because no node may use a text that makes Cedar fail.

    A `policy_stack_missing` error is re-raised instead.
    """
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
    """Return the schema that rules are validated against, in Cedar's schema syntax."""
    return resources.files("comity.attestation.policy").joinpath("policy.cedarschema").read_text("utf-8")


@functools.cache
def _load_schema() -> cedarpy.Schema:
    return call_engine(lambda: cedarpy.Schema.from_str(read_cedar_schema()))


def parse_rules(text: str) -> ParsedRules:
    """Parse and validate a policy text, returning its valid rules and its problems in source order.

    Raises:
        `EngineError`: with the code `policy_stack_missing`, if the thread that runs Cedar can't be started.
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
            # Any other exception that the text causes is also reported as a problem with the text.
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
    """A parser and validator for one Cedar rule. It must run on the thread with the large stack."""

    def __init__(self, statement: RuleStatement) -> None:
        self._statement = statement
        self.problems: list[tuple[Any, str, str, str]] = []

    def parse_and_validate(self, ids: set[str]) -> ParsedRule | None:
        """Return the parsed rule, or `None` if it has a syntax error or is a Cedar template, which isn't supported.

        The rule's ID is added to `ids`, the set of IDs in use. Any problems are added to `self.problems`.
        """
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
    """Check whether a Cedar rule matches every request for the actions that it applies to.

    A bare type test in the rule's scope, such as `resource is Asset`, doesn't count as a condition. Each action has
    only one principal type and one resource type, so such a test excludes no request.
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
    """A collector of the context facts, attributes, and entities that a rule reads, and of any unsupported syntax."""

    def __init__(self) -> None:
        self.facts: set[str] = set()
        self.attributes: set[str] = set()
        self.entities: list[tuple[str, str]] = []
        self.unsupported: list[tuple[str, str]] = []

    def visit_rule(self, policy: dict[str, Any]) -> None:
        """Collect everything that a rule uses, given the rule in Cedar's JSON policy format."""
        for scope in (policy["principal"], policy["action"], policy["resource"]):
            inner = scope.get("in", {})
            for entity in (scope.get("entity"), *scope.get("entities", ()), inner.get("entity")):
                if entity is not None:
                    self._visit_entity(entity)
        expressions: list[dict[str, Any]] = [condition["body"] for condition in policy["conditions"]]
        # Iterate instead of recursing, because a chain of operators is nested as deeply as it is long.
        while expressions:
            ((operator, operands),) = expressions.pop().items()
            expressions.extend(self._visit_expression(operator, operands))

    def _visit_entity(self, entity: dict[str, Any]) -> None:
        self.entities.append((entity["type"], entity["id"]))
        if entity["type"] == "Column":
            self.unsupported.append(("column_named", "Column"))

    def _visit_expression(self, operator: str, operands: Any) -> Iterable[dict[str, Any]]:
        """Collect what one expression uses directly, and return its subexpressions."""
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
