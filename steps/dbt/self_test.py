"""Tests Comity's generated SQL on the user's own warehouse, before a dbt model relies on that SQL.

Each test runs one operation on literals inside a `WITH` query, and compares the result with the Python implementation.
No test reads a table, and each result is reused for the rest of the dbt process.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_dialects import DIALECTS, ColumnKind
from comity.libraries.sql_tracing.dbt_support import (
    COUNT,
    GROUP,
    MASK_NUMBER,
    MASK_TEXT,
    MONTH,
    OPERATION_KINDS,
    PREFIX,
    ROUND,
    YEAR,
    Operation,
)
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.protocol.decision_inputs.value_obligations import COARSER, FIXED, OWN, PSEUDONYM, WITHOUT_FLAGGED
from comity.steps.dbt.built_relation import SqlCheckedRows
from comity.steps.dbt.plain_sql import PlainSql
from comity.steps.enforcement.obligations import MIN_COUNT, MIN_GROUP_ROWS, NOT_ENFORCEABLE
from comity.steps.engines.contact_search import scan_rows_for_pii
from comity.steps.engines.contents import measure_rows
from comity.steps.engines.restricting import restrict_query
from comity.steps.tables.formats import build_unwritable_error

DROP = "drop"
SEARCH = "the PII scan"
HASH = "the content hash"
UPLOAD: Final = "pseudonyms and filter lists"

_OBLIGATIONS: Final[Mapping[Operation, tuple[str, dict[str, Any]]]] = {
    DROP: (FIXED, {}),
    MASK_TEXT: (FIXED, {"value": 'it\'s \\ "ä😀" %s ${x} -- /* {0}'}),
    MASK_NUMBER: (FIXED, {"value": 7}),
    PREFIX: (COARSER, {"first": 2}),
    ROUND: (COARSER, {"step": 10}),
    YEAR: (COARSER, {"to": "year"}),
    MONTH: (COARSER, {"to": "month"}),
    WITHOUT_FLAGGED: (WITHOUT_FLAGGED, {}),
    GROUP: (MIN_GROUP_ROWS, {"rows": 2}),
    COUNT: (MIN_COUNT, {"least": 10}),
    UPLOAD: (PSEUDONYM, {}),
}
_SAMPLES: Final[Mapping[ColumnKind, Sequence[object]]] = {
    "text": ["abc", "ABC", "", "ä😀ö", "0", "1", " No ", "FALSE", "not", "yes\nno"],
    "integer": [19, 0, 9, 10, -1, -10, 2**53 + 7],
    "decimal": [Decimal(text) for text in ("19.99", "0.00", "9.99", "10.00", "-0.01")],
    "float": [19.5, 0.0, 9.75, 10.0, -0.25],
    "boolean": [True, False],
    "date": [date(1984, 3, 12), date(2024, 12, 31)],
    "timestamp": [datetime.fromisoformat(text) for text in ("1999-12-31 23:30", "2000-01-01 00:30")],
    "timestamptz": [
        datetime.fromisoformat(text) for text in ("1999-12-31 19:30-05:00", "2000-01-01 08:30+09:00")
    ],
}
_DATE_SAMPLES: Final[Mapping[ColumnKind, Sequence[object]]] = {
    **_SAMPLES,
    "text": ["1984-03-12", "2024-12", "1999-12-31T23:30:00Z", ""],
    "integer": [1984],
}
_NON_FINITE_SAMPLES: Final = (float("nan"), float("nan"), float("inf"))
"""Additional floats for row filters, because not every warehouse documents how it compares and prints them."""
_NON_FINITE_LITERALS: Final = {"nan": "NaN", "inf": "Infinity"}
_PII_SAMPLES: Final = (
    "Write to\nann@münchen.example.org today",
    "bo\uff20example.org",
    "Call +1 (415) 555-2671.",
    "DE89 3704 0044 0532 0130 00",
    "Card 4111 1111 1111 1111",
    "nothing",
    None,
)


class SelfTest:
    """The results of the self-tests in one dbt process. All of dbt's threads share one instance."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._failures: dict[tuple[Operation, ColumnKind], str] = {}

    def find_failure(self, sql: PlainSql, operation: Operation, kind: ColumnKind = "text") -> str:
        """Return a sentence that explains how an operation failed its test, or an empty string if it passed."""
        with self._lock:
            if (operation, kind) not in self._failures:
                # Repeat a failed test, because dbt doesn't reveal whether an error is temporary.
                self._failures[operation, kind] = _run_test(sql, operation, kind) and _run_test(
                    sql, operation, kind
                )
            problem = self._failures[operation, kind]
        subject = f"{operation} on {kind} columns" if operation in OPERATION_KINDS else operation
        return (
            problem and f"Comity's self-test of {subject} failed on this {sql.adapter} warehouse: {problem}."
        )

    def run_for_all_types(self, sql: PlainSql, operations: Iterable[Operation]) -> None:
        """Test operations in advance, for a model whose column types aren't known until its hooks have run."""
        for operation in operations:
            for kind in OPERATION_KINDS.get(operation, ("text",)):
                self.find_failure(sql, operation, kind)

    def require(self, sql: PlainSql, operation: Operation, kind: ColumnKind = "text") -> None:
        """Raise `UnwritableError` if an operation fails its test."""
        if failure := self.find_failure(sql, operation, kind):
            raise build_unwritable_error(
                NOT_ENFORCEABLE,
                f"{failure} If the error is temporary, retry the run. Otherwise, use another rule or column type,"
                " or apply the rule in a Python asset that returns a DataFrame.",
            )


def _run_test(sql: PlainSql, operation: Operation, kind: ColumnKind) -> str:
    try:
        if operation in (SEARCH, HASH):
            return _test_search(sql) if operation == SEARCH else _test_hash(sql)
        return _test_obligation(sql, operation, kind)
    except Exception as exc:  # noqa: BLE001  # each driver has its own exceptions
        if sql.adapter == "postgres":
            sql.engine.connection.rollback()
        return sql.engine.format_error(exc, hide_values=False).rstrip(".")
    finally:
        if operation == UPLOAD:
            with suppress(Exception):
                sql.engine.drop_temporaries()


def _test_obligation(sql: PlainSql, operation: Operation, kind: ColumnKind) -> str:
    from comity.steps.enforcement.restriction import restrict_table
    from comity.steps.tables.arrow import pa

    samples = (_DATE_SAMPLES if operation in (YEAR, MONTH) else _SAMPLES)[kind]
    is_filter = operation in (WITHOUT_FLAGGED, GROUP, COUNT)
    if is_filter and kind == "float":
        samples = [*samples, *_NON_FINITE_SAMPLES]
    # Only the first value forms a group of two, because nulls and NaNs belong to no group.
    values = [*samples, samples[0], None, None]
    rows = _build_rows(sql, kind, values)
    code, options = _OBLIGATIONS[operation]
    obligations = [CodedReason(code, {"column": "v", **options})]
    permitted = PermittedOutput(
        "self-test", "", "restrict", ["n", "v"], all_columns=False, obligations=obligations,
        values=PermitValues({OWN: bytes(32)}),
    )  # fmt: skip
    table = restrict_table(pa.table({"n": range(len(values)), "v": values}), permitted).table
    query = (
        restrict_query(sql.engine, rows, permitted)
        if operation == UPLOAD
        else sql.restrict_query(rows, permitted)
    ).build_select()
    # For filters, compare only the row numbers, because drivers represent the unchanged values in different ways.
    names = ["n"] if is_filter else ["n", "v"]
    expected = [tuple(row.values()) for row in table.select(names).to_pylist()]
    actual = sql.engine.run(f"select {', '.join(names)} from ({query}) comity_rows")
    if kind == "decimal":
        # Athena's driver returns decimals as strings.
        actual = [tuple(Decimal(cell) if isinstance(cell, str) else cell for cell in row) for row in actual]
    if Counter(actual) != Counter(expected):
        return f"the test rows should become {expected}, but became {actual}"
    if operation == UPLOAD:
        return ""
    if SqlCheckedRows(sql.engine, f"({query})", "added_to", sql).find_violation(permitted):
        return "the check after the build would reject correct rows"
    was_compliant = (operation, kind) == (YEAR, "integer")
    if not was_compliant and not SqlCheckedRows(sql.engine, rows, "added_to", sql).find_violation(permitted):
        return "the check after the build would accept unrestricted rows"
    return ""


def _test_search(sql: PlainSql) -> str:
    from comity.steps.tables.arrow import pa
    from comity.steps.tables.contact_values import PiiScanner

    scanner = PiiScanner(())
    rows = _build_rows(sql, "text", _PII_SAMPLES)
    scanner.add(pa.array(_PII_SAMPLES, pa.large_string()))
    _, column = sql.engine.get_column_types(rows)
    actual = (scan_rows_for_pii(sql.engine, rows, [column]) or {}).get(column)
    expected = scanner.count_findings()
    return "" if actual == expected else f"it should find {expected} in the test rows, but found {actual}"


def _test_hash(sql: PlainSql) -> str:
    """Check that a content hash ignores the order of rows, and changes if a row changes or is duplicated."""
    tables: list[list[object]] = [["ä", "b", None], [None, "b", "ä"], ["ä", "b", ""], ["ä", "b", "b", None]]
    queries = (f"(select v from {_build_rows(sql, 'text', values)} comity_rows)" for values in tables)
    original, reordered, *changed = (measure_rows(sql.engine, rows, is_applied=True) for rows in queries)
    if original != reordered or original.rows != len(tables[0]):
        return "equal test tables have different hashes"
    is_collision = any(other.digest == original.digest for other in changed)
    return "different test tables have the same hash" if is_collision else ""


def _build_rows(sql: PlainSql, kind: ColumnKind, values: Sequence[object]) -> str:
    """Build a `WITH` query in parentheses that returns each value as `v`, with its position as `n`."""
    selects = "\nunion all ".join(
        f"select {position} as n, {_build_literal(sql, kind, value)} as v"
        for position, value in enumerate(values)
    )
    return f"(with comity_samples as ({selects})\nselect n, v from comity_samples\n)"


def _build_literal(sql: PlainSql, kind: ColumnKind, value: object) -> str:
    if value is None or isinstance(value, bool):
        return sql.cast("null" if value is None else str(value).lower(), kind)
    if kind == "float":
        value = _NON_FINITE_LITERALS.get(str(value), value)
    text = sql.engine.quote_literal(str(value))
    parse = DIALECTS[sql.adapter].parse_timestamptz
    return parse.format(text) if parse and kind == "timestamptz" else sql.cast(text, kind)
