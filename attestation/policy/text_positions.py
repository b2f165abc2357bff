"""Traverses the expressions in a Cedar rule's conditions and finds their source positions for lint warnings.

Cedar's JSON policy format has no source positions, but it preserves every literal and the original order. The n-th
literal or attribute in the JSON is therefore the n-th in the source text.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, TypeAlias

from comity.attestation.policy.nesting_guard import RuleStatement, Token
from comity.attestation.policy.rules import ParsedRule

Expression: TypeAlias = dict[str, Any]

_OPERAND_ORDER: Final = ("left", "arg", "if", "then", "else", "right", "in")


def get_operands(expression: Expression) -> tuple[Expression, ...]:
    """Return the direct operands of a Cedar expression, in source order."""
    ((operator, arguments),) = expression.items()
    if operator == "Set":
        return tuple(arguments)
    if operator in ("Value", "Var"):
        return ()
    return tuple(arguments[name] for name in _OPERAND_ORDER if name in arguments)


def iter_subexpressions(expression: Expression) -> Iterator[Expression]:
    """Yield a Cedar expression and all of its subexpressions, with the literals and attributes in source order.

    Each expression follows its operands, so an attribute access comes after the object that it reads from.
    """
    stack: list[tuple[Expression, bool]] = [(expression, False)]
    # Iterate instead of recursing, because a chain of n operators is nested n levels deep.
    while stack:
        part, visited = stack.pop()
        if visited or not (arguments := get_operands(part)):
            yield part
            continue
        stack.append((part, True))
        stack.extend((operand, False) for operand in reversed(arguments))


class ExpressionTokens:
    """A mapping from the expressions in one Cedar rule to their tokens in the source text."""

    def __init__(self, parsed_rule: ParsedRule) -> None:
        self.effect = parsed_rule.statement.effect
        scope, conditions = _split_scope_and_condition_tokens(parsed_rule.statement)
        self._scope = [token for token in scope if token.text.startswith('"')]
        bodies = [condition["body"] for condition in parsed_rule.policy["conditions"]]
        parts = [part for body in bodies for part in iter_subexpressions(body)]
        parts_with_tokens = [part for part in parts if _has_own_token(part)]
        padded = ["", *(token.text for token in conditions), ""]
        leaves = [
            token for i, token in enumerate(conditions) if _is_literal_or_attribute_token(*padded[i : i + 3])
        ]
        # If the counts differ, report every position as the rule's own position, which is better than a wrong one.
        counts_match = len(leaves) == len(parts_with_tokens)
        self._tokens_by_expression_id: Mapping[int, Token] = (
            {id(part): token for part, token in zip(parts_with_tokens, leaves, strict=True)}
            if counts_match
            else {}
        )

    def find_token(self, expression: Expression) -> Token:
        """Return the source token at which to report `expression`.

        If the expression has no token of its own, fall back to its first number or string literal, then to its first
        attribute, and finally to the rule's `permit` or `forbid` keyword.
        """
        if id(expression) in self._tokens_by_expression_id:
            return self._tokens_by_expression_id[id(expression)]
        located_parts = [
            part for part in iter_subexpressions(expression) if id(part) in self._tokens_by_expression_id
        ]
        literal = next((part for part in located_parts if "." not in part), None)
        chosen = literal or next(iter(located_parts), None)
        return self.effect if chosen is None else self._tokens_by_expression_id[id(chosen)]

    def find_scope_token(self, name: str) -> Token:
        """Return the token for the entity `name` in the rule's scope, or the rule's effect keyword if there is none."""
        return next((token for token in self._scope if token.text == f'"{name}"'), self.effect)


def _split_scope_and_condition_tokens(
    statement: RuleStatement,
) -> tuple[tuple[Token, ...], tuple[Token, ...]]:
    """Split a Cedar rule's tokens into the tokens of its scope and the tokens that follow the scope."""
    start = statement.tokens.index(statement.effect)
    depth = 0
    for index, token in enumerate(statement.tokens[start:], start=start):
        if token.text == "(":
            depth += 1
        elif token.text == ")":
            depth -= 1
            if depth == 0:
                return statement.tokens[start : index + 1], statement.tokens[index + 1 :]
    return statement.tokens[start:], ()


def _has_own_token(part: Expression) -> bool:
    """Check whether part of a Cedar expression can be located at a single token in the rule's source text.

    This is true of attribute accesses, `like` patterns, and non-Boolean literals.
    """
    return "." in part or "like" in part or ("Value" in part and type(part["Value"]) is not bool)


def _is_literal_or_attribute_token(before: str, token: str, after: str) -> bool:
    is_attribute = before == "." and after != "("
    return token.startswith('"') or token.isdigit() or is_attribute


def flatten_operator_chain(operator: str, expression: Expression) -> list[Expression]:
    """Return the operands of a chain such as `a && b && c`, which Cedar stores as nested binary expressions."""
    terms: list[Expression] = []
    while operator in expression:
        terms.append(expression[operator]["right"])
        expression = expression[operator]["left"]
    return [expression, *reversed(terms)]


def get_attribute_name(expression: Expression) -> str:
    """Return the name of the attribute that `expression` reads, or an empty string if it is not an attribute access.

    The name alone identifies the attribute, because each attribute name belongs to only one type.
    """
    name: str = expression["."]["attr"] if "." in expression else ""
    return name
