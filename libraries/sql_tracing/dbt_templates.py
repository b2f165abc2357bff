"""Approximates the SQL that a dbt model's Jinja renders to, by reading its syntax tree. No project code runs.

Constants, variables, branches, and loops are followed. Any other expression, such as a macro call, becomes a *gap*: the
identifiers in its arguments, between `GAP_START` and `GAP_END`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache
from importlib import import_module
from typing import Any, Final, cast

from comity.libraries.sql_tracing.columns import PLACEHOLDER_PREFIX

GAP_START: Final = "\x02"
GAP_END: Final = "\x03"
RENDERED_CHARACTERS_MAX: Final = 5_000_000
"""The limit on the total size of the values that one template produces, because loops and variables can multiply it."""

_TABLE_PREFIX: Final = f"{PLACEHOLDER_PREFIX}schema."
_NOT_A_SOURCE: Final = re.compile(
    rf"""'[^']*'|{_TABLE_PREFIX}"[^"]*"|\b(?:count\s*\(|(?:order|partition)\s+by\b)[^)]*|\w+\(|\bas\s+\w+"""
    r"|^(?:year|quarter|month|week|day|hour|minute|second)$",
    re.IGNORECASE,
)
"""The parts of a macro's argument whose words aren't columns, or whose values don't end up in the result."""
_NEUTRAL_FILTERS: Final = ("as_bool", "as_text", "list", "lower", "safe", "string", "trim", "upper")


@cache
def _create_parser() -> Any:
    return import_module("jinja2").Environment(extensions=["jinja2.ext.do", "jinja2.ext.loopcontrols"])


def _make_gap(arguments: Iterable[object] = ()) -> str:
    words: list[str] = []
    for argument in arguments:
        if isinstance(argument, list):
            argument = _make_gap(argument)  # noqa: PLW2901  # pyright: ignore[reportUnknownArgumentType]
        if isinstance(argument, str):
            words += re.findall(r"(?:\w+\.)?\w+", _NOT_A_SOURCE.sub(" ", argument))
    return f"{GAP_START}{' '.join(words)}{GAP_END}"


def _is_known(value: object) -> bool:
    return not (isinstance(value, str) and GAP_START in value)


class TemplateReader:
    """Reads one model's template.

    Attributes:
        has_guessed: whether dbt may render SQL that was left out, such as another branch of an `if`.
    """

    def __init__(self, dialect: str) -> None:
        self.has_guessed = False
        self._variables: dict[str, Any] = {"target": {"type": dialect}, "this": f'{_TABLE_PREFIX}"this"'}
        self._size = 0

    def read(self, code: str) -> str:
        """Return the template's SQL, with gaps. Raises an exception if the template is invalid or too large."""
        return self._render(_create_parser().parse(code).body)

    def _render(self, statements: Iterable[Any]) -> str:
        parts: list[str] = []
        for statement in statements:
            match type(statement).__name__:
                case "Output":
                    parts += map(self._format, statement.nodes)
                case "If":
                    parts.append(self._render(self._choose_branch(statement)))
                case "For":
                    parts.append(self._render_loop(statement))
                case "Assign":
                    self._assign(statement.target, self._evaluate(statement.node))
                case "AssignBlock":
                    self._assign(statement.target, self._render(statement.body))
                case _:
                    pass
        return "".join(parts)

    def _assign(self, target: Any, value: object) -> None:
        if type(target).__name__ == "Name":
            self._variables[target.name] = value

    def _choose_branch(self, statement: Any) -> Any:
        """Return the first branch of an `if` whose condition is true or unknown. Each `var` has its default."""
        self.has_guessed |= bool(statement.elif_ or statement.else_)
        for branch in (statement, *statement.elif_):
            if self._evaluate(branch.test):
                return branch.body
        self.has_guessed = True
        # If every case is off by default, the project must turn one on.
        return statement.else_ or (statement.body if statement.elif_ else ())

    def _render_loop(self, loop: Any) -> str:
        """Render a loop's body for each item, or once if the items are unknown."""
        values = self._evaluate(loop.iter)
        items = cast("list[object]", values) if isinstance(values, list) and not loop.test else [_make_gap()]
        outer = dict(self._variables)
        parts: list[str] = []
        for index, item in enumerate(items, 1):
            self._assign(loop.target, item)
            self._variables["loop"] = {"index": index, "first": index == 1, "last": index == len(items)}
            parts.append(self._render(loop.body))
        self._variables = outer
        self.has_guessed = True
        return "".join(parts)

    def _format(self, expression: Any) -> str:
        value = self._evaluate(expression)
        return str(value) if isinstance(value, (str, int, float)) else _make_gap()

    def _evaluate(self, expression: Any) -> Any:
        value = self._compute(expression)
        self._size += len(str(value)) + 1
        if self._size > RENDERED_CHARACTERS_MAX:
            raise ValueError("the template is too large")
        return value

    def _compute(self, node: Any) -> Any:
        """Return the value of an expression, or a gap. A gap counts as true."""
        value: object
        match type(node).__name__:
            case "TemplateData":
                value = node.data
            case "Const":
                value = node.value
            case "Name":
                value = self._variables.get(node.name, _make_gap())
            case "List" | "Tuple":
                value = list(map(self._evaluate, node.items))
            case "Concat":
                value = "".join(map(self._format, node.nodes))
            case "Getattr":
                owner = self._evaluate(node.node)
                fields = cast("dict[str, object]", owner) if isinstance(owner, dict) else {}
                value = fields.get(node.attr, _make_gap())
            case "Filter" if node.name in _NEUTRAL_FILTERS:
                value = self._evaluate(node.node)
            case "CondExpr":
                self.has_guessed = True
                chosen = node.expr1 if self._evaluate(node.test) else node.expr2
                value = self._evaluate(chosen) if chosen else ""
            case "Not" | "And" | "Or" | "Compare":
                value = self._compute_condition(node)
            case "Call":
                value = self._call(node)
            case _:
                value = _make_gap(map(self._evaluate, node.iter_child_nodes()))
        return value

    def _compute_condition(self, node: Any) -> object:
        match type(node).__name__:
            case "Not":
                operand = self._evaluate(node.node)
                return not operand if _is_known(operand) else operand
            case "And":
                return self._evaluate(node.left) and self._evaluate(node.right)
            case "Or":
                return self._evaluate(node.left) or self._evaluate(node.right)
            case _:
                return self._compare(self._evaluate(node.expr), node.ops[0])

    def _compare(self, left: object, operand: Any) -> object:
        right = self._evaluate(operand.expr)
        if _is_known(left) and _is_known(right) and operand.op in ("eq", "ne"):
            return (left == right) == (operand.op == "eq")
        if _is_known(left) and isinstance(right, list) and operand.op in ("in", "notin"):
            return (left in right) == (operand.op == "in")
        return _make_gap()

    def _call(self, call: Any) -> object:
        name = getattr(call.node, "name", "")
        if name == "config":
            return ""
        arguments = list(map(self._evaluate, call.args))
        if name in ("ref", "source") and arguments and _is_known(arguments[-1]):
            # The placeholder keeps the table's name, because the query may use that name without an alias.
            return f'{_TABLE_PREFIX}"{arguments[-1]}"'
        if name in ("var", "env_var"):
            return arguments[1] if arguments[1:] else _make_gap()
        return _make_gap([*arguments, *map(self._evaluate, call.kwargs)])
