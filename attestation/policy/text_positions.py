"""Walks the expressions in a rule's conditions, and finds the place of each in the text, for the lint's warnings.

Cedar's JSON policy format has no places. But it keeps every literal, and it keeps the order. The n-th literal or
attribute in the JSON is therefore the n-th in the text.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, TypeAlias

from comity.attestation.policy.nesting_guard import RuleStatement, Token
from comity.attestation.policy.rules import ParsedRule

Expression: TypeAlias = dict[str, Any]

_OPERAND_ORDER: Final = ("left", "arg", "if", "then", "else", "right", "in")


def get_operands(expression: Expression) -> tuple[Expression, ...]:
    """The expressions directly below one, in the order in which they are written."""
    ((operator, arguments),) = expression.items()
    if operator == "Set":
        return tuple(arguments)
    if operator in ("Value", "Var"):
        return ()
    return tuple(arguments[name] for name in _OPERAND_ORDER if name in arguments)


def iter_subexpressions(expression: Expression) -> Iterator[Expression]:
    """An expression and all below it, in the order in which they are written. An attribute follows its owner."""
    stack: list[tuple[Expression, bool]] = [(expression, False)]
    # In a loop: a chain of operators is nested as deep as it is long.
    while stack:
        part, visited = stack.pop()
        if visited or not (arguments := get_operands(part)):
            yield part
            continue
        stack.append((part, True))
        stack.extend((operand, False) for operand in reversed(arguments))


class ExpressionTokens:
    """Finds the tokens of the expressions in one rule."""

    def __init__(self, written: ParsedRule) -> None:
        self.effect = written.statement.effect
        scope, conditions = _split_scope_and_condition_tokens(written.statement)
        self._scope = [token for token in scope if token.text.startswith('"')]
        bodies = [condition["body"] for condition in written.policy["conditions"]]
        parts_with_tokens = [
            part for body in bodies for part in iter_subexpressions(body) if _has_own_token(part)
        ]
        padded = ["", *(token.text for token in conditions), ""]
        leaves = [
            token for i, token in enumerate(conditions) if _is_literal_or_attribute_token(*padded[i : i + 3])
        ]
        # If tokens and parts do not match in number, every place is that of the rule: a wrong place would be worse.
        counts_match = len(leaves) == len(parts_with_tokens)
        self._tokens_by_expression_id: Mapping[int, Token] = (
            {id(part): token for part, token in zip(parts_with_tokens, leaves, strict=True)}
            if counts_match
            else {}
        )

    def find_token(self, expression: Expression) -> Token:
        """The token of an expression. Else that of its first number or text, of its first attribute, or of the rule."""
        if id(expression) in self._tokens_by_expression_id:
            return self._tokens_by_expression_id[id(expression)]
        located_parts = [
            part for part in iter_subexpressions(expression) if id(part) in self._tokens_by_expression_id
        ]
        literal = next((part for part in located_parts if "." not in part), None)
        chosen = literal or next(iter(located_parts), None)
        return self.effect if chosen is None else self._tokens_by_expression_id[id(chosen)]

    def find_scope_token(self, name: str) -> Token:
        """The token with which the scope names an entity."""
        return next((token for token in self._scope if token.text == f'"{name}"'), self.effect)


def _split_scope_and_condition_tokens(
    statement: RuleStatement,
) -> tuple[tuple[Token, ...], tuple[Token, ...]]:
    """The tokens of the scope, and the tokens after it."""
    start = statement.tokens.index(statement.effect)
    depth = 0
    for index, token in enumerate(statement.tokens[start:], start=start):
        depth += (token.text == "(") - (token.text == ")")
        if token.text == ")" and depth == 0:
            return statement.tokens[start : index + 1], statement.tokens[index + 1 :]
    return statement.tokens[start:], ()


def _has_own_token(part: Expression) -> bool:
    """Whether a part is one token that can be recognised in the text."""
    return "." in part or "like" in part or ("Value" in part and type(part["Value"]) is not bool)


def _is_literal_or_attribute_token(before: str, token: str, after: str) -> bool:
    is_attribute = before == "." and after != "("
    return token.startswith('"') or token.isdigit() or is_attribute


def flatten_operator_chain(operator: str, expression: Expression) -> list[Expression]:
    """The operands of a chain such as `a && b && c`, which is nested as deep as it is long."""
    terms: list[Expression] = []
    while operator in expression:
        terms.append(expression[operator]["right"])
        expression = expression[operator]["left"]
    return [expression, *reversed(terms)]


def get_attribute_name(expression: Expression) -> str:
    """The name of the attribute that an expression reads, or an empty text. Each name belongs to one type only."""
    name: str = expression["."]["attr"] if "." in expression else ""
    return name
