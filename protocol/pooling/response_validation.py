"""Validates that a site's response to a pooled query is consistent and matches the table definition.

Sites are not trusted. Error messages never quote data from a response.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import date
from decimal import Decimal
from fractions import Fraction
from typing import Final, TypeAlias

import msgspec

from comity.protocol.errors import DecodeError
from comity.protocol.pooling.aggregates import (
    SITE_RESPONSE_BYTES_MAX,
    Aggregate,
    AggregateRow,
    Bins,
    Cell,
    Count,
    QueryPlan,
    SiteResponse,
    Sum,
    WithheldCell,
)
from comity.protocol.pooling.terms import Column, ColumnType, TableTerms

GroupValues: TypeAlias = tuple[str | None, ...]

_VALUE_PATTERNS: Final = {
    "text": re.compile("(?s).*"),
    "integer": re.compile("0|-?[1-9][0-9]{0,18}"),
    "decimal": re.compile(r"-?(0|[1-9][0-9]{0,17})(\.[0-9]{1,9})?"),
    "float": re.compile(r"-?([0-9]{1,30}(\.[0-9]{1,30})?(e[-+]?[0-9]{1,3})?|inf|nan)"),
    "date": re.compile("[0-9]{4}-[0-9]{2}-[0-9]{2}"),
    "boolean": re.compile("true|false"),
}
_DECIMAL_DIGITS: Final = 18


def _require(condition: object, problem: str) -> None:
    if not condition:
        raise DecodeError(problem)


def normalize_group_values(plan: QueryPlan, row: AggregateRow) -> GroupValues:
    """Return a row's group values in the canonical spelling that is used to match rows across sites."""
    pairs = zip(row.group, plan.groups, strict=True)
    return tuple(None if text is None else _normalize_group_value(text, group.type) for text, group in pairs)


def _normalize_group_value(text: str, column_type: ColumnType) -> str:
    _require(_VALUE_PATTERNS[column_type].fullmatch(text), "a group value has the wrong type")
    match column_type:
        case "integer":
            _require(-(2**63) <= int(text) < 2**63, "a group value does not fit in a 64-bit integer")
        case "decimal" if not Decimal(text):
            return text.removeprefix("-")
        case "float":
            return repr(float(text) + 0.0)
        case "date":
            try:
                date.fromisoformat(text)
            except ValueError as exc:
                raise DecodeError("in the site's response, a group value is not a valid date") from exc
        case _:
            pass
    return text


def find_group_key_columns(terms: TableTerms, plan: QueryPlan) -> list[Column | None]:
    """Return the table column behind each GROUP BY expression of a query plan.

    The entry is `None` for an expression that divides a column into bins instead of using it directly.
    """
    by_sql = {'"' + column.name.replace('"', '""') + '"': column for column in terms.columns}
    return [by_sql.get(group.sql) for group in plan.groups]


def require_consistent_response(response: SiteResponse) -> None:
    """Raise `DecodeError` if parts of a site's response contradict each other."""
    plan = response.plan
    aggregates = set(response.plan.figures)
    _require(
        0 < len(aggregates) == len(plan.figures),
        "the query plan has no aggregates or has a duplicate aggregate",
    )
    sums = {Aggregate("sum", aggregate.column) for aggregate in aggregates if aggregate.kind == "squares"}
    _require(sums <= aggregates, "the query plan has a sum of squares without the corresponding sum")
    for row in response.rows:
        _require(
            (len(row.group), len(row.cells)) == (len(plan.groups), len(aggregates)),
            "a row does not match the query plan",
        )
        cells = dict(zip(plan.figures, row.cells, strict=True))
        for aggregate in cells:
            _require_valid_cell(aggregate, cells)
    _require(
        len({normalize_group_values(plan, row) for row in response.rows}) == len(response.rows),
        "a group appears twice",
    )
    _require(
        len(response.parts) == len(plan.parts), "the response does not cover every part of its query plan"
    )
    for index, part in enumerate(plan.parts):
        _require(not part.parts, "the query plan has nested parts")
        _require(
            set(part.columns) <= set(plan.columns),
            "a part of the query plan uses columns that are not in the main plan",
        )
        require_consistent_response(response.get_part_response(index))


def _require_valid_cell(aggregate: Aggregate, cells: Mapping[Aggregate, Cell]) -> None:
    match aggregate.kind, cells[aggregate]:
        case "rows" | "persons" | "values", Count() as count:
            _require_valid_range(count)
        case "sum" | "squares", Sum(total, values):
            _require(int(values) or not Decimal(total), "a sum is nonzero but is based on zero values")
            _require(aggregate.kind == "sum" or Decimal(total) >= 0, "a sum of squares is negative")
            if isinstance(sum_cell := cells[Aggregate("sum", aggregate.column)], Sum):
                _require(
                    int(sum_cell.values) == int(values),
                    "a sum and its sum of squares are based on different numbers of values",
                )
        case "bins", Bins(runs):
            last_bins = [-1, *(last for last, _ in runs)]
            _require(runs and last_bins == sorted(set(last_bins)), "the bins are not in ascending order")
            for _, count in runs:
                _require_valid_range(count)
        case _, WithheldCell("threshold"):
            pass
        case "sum" | "squares" | "bins", WithheldCell("values" | "remainder" | "earlier" | "memory" | "full"):
            pass
        case _:
            raise DecodeError(
                "a cell does not match its aggregate type: the site's response contains a value that is"
                " invalid for the requested statistic"
            )


def _require_valid_range(count: Count) -> None:
    _require(int(count.low) <= int(count.high or count.low), "a range's upper bound is below its lower bound")


def require_poolable_response(terms: TableTerms, plan: QueryPlan, response: SiteResponse) -> None:
    """Check that a site's response can be pooled with any other response that passes this check.

    Raises:
        `DecodeError`: if the response is inconsistent, is for a different query plan, or violates the table definition.
    """
    _require((response.plan, plan.table) == (plan, terms.name), "the response is for a different query")
    require_consistent_response(response)
    _require(
        response.least_group >= terms.least_group,
        "the response uses a smaller minimum group size than the table definition requires",
    )
    _require(
        terms.zeros or not response.no_others,
        "the response reveals empty groups, but the table definition does not allow zero counts",
    )
    for index, key in enumerate(find_group_key_columns(terms, plan)):
        if plan.groups[index].type == "decimal":
            for text in filter(None, (row.group[index] for row in response.rows)):
                _require(
                    key and len(text.partition(".")[2]) == key.places,
                    "a group value has the wrong number of decimal places",
                )
                _require(sum(map(str.isdigit, text)) <= _DECIMAL_DIGITS, "a group value has too many digits")
    for index, aggregate in enumerate(plan.figures):
        if column := terms.find_column(aggregate.column):
            for row in response.rows:
                _require_cell_matches_column(column, aggregate, row.cells[index])
        else:
            _require(
                aggregate in (Aggregate("rows"), Aggregate("persons")),
                "the query plan uses a column that is not in the table definition",
            )
    for index, part in enumerate(plan.parts):
        require_poolable_response(terms, part, response.get_part_response(index))


def _require_cell_matches_column(column: Column, aggregate: Aggregate, cell: Cell) -> None:
    match aggregate.kind, cell:
        case _, Bins(runs):
            _require(
                runs[-1][0] == len(column.edges), "the response's bins do not match the table definition"
            )
        case "sum", Sum(total, values) if column.type != "float":
            units = Fraction(total) * 10**column.places
            _require(units.denominator == 1, "a sum has more decimal places than its column")
            _require(
                abs(units) <= int(values) * 2**63, "a sum is larger than is possible for its number of values"
            )
        case _:
            pass


def decode_site_response(data: bytes) -> SiteResponse:
    """Decode and validate a site's JSON response to a pooled query.

    Raises:
        `DecodeError`: if the data is too large, malformed, or inconsistent.
    """
    if len(data) > SITE_RESPONSE_BYTES_MAX:
        raise DecodeError(f"a site response must be at most {SITE_RESPONSE_BYTES_MAX} bytes")
    try:
        response = msgspec.json.decode(data, type=SiteResponse)
    except (msgspec.DecodeError, ValueError, RecursionError) as exc:
        raise DecodeError("the file is not a valid JSON site response") from exc
    require_consistent_response(response)
    return response
