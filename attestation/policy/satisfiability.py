"""Checks whether a Cedar rule's condition is never true or always true, for the `never_satisfied` lint check.

The analysis walks through a condition and tracks the possible values of every attribute. If an attribute has no
possible value left, no request satisfies the condition. The analysis treats anything that it does not understand as
possible, so it may report an unsatisfiable condition as satisfiable, but never the reverse.

Spec: docs/spec/policy.md section 7.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Final, TypeAlias

from comity.attestation.policy.possible_values import BoolDomain, Domain, IntegerDomain, SetDomain, TextDomain
from comity.attestation.policy.rules import Action
from comity.attestation.policy.text_positions import Expression, flatten_operator_chain, get_attribute_name
from comity.attestation.policy.vocabulary import (
    INTEGER_ATTRIBUTES,
    SET_ATTRIBUTES,
    STRING_ATTRIBUTES,
    Glob,
    PolicyNames,
    add_ancestor_classes,
    get_name_patterns,
    parse_glob,
)
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.decision_inputs.column_classes import PLAIN
from comity.protocol.limits import COLUMNS_MAX

DomainState: TypeAlias = Mapping[str, Domain]
"""The possible values of each request attribute by name, and of the class memberships in `_MEMBERSHIP_KEYS`."""

STEPS_MAX: Final = 5_000
"""The maximum number of subexpressions to analyze in one rule. Any further subexpressions are treated as satisfiable. A
rule has at most 400 tokens, so only nested `if` expressions come near this limit.
"""

_Narrow: TypeAlias = Callable[[Domain], Domain | None]
_MEMBERSHIP_KEYS: Final = {"AuthorityClass": "principal in", "DataClass": "resource in"}
_BOOLEAN_ATTRIBUTES: Final = (
    "code_by_agent",
    "external_effect",
    "fresh",
    "input_marked",
    "input_vouched",
    "named",
    "reversible",
    "solo",
    "ticket",
)


@dataclass(frozen=True)
class RequestAssumptions:
    """What the linter assumes about a request when it checks whether a rule can ever match.

    The linter fixes the request's action. It also assumes that attributes such as classes and purposes have only the
    values that the known policies define, unless another policy could define more.
    """

    action: Action
    names: PolicyNames = PolicyNames()  # noqa: RUF009  # the default is immutable

    @cached_property
    def initial_states(self) -> tuple[DomainState, ...]:
        """The values that a request's attributes can have before any condition of a rule is applied.

        These values depend on the asset. The first item is for assets that no policy entry matches, and it is followed
        by one item for each policy entry. If the entries aren't known, a single item covers all assets.
        """
        rules = self.names.assets
        if rules is None:
            return (self._base_state,)
        return (
            self._build_unclassified_state(rules),
            *(self._build_classified_state(rules, index) for index in range(len(rules))),
        )

    def _build_classified_state(self, rules: tuple[AssetRule, ...], index: int) -> DomainState:
        """Build the possible attribute values for assets whose first matching policy entry is `rules[index]`."""
        rule = rules[index]
        earlier = tuple(entry.pattern for entry in rules[:index])
        classes = add_ancestor_classes((rule.data_class,))
        column_classes = self._inheritable_column_classes | {column.column_class for column in rule.columns}
        return {
            **self._base_state,
            "column_class": TextDomain("column class", only=column_classes),
            "name": TextDomain("asset", shapes=(parse_glob(rule.pattern),), excluded_patterns=earlier),
            "resource in": SetDomain("data class", has=classes, within=classes),
        }

    @cached_property
    def _inheritable_column_classes(self) -> frozenset[str]:
        """The classes that any column could inherit from an input, plus the empty string, which means no class."""
        listed = {
            column.column_class for rule in self.names.assets or () for column in rule.list_column_classes()
        }
        return frozenset({"", *listed} - {PLAIN})

    @cached_property
    def _base_state(self) -> dict[str, Domain]:
        state: dict[str, Domain] = {
            name: IntegerDomain((bounds,)) for name, bounds in INTEGER_ATTRIBUTES.items()
        }
        state.update({name: BoolDomain() for name in _BOOLEAN_ATTRIBUTES})
        state.update(
            {
                name: TextDomain(kind, shapes=get_name_patterns(kind))
                for name, kind in STRING_ATTRIBUTES.items()
            }
        )
        state.update({name: SetDomain(kind) for name, kind in SET_ATTRIBUTES.items()})
        state["subject"] = TextDomain("subject", shapes=get_name_patterns("subject"))
        state["kind"] = TextDomain("kind", only=frozenset({"person", "agent", "automation"}))
        state["member"] = TextDomain("organization", only=self.names.members)
        state["principal in"] = SetDomain(
            "authority class", within=self.names.get_known_names("authority class")
        )
        state["approvals"] = SetDomain(
            "authority class", within=self.names.get_known_names("authority class")
        )
        state["resource in"] = SetDomain("data class")
        if self.action == "include":
            # `include` is evaluated once for each group of columns, so there is at least one column.
            state["columns"] = IntegerDomain(((1, COLUMNS_MAX),))
        return state

    def _build_unclassified_state(self, rules: tuple[AssetRule, ...]) -> DomainState:
        """Build the possible attribute values for assets that no policy entry matches.

        These assets inherit their classes from their inputs.
        """
        return {
            **self._base_state,
            "column_class": TextDomain("column class", only=self._inheritable_column_classes),
            "name": TextDomain(
                "asset",
                shapes=get_name_patterns("asset"),
                excluded_patterns=tuple(rule.pattern for rule in rules),
            ),
            "resource in": SetDomain("data class", within=self.names.get_known_names("data class")),
        }


def is_satisfiable(assumptions: RequestAssumptions, policy: Mapping[str, Any]) -> bool:
    """Check whether any request could satisfy `policy`, which is a rule in Cedar's JSON policy format."""
    return any(is_satisfiable_in_state(state, assumptions, policy) for state in assumptions.initial_states)


def is_satisfiable_for_assets(assets: Iterable[str], policy: Mapping[str, Any]) -> bool:
    """Check whether a request to materialize any of `assets` could satisfy the Cedar rule `policy`."""
    assumptions = RequestAssumptions("materialize")
    state = {**assumptions.initial_states[0], "name": TextDomain("asset", only=frozenset(assets))}
    return is_satisfiable_in_state(state, assumptions, policy)


def is_satisfiable_in_state(
    state: DomainState, assumptions: RequestAssumptions, policy: Mapping[str, Any]
) -> bool:
    """Check whether any request with attribute values allowed by `state` could satisfy the Cedar rule `policy`."""
    walker = _ConditionWalker(assumptions)
    narrowed_state: DomainState | None = state
    for scope in iter_scope_entities(policy):
        narrowed_state = (
            walker.narrow_by_scope(narrowed_state, *scope, expected=True)
            if narrowed_state is not None
            else None
        )
    for condition in policy["conditions"]:
        if narrowed_state is None:
            return False
        narrowed_state = walker.narrow_by_condition(
            narrowed_state, condition["body"], condition["kind"] == "when"
        )
    return narrowed_state is not None


def find_constant_value(assumptions: RequestAssumptions, condition: Expression) -> bool | None:
    """Return the value of `condition` if it is the same for every request, or `None` otherwise."""
    states = assumptions.initial_states
    if all(
        _ConditionWalker(assumptions).narrow_by_condition(state, condition, True) is None for state in states
    ):
        return False
    if all(
        _ConditionWalker(assumptions).narrow_by_condition(state, condition, False) is None for state in states
    ):
        return True
    return None


def is_always_satisfied_in_state(
    state: DomainState, assumptions: RequestAssumptions, policy: Mapping[str, Any]
) -> bool:
    """Check whether every request with attribute values allowed by `state` satisfies the Cedar rule `policy`.

    The result is `False` if the analysis cannot prove it.
    """
    walker = _ConditionWalker(assumptions)
    return all(
        walker.narrow_by_scope(state, variable, operator, entity, expected=False) is None
        for variable, operator, entity in iter_scope_entities(policy)
    ) and all(
        walker.narrow_by_condition(state, condition["body"], condition["kind"] != "when") is None
        for condition in policy["conditions"]
    )


def iter_scope_entities(policy: Mapping[str, Any]) -> Iterator[tuple[str, str, Mapping[str, str]]]:
    """Yield `(variable, operator, entity)` for each entity that a Cedar rule's scope refers to."""
    for variable in ("principal", "resource"):
        scope = policy[variable]
        inner = scope.get("in", scope if scope["op"] in ("==", "in") else {})
        if (entity := inner.get("entity")) is not None:
            yield variable, "==" if scope["op"] == "==" else "in", entity


class _ConditionWalker:
    """A single pass over a Cedar rule's conditions that narrows down the possible values of each attribute."""

    def __init__(self, assumptions: RequestAssumptions) -> None:
        self._assumptions = assumptions
        self._steps_left = STEPS_MAX

    def narrow_by_scope(
        self, state: DomainState, variable: str, operator: str, entity: Mapping[str, str], *, expected: bool
    ) -> DomainState | None:
        """Narrow the possible attribute values (`state`) by assuming that one part of a Cedar rule's scope matches.

        If `expected` is false, assume instead that it doesn't match.
        """
        return self._narrow_by_entities(state, {"Var": variable}, [entity], operator, expected)

    def narrow_by_condition(
        self,
        state: DomainState,
        expression: Expression,
        expected: bool,  # noqa: FBT001
    ) -> DomainState | None:
        """Narrow `state` to the requests for which `expression` evaluates to `expected`.

        Return `None` if there is no such request.
        """
        self._steps_left -= 1
        if self._steps_left < 0:
            return state
        ((operator, arguments),) = expression.items()
        if operator == "Value":
            return state if arguments is expected else None
        if operator == "!":
            return self.narrow_by_condition(state, arguments["arg"], not expected)
        if operator in ("&&", "||"):
            terms = [(term, expected) for term in flatten_operator_chain(operator, expression)]
            if (operator == "&&") == expected:
                return self._narrow_by_all_terms(state, terms)
            return _merge_branches(state, [self.narrow_by_condition(state, *term) for term in terms])
        if operator == "if-then-else":
            branches = (
                self._narrow_by_all_terms(state, [(arguments["if"], True), (arguments["then"], expected)]),
                self._narrow_by_all_terms(state, [(arguments["if"], False), (arguments["else"], expected)]),
            )
            return _merge_branches(state, branches)
        return self._narrow_by_atom(state, operator, expression, expected)

    def _narrow_by_all_terms(
        self, state: DomainState, terms: Sequence[tuple[Expression, bool]]
    ) -> DomainState | None:
        narrowed_state: DomainState | None = state
        # Process branching terms last, because the other terms narrow the state and can rule out branches.
        for term, expected in sorted(terms, key=lambda t: not t[0].keys().isdisjoint(_BRANCHING_OPERATORS)):
            if narrowed_state is None:
                return None
            narrowed_state = self.narrow_by_condition(narrowed_state, term, expected)
        return narrowed_state

    def _narrow_by_atom(
        self,
        state: DomainState,
        operator: str,
        expression: Expression,
        expected: bool,  # noqa: FBT001
    ) -> DomainState | None:
        arguments = expression[operator]
        if operator in _NORMALIZED_COMPARISONS:
            # Four of the six comparison operators are rewritten in terms of `==` and `<`.
            base_operator, swap, negate = _NORMALIZED_COMPARISONS[operator]
            sides = (
                (arguments["right"], arguments["left"]) if swap else (arguments["left"], arguments["right"])
            )
            return self._narrow_by_comparison(state, base_operator, *sides, expected is not negate)
        if operator in _SET_OPERATORS:
            return self._narrow_by_set_operation(state, operator, expression, expected)
        if operator == "like" and get_attribute_name(arguments["left"]) in STRING_ATTRIBUTES:
            pattern = parse_like_pattern(expression)
            return _narrow_attribute(
                state,
                _get_state_key(arguments["left"]),
                lambda d: _narrow_text_by_pattern(d, pattern, expected),
            )
        if operator == "in":
            entities = _extract_entity_literals(arguments["right"])
            if entities is not None:
                return self._narrow_by_entities(state, arguments["left"], entities, "in", expected)
        if operator == "is":
            return self._narrow_by_type_test(state, arguments, expected)
        return self._narrow_by_boolean(state, expression, expected)

    def _narrow_by_boolean(
        self,
        state: DomainState,
        expression: Expression,
        expected: bool,  # noqa: FBT001
    ) -> DomainState | None:
        """Narrow `state` by assuming that a boolean attribute or an unrecognized expression equals `expected`.

        An unrecognized expression is treated as a boolean variable that has the same value throughout the rule.
        """
        name = get_attribute_name(expression)
        key = name if name in _BOOLEAN_ATTRIBUTES else json.dumps(expression, sort_keys=True)
        return _narrow_attribute(
            {key: BoolDomain(), **state},
            key,
            lambda d: d.narrow_to(expected) if isinstance(d, BoolDomain) else d,
        )

    def _narrow_by_type_test(
        self,
        state: DomainState,
        arguments: dict[str, Any],
        expected: bool,  # noqa: FBT001
    ) -> DomainState | None:
        types = {
            "principal": "Subject",
            "resource": "Asset" if self._assumptions.action == "materialize" else "Column",
        }
        entity_type = types.get(arguments["left"].get("Var", ""), arguments["entity_type"])
        if entity_type != arguments["entity_type"]:
            return None if expected else state
        inner = _extract_entity_literals(arguments["in"]) if "in" in arguments else None
        if inner is not None:
            return self._narrow_by_entities(state, arguments["left"], inner, "in", expected)
        return state if expected or "in" in arguments else None

    # Comparisons

    def _narrow_by_comparison(
        self,
        state: DomainState,
        operator: str,
        left: Expression,
        right: Expression,
        expected: bool,  # noqa: FBT001
    ) -> DomainState | None:
        one = self._compute_integer_range(state, left)
        other = self._compute_integer_range(state, right)
        if one is not None and other is not None:
            if operator == "==" and _are_equivalent(left, right):
                return state if expected else None
            return _narrow_by_range_comparison(state, operator, (left, one), (right, other), expected)
        if operator == "==":
            return self._narrow_by_equality(state, left, right, expected)
        return self._narrow_by_boolean(state, {operator: {"left": left, "right": right}}, expected)

    def _narrow_by_equality(
        self,
        state: DomainState,
        left: Expression,
        right: Expression,
        expected: bool,  # noqa: FBT001
    ) -> DomainState | None:
        if _are_equivalent(left, right):
            return state if expected else None
        if "Value" in left:
            left, right = right, left
        value = right.get("Value")
        if "Value" in left and "Value" in right:
            return state if (left == right) is expected else None
        if isinstance(value, bool):
            return self.narrow_by_condition(state, left, value is expected)
        if isinstance(value, str) and get_attribute_name(left) in STRING_ATTRIBUTES:
            return _narrow_attribute(
                state, _get_state_key(left), lambda d: _narrow_text_by_names(d, [value], expected)
            )
        entities = _extract_entity_literals(right)
        if entities is not None and "Set" not in right:
            return self._narrow_by_entities(state, left, entities, "==", expected)
        for one, other in ((left, right), (right, left)):
            texts = _extract_string_literals(other)
            if get_attribute_name(one) in SET_ATTRIBUTES and texts is not None and expected:
                return _narrow_attribute(
                    state, _get_state_key(one), partial(_narrow_set_to_exact_names, names=texts)
                )
        return self._narrow_by_boolean(state, {"==": {"left": left, "right": right}}, expected)

    def _compute_integer_range(self, state: DomainState, expression: Expression) -> tuple[int, int] | None:
        """Return the minimum and maximum of an integer expression, or `None` for any other expression."""
        ((operator, arguments),) = expression.items()
        if operator == "Value":
            return (arguments, arguments) if type(arguments) is int else None
        if operator == ".":
            domain = state.get(arguments["attr"])
            return (domain.minimum, domain.maximum) if isinstance(domain, IntegerDomain) else None
        if operator == "neg":
            operand_range = self._compute_integer_range(state, arguments["arg"])
            return None if operand_range is None else (-operand_range[1], -operand_range[0])
        if operator not in ("+", "-", "*", "if-then-else"):
            return None
        names = ("then", "else") if operator == "if-then-else" else ("left", "right")
        one, other = (self._compute_integer_range(state, arguments[name]) for name in names)
        if one is None or other is None:
            return None
        if operator == "if-then-else":
            return min(one[0], other[0]), max(one[1], other[1])
        if operator == "*":
            products = [a * b for a in one for b in other]
            return min(products), max(products)
        if operator == "-":
            return one[0] - other[1], one[1] - other[0]
        return one[0] + other[0], one[1] + other[1]

    # Set and entity membership

    def _narrow_by_set_operation(
        self,
        state: DomainState,
        operator: str,
        expression: Expression,
        expected: bool,  # noqa: FBT001
    ) -> DomainState | None:
        arguments = expression[operator]
        if operator == "isEmpty":
            one = arguments["arg"]
            if get_attribute_name(one) in SET_ATTRIBUTES:
                return _narrow_attribute(
                    state,
                    _get_state_key(one),
                    lambda d: d.constrain_emptiness(expected) if isinstance(d, SetDomain) else d,
                )
            return self._narrow_by_boolean(state, expression, expected)
        left = arguments["left"]
        right = arguments["right"]
        if operator == "containsAny" and get_attribute_name(right) in SET_ATTRIBUTES:
            left, right = right, left
        texts = _extract_string_literals(right)
        if get_attribute_name(left) in SET_ATTRIBUTES and texts is not None:
            return _narrow_attribute(
                state, _get_state_key(left), lambda d: _narrow_set(d, operator, texts, expected)
            )
        known = _extract_string_literals(left)
        if known is None:
            return self._narrow_by_boolean(state, expression, expected)
        if texts is not None:
            is_true = (any if operator == "containsAny" else all)(text in known for text in texts)
            return state if is_true is expected else None
        if operator == "contains" and get_attribute_name(right) in STRING_ATTRIBUTES:
            return _narrow_attribute(
                state, _get_state_key(right), lambda d: _narrow_text_by_names(d, known, expected)
            )
        if operator == "containsAll" and get_attribute_name(right) in SET_ATTRIBUTES and expected:
            return _narrow_attribute(
                state,
                _get_state_key(right),
                lambda d: d.require_subset_of(known) if isinstance(d, SetDomain) else d,
            )
        return self._narrow_by_boolean(state, expression, expected)

    def _narrow_by_entities(
        self,
        state: DomainState,
        left: Expression,
        entities: Sequence[Mapping[str, str]],
        operator: str,
        expected: bool,  # noqa: FBT001
    ) -> DomainState | None:
        types = {entity["type"] for entity in entities}
        names = [entity["id"] for entity in entities]
        variable = "principal" if left == {"Var": "principal"} else "resource"
        if len(types) == 1 and (left in _ENTITY_EXPRESSIONS):
            (kind,) = types
            if kind == "Subject" and variable == "principal":
                return _narrow_attribute(
                    state, "subject", lambda d: _narrow_text_by_names(d, names, expected)
                )
            if kind == "Asset" and variable == "resource":
                return _narrow_attribute(state, "name", lambda d: _narrow_text_by_names(d, names, expected))
            key = _MEMBERSHIP_KEYS.get(kind, "")
            if operator == "in" and key.startswith(variable):
                return _narrow_attribute(state, key, lambda d: _narrow_set(d, "containsAny", names, expected))
        expression: Expression = {operator: [left, list(entities)]}
        return self._narrow_by_boolean(state, expression, expected)


_BRANCHING_OPERATORS: Final = frozenset({"||", "&&", "if-then-else", "!"})
_SET_OPERATORS: Final = frozenset({"contains", "containsAll", "containsAny", "isEmpty"})
_ENTITY_EXPRESSIONS: Final[tuple[Expression, ...]] = (
    {"Var": "principal"},
    {"Var": "resource"},
    {".": {"left": {"Var": "resource"}, "attr": "asset"}},
)
_NORMALIZED_COMPARISONS: Final[Mapping[str, tuple[str, bool, bool]]] = {
    "==": ("==", False, False),
    "!=": ("==", False, True),
    "<": ("<", False, False),
    ">": ("<", True, False),
    "<=": ("<", True, True),
    ">=": ("<", False, True),
}
"""Maps each comparison operator to `(base operator, whether to swap the operands, whether to negate the result)`."""


def parse_like_pattern(expression: Expression) -> Glob:
    pattern: list[str | dict[str, str]] = expression["like"]["pattern"]
    return tuple(None if isinstance(part, str) else part["Literal"] for part in pattern)


def _merge_branches(state: DomainState, branches: Iterable[DomainState | None]) -> DomainState | None:
    feasible_branches = [branch for branch in branches if branch is not None]
    if not feasible_branches:
        return None
    return feasible_branches[0] if len(feasible_branches) == 1 else state


def _get_state_key(expression: Expression) -> str:
    """Return the key in a `DomainState` for the attribute that `expression` reads.

    An output's writer is always the requester's organization, so `writer` and `member` share a key.
    """
    name = get_attribute_name(expression)
    return "member" if name == "writer" else name


def _are_equivalent(left: Expression, right: Expression) -> bool:
    return left == right or (_get_state_key(left) != "" and _get_state_key(left) == _get_state_key(right))


def _narrow_attribute(state: DomainState, key: str, narrow: _Narrow) -> DomainState | None:
    narrowed_domain = narrow(state[key])
    return None if narrowed_domain is None else {**state, key: narrowed_domain}


def _narrow_text_by_names(domain: Domain, names: Sequence[str], expected: bool) -> Domain | None:  # noqa: FBT001
    if not isinstance(domain, TextDomain):
        return domain
    return domain.narrow_to(names) if expected else domain.exclude_values(names)


def _narrow_text_by_pattern(domain: Domain, pattern: Glob, expected: bool) -> Domain | None:  # noqa: FBT001
    if not isinstance(domain, TextDomain):
        return domain
    return domain.require_match(pattern) if expected else domain.exclude_matches(pattern)


def _narrow_set_to_exact_names(domain: Domain, names: Sequence[str]) -> Domain | None:
    if not isinstance(domain, SetDomain):
        return domain
    narrowed_domain = domain.require_subset_of(names)
    return None if narrowed_domain is None else narrowed_domain.require_all(names)


def _narrow_set(domain: Domain, operator: str, names: Sequence[str], expected: bool) -> Domain | None:  # noqa: FBT001
    if not isinstance(domain, SetDomain):
        return domain
    if operator == "containsAny":
        return domain.require_any(names) if expected else domain.exclude_values(names)
    if expected:
        return domain.require_all(names)
    if len(set(names)) == 1:
        return domain.exclude_values(names)
    return None if domain.has.issuperset(names) else domain


def _narrow_by_range_comparison(
    state: DomainState,
    operator: str,
    left: tuple[Expression, tuple[int, int]],
    right: tuple[Expression, tuple[int, int]],
    expected: bool,  # noqa: FBT001
) -> DomainState | None:
    one_least, one_most = left[1]
    other_least, other_most = right[1]
    if operator == "==":
        apart = one_most < other_least or other_most < one_least
        same = one_least == one_most == other_least == other_most
        if (apart and expected) or (same and not expected):
            return None
    elif (one_least >= other_most) if expected else (one_most < other_least):
        return None
    narrowed_state: DomainState | None = state
    one, one_range = left
    other, other_range = right
    for attr, value, is_left in ((one, other_range, True), (other, one_range, False)):
        if narrowed_state is not None and _get_state_key(attr) and value[0] == value[1]:
            bounded = partial(
                _narrow_integer_domain, operator=operator, value=value[0], is_left=is_left, expected=expected
            )
            narrowed_state = _narrow_attribute(narrowed_state, _get_state_key(attr), bounded)
    return narrowed_state


def _narrow_integer_domain(
    domain: Domain,
    operator: str,
    value: int,
    is_left: bool,  # noqa: FBT001
    expected: bool,  # noqa: FBT001
) -> Domain | None:
    """Narrow an integer attribute's possible values to those whose comparison with `value` yields `expected`.

    `is_left` is true if the attribute is the left operand.
    """
    if not isinstance(domain, IntegerDomain):
        return domain
    if operator == "==":
        return domain.narrow_to_range(value, value) if expected else domain.exclude_value(value)
    if is_left:
        return (
            domain.narrow_to_range(maximum=value - 1) if expected else domain.narrow_to_range(minimum=value)
        )
    return domain.narrow_to_range(minimum=value + 1) if expected else domain.narrow_to_range(maximum=value)


def _extract_string_literals(expression: Expression) -> list[str] | None:
    """Return the strings in a string literal or a set of string literals, or `None` for any other expression."""
    members: list[Expression] = expression.get("Set", [expression])
    texts = [member["Value"] for member in members if isinstance(member.get("Value"), str)]
    return texts if len(texts) == len(members) else None


def _extract_entity_literals(expression: Expression) -> list[dict[str, str]] | None:
    """Return the entities in an entity literal or a set of entity literals, or `None` for any other expression."""
    members: list[Expression] = expression.get("Set", [expression])
    entities = [m["Value"]["__entity"] for m in members if isinstance(m.get("Value"), dict)]
    return entities if len(entities) == len(members) else None
