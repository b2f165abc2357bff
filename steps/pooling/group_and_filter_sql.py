"""Validates a pooled query's GROUP BY and WHERE expressions, and generates the SQL that sites run for them.

Expressions can use binning (such as `age // 10`), date periods, CASE, LIKE, and constants.

The generated SQL must not fail on any value, because a failure would show the requester that someone has that value.
For this reason:

- A constant has the type of the column that it is used with.
- Binning never produces a number larger than its input.
- Dates are constructed only for the years 1 to 9999.

The table definition marks columns as keys (to group and filter by) or measures (to sum). A column that is only a
measure can be used in just two ways: tested for NULL, or compared with a cutoff that the definition lists.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import date
from decimal import Decimal
from difflib import get_close_matches
from fractions import Fraction
from functools import lru_cache
from typing import Final

from comity.protocol.pooling.aggregates import GroupExpression, PooledQueryError
from comity.protocol.pooling.terms import Column, ColumnType, TableTerms
from comity.steps.pooling.sql_tree import COMPARISONS, NULL, NUMBER, TRUE, SqlNode
from comity.steps.tables.duckdb_types import quote_identifier, quote_literal

_LISTED_NAMES_MAX: Final = 12
_COMPARED_MAX: Final = 2_000
"""The maximum number of names to search for a close match, because each comparison is slow."""
_NUMERIC: Final = ("integer", "decimal", "float")
_BOOLEANS: Final = {"true": "true", "1": "true", "false": "false", "0": "false"}
_MIRRORED: Final = {"<": ">", "<=": ">=", ">": "<", ">=": "<="}
_NEXT_INTEGER: Final = {">": ">=", "<=": "<"}
_CONDITIONS: Final = (*COMPARISONS.values(), "AND", "OR", "NOT", "IS", "IN", "BETWEEN", "LIKE")
_FIRST_MONTH: Final = {"year": "1", "quarter": "quarter({0}) * 3 - 2", "month": "month({0})"}
_BINNING_EXAMPLES: Final = {
    "integer": "{0} // 10 * 10",
    "decimal": "floor({0} / 10) * 10",
    "float": "floor({0} / 10) * 10",
    "date": "year({0}), date_trunc('month', {0})",
    "text": "left({0}, 3)",
    "boolean": "NOT {0}",
}
_CONSTANT_HINTS: Final = {
    "text": "a string in single quotes",
    "date": "a date such as DATE '2024-01-31'",
    "boolean": "TRUE or FALSE",
}


def suggest_name(name: str, known_names: Sequence[str]) -> str:
    """Return a "Did you mean ...?" hint for a misspelled name, or list the first known names if none is close."""
    folded = {other.casefold()[:64]: other for other in known_names[:_COMPARED_MAX]}
    if near := get_close_matches(name.casefold()[:64], folded, 1):
        return f"Did you mean {folded[near[0]]}?"
    more = ", and others" if len(known_names) > _LISTED_NAMES_MAX else ""
    return f"Available: {', '.join(known_names[:_LISTED_NAMES_MAX]) or 'none'}{more}."


def require_key_or_measure(terms: TableTerms, name: str) -> Column:
    """Return the definition of the key or measure column `name`, which must already be a valid column name.

    Raises:
        `PooledQueryError`: if `name` is the person ID column.
    """
    if column := terms.find_column(name):
        return column
    raise PooledQueryError(
        f"{name} identifies individuals, so it can only be counted. Use count(DISTINCT {name}) to count"
        " people, or count(*) to count rows."
    )


def compile_group_expression(node: SqlNode, terms: TableTerms) -> GroupExpression:
    return _ColumnExpressionCompiler(
        node, terms, "GROUP BY expression", "Group by each key separately."
    ).compile_value(node)


def compile_where_clause(node: SqlNode, terms: TableTerms) -> str:
    """Return the SQL that sites run for a WHERE condition, or an empty string if it doesn't filter any rows."""
    advice = (
        "Compare each key with constants, and combine conditions on different keys with AND. Instead of OR,"
        " group by both keys."
    )
    return " AND ".join(
        _ColumnExpressionCompiler(part, terms, "condition", advice).compile_condition(part)
        for part in _iter_conjuncts(node)
    )


def _iter_conjuncts(node: SqlNode) -> Iterator[SqlNode]:
    if node.kind == "AND":
        yield from (inner for part in node.parts for inner in _iter_conjuncts(part))
    elif node not in (TRUE, SqlNode("=", (SqlNode("number", text="1"),) * 2)):
        yield node


class _ColumnExpressionCompiler:
    """A SQL generator for a WHERE or GROUP BY expression, which must reference exactly one key or measure column."""

    def __init__(self, node: SqlNode, terms: TableTerms, what: str, advice: str) -> None:
        columns = [require_key_or_measure(terms, name) for name in node.collect_texts("column")]
        if len(columns) != 1:
            names = " and ".join(column.name for column in columns[:_LISTED_NAMES_MAX]) or "none"
            raise PooledQueryError(
                f"Each {what} must reference exactly one key or measure (a column that the table definition"
                f" allows you to group by or aggregate), but this one references {names}. {advice}"
            )
        self._column = columns[0]
        self._sql = quote_identifier(columns[0].name)

    def _build_unsupported_error(self) -> PooledQueryError:
        name = self._column.name
        edges = self._column.cutoffs
        if not self._column.key:
            advice = "add `edges` to its definition"
            if edges:
                advice = f"compare it with {' or '.join(edges)} using >= or <"
            return PooledQueryError(
                f"{name} is a measure, so its individual values cannot be used for grouping or filtering."
                f" Use {name} IS NOT NULL, or {advice}."
            )
        return PooledQueryError(
            f"Sites do not support this expression on {name}. Use {name},"
            f" {_BINNING_EXAMPLES[self._column.type].format(name)}, or a CASE expression that compares it with"
            " constants."
        )

    def compile_value(self, node: SqlNode) -> GroupExpression:
        match node:
            case SqlNode("column") if not self._column.key:
                raise self._build_unsupported_error()
            case SqlNode("column"):
                return GroupExpression(self._sql, self._column.type)
            case SqlNode(kind) if kind in _CONDITIONS:
                return GroupExpression(f"({self.compile_condition(node)})", "boolean")
            case SqlNode("case", parts):
                values, result = self._compile_case_results([*parts[1::2], parts[-1]])
                pairs = zip(parts[:-1:2], values, strict=False)
                branches = " ".join(
                    f"WHEN {self.compile_condition(test)} THEN {value}" for test, value in pairs
                )
                return GroupExpression(f"CASE {branches} ELSE {values[-1]} END", result)
            case SqlNode("call", (_, _), "coalesce"):
                values, result = self._compile_case_results(node.parts)
                return GroupExpression(f"coalesce({', '.join(values)})", result)
            case SqlNode("cast", (operand,), target):
                return self._compile_cast(self.compile_value(operand), target)
            case SqlNode("call", (SqlNode("column"), length), "left") if self._column.type == "text":
                return GroupExpression(
                    f"left({self._sql}, {self._parse_positive_number(length, '[0-9]{1,3}')})", "text"
                )
            case SqlNode("call", _, name) if name != "floor":
                return self._compile_date_function(node)
            case _:
                return self._compile_binning(node)

    def _compile_cast(self, operand: GroupExpression, target: str) -> GroupExpression:
        match operand.type, target:
            case ("date", "DATE") | ("text", "TEXT" | "VARCHAR") | ("integer", "INT" | "BIGINT"):
                return operand
            case "float" | "decimal" | "boolean", "INT" | "BIGINT":
                return GroupExpression(f"TRY_CAST({operand.sql} AS BIGINT)", "integer")
            case "integer" | "boolean", "TEXT" | "VARCHAR":
                return GroupExpression(f"CAST({operand.sql} AS VARCHAR)", "text")
            case _:
                raise self._build_unsupported_error()

    def _compile_date_function(self, node: SqlNode) -> GroupExpression:
        if self._column.type != "date":
            raise self._build_unsupported_error()
        day = self._sql
        guard = f"CASE WHEN {day} BETWEEN DATE '0001-01-01' AND DATE '9999-12-31' THEN"
        match node.text, node.parts:
            case "year" | "quarter" | "month", (SqlNode("column"),):
                return GroupExpression(f"{node.text}({day})", "integer")
            case "date_trunc", (SqlNode("string", _, unit), SqlNode("column")) if (
                unit.lower() in _FIRST_MONTH
            ):
                return GroupExpression(
                    f"{guard} make_date(year({day}), {_FIRST_MONTH[unit.lower()].format(day)}, 1) END", "date"
                )
            case "strftime", (SqlNode("column"), SqlNode("string", _, "%Y" | "%Y-%m" | "%m" as pattern)):
                return GroupExpression(f"{guard} strftime({day}, '{pattern}') END", "text")
            case _:
                raise self._build_unsupported_error()

    def _compile_binning(self, node: SqlNode, factor: SqlNode | None = None) -> GroupExpression:
        """Compile a binning expression such as `age // 10` or `floor(x / 10) * 10`.

        If the quotient is multiplied, the factor must equal the divisor.
        """
        operands = node, factor
        match operands:
            case SqlNode("*", (SqlNode("number") as width, quotient) | (quotient, width)), None:
                return self._compile_binning(quotient, width)
            case SqlNode("cast", (quotient,), "INT" | "BIGINT"), SqlNode(_, _, digits) if digits.isdecimal():
                return self._compile_cast(self._compile_binning(quotient, factor), "BIGINT")
            case SqlNode("call", (SqlNode("column") as operand,), "floor"), None:
                width = SqlNode("number", text="1")
            case SqlNode("//", (operand, width)) | SqlNode(
                "call", (SqlNode("/", (operand, width)),), "floor"
            ), _:
                pass
            case _:
                raise self._build_unsupported_error()
        is_whole = node.kind == "//"
        dividend = self.compile_value(operand)
        divisor = self._parse_positive_number(width, "[0-9]+" if is_whole else "[0-9.]+")
        if dividend.type not in (("integer",) if is_whole else _NUMERIC):
            raise self._build_unsupported_error()
        if factor is not None and self._parse_positive_number(factor, "[0-9.]+") != divisor:
            raise self._build_unsupported_error()
        scaled = f" * {divisor}" if factor is not None else ""
        if is_whole:
            return GroupExpression(f"({dividend.sql} // {divisor}{scaled})", "integer")
        return GroupExpression(f"(floor(CAST({dividend.sql} AS DOUBLE) / {divisor}){scaled})", "float")

    def _parse_positive_number(self, node: SqlNode, pattern: str) -> str:
        is_positive = node.kind == "number" and re.fullmatch(pattern, node.text) and Decimal(node.text) > 0
        if not is_positive:
            raise self._build_unsupported_error()
        return _normalize_number(node.text)

    def _compile_case_results(self, nodes: Sequence[SqlNode]) -> tuple[list[str], ColumnType]:
        """Return the SQL for each result of a CASE or `coalesce` expression, cast to a common type, and that type."""
        values = {node: self._compile_case_result(node) for node in nodes if node != NULL}
        types: set[ColumnType] = {
            "float" if value.type == "decimal" else value.type for value in values.values()
        }
        if "float" in types:
            types.discard("integer")
        if len(types) != 1:
            raise PooledQueryError(
                f"All result values in the expression on {self._column.name} must have the same type. Use"
                " only strings or only numbers."
            )
        result = types.pop()
        pattern = {"float": "CAST({} AS DOUBLE)", "integer": "CAST({} AS BIGINT)"}.get(result, "{}")
        return [pattern.format(values[node].sql) if node in values else "NULL" for node in nodes], result

    def _compile_case_result(self, node: SqlNode) -> GroupExpression:
        if node.collect_texts("column"):
            return self.compile_value(node)
        types: dict[str, ColumnType] = {"string": "text", "boolean": "boolean", "cast": "date"}
        result = types.get(node.kind, "integer" if node.text.lstrip("-").isdecimal() else "float")
        return GroupExpression(_format_sql_literal(self._parse_constant(node, result), result), result)

    def compile_condition(self, node: SqlNode) -> str:
        match node:
            case SqlNode("AND" | "OR", parts):
                return f"({f' {node.kind} '.join(map(self.compile_condition, parts))})"
            case SqlNode("NOT", (operand,)):
                return f"NOT ({self.compile_condition(operand)})"
            case SqlNode("IS", (SqlNode("column"), SqlNode("null"))):
                return f"{self._sql} IS NULL"
            case SqlNode("IS", (operand, SqlNode("null"))):
                return f"{self.compile_value(operand).sql} IS NULL"
            case SqlNode("IS", (operand, SqlNode("boolean", _, truth))):
                return f"({self.compile_condition(operand)}) IS {truth}"
            case SqlNode("IS"):
                raise self._build_unsupported_error()
            case SqlNode("LIKE", (operand, pattern)):
                return self._compile_like_prefix(self.compile_value(operand), pattern)
            case SqlNode("IN" | "BETWEEN", parts):
                return self._compile_comparison(node.kind, *parts)
            case SqlNode(kind, (left, right)) if kind in COMPARISONS.values():
                if left.collect_texts("column"):
                    return self._compile_comparison(kind, left, right)
                return self._compile_comparison(_MIRRORED.get(kind, kind), right, left)
            case _:
                value = self.compile_value(node)
        if value.type != "boolean":
            raise PooledQueryError(f"{self._column.name} is not a boolean. Compare it with a constant.")
        return value.sql

    def _compile_like_prefix(self, operand: GroupExpression, pattern: SqlNode) -> str:
        prefix = self._parse_constant(pattern, "text")
        if operand.type != "text":
            raise self._build_unsupported_error()
        if not re.fullmatch("[^%_]+%", prefix):
            raise PooledQueryError(
                "LIKE supports only prefix patterns, such as LIKE 'I2%'. For anything else, list the values"
                " with IN."
            )
        return f"starts_with({operand.sql}, {quote_literal(prefix[:-1])})"

    def _compile_comparison(self, operator: str, subject: SqlNode, *others: SqlNode) -> str:
        if subject.kind == "column" and not self._column.key:
            return self._compile_cutoff_comparison(operator, others[0])
        value = self.compile_value(subject)
        texts = [self._parse_constant(other, value.type) for other in others]
        if subject.kind == "column" and operator in ("=", "<>", "IN"):
            self._require_allowed_values(texts)
        constants = [_format_sql_literal(text, value.type) for text in texts]
        listed = f"({', '.join(constants)})" if operator == "IN" else " AND ".join(constants)
        return f"{value.sql} {operator} {listed}"

    def _compile_cutoff_comparison(self, operator: str, constant: SqlNode) -> str:
        """Compile a comparison between a measure and one of the cutoffs that its definition allows.

        The SQL uses the cutoff as it is written in the table definition, not as it is written in the query.
        """
        value: Fraction = Fraction(self._parse_constant(constant, self._column.type))
        if self._column.type == "integer" and operator in _NEXT_INTEGER:
            operator = _NEXT_INTEGER[operator]
            value = Fraction(math.floor(value) + 1)
        if operator not in (">=", "<"):
            raise self._build_unsupported_error()
        for edge in self._column.cutoffs:
            if Fraction(edge) == value:
                return f"{self._sql} {operator} {edge}"
        raise self._build_unsupported_error()

    def _require_allowed_values(self, texts: Sequence[str]) -> None:
        column = self._column
        listed = _get_allowed_values(column)
        if not listed:
            return
        for text in texts:
            if text not in listed:
                raise PooledQueryError(
                    f"{text!r:.80} is not a valid value for {column.name}. {suggest_name(text, column.values)}"
                )

    def _parse_constant(self, node: SqlNode, expected_type: ColumnType) -> str:
        match expected_type, node:
            case _, SqlNode("null"):
                raise PooledQueryError(
                    f"A comparison with NULL is never true. Use {self._column.name} IS NULL instead."
                )
            case "text", SqlNode("string", _, text):
                return text
            case "boolean", SqlNode("boolean" | "string" | "number", _, text) if text.lower() in _BOOLEANS:
                return _BOOLEANS[text.lower()]
            case "date", SqlNode("string", _, text) | SqlNode("cast", (SqlNode("string", _, text),), "DATE"):
                with suppress(ValueError):
                    return date.fromisoformat(text).isoformat()
            case "integer" | "decimal" | "float", SqlNode("number" | "string", _, text):
                if NUMBER.fullmatch(number := _normalize_number(text)):
                    return number
            case _:
                pass
        advice = _CONSTANT_HINTS.get(expected_type, "a number with at most 18 digits")
        raise PooledQueryError(
            f"A constant compared with {self._column.name} is not valid for that column. Use {advice}."
        )


@lru_cache(maxsize=64)
def _get_allowed_values(column: Column) -> frozenset[str]:
    return frozenset(map(_normalize_number, column.values) if column.type in _NUMERIC else column.values)


def _normalize_number(text: str) -> str:
    """Rewrite a numeric string without an exponent or redundant zeros. Return an empty string if it isn't a number."""
    digits = format(Decimal(text) or Decimal(0), "f") if NUMBER.fullmatch(text) else ""
    return digits.rstrip("0").rstrip(".") if "." in digits else digits


def _format_sql_literal(text: str, column_type: ColumnType) -> str:
    return {"text": quote_literal(text), "date": f"DATE {quote_literal(text)}"}.get(column_type, text)
