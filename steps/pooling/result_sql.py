"""Generates the SQL that evaluates a query's SELECT, HAVING, ORDER BY, and LIMIT on the pooled aggregates.

The requester runs this SQL on a table in which some statistics are known only as ranges. That table has a column
`group_N` for each grouping key, and these columns for each statistic:

- `low_N` and `high_N`: the statistic's bounds.
- `known_N`: whether the statistic has a single value, which may be null.
- `basis_N`: the sites that contributed to the statistic.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from comity.steps.pooling.compiler import CompiledPooledQuery
from comity.steps.pooling.sql_tree import SqlNode
from comity.steps.tables.duckdb_types import quote_literal

_WITH_BOUNDS: Final = ("count", "quantile", "share", "histogram")
_OPPOSITE: Final = {"<": ">=", "<=": ">", ">": "<=", ">=": "<", "=": "<>", "<>": "="}


def _render_expression(node: SqlNode, bound: str = "low") -> str:
    parts = [_render_expression(part, bound) for part in node.parts]
    match node.kind:
        case "group":
            return f"group_{node.text}"
        case "statistic":
            return f"{bound}_{node.text}"
        case "string":
            return quote_literal(node.text)
        case "number" | "boolean" | "null":
            return node.text
        case "call":
            return f"{node.text}({', '.join(parts)})"
        case "cast":
            return f"CAST({parts[0]} AS {node.text})"
        case "case":
            pairs = zip(parts[::2], parts[1::2], strict=False)
            return (
                f"CASE {' '.join(f'WHEN {test} THEN {value}' for test, value in pairs)} ELSE {parts[-1]} END"
            )
        case "NOT" | "minus":
            return f"({node.kind.replace('minus', '-')} {parts[0]})"
        case "IN":
            return f"({parts[0]} IN ({', '.join(parts[1:])}))"
        case "BETWEEN":
            return f"({parts[0]} BETWEEN {parts[1]} AND {parts[2]})"
        case operator:
            return f"({f' {operator} '.join(parts)})"


def build_is_known_sql(node: SqlNode) -> str:
    """Return a SQL condition that is true if an expression over pooled statistics has a well-defined value.

    Every statistic in the expression must have a single value and be based on the same sites. For example, one site's
    sum divided by three sites' count has no value.
    """
    indexes = node.collect_texts("statistic")
    tests = [f"known_{index}" for index in indexes]
    tests += (f"basis_{index} = basis_{indexes[0]}" for index in indexes[1:])
    return f"({' AND '.join(tests) or 'TRUE'})"


def build_value_sql(node: SqlNode) -> str:
    return f"CASE WHEN {build_is_known_sql(node)} THEN {_render_expression(node)} END"


@dataclass(frozen=True, slots=True)
class RangeSqlBuilder:
    """A SQL generator for expressions over pooled counts and quantiles, which may be known only as ranges."""

    compiled: CompiledPooledQuery

    def has_bounds(self, node: SqlNode) -> bool:
        """Check whether an expression has lower and upper bounds.

        This is true for a count, a proportion, or a quantile, even if it is rounded or scaled by a positive constant.
        """
        match node:
            case SqlNode("statistic", _, index):
                return self.compiled.statistics[int(index)].function in _WITH_BOUNDS
            case SqlNode("call", (operand,) | (operand, SqlNode("number")), "round" | "floor" | "ceil"):
                return self.has_bounds(operand)
            case SqlNode("cast", (operand,), target) if target not in ("TEXT", "VARCHAR", "BOOLEAN", "DATE"):
                return self.has_bounds(operand)
            case SqlNode("*" | "/", (operand, SqlNode("number", _, factor))) | SqlNode(
                "*", (SqlNode("number", _, factor), operand)
            ):
                return float(factor) > 0 and self.has_bounds(operand)
            case _:
                return False

    def build_bounds_sql(self, node: SqlNode) -> tuple[str, str]:
        """Return SQL expressions for the lower and upper bounds of `node`. A missing bound evaluates to NULL."""
        return (
            (_render_expression(node), _render_expression(node, "high"))
            if self.has_bounds(node)
            else (build_value_sql(node), build_value_sql(node))
        )

    def build_condition_sql(self, node: SqlNode, *, for_all_values: bool, negated: bool = False) -> str:
        """Return SQL that evaluates a condition on statistics that may be known only as ranges.

        If `for_all_values` is true, the SQL tests whether the condition is true for every value in the ranges.
        Otherwise, it tests whether the condition could be true for some value.
        """
        match node:
            case SqlNode("NOT", (operand,)):
                return self.build_condition_sql(operand, for_all_values=for_all_values, negated=not negated)
            case SqlNode("AND" | "OR", parts):
                connective = " AND " if (node.kind == "AND") != negated else " OR "
                conditions = (
                    self.build_condition_sql(part, for_all_values=for_all_values, negated=negated)
                    for part in parts
                )
                return f"({connective.join(conditions)})"
            case SqlNode("BETWEEN", (subject, low, high)):
                both = SqlNode("AND", (SqlNode(">=", (subject, low)), SqlNode("<=", (subject, high))))
                return self.build_condition_sql(both, for_all_values=for_all_values, negated=negated)
            case SqlNode(kind, (left, right)) if kind in _OPPOSITE and any(map(self.has_bounds, node.parts)):
                proof = self._build_certain_comparison_sql(
                    kind if for_all_values != negated else _OPPOSITE[kind], left, right
                )
            case _:
                proof = "FALSE"
        exactly = f"({_render_expression(node)}) IS {'FALSE' if negated else 'TRUE'}"
        return (
            f"CASE WHEN {build_is_known_sql(node)} THEN {exactly} ELSE ({proof}) IS"
            f" {'' if for_all_values else 'NOT '}TRUE END"
        )

    def _build_certain_comparison_sql(self, operator: str, left: SqlNode, right: SqlNode) -> str:
        left_low, left_high = self.build_bounds_sql(left)
        right_low, right_high = self.build_bounds_sql(right)
        match operator:
            case "<" | "<=":
                return f"{left_high} {operator} {right_low}"
            case ">" | ">=":
                return f"{left_low} {operator} {right_high}"
            case "<>":
                return f"{left_high} < {right_low} OR {left_low} > {right_high}"
            case _:
                return "FALSE"

    def build_row_selection_sql(self) -> str:
        """Return a query that applies HAVING, ORDER BY, and LIMIT to the pooled rows.

        For each remaining row, the query returns its index (`place`), its sort position (`rank`), and `is_sure`. Some
        statistics are known only as ranges, so `is_sure` says whether HAVING holds for every value in those ranges.
        """
        compiled = self.compiled
        keys = list[str]()
        for node, direction in compiled.order:
            low, high = self.build_bounds_sql(node)
            keys.append(f"coalesce({low}, {high}) {direction}")
        limit = "" if compiled.limit is None else f"LIMIT {compiled.limit}"
        return (
            f"SELECT place, row_number() OVER (ORDER BY {', '.join([*keys, 'place'])}) AS rank,"
            f" {self.build_condition_sql(compiled.having, for_all_values=True)} AS is_sure"
            " FROM (SELECT * FROM figures WHERE source = 0) WHERE"
            f" {self.build_condition_sql(compiled.having, for_all_values=False)}"
            f" ORDER BY rank {limit} OFFSET {compiled.offset}"
        )
